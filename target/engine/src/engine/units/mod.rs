//! The engine's LUNs with their backing stores, which all threads and transports share.

mod continuity;
mod health;
mod identity;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use block::{BlockDevice, Geometry, Registry, ResizeWatcher};
use identity::{IdentityIndex, LunIdentity};
use target_config::backend::LunHandle;
use target_core::scsi::{self, LogicalUnit};

pub(crate) use self::health::BackingFile;
use super::counters::EndedSessionTotals;
use super::state_writer::StateWriter;
use super::throttle::Throttle;
use crate::ledger_driver::LunRegistration;

/// A LUN and its backing store.
pub(crate) struct BackedUnit {
    pub handle: LunHandle,
    /// The LUN's number in its target.
    pub lun: u64,
    pub lu: Arc<LogicalUnit>,
    /// `None` if there is no medium (a controller, or an ejected LUN without a path).
    pub device: Mutex<Option<Arc<dyn BlockDevice>>>,
    /// `None` unless the device was opened by a local path.
    pub backing_file: Mutex<Option<BackingFile>>,
    pub throttle: Throttle,
    pub ended_session_totals: EndedSessionTotals,
    /// The disk identity that initiators see. `None` while it has no backing store.
    pub identity: Mutex<Option<LunIdentity>>,
    pub target: String,
    /// Set if the cluster persists the LUN's state.
    pub registration: Mutex<Option<LunRegistration>>,
    /// Whether the LUN's target is a cluster service.
    pub is_service: bool,
    pub is_pool_volume: bool,
    /// Until this time, in nanoseconds, the device is considered taken over by another node.
    pub taken_over_until: AtomicU64,
    /// When the device was last opened, in nanoseconds.
    pub opened_at: AtomicU64,
}

impl BackedUnit {
    /// The LUN's name in messages.
    pub fn name(&self) -> String {
        format!("{} lun {}", self.target, self.lun)
    }

    pub fn device(&self) -> Option<Arc<dyn BlockDevice>> {
        base::lock(&self.device).clone()
    }

    pub fn registration(&self) -> MutexGuard<'_, Option<LunRegistration>> {
        base::lock(&self.registration)
    }

    /// Releases the LUN to other nodes, once none of its tasks is running.
    pub fn release_binding(&self) {
        let registration = self.registration().take();
        drop(registration);
    }
}

/// The handle of the LUN to which a worker is submitting a request, or 0. It has its own cache line, because it is written twice
/// per request.
#[derive(Default)]
#[repr(align(64))]
pub(crate) struct SubmittingLun(AtomicU64);

impl SubmittingLun {
    #[inline]
    pub fn set(&self, unit: Option<LunHandle>) {
        self.0.store(unit.map_or(0, |unit| unit.0), Ordering::Relaxed);
    }
}

/// Forwards a device's new size to its LUN.
pub(crate) struct ResizeForwarder(pub std::sync::Weak<LogicalUnit>);

impl ResizeWatcher for ResizeForwarder {
    fn resized(&self, geometry: Geometry) {
        if let Some(lu) = self.0.upgrade() {
            lu.resized(geometry);
        }
    }
}

/// All LUNs that are open, by handle and by the disk that backs them.
pub(crate) struct UnitTable {
    units: RwLock<HashMap<LunHandle, Arc<BackedUnit>>>,
    identities: IdentityIndex,
    registry: Arc<Registry>,
    next_nexus: AtomicU64,
    next_handle: AtomicU64,
    writer: StateWriter,
    /// For each worker, the LUN to whose device it is submitting a request. Submission can block if the backing store hangs.
    submitting: Vec<SubmittingLun>,
}

impl UnitTable {
    /// `writer` writes the LUNs' state files.
    pub fn new(registry: Arc<Registry>, writer: StateWriter, workers: usize) -> Self {
        UnitTable {
            units: RwLock::default(),
            identities: IdentityIndex::default(),
            registry,
            next_nexus: AtomicU64::new(1),
            next_handle: AtomicU64::new(1),
            writer,
            submitting: (0..workers).map(|_| SubmittingLun::default()).collect(),
        }
    }

    pub fn get(&self, handle: LunHandle) -> Option<Arc<BackedUnit>> {
        self.units.read().unwrap_or_else(PoisonError::into_inner).get(&handle).cloned()
    }

    pub fn all(&self) -> Vec<Arc<BackedUnit>> {
        self.units.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    pub fn add(&self, unit: Arc<BackedUnit>) {
        self.units.write().unwrap_or_else(PoisonError::into_inner).insert(unit.handle, unit);
    }

    pub fn remove(&self, handle: LunHandle) -> Option<Arc<BackedUnit>> {
        self.units.write().unwrap_or_else(PoisonError::into_inner).remove(&handle)
    }

    pub fn new_nexus(&self) -> scsi::NexusId {
        scsi::NexusId(self.next_nexus.fetch_add(1, Ordering::Relaxed))
    }

    pub fn new_handle(&self) -> LunHandle {
        LunHandle(self.next_handle.fetch_add(1, Ordering::Relaxed))
    }

    /// The names of the LUNs on which these workers are blocked.
    pub fn luns_blocking_workers(&self, workers: &[usize]) -> Vec<String> {
        let handles =
            workers.iter().filter_map(|&w| self.submitting.get(w)).map(|s| s.0.load(Ordering::Relaxed));
        handles.filter_map(|handle| self.get(LunHandle(handle))).map(|unit| unit.name()).collect()
    }

    /// Where `worker` records the LUN to which it is submitting a request.
    #[inline]
    pub fn submitting(&self, worker: u32) -> &SubmittingLun {
        &self.submitting[worker as usize]
    }
}
