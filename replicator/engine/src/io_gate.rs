//! The device through which a node's users open a volume: its I/O gate and its cluster-wide identity.

use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use base::Mono;
use block::{
    BlockDevice, Channel, ChannelContext, CompletionQueue, FastRead, Features, FencedReads, Gate, GateState,
    GatedDevice, Geometry, IoError, IoErrorKind, Op, Request, ResizeWatcher, SharedDiskInfo,
};

/// A volume behind its I/O gate.
#[derive(Debug)]
pub(crate) struct GatedVolume {
    gate: Arc<Gate>,
    gated: GatedDevice,
    /// Incremented each time the gate opens or closes, because the gate requires a higher epoch for each transition.
    epoch: Mutex<u64>,
    /// Set while requests that the gate admitted before it closed may still be in transit from another thread.
    has_requests_in_transit: Arc<AtomicBool>,
    is_guarded: AtomicBool,
    common: Mutex<Option<SharedDiskInfo>>,
    /// Set while an [`ExclusiveWriter`] exists.
    is_claimed: Arc<AtomicBool>,
    /// See [`crate::continuity`].
    intact_since: Mutex<Mono>,
}

impl GatedVolume {
    /// Creates an open gate in front of `device`.
    pub fn new(device: Arc<dyn BlockDevice>) -> Arc<GatedVolume> {
        let gate = Arc::new(Gate::new(FencedReads::Refused));
        Arc::new(GatedVolume {
            gated: GatedDevice::new(device, Arc::clone(&gate)),
            gate,
            epoch: Mutex::default(),
            has_requests_in_transit: Arc::default(),
            is_guarded: AtomicBool::new(false),
            common: Mutex::default(),
            is_claimed: Arc::default(),
            intact_since: Mutex::new(Mono::NEVER),
        })
    }

    /// Sets the volume's cluster-wide identity. If `guarded` is set, the volume is never reported as read-only. Instead, the gate
    /// closes while this node may not use the volume. Returns whether anything changed.
    pub fn set_cluster_identity(&self, identity: Option<SharedDiskInfo>, guarded: bool) -> bool {
        let mut current = base::lock(&self.common);
        let is_new = *current != identity;
        *current = identity;
        self.is_guarded.swap(guarded, Ordering::AcqRel) != guarded || is_new
    }

    /// Returns the only device that can write to the volume until it is dropped, or `None` if there already is one.
    pub fn claim(self: &Arc<Self>) -> Option<Arc<dyn BlockDevice>> {
        (!self.is_claimed.swap(true, Ordering::AcqRel))
            .then(|| Arc::new(ExclusiveWriter(Arc::clone(self))) as _)
    }

    /// Records that the disk may lack writes that completed before `time`.
    pub fn set_intact_since(&self, time: Mono) {
        *base::lock(&self.intact_since) = time;
    }

    pub fn is_open(&self) -> bool {
        self.gate.is_open()
    }

    /// Opens or closes the gate, and returns whether its state changed. A closed gate reopens only after all earlier requests have
    /// failed, because one of them could overwrite newer data. Handles that were opened before the gate closed stay invalid.
    pub fn set_open(&self, open: bool) -> bool {
        let mut transitions = base::lock(&self.epoch);
        if self.gate.is_open() == open || open && self.has_requests_in_transit.load(Ordering::Acquire) {
            return false;
        }

        *transitions += 1;
        let epoch = *transitions;
        let has_changed =
            self.gate.set(if open { GateState::Open { epoch } } else { GateState::Fenced { epoch } });

        if !open {
            self.has_requests_in_transit.store(true, Ordering::Release);
            let has_requests_in_transit = Arc::clone(&self.has_requests_in_transit);
            self.gate.when_drained(move || has_requests_in_transit.store(false, Ordering::Release));
        }
        has_changed
    }
}

impl BlockDevice for GatedVolume {
    fn geometry(&self) -> Geometry {
        self.gated.geometry()
    }

    fn features(&self) -> Features {
        let features = self.gated.features();
        Features { read_only: features.read_only && !self.is_guarded.load(Ordering::Acquire), ..features }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let is_claimed = Arc::clone(&self.is_claimed);
        let completions = context.completions.clone();
        Ok(Rc::new(SharedChannel { lower: self.gated.open(context)?, is_claimed, completions }))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.gated.refresh()
    }

    fn common(&self) -> Option<SharedDiskInfo> {
        base::lock(&self.common).clone()
    }

    fn is_fenced(&self) -> bool {
        !self.is_open()
    }

    fn fence_count(&self) -> u64 {
        self.gate.fence_count()
    }

    fn intact_since(&self, _: Mono) -> Mono {
        *base::lock(&self.intact_since)
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.gated.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        self.gated.lower_devices()
    }
}

/// A channel that refuses writes while the volume is claimed.
struct SharedChannel {
    lower: Rc<dyn Channel>,
    is_claimed: Arc<AtomicBool>,
    completions: CompletionQueue,
}

impl Channel for SharedChannel {
    fn submit(&self, request: Request) {
        if matches!(request.op, Op::Read | Op::Map | Op::Flush) || !self.is_claimed.load(Ordering::Acquire) {
            self.lower.submit(request);
        } else {
            self.completions.push(request, Err(IoErrorKind::ReadOnly.into()));
        }
    }

    fn cancel(&self, token: u64) {
        self.lower.cancel(token);
    }

    fn read_now(&self, offset: u64, len: u32, lend: bool) -> Option<FastRead> {
        self.lower.read_now(offset, len, lend)
    }

    fn write_now(&self, offset: u64, data: &[u8]) -> bool {
        !self.is_claimed.load(Ordering::Acquire) && self.lower.write_now(offset, data)
    }
}

/// See [`GatedVolume::claim`].
#[derive(Debug)]
struct ExclusiveWriter(Arc<GatedVolume>);

impl BlockDevice for ExclusiveWriter {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }

    fn features(&self) -> Features {
        self.0.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        self.0.gated.open(context)
    }

    fn common(&self) -> Option<SharedDiskInfo> {
        self.0.common()
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.0.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![self.0.clone()]
    }
}

impl Drop for ExclusiveWriter {
    fn drop(&mut self) {
        self.0.is_claimed.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use world::disk::contract::{self, DEVICE_BYTES, Exceptions};

    use super::*;

    #[test]
    fn claimed_volume_keeps_the_device_contract() {
        contract::check(Exceptions { has_own_fence: true, ..Exceptions::default() }, |disks| {
            let volume = GatedVolume::new(disks.add(DEVICE_BYTES));
            volume.set_open(true);

            volume.claim().unwrap()
        });
    }
}
