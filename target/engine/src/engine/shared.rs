//! The state that all threads of the engine share.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use runtime::task::{self, StopSignal};
use target_config::backend::{Snapshot, TargetSnapshot};
use target_core::session::{RegisterOutcome, SessionKey, SessionLocation};

use super::EngineConfig;
use super::admission_store::AdmissionStore;
use super::mailboxes::Mailboxes;
use super::message::WorkerMessage;
use super::nvme::NvmeShared;
use super::state_writer::StateWriter;
use super::units::{BackingFile, UnitTable};

/// How often the sizes of backing files are checked, so that a LUN grows with its file automatically.
const SIZE_POLL_INTERVAL: Duration = Duration::from_secs(2);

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
        let Some(tsih) = self.allocate_id() else { return RegisterOutcome::Full };

        self.locations.insert(key.clone(), SessionLocation { thread, tsih });
        RegisterOutcome::Registered { tsih }
    }

    /// A number that no other iSCSI session or NVMe controller has, unless there are too many of them.
    pub fn allocate_id(&mut self) -> Option<u16> {
        while self.used.len() < base::limits::SESSIONS_MAX {
            self.last = self.last.wrapping_add(1);
            if self.last != 0 && self.used.insert(self.last) {
                return Some(self.last);
            }
        }

        None
    }

    pub fn release_id(&mut self, id: u16) {
        self.used.remove(&id);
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
            self.release_id(tsih);
        }
    }
}

/// The configuration and tables that all workers and the control plane share.
pub(crate) struct EngineShared {
    pub config: EngineConfig,
    pub mailboxes: Arc<Mailboxes<WorkerMessage>>,
    snapshot: RwLock<Arc<Snapshot>>,
    pub units: Arc<UnitTable>,
    sessions: Mutex<SessionTable>,
    pub nvme: NvmeShared,
    pub name_conflicts: Mutex<super::name_conflicts::NameConflicts>,
    /// The number of connections per worker, for placing the next connection.
    pub load: Vec<AtomicUsize>,
    /// The table of fenced nodes.
    pub admission: Arc<AdmissionStore>,
    size_watcher: Mutex<Option<task::Worker>>,
}

impl EngineShared {
    pub fn new(config: EngineConfig, threads: usize) -> io::Result<Self> {
        let writer = StateWriter::start(config.root.join(crate::RESERVATIONS_DIR))?;
        let admission = Arc::new(AdmissionStore::open(&config.root, config.control_port)?);
        let units = Arc::new(UnitTable::new(Arc::clone(&config.registry), writer, threads));

        Ok(EngineShared {
            config,
            mailboxes: Arc::new(Mailboxes::new()),
            snapshot: RwLock::default(),
            units,
            sessions: Mutex::default(),
            nvme: NvmeShared::default(),
            name_conflicts: Mutex::default(),
            load: (0..threads).map(|_| AtomicUsize::new(0)).collect(),
            admission,
            size_watcher: Mutex::default(),
        })
    }

    pub fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshot.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub fn set_snapshot(&self, snapshot: Arc<Snapshot>) {
        *self.snapshot.write().unwrap_or_else(PoisonError::into_inner) = snapshot;
    }

    pub fn sessions(&self) -> MutexGuard<'_, SessionTable> {
        base::lock(&self.sessions)
    }

    /// Whether a session on this service target would end at its first request. Each time a session ends that way, the initiator
    /// resets the LUN through its other path, which aborts the tasks of all hosts.
    pub fn is_service_unavailable(&self, target: &TargetSnapshot) -> bool {
        let now = reactor::clock::now().as_nanos();
        let mut units = target.luns.iter().filter_map(|&(_, handle)| self.units.get(handle));
        target.service.is_some() && units.any(|unit| now < unit.taken_over_until.load(Ordering::Acquire))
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

                for unit in shared.units.all() {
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
