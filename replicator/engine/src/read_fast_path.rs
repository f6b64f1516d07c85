//! The read fast path. Reads go directly from the caller's thread to the disk, bypassing the state machine and its thread.
//!
//! ```text
//!   read ─▶ disk readable, no overlapping write? ─▶ disk ─▶ still true, and no write started meanwhile? ─▶ completed
//!                             └─ no ─▶ the replicator ◀─────────────────┴─ no, or an error
//! ```
//!
//! A read takes the fast path only if the state machine would also submit it immediately. The state machine still handles every other
//! case: waiting for an incomplete write, disk errors, reading from the peer, and giving applications priority during a resync.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use block::{
    AbortableChannel, BlockDevice, Channel, ChannelContext, ChannelNotifier, CompletionHandler, FastRead,
    Features, Geometry, IoError, Notifiable, Op, Request, ResizeWatcher,
};
use reactor::ServedDevice;
use slab::Slab;

use crate::cluster::ClusterInterface;

/// Writes are counted per region of this size. Many regions share one counter, called a slot.
const REGION_BYTES: u64 = 64 << 10;
const SLOTS: u64 = 1024;
/// A slot's upper half counts all writes ever started, and its lower half counts those in flight.
const WRITE_STARTED_INCREMENT: u64 = 1 << 32;

/// The state that the replicator's thread shares with the reader threads.
struct FastPathShared {
    /// How many bytes of the disk the fast path may read.
    readable_bytes: AtomicU64,
    /// Incremented whenever `readable_bytes` changes.
    changes: AtomicU64,
    slots: Box<[AtomicU64]>,
    /// Whether the resource is guarded. If so, replies must wait while the node has no valid lease.
    is_guarded: AtomicBool,
    cluster: Arc<dyn ClusterInterface>,
    /// Incremented on each attach and detach.
    disk_number: AtomicU64,
    disk: Mutex<DiskReaders>,
    read_bytes: AtomicU64,
    /// The number of reads in flight in each of two groups. New reads are counted in the group `current_group`.
    in_flight: [AtomicU64; 2],
    current_group: AtomicUsize,
}

/// A disk, and the threads that have opened it.
#[derive(Default)]
struct DiskReaders {
    disk: Option<Arc<dyn BlockDevice>>,
    threads: Slab<ChannelNotifier>,
}

impl FastPathShared {
    fn readers(&self) -> MutexGuard<'_, DiskReaders> {
        base::lock(&self.disk)
    }

    fn slots(&self, request: &Request) -> impl Iterator<Item = &AtomicU64> {
        let first = request.offset / REGION_BYTES;
        let end = request.offset.saturating_add(request.len).div_ceil(REGION_BYTES);
        (first..end.min(first + SLOTS)).map(|region| &self.slots[(region % SLOTS) as usize])
    }

    /// Whether the data of a finished read may be returned. If so, the read is counted.
    fn confirm(&self, read: &Request, version: u64) -> bool {
        let is_valid = self.version(read) == Some(version)
            && (!self.is_guarded.load(SeqCst) || self.cluster.has_lease());
        self.read_bytes.fetch_add(read.len * u64::from(is_valid), Relaxed);
        is_valid
    }

    /// Returns a version number that changes whenever a write starts in the range of `read`, or the readable size changes. Returns
    /// `None` if the disk may not have the current data.
    fn version(&self, read: &Request) -> Option<u64> {
        let changes = self.changes.load(SeqCst);
        if read.len == 0 || read.end()? > self.readable_bytes.load(SeqCst) {
            return None;
        }

        let mut slots = self.slots(read).map(|slot| slot.load(SeqCst));
        slots.try_fold(changes, |sum, slot| {
            slot.is_multiple_of(WRITE_STARTED_INCREMENT).then(|| sum.wrapping_add(slot))
        })
    }
}

/// A device that serves reads on the fast path, and passes all other requests to the replicator.
pub(crate) struct FastPathDevice {
    inner: Arc<ServedDevice>,
    shared: Arc<FastPathShared>,
}

impl std::fmt::Debug for FastPathDevice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Shortcut({:?})", self.inner)
    }
}

impl FastPathDevice {
    /// Creates a fast path in front of `served`. It is disabled at first.
    pub fn new(served: Arc<ServedDevice>, cluster: Arc<dyn ClusterInterface>) -> Arc<FastPathDevice> {
        let shared = Arc::new(FastPathShared {
            readable_bytes: AtomicU64::new(0),
            changes: AtomicU64::new(0),
            slots: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            is_guarded: AtomicBool::new(false),
            cluster,
            disk_number: AtomicU64::new(0),
            disk: Mutex::default(),
            read_bytes: AtomicU64::new(0),
            in_flight: Default::default(),
            current_group: AtomicUsize::new(0),
        });
        Arc::new(FastPathDevice { inner: served, shared })
    }

    /// Replaces or removes the disk. All threads release the previous one, even if it hangs.
    pub fn set_disk(&self, disk: Option<Arc<dyn BlockDevice>>) {
        self.allow(0);
        let mut readers = self.shared.readers();
        readers.disk = disk;
        self.shared.disk_number.fetch_add(1, SeqCst);

        for (_, thread) in readers.threads.iter() {
            thread.notify();
        }
    }

    /// Allows fast-path reads of the first `bytes` bytes of the disk.
    pub fn allow(&self, bytes: u64) {
        if self.shared.readable_bytes.load(Relaxed) != bytes {
            self.shared.readable_bytes.store(bytes, SeqCst);
            self.shared.changes.fetch_add(1, SeqCst);
        }
    }

    pub fn set_guarded(&self, guarded: bool) {
        self.shared.is_guarded.store(guarded, SeqCst);
    }

    /// Marks the start of an application request or a disk request. If it changes data, overlapping reads take the slow path until
    /// `on_request_end`.
    pub fn on_request_start(&self, request: &Request) {
        if changes_data(request) {
            for slot in self.shared.slots(request) {
                _ = slot.fetch_add(WRITE_STARTED_INCREMENT + 1, SeqCst);
            }
        }
    }

    pub fn on_request_end(&self, request: &Request) {
        if changes_data(request) {
            for slot in self.shared.slots(request) {
                _ = slot.fetch_sub(1, SeqCst);
            }
        }
    }

    pub fn reads_in_flight(&self) -> u64 {
        self.shared.in_flight.iter().map(|group| group.load(Relaxed)).sum()
    }

    /// Whether any read from the older group is still in flight. If none is, the two groups swap roles.
    pub fn has_old_reads(&self) -> bool {
        let old = self.shared.current_group.load(Relaxed) ^ 1;
        let has_old = self.shared.in_flight[old].load(Relaxed) > 0;
        if !has_old {
            self.shared.current_group.store(old, Relaxed);
        }
        has_old
    }

    /// The number of bytes read on the fast path.
    pub fn read_bytes(&self) -> u64 {
        self.shared.read_bytes.load(Relaxed)
    }
}

fn changes_data(request: &Request) -> bool {
    !matches!(request.op, Op::Read | Op::Flush | Op::Map)
}

impl BlockDevice for FastPathDevice {
    fn geometry(&self) -> Geometry {
        self.inner.geometry()
    }

    fn features(&self) -> Features {
        self.inner.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let replicator = self.inner.open(context)?;
        let reader = Rc::new(FastPathReader {
            key: self.shared.readers().threads.insert(context.notifications.notifier()),
            shared: Arc::clone(&self.shared),
            context: context.clone(),
            replicator,
            disk: RefCell::default(),
            disk_number: Cell::new(0),
            may_miss_notifications: Cell::new(false),
            reads: RefCell::default(),
        });

        let weak_reader = Rc::downgrade(&reader);
        context.notifications.add(weak_reader);
        Ok(Rc::new(FastPathChannel(reader)))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.inner.refresh()
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.inner.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![self.inner.clone()]
    }
}

/// One thread's end of the fast path. Reads in flight keep it alive.
struct FastPathReader {
    key: usize,
    shared: Arc<FastPathShared>,
    context: ChannelContext,
    replicator: Rc<dyn Channel>,
    disk: RefCell<Option<Rc<AbortableChannel>>>,
    disk_number: Cell<u64>,
    /// Set if this thread does not always respond to notifications. Such a thread must not open the disk, because it might keep the
    /// disk open after a detach.
    may_miss_notifications: Cell<bool>,
    /// Reads in flight, each with the version at its submission and its `in_flight` group.
    reads: RefCell<Slab<(Request, u64, usize)>>,
}

impl FastPathReader {
    fn release_disk(&self) {
        if let Some(disk) = self.disk.take() {
            disk.abort();
        }
    }

    /// The current disk. If this thread cannot open it, reads take the slow path.
    fn disk(&self) -> Option<Rc<AbortableChannel>> {
        if self.disk_number.get() != self.shared.disk_number.load(SeqCst)
            && !self.may_miss_notifications.get()
        {
            self.release_disk();
            let readers = self.shared.readers();
            self.disk_number.set(self.shared.disk_number.load(SeqCst));

            let disk = readers.disk.clone();
            drop(readers);

            let channel = disk.and_then(|disk| disk.open(&self.context).ok());
            self.disk.replace(
                channel.map(|channel| AbortableChannel::new(channel, self.context.completions.clone())),
            );
        }
        self.disk.borrow().clone()
    }
}

struct FastPathChannel(Rc<FastPathReader>);

impl Channel for FastPathChannel {
    fn read_now(&self, offset: u64, len: u32, _: bool) -> Option<FastRead> {
        let shared = &self.0.shared;
        let extent = Request::new(Op::Read, offset, len.into());
        let version = shared.version(&extent)?;
        self.0.disk()?.read_now(offset, len, false).filter(|_| shared.confirm(&extent, version))
    }

    fn submit(&self, mut request: Request) {
        let reader = &self.0;
        let version = if request.op == Op::Read { reader.shared.version(&request) } else { None };
        let Some((version, disk)) = version.and_then(|version| Some((version, reader.disk()?))) else {
            return reader.replicator.submit(request);
        };

        // Use a separate request, because a third completion frame on the caller's request would need an allocation.
        let mut read = Request::new(Op::Read, request.offset, request.len);
        read.bufs = std::mem::take(&mut request.bufs);

        let group = reader.shared.current_group.load(Relaxed);
        let key = reader.reads.borrow_mut().insert((request, version, group));
        read.push_frame(Rc::<FastPathReader>::clone(reader), key as u64);
        reader.shared.in_flight[group].fetch_add(1, Relaxed);
        disk.submit(read);
    }
}

impl CompletionHandler for FastPathReader {
    fn complete(&self, key: u64, read: Request) {
        let Some((mut request, version, group)) = self.reads.borrow_mut().try_remove(key as usize) else {
            return;
        };

        request.bufs = read.bufs;
        let shared = &self.shared;
        shared.in_flight[group].fetch_sub(1, Relaxed);

        if read.result.is_ok() && shared.confirm(&request, version) {
            return request.complete(Ok(()));
        }

        self.replicator.submit(request);
    }
}

impl Notifiable for FastPathReader {
    fn on_notify(self: Rc<Self>) {
        if self.disk_number.get() != self.shared.disk_number.load(SeqCst) {
            self.release_disk();
        }
    }

    fn on_pause(&self) {
        self.may_miss_notifications.set(true);
        self.release_disk();
    }
}

impl Drop for FastPathReader {
    fn drop(&mut self) {
        self.shared.readers().threads.try_remove(self.key);
        // Reads are left only if the thread is stopping.
        for (request, ..) in self.reads.get_mut().drain() {
            request.abandon();
        }
    }
}
