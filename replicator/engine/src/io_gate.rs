//! The device through which a node's users open a volume: its I/O gate and its cluster-wide identity.

use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use block::{
    BlockDevice, Channel, ChannelContext, Features, FencedReads, Gate, GateState, GatedDevice, Geometry,
    IoError, ResizeWatcher, SharedDiskInfo,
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
        })
    }

    /// Sets the volume's cluster-wide identity. If `guarded` is set, the volume is never reported as read-only. Instead, the gate
    /// closes while this node may not use the volume. Returns whether anything changed.
    pub fn set_cluster_identity(&self, identity: Option<SharedDiskInfo>, guarded: bool) -> bool {
        let mut current = self.common.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = *current != identity;
        *current = identity;
        self.is_guarded.swap(guarded, Ordering::AcqRel) != guarded || is_new
    }

    pub fn is_open(&self) -> bool {
        self.gate.is_open()
    }

    /// Opens or closes the gate, and returns whether its state changed. A closed gate reopens only after all earlier requests have
    /// failed, because one of them could overwrite newer data. Handles that were opened before the gate closed stay invalid.
    pub fn set_open(&self, open: bool) -> bool {
        let mut transitions = self.epoch.lock().unwrap_or_else(PoisonError::into_inner);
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
        self.gated.open(context)
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.gated.refresh()
    }

    fn common(&self) -> Option<SharedDiskInfo> {
        self.common.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn is_fenced(&self) -> bool {
        !self.is_open()
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.gated.watch_size(watcher);
    }
}
