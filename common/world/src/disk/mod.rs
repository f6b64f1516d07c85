//! The disk of every simulation: it has a volatile write cache, and is deterministic for a given seed.
//!
//! Several channels, from several simulated nodes, share one disk. The simulator controls when requests complete: at virtual
//! times ([`FaultDevice::advance`]), or one by one in a chosen order ([`FaultDevice::release`]). At a [`FaultDevice::crash`],
//! unflushed writes may be lost, kept, torn or reordered. Flushes and FUA writes are reliable unless
//! [`FaultDevice::lie_on_flush`] is set. [`Fault`]s can be injected and cleared at any time. [`Oracle`] tracks what each block
//! may legally contain, from the user's perspective alone.
//!
//! All randomness comes from the seed, so the same calls give the same outcome. A request completes on the thread that submitted
//! it, when that thread advances the device or calls [`FaultDevice::poll`].

mod config;
pub mod contract;
mod model;
mod oracle;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::{Rc, Weak as RcWeak};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use base::Mono;
use block::{
    BlockDevice, Channel, ChannelContext, CompletionQueue, Features, Geometry, IoError, IoErrorKind, Op,
    Request, ResizeWatcher, ResizeWatchers, check,
};
pub use config::{
    CrashPolicy, CrashReport, DiscardEffect, Fault, FaultConfig, FaultEffect, FaultId, FaultScope, HeldOp,
    InFlightPolicy, Latency, OpId, TearGranularity, Timing,
};
use model::{DiskModel, OpOutcome};
pub use oracle::{FlushToken, Oracle, ReadToken, Stamp, Violation, WriteToken};

struct FaultDeviceShared {
    /// Distinguishes this process's devices. No outcome depends on it.
    serial: u64,
    disk: Mutex<DiskModel>,
    watchers: ResizeWatchers,
}

impl FaultDeviceShared {
    fn lock(&self) -> MutexGuard<'_, DiskModel> {
        base::lock(&self.disk)
    }
}

/// A simulated disk with fault injection. Clones are handles to the same disk.
#[derive(Clone)]
pub struct FaultDevice(Arc<FaultDeviceShared>);

impl fmt::Debug for FaultDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FaultDevice({} bytes)", self.geometry().size_bytes)
    }
}

/// A channel's requests in flight, kept on the channel's thread.
struct ChannelRequests {
    requests: RefCell<BTreeMap<OpId, Request>>,
    completions: CompletionQueue,
}

thread_local! {
    /// The requests in flight on this thread's channels, by device and channel. The disk is shared, but requests never leave
    /// their thread.
    static THREAD_CHANNELS: RefCell<BTreeMap<(u64, u64), RcWeak<ChannelRequests>>> = const { RefCell::new(BTreeMap::new()) };
}

impl FaultDevice {
    /// Creates a zeroed disk.
    pub fn new(config: FaultConfig) -> Self {
        static SERIAL: AtomicU64 = AtomicU64::new(0);
        FaultDevice(Arc::new(FaultDeviceShared {
            serial: SERIAL.fetch_add(1, Ordering::Relaxed),
            disk: Mutex::new(DiskModel::new(config)),
            watchers: ResizeWatchers::default(),
        }))
    }

    /// Returns the time at which the next request is due to complete.
    pub fn next_due(&self) -> Option<Mono> {
        self.0.lock().next_due()
    }

    /// Advances the time to `now`, completes the requests that are due, and returns their number. The new time applies to later
    /// requests even if nothing was due.
    pub fn advance(&self, now: Mono) -> usize {
        let n = self.0.lock().advance(now);
        self.poll();
        n
    }

    /// Moves the calling thread's finished requests to its completion queues.
    pub fn poll(&self) {
        for (id, channel_requests) in self.thread_channels() {
            let outcomes = self.0.lock().outbox.get_mut(&id).map(std::mem::take).unwrap_or_default();
            for o in outcomes {
                channel_requests.finish(o);
            }
        }
    }

    /// Returns the calling thread's channels to this disk, each as its ID and its requests in flight.
    fn thread_channels(&self) -> Vec<(u64, Rc<ChannelRequests>)> {
        THREAD_CHANNELS.with_borrow(|channels| {
            let device_channels = channels.range((self.0.serial, 0)..=(self.0.serial, u64::MAX));
            device_channels
                .filter_map(|(&(_, id), channel_requests)| Some((id, channel_requests.upgrade()?)))
                .collect()
        })
    }

    /// Returns the requests in flight, oldest first.
    pub fn in_flight(&self) -> Vec<HeldOp> {
        self.0.lock().in_flight()
    }

    /// Completes one request now. Returns false if there is no such request.
    pub fn release(&self, op: OpId) -> bool {
        let found = self.0.lock().finish(op, None);
        self.poll();
        found
    }

    /// Fails one request now, without executing it.
    pub fn fail_request_now(&self, op: OpId, error: IoError) -> bool {
        let found = self.0.lock().finish(op, Some(error));
        self.poll();
        found
    }

    /// Completes all requests, oldest first, and returns their number.
    pub fn release_all(&self) -> usize {
        let held = self.in_flight();
        held.iter().filter(|h| self.release(h.id)).count()
    }

    /// Injects `fault`, which affects requests from now on.
    pub fn inject(&self, fault: Fault) -> FaultId {
        self.0.lock().inject(fault)
    }

    /// Clears a fault. The requests that it stalled complete at the next [`Self::advance`]. With [`Timing::Manual`], they complete
    /// when the test releases them.
    pub fn clear(&self, fault: FaultId) {
        self.0.lock().clear(fault);
    }

    /// Clears all faults.
    pub fn clear_all(&self) {
        self.0.lock().clear_all();
    }

    /// Sets whether flushes and FUA writes are acknowledged without persisting anything.
    pub fn lie_on_flush(&self, lie: bool) {
        self.0.lock().lie_on_flush = lie;
    }

    /// Skips large writes of zeroes to holes. They change no content, but take most of a simulated resync's CPU time.
    #[must_use]
    pub fn without_redundant_writes(self) -> Self {
        self.0.lock().skips_redundant_writes = true;
        self
    }

    /// Acknowledges requests to write zeroes without performing them.
    pub fn lie_on_zeroing(&self) {
        self.0.lock().lie_on_zeroing = true;
    }

    /// Makes fast reads miss the unflushed writes.
    pub fn lie_on_fast_reads(&self) {
        self.0.lock().lie_on_fast_reads = true;
    }

    /// Makes [`Channel::read_now`] succeed, as if everything were in the page cache.
    #[must_use]
    pub fn with_fast_reads(self) -> Self {
        self.0.lock().has_fast_reads = true;
        self
    }

    /// Returns any failure to persist data since the last call, as the kernel reports it through a second open file.
    pub fn take_writeback_error(&self) -> Option<IoError> {
        self.0.lock().writeback_error.take()
    }

    /// Removes or restores the disk. While it is removed, requests in flight and new requests fail with `Gone`, but its cache
    /// stays powered.
    pub fn set_unplugged(&self, unplugged: bool) {
        {
            let mut disk = self.0.lock();
            disk.is_unplugged = unplugged;

            if unplugged {
                disk.fail_all(IoError::new(IoErrorKind::Gone));
            }
        }
        self.poll();
    }

    /// Simulates a power cycle. The crash policy decides which unflushed writes survive.
    pub fn crash(&self, in_flight: InFlightPolicy) -> CrashReport {
        let policy = self.0.lock().config.crash;
        self.crash_with(policy, in_flight)
    }

    /// Like `crash`, but with `policy` instead of the disk's own.
    pub fn crash_with(&self, policy: CrashPolicy, in_flight: InFlightPolicy) -> CrashReport {
        self.poll();
        let report = self.0.lock().crash(policy);

        // A dropped request may have held the last reference to its channel.
        for (_, channel_requests) in self.thread_channels().iter() {
            channel_requests.abort_requests(in_flight);
        }
        report
    }

    /// Silently flips one bit in each logical block of a range on the medium. The offset and length must be multiples of the
    /// logical block size.
    pub fn inject_bit_rot(&self, offset: u64, len: u64) {
        self.0.lock().inject_bit_rot(offset, len);
    }

    /// Resizes the disk and notifies its watchers. Shrinking discards the data beyond the new end.
    pub fn resize(&self, size_bytes: u64) {
        self.0.lock().resize(size_bytes);
        self.0.watchers.notify(self.geometry());
    }

    /// Reads the persisted data, ignoring the cache.
    pub fn medium(&self, offset: u64, out: &mut [u8]) {
        self.0.lock().medium(offset, out);
    }

    /// Returns what a read would return now, without submitting a request.
    pub fn visible(&self, offset: u64, out: &mut [u8]) {
        self.0.lock().visible(offset, out);
    }

    /// Returns the number of logical blocks that a crash may change.
    pub fn unflushed_blocks(&self) -> usize {
        self.0.lock().unflushed()
    }
}

impl BlockDevice for FaultDevice {
    fn geometry(&self) -> Geometry {
        self.0.lock().config.geometry
    }

    fn features(&self) -> Features {
        let FaultConfig { volatile_cache, discard, .. } = self.0.lock().config;
        let discard_zeroes = matches!(discard, DiscardEffect::Zeroes);
        Features { discard: true, discard_zeroes, maps: true, volatile_cache, ..Features::default() }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let id = {
            let mut disk = self.0.lock();
            if disk.is_unplugged {
                return Err(IoError::new(IoErrorKind::Gone));
            }

            disk.open()
        };

        let channel_requests = Rc::new(ChannelRequests {
            requests: RefCell::default(),
            completions: context.completions.clone(),
        });

        THREAD_CHANNELS.with_borrow_mut(|channels| {
            channels.insert((self.0.serial, id), Rc::downgrade(&channel_requests))
        });

        Ok(Rc::new(FaultChannel { device: self.clone(), id, channel_requests }))
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.0.watchers.add(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}

impl ChannelRequests {
    fn finish(&self, outcome: OpOutcome) {
        let Some(mut request) = self.requests.borrow_mut().remove(&outcome.op) else { return };
        if outcome.result.is_ok() && request.op == Op::Read {
            let mut at = 0;
            for b in &mut request.bufs {
                let n = b.len();
                b.copy_from_slice(&outcome.data[at..at + n]);
                at += n;
            }
        }

        request.extents = outcome.extents;
        self.completions.push(request, outcome.result);
    }

    fn abort_requests(&self, in_flight: InFlightPolicy) {
        let requests = self.requests.take();
        for (_, request) in requests {
            match in_flight {
                InFlightPolicy::Drop => request.abandon(),
                InFlightPolicy::Fail => self.completions.push(request, Err(IoError::new(IoErrorKind::Gone))),
            }
        }
    }
}

/// A node's channel to the disk. Dropping it abandons its requests, but the disk still executes them, as a real disk would.
struct FaultChannel {
    device: FaultDevice,
    id: u64,
    channel_requests: Rc<ChannelRequests>,
}

impl Channel for FaultChannel {
    fn read_now(&self, offset: u64, len: u32, _: bool) -> Option<block::FastRead> {
        let has_fast_reads = self.device.0.lock().has_fast_reads;
        let mut data = has_fast_reads.then(|| block::Buf::zeroed(len as usize))?;
        let read =
            if self.device.0.lock().lie_on_fast_reads { FaultDevice::medium } else { FaultDevice::visible };

        read(&self.device, offset, &mut data);
        Some(block::FastRead::Bytes(data))
    }

    fn submit(&self, request: Request) {
        let features = self.device.features();
        let shared = &self.device.0;
        let mut disk = shared.lock();
        let checked = check(&request, &disk.config.geometry, features);
        if let Err(e) = if disk.is_unplugged { Err(IoError::new(IoErrorKind::Gone)) } else { checked } {
            drop(disk);
            self.channel_requests.completions.push(request, Err(e));
            return;
        }

        let data = match request.op {
            Op::Write { .. } => request.bufs.iter().map(|b| &b[..]).collect::<Vec<_>>().concat(),
            _ => Vec::new(),
        };

        let op = disk.start(self.id, request.op, request.offset, request.len, data);
        let immediate = matches!(disk.config.timing, Timing::Immediate);
        self.channel_requests.requests.borrow_mut().insert(op, request);

        if immediate {
            let now = disk.now();
            disk.advance(now);
        }

        drop(disk);
        if immediate {
            self.device.poll();
        }
    }
}

impl Drop for FaultChannel {
    fn drop(&mut self) {
        self.device.0.lock().outbox.remove(&self.id);

        // At thread exit, the table may already have been dropped, along with the entry.
        let _ = THREAD_CHANNELS
            .try_with(|channels| channels.borrow_mut().remove(&(self.device.0.serial, self.id)));
        self.channel_requests.abort_requests(InFlightPolicy::Drop);
    }
}
