//! The state that all threads of the engine share.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use block::{BlockDevice, Geometry, ResizeWatcher};
use reactor::MailboxSender;
use scsi::LogicalUnit;
use target_session::{RegisterOutcome, SessionKey, SessionLocation};
use task::StopSignal;

use super::EngineConfig;
use super::admission::AdmissionStore;
use super::counters::EndedSessionTotals;
use super::health::BackingFile;
use super::identity::{IdentityIndex, LunIdentity};
use super::message::WorkerMessage;
use super::state_writer::StateWriter;
use super::throttle::Throttle;
use crate::ledger_driver::LunRegistration;
use target_control::backend::{LunHandle, Snapshot};

/// How often the sizes of backing files are checked, so that a LUN grows with its file automatically.
const SIZE_POLL_INTERVAL: Duration = Duration::from_secs(2);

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

#[derive(Default)]
pub(crate) struct SessionTable {
    locations: HashMap<SessionKey, SessionLocation>,
    used: HashSet<u16>,
    last: u16,
}

impl SessionTable {
    pub fn register(&mut self, key: &SessionKey, thread: u32) -> RegisterOutcome {
        if let Some(location) = self.locations.get(key) {
            return RegisterOutcome::OnThread(location.thread);
        }
        if self.locations.len() >= base::limits::SESSIONS_MAX {
            return RegisterOutcome::Full;
        }

        loop {
            self.last = self.last.wrapping_add(1);
            if self.last != 0 && self.used.insert(self.last) {
                break;
            }
        }

        self.locations.insert(key.clone(), SessionLocation { thread, tsih: self.last });
        RegisterOutcome::Registered { tsih: self.last }
    }

    pub fn find(&self, key: &SessionKey) -> Option<SessionLocation> {
        self.locations.get(key).copied()
    }

    /// Records that the session has moved to `thread`.
    pub fn record_move(&mut self, key: &SessionKey, thread: u32) {
        if let Some(location) = self.locations.get_mut(key) {
            location.thread = thread;
        }
    }

    /// How many sessions each target has.
    pub fn counts(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for key in self.locations.keys() {
            *counts.entry(key.target.clone()).or_default() += 1;
        }
        counts
    }

    pub fn unregister(&mut self, key: &SessionKey, tsih: u16) {
        if self.locations.get(key).is_some_and(|p| p.tsih == tsih) {
            self.locations.remove(key);
            self.used.remove(&tsih);
        }
    }
}

/// The configuration and tables that all workers and the control plane share.
pub(crate) struct EngineShared {
    pub config: EngineConfig,
    mailboxes: OnceLock<Vec<MailboxSender<WorkerMessage>>>,
    broadcast_lock: RwLock<()>,
    snapshot: RwLock<Arc<Snapshot>>,
    units: RwLock<HashMap<LunHandle, Arc<BackedUnit>>>,
    sessions: Mutex<SessionTable>,
    pub name_conflicts: Mutex<super::name_conflicts::NameConflicts>,
    pub identities: IdentityIndex,
    /// The number of connections per worker, for placing the next connection.
    pub load: Vec<AtomicUsize>,
    next_nexus: AtomicU64,
    next_handle: AtomicU64,
    pub writer: StateWriter,
    /// The table of fenced nodes.
    pub admission: Arc<AdmissionStore>,
    /// For each worker, the LUN to whose device it is submitting a request. Submission can block if the backing store hangs.
    pub submitting_lun: Vec<SubmittingLun>,
    size_watcher: Mutex<Option<task::Worker>>,
}

impl EngineShared {
    pub fn new(config: EngineConfig, threads: usize) -> io::Result<Self> {
        let writer = StateWriter::start(config.root.join(crate::RESERVATIONS_DIR))?;
        let admission = Arc::new(AdmissionStore::open(&config.root, config.control_port)?);
        Ok(EngineShared {
            config,
            mailboxes: OnceLock::new(),
            broadcast_lock: RwLock::default(),
            snapshot: RwLock::default(),
            units: RwLock::default(),
            sessions: Mutex::default(),
            name_conflicts: Mutex::default(),
            identities: IdentityIndex::default(),
            load: (0..threads).map(|_| AtomicUsize::new(0)).collect(),
            next_nexus: AtomicU64::new(1),
            next_handle: AtomicU64::new(1),
            writer,
            admission,
            submitting_lun: (0..threads).map(|_| SubmittingLun::default()).collect(),
            size_watcher: Mutex::default(),
        })
    }

    pub fn set_mailboxes(&self, mailboxes: Vec<MailboxSender<WorkerMessage>>) {
        // Set only once, when the engine starts.
        let _ = self.mailboxes.set(mailboxes);
    }

    /// The workers' message queues, by worker number.
    pub fn mailboxes(&self) -> &[MailboxSender<WorkerMessage>] {
        self.mailboxes.get().map_or(&[], Vec::as_slice)
    }

    /// Held while posting a broadcast that must reach every session. No session moves in the meantime.
    pub fn broadcast_lock(&self) -> RwLockReadGuard<'_, ()> {
        self.broadcast_lock.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Held while a session moves. `None` if another thread holds [`EngineShared::broadcast_lock`].
    pub fn try_block_broadcasts(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        self.broadcast_lock.try_write().ok()
    }

    pub fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshot.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub fn set_snapshot(&self, snapshot: Arc<Snapshot>) {
        *self.snapshot.write().unwrap_or_else(PoisonError::into_inner) = snapshot;
    }

    pub fn unit(&self, handle: LunHandle) -> Option<Arc<BackedUnit>> {
        self.units.read().unwrap_or_else(PoisonError::into_inner).get(&handle).cloned()
    }

    pub fn units(&self) -> Vec<Arc<BackedUnit>> {
        self.units.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    pub fn add_unit(&self, unit: Arc<BackedUnit>) {
        self.units.write().unwrap_or_else(PoisonError::into_inner).insert(unit.handle, unit);
    }

    pub fn remove_unit(&self, handle: LunHandle) -> Option<Arc<BackedUnit>> {
        self.units.write().unwrap_or_else(PoisonError::into_inner).remove(&handle)
    }

    /// The names of the LUNs on which these workers are blocked.
    pub fn luns_blocking_workers(&self, workers: &[usize]) -> Vec<String> {
        let handles =
            workers.iter().filter_map(|&w| self.submitting_lun.get(w)).map(|s| s.0.load(Ordering::Relaxed));
        handles.filter_map(|handle| self.unit(LunHandle(handle))).map(|unit| unit.name()).collect()
    }

    pub fn sessions(&self) -> MutexGuard<'_, SessionTable> {
        base::lock(&self.sessions)
    }

    pub fn new_nexus(&self) -> scsi::NexusId {
        scsi::NexusId(self.next_nexus.fetch_add(1, Ordering::Relaxed))
    }

    pub fn new_handle(&self) -> LunHandle {
        LunHandle(self.next_handle.fetch_add(1, Ordering::Relaxed))
    }

    /// The worker with the fewest connections.
    pub fn least_loaded(&self) -> u32 {
        let by_load = self.load.iter().enumerate().min_by_key(|(_, n)| n.load(Ordering::Relaxed));
        by_load.map_or(0, |(i, _)| i as u32)
    }

    /// Starts the thread that polls the sizes of backing stores.
    pub fn watch_sizes(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        let body = move |stop: &StopSignal| {
            while !stop.wait(SIZE_POLL_INTERVAL) {
                let Some(shared) = weak.upgrade() else { return };
                base::lock(&shared.name_conflicts).expire(std::time::Instant::now());

                for unit in shared.units() {
                    let backing_file = base::lock(&unit.backing_file).clone();
                    backing_file.iter().for_each(BackingFile::check);

                    if let Some(Err(e)) = unit.device().map(|d| d.refresh()) {
                        tracing::warn!(
                            target = %unit.target,
                            lun = unit.lun,
                            error = %e,
                            "cannot check the size of the backing store"
                        );
                    }
                }
            }
        };

        match task::Worker::start("size-watch", body) {
            Ok(watcher) => *base::lock(&self.size_watcher) = Some(watcher),
            Err(e) => tracing::error!(
                error = %e,
                "cannot start the size polling thread; growth of backing stores will not be detected"
            ),
        }
    }

    /// Stops polling the sizes. Does not wait for a check in progress, because a backing store may hang.
    pub fn stop_watching(&self) {
        *base::lock(&self.size_watcher) = None;
    }
}

#[cfg(test)]
mod tests {
    use iscsi::name::IscsiName;

    use super::*;

    fn key(n: u8) -> SessionKey {
        SessionKey {
            initiator: IscsiName::parse("iqn.2026-01.a:b").unwrap(),
            isid: [n; 6],
            target: "iqn.2026-01.a:t".into(),
            portal_group: 1,
        }
    }

    #[test]
    fn session_registers_once_and_tsih_is_freed_on_unregister() {
        let mut table = SessionTable::default();
        let RegisterOutcome::Registered { tsih } = table.register(&key(1), 3) else {
            panic!("not registered")
        };

        assert_ne!(tsih, 0);
        assert_eq!(table.register(&key(1), 0), RegisterOutcome::OnThread(3));

        let RegisterOutcome::Registered { tsih: other } = table.register(&key(2), 0) else {
            panic!("the second session was not registered")
        };

        assert_ne!(tsih, other);
        table.unregister(&key(1), other);
        assert!(table.find(&key(1)).is_some(), "a stale TSIH must not unregister the session");

        table.unregister(&key(1), tsih);
        assert_eq!(table.find(&key(1)), None);

        for n in 0..70_000u32 {
            let RegisterOutcome::Registered { tsih } = table.register(&key(9), 0) else {
                panic!("registration {n} failed")
            };

            assert!(tsih != 0 && tsih != other);
            table.unregister(&key(9), tsih);
        }
    }
}
