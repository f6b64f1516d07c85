//! What a node's users open of a volume: the gate before it, and its name in the cluster.

use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use block::{
    BlockDevice, Channel, ChannelContext, Common, Features, FencedReads, Gate, GateState, Gated, Geometry,
    IoError, ResizeWatcher,
};

/// See the module.
#[derive(Debug)]
pub(crate) struct Door {
    gate: Arc<Gate>,
    gated: Gated,
    /// How often it was opened and closed: the gate wants a greater epoch for each time.
    turns: Mutex<u64>,
    /// Requests that passed before it was closed may still be on their way from another thread.
    has_stragglers: Arc<AtomicBool>,
    is_guarded: AtomicBool,
    common: Mutex<Option<Common>>,
}

impl Door {
    /// An open one before `device`.
    pub fn new(device: Arc<dyn BlockDevice>) -> Arc<Door> {
        let gate = Arc::new(Gate::new(FencedReads::Refused));
        Arc::new(Door {
            gated: Gated::new(device, Arc::clone(&gate)),
            gate,
            turns: Mutex::default(),
            has_stragglers: Arc::default(),
            is_guarded: AtomicBool::new(false),
            common: Mutex::default(),
        })
    }

    /// What other nodes know of the volume, too; `guarded`: it is closed while this node may not use it, in place of being read-only.
    /// Whether anything is new.
    pub fn set_kind(&self, common: Option<Common>, guarded: bool) -> bool {
        let mut known = self.common.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = *known != common;
        *known = common;
        self.is_guarded.swap(guarded, Ordering::AcqRel) != guarded || is_new
    }

    pub fn is_open(&self) -> bool {
        self.gate.is_open()
    }

    /// Opens or closes it. Whether it moved: it stays closed until all requests of before are refused, or one of them could land on newer
    /// data. What was opened before a close stays refused.
    pub fn set_open(&self, open: bool) -> bool {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        if self.gate.is_open() == open || open && self.has_stragglers.load(Ordering::Acquire) {
            return false;
        }
        *turns += 1;
        let epoch = *turns;
        let is_moved =
            self.gate.set(if open { GateState::Open { epoch } } else { GateState::Fenced { epoch } });
        if !open {
            self.has_stragglers.store(true, Ordering::Release);
            let has_stragglers = Arc::clone(&self.has_stragglers);
            self.gate.when_settled(move || has_stragglers.store(false, Ordering::Release));
        }
        is_moved
    }
}

impl BlockDevice for Door {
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

    fn common(&self) -> Option<Common> {
        self.common.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn watch(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.gated.watch(watcher);
    }
}
