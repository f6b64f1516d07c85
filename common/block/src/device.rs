//! The device and channel traits.

use std::any::Any;
use std::fmt;
use std::rc::Rc;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::Mono;

use crate::{CompletionQueue, FastRead, IoError, IoErrorKind, NotifyReceiver, Op, Pool, Request};

/// A device's size and block sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Geometry {
    /// The size of the device in bytes.
    pub size_bytes: u64,
    /// The smallest addressable unit in bytes, a power of two.
    pub logical_block_bytes: u32,
    /// The unit that the device writes without tearing, in bytes. It is a power of two, and at least the logical block size.
    pub physical_block_bytes: u32,
    /// The preferred transfer size in bytes, or 0 if there is none.
    pub optimal_io_bytes: u32,
    /// The granularity in which a discard frees space, in bytes, or 0 if there is none.
    pub discard_granularity_bytes: u32,
}

impl Geometry {
    /// Whether the range is block-aligned and lies within the device.
    #[inline]
    pub fn has(&self, offset: u64, len: u64) -> bool {
        offset.checked_add(len).is_some_and(|end| end <= self.size_bytes)
            && (offset | len) & u64::from(self.logical_block_bytes - 1) == 0
    }
}

/// A device's capabilities and properties.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features {
    /// Writes are rejected.
    pub read_only: bool,
    /// [`Op::Discard`] has an effect.
    pub discard: bool,
    /// Discarded ranges read as zeroes.
    pub discard_zeroes: bool,
    /// Holes read as zeroes, although a discard may leave parts of its range unchanged.
    pub zero_holes: bool,
    /// Until it is flushed, a completed write may be lost in a power failure.
    pub volatile_cache: bool,
    /// [`Op::Map`] distinguishes holes from data.
    pub maps: bool,
    /// Seeks are expensive.
    pub rotational: bool,
}

impl Features {
    /// Whether all unmapped ranges read as zeroes.
    pub fn unmapped_reads_zeroes(&self) -> bool {
        self.discard_zeroes || self.zero_holes
    }
}

/// Describes a replicated disk: several nodes each have a copy, and present the copies as one disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedDiskInfo {
    /// The disk's unique name, which is the same on all of these nodes.
    pub name: String,
    /// This node's index among those nodes, starting at 0.
    pub node_index: u16,
    /// Whether the nodes serve the disk concurrently.
    pub is_concurrent: bool,
}

/// Identifies a device that supports [`Op::Share`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShareId {
    /// Devices can share storage if this is equal.
    pub store: usize,
    /// The device's number in that store.
    pub volume: u32,
}

/// A block device, shared between threads.
pub trait BlockDevice: Send + Sync + fmt::Debug {
    /// Returns the current size and block sizes.
    fn geometry(&self) -> Geometry;
    /// Returns the device's capabilities.
    fn features(&self) -> Features;
    /// Opens a channel for the calling thread.
    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError>;
    /// Rereads the size of the underlying storage, and notifies the watchers if it has changed.
    fn refresh(&self) -> Result<Geometry, IoError> {
        Ok(self.geometry())
    }
    /// Describes how the disk is shared with other nodes. Returns `None` if only this node has it.
    fn common(&self) -> Option<SharedDiskInfo> {
        None
    }
    /// Returns `None` unless the device can share storage with others. The result changes if the device's contents are replaced.
    fn share_id(&self) -> Option<ShareId> {
        None
    }
    /// The devices that hold this one's data. Their fences and their lost writes are this device's too, so a wrapper cannot hide
    /// them by omission. A device at the bottom of a stack has none, and overrides the next four methods if they apply to it.
    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>>;
    /// Whether the device is temporarily fenced. A channel that is opened in this state fails all requests, even after the fence is lifted.
    fn is_fenced(&self) -> bool {
        self.lower_devices().iter().any(|lower| lower.is_fenced())
    }
    /// A counter that changes whenever the device is fenced. Another node may write to it then, so cached contents become invalid.
    fn fence_count(&self) -> u64 {
        self.lower_devices().iter().map(|lower| lower.fence_count()).sum()
    }
    /// If data was lost, returns the error with which flushes fail until the data is rewritten or the loss is accepted.
    fn write_loss(&self) -> Option<IoError> {
        self.lower_devices().iter().find_map(|lower| lower.write_loss())
    }
    /// Acknowledges a data loss and accepts the device's current content.
    fn accept_loss(&self) {
        for lower in self.lower_devices() {
            lower.accept_loss();
        }
    }
    /// Returns the time since which the device has kept every completed write, flushed or not, or has reported its loss. The caller
    /// opened the device at `opened_at`. Only a replica knows of earlier times, and of the writes that completed on another node.
    fn intact_since(&self, opened_at: Mono) -> Mono {
        self.lower_devices().iter().map(|lower| lower.intact_since(opened_at)).max().unwrap_or(opened_at)
    }
    /// Releases the caller's use of the device. If that closes the device, also flushes it and waits at most `timeout` for the flush.
    /// If data could not be written, [`BlockDevice::write_loss`] reports the loss to the next user.
    fn flush_and_release(&self, timeout: Duration) {
        let _ = timeout;
    }
    /// Notifies `watcher` of every later size change. The device keeps only a weak reference.
    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>);
}

/// One thread's handle to a device.
pub trait Channel {
    /// Submits a request. It completes through the thread's [`CompletionQueue`], never inside this call.
    fn submit(&self, request: Request);
    /// Cancels the request whose last frame has `token`, if it has not started (for example, because it is waiting at a gate). A
    /// request that has started completes normally.
    fn cancel(&self, token: u64) {
        let _ = token;
    }
    /// The fast path: reads synchronously if that is possible without waiting. If this returns `None`, the caller must submit a normal
    /// request. Only that request reports errors. If `lend` is set, the result may be a [`crate::PageLoan`].
    fn read_now(&self, offset: u64, len: u32, lend: bool) -> Option<FastRead> {
        let _ = (offset, len, lend);
        None
    }
    /// The fast path for a write without FUA. If it returns false, part of the data may have been written.
    fn write_now(&self, offset: u64, data: &[u8]) -> bool {
        let _ = (offset, data);
        false
    }
}

/// The resources that a thread provides to the channels that it opens.
#[derive(Clone)]
pub struct ChannelContext {
    /// The queue for completed requests.
    pub completions: CompletionQueue,
    /// The pool from which layers allocate their own buffers.
    pub pool: Pool,
    /// Lets other threads notify the channels. The thread handles notifications when it wakes.
    pub notifications: NotifyReceiver,
    /// The thread's ring or simulator, for devices that need one.
    pub host: Option<Rc<dyn Any>>,
}

impl ChannelContext {
    /// Creates a context without a ring or simulator, which is enough for in-memory devices.
    pub fn in_memory_only() -> Self {
        ChannelContext {
            completions: CompletionQueue::default(),
            pool: Pool::default(),
            notifications: NotifyReceiver::default(),
            host: None,
        }
    }

    /// Returns the ring or simulator, if it is a `T`.
    pub fn host<T: 'static>(&self) -> Option<Rc<T>> {
        self.host.clone().and_then(|h| h.downcast::<T>().ok())
    }
}

/// An observer of size changes. It runs on the thread that detected the change, and must not block.
pub trait ResizeWatcher: Send + Sync {
    /// Reports the device's new `geometry`.
    fn resized(&self, geometry: Geometry);
}

/// The watchers of a device.
#[derive(Default)]
pub struct ResizeWatchers(Mutex<Vec<Weak<dyn ResizeWatcher>>>);

impl ResizeWatchers {
    /// Registers a watcher.
    pub fn add(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.lock().push(watcher);
    }

    /// Notifies all watchers that still exist.
    pub fn notify(&self, geometry: Geometry) {
        let alive: Vec<Arc<dyn ResizeWatcher>> = {
            let mut list = self.lock();
            list.retain(|w| w.strong_count() > 0);
            list.iter().filter_map(Weak::upgrade).collect()
        };
        for w in alive {
            w.resized(geometry);
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Weak<dyn ResizeWatcher>>> {
        base::lock(&self.0)
    }
}

impl fmt::Debug for ResizeWatchers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ResizeWatchers({})", self.lock().len())
    }
}

/// Validates a request to a device without a [`ShareId`].
pub fn check(request: &Request, geometry: &Geometry, features: Features) -> Result<(), IoError> {
    match request.op {
        Op::Share { .. } => Err(IoErrorKind::Unsupported.into()),
        _ => check_range(request, geometry, features),
    }
}

/// Fails if a request is out of range or misaligned, if its buffers do not match its length, or if it modifies a read-only device.
pub fn check_range(request: &Request, geometry: &Geometry, features: Features) -> Result<(), IoError> {
    if matches!(request.op, Op::Flush) {
        return Ok(());
    }

    let end = request.end().ok_or(IoError::at(IoErrorKind::OutOfRange, request.offset))?;
    if end > geometry.size_bytes {
        return Err(IoError::at(IoErrorKind::OutOfRange, request.offset));
    }

    let block = u64::from(geometry.logical_block_bytes);
    if !request.offset.is_multiple_of(block) || !request.len.is_multiple_of(block) {
        return Err(IoError::at(IoErrorKind::Misaligned, request.offset));
    }

    if matches!(request.op, Op::Read | Op::Write { .. })
        && request.bufs.iter().map(|b| b.len() as u64).sum::<u64>() != request.len
    {
        return Err(IoError::at(IoErrorKind::Misaligned, request.offset));
    }

    if features.read_only && !matches!(request.op, Op::Read | Op::Map) {
        return Err(IoError::at(IoErrorKind::ReadOnly, request.offset));
    }

    Ok(())
}
