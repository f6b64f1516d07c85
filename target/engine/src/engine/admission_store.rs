//! The daemon's table of fenced nodes, which logins are checked against, and the file that persists it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use base::limits::{FENCED_INITIATORS_MAX, FENCED_NODES_MAX};
use base::{NodeId, NodeIncarnation, Root};
use block::IoError;
use iscsi::name::IscsiName;
use rustix::fs::FlockOperation;
use target_config::admission::{AdmissionTable, FenceParams, FenceTableError, FencedNode, FencedReason};
use target_config::cluster::FenceEntry;
use target_core::session::{FenceScope, LoginInitiator};

use super::state_writer::StateWriter;
use crate::fence_error::FenceError;

const STATE_DIR: &str = "/var/lib/plinth";
/// Maximum number of bytes read from the state file. No valid table is this large.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// The delay between attempts to take the previous daemon's lock.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);

/// How long an unfence waits for the table to be written.
const TABLE_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The table of fenced nodes and its state file.
pub(crate) struct AdmissionStore {
    table: Arc<Mutex<AdmissionTable>>,
    /// The names under which each node has logged in since this daemon started.
    node_initiators: Mutex<BTreeMap<(String, NodeId), BTreeSet<IscsiName>>>,
    name: String,
    writer: StateWriter,
    refused: AtomicU64,
    /// A lock file that is held as long as any I/O of this daemon may be running. Each thread's ring keeps it open until the
    /// kernel has finished the ring's last operation, even if the process was killed.
    io_lock: Arc<OwnedFd>,
    /// Whether the lock has been acquired.
    is_locked: AtomicBool,
    /// Set once the state file belongs to the next daemon. Changes only under the table's lock.
    is_released: AtomicBool,
}

/// A write of the table that is in flight.
pub(crate) struct PendingTableWrite {
    path: PathBuf,
    done: Receiver<Result<(), IoError>>,
}

impl PendingTableWrite {
    /// Waits until the table is on stable storage.
    pub fn wait(self, until: Instant) -> Result<(), FenceError> {
        // Even if the deadline has passed, the write may already have finished.
        let timeout = until.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
        match self.done.recv_timeout(timeout) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(e)) => Err(FenceError::WriteFailed(self.path, e)),
            Err(_) => Err(FenceError::WritePending(self.path)),
        }
    }
}

impl AdmissionStore {
    /// Loads the table of the daemon with this management port. The file need not exist, but a corrupt one is an error.
    pub fn open(root: &Root, port: i16) -> io::Result<Self> {
        let dir = root.join(STATE_DIR);
        fs::create_dir_all(&dir)?;

        let name = format!("gate.{port}.json");
        let table = load(&dir.join(&name))?;
        let path = dir.join(format!("gate.{port}.lock"));
        let lock = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
        let lock = lock.map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))?;

        let store = AdmissionStore {
            table: Arc::new(Mutex::new(table)),
            node_initiators: Mutex::default(),
            name,
            writer: StateWriter::start_reserved(dir)?,
            refused: AtomicU64::new(0),
            io_lock: Arc::new(lock.into()),
            is_locked: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
        };

        store.is_previous_daemon_drained();
        Ok(store)
    }

    fn table(&self) -> MutexGuard<'_, AdmissionTable> {
        base::lock(&self.table)
    }

    /// Adds a fence, which takes effect for logins immediately, and starts persisting it.
    pub fn close(&self, fence: &mut FenceParams) -> Result<PendingTableWrite, FenceError> {
        self.change(|table| table.close(fence))
    }

    /// Unfences a node as in [`AdmissionTable::open`]. The change is durable when this returns.
    pub fn unfence_node(&self, rejoined_as: &NodeIncarnation) -> Result<(), FenceError> {
        let table_write = self.change(|table| {
            table.open(rejoined_as);
            Ok(())
        });
        table_write?.wait(Instant::now() + TABLE_WRITE_TIMEOUT)
    }

    /// Adopts the fences of the cluster's other targets. Returns `None` if the daemon has shut down.
    pub fn add(&self, entries: &[FenceEntry]) -> Option<PendingTableWrite> {
        let add = |table: &mut AdmissionTable| {
            for FenceEntry { closed, rejoined, .. } in entries {
                adopt(table, closed, *rejoined);
            }
            Ok(())
        };
        self.change(add).ok()
    }

    /// Adopts valid entries of an unrelated target's table.
    pub fn merge(&self, nodes: &[FencedNode]) -> Result<PendingTableWrite, FenceError> {
        self.change(|table| {
            if table.closed().len() + nodes.len() > base::limits::FENCED_NODES_MAX {
                return Err(FenceTableError::NodeLimit);
            }

            for node in nodes {
                table.add(node);
            }
            Ok(())
        })
    }

    fn change(
        &self,
        modify: impl FnOnce(&mut AdmissionTable) -> Result<(), FenceTableError>,
    ) -> Result<PendingTableWrite, FenceError> {
        let mut table = self.table();
        if self.is_released.load(Ordering::Relaxed) {
            return Err(FenceError::ShutDown);
        }

        modify(&mut table)?;

        // Queue the write while holding the table's lock, so that it cannot be queued after the final write in `release_lock`.
        Ok(self.persist())
    }

    fn persist(&self) -> PendingTableWrite {
        let (result_tx, done) = sync_channel(1);
        let table = Arc::clone(&self.table);

        // Serialize when the write starts, so that the last write has the latest state.
        let state = move || base::lock(&table).to_bytes();
        let on_result = move |result| {
            // The requester may have timed out.
            let _ = result_tx.send(result);
        };

        self.writer.write(&self.name, Box::new(state), Box::new(on_result));
        PendingTableWrite { path: self.writer.path(&self.name), done }
    }

    /// Checks whether a login is admitted.
    pub fn admits(&self, login: &LoginInitiator) -> Result<(), FenceScope> {
        let mut table = self.table();
        self.record_initiator(login);

        let verdict = table.admits(login.incarnation.as_ref(), &login.initiator);
        if verdict.is_err() {
            self.refused.fetch_add(1, Ordering::Relaxed);
        } else if login.incarnation.as_ref().is_some_and(|incarnation| table.record_admitted(incarnation))
            && !self.is_released.load(Ordering::Relaxed)
        {
            // The login does not wait for the disk. This costs one write each time a node restarts.
            self.persist();
        }

        verdict.map_err(|fenced_by| match fenced_by {
            FencedReason::Incarnation => FenceScope::Incarnation,
            FencedReason::Initiator => FenceScope::Initiator,
        })
    }

    /// Whether a fence names this host.
    pub fn refuses_initiator(&self, name: &str) -> bool {
        iscsi::name::IscsiName::parse(name).is_ok_and(|name| self.table().admits(None, &name).is_err())
    }

    fn record_initiator(&self, login: &LoginInitiator) {
        let Some(NodeIncarnation { cluster, node, .. }) = &login.incarnation else { return };
        let key = (cluster.clone(), *node);
        let mut nodes = base::lock(&self.node_initiators);

        if nodes.len() < FENCED_NODES_MAX || nodes.contains_key(&key) {
            let names = nodes.entry(key).or_default();

            // One name beyond the limit shows that the list is incomplete.
            if names.len() <= FENCED_INITIATORS_MAX {
                names.insert(login.initiator.clone());
            }
        }
    }

    /// All initiator names of a fenced node, or `None` if they are unknown.
    pub fn initiators_of(&self, fence: &FenceParams) -> Option<BTreeSet<IscsiName>> {
        let key = (fence.last.cluster.clone(), fence.last.node);
        let seen = base::lock(&self.node_initiators).get(&key).cloned();

        let mut names = match seen {
            Some(names) if names.len() > FENCED_INITIATORS_MAX => return None,
            Some(names) => names,
            None if fence.initiators.is_empty() || self.table().has_admitted(&fence.last) => return None,
            None => BTreeSet::new(),
        };

        names.extend(fence.initiators.iter().cloned());
        Some(names)
    }

    /// If `incarnation` is fenced, returns the latest incarnation that the matching fence covers.
    pub fn refuses(&self, incarnation: &NodeIncarnation) -> Option<NodeIncarnation> {
        self.table().refuses(incarnation)
    }

    /// The number of refused logins.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// All entries of the table.
    pub fn closed(&self) -> Vec<FencedNode> {
        self.table().closed()
    }

    /// The lock file that each ring must keep open.
    pub fn io_lock(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.io_lock)
    }

    /// Hands the state file over to the next daemon, once this daemon has no I/O in flight.
    pub fn release_lock(&self) {
        let last = {
            let _table = self.table();
            self.is_released.store(true, Ordering::Relaxed);
            self.persist()
        };

        if let Err(e) = last.wait(Instant::now() + TABLE_WRITE_TIMEOUT) {
            tracing::error!("{e}");
        }

        // If this fails, the lock is released when the file's last handle is closed.
        let _ = rustix::fs::flock(&*self.io_lock, FlockOperation::Unlock);
    }

    /// Whether all I/O of the previous daemon has ended.
    fn is_previous_daemon_drained(&self) -> bool {
        let has_lock = self.is_locked.load(Ordering::Acquire)
            || match rustix::fs::flock(&*self.io_lock, FlockOperation::NonBlockingLockExclusive) {
                Err(e) if e == rustix::io::Errno::WOULDBLOCK || e == rustix::io::Errno::INTR => false,
                // Some network file systems have no locks at all.
                _ => true,
            };

        self.is_locked.store(has_lock, Ordering::Release);
        has_lock
    }

    /// Waits until the kernel has finished all I/O that a killed previous daemon submitted.
    pub fn wait_for_predecessor(&self, until: Instant) -> Result<(), FenceError> {
        while !self.is_previous_daemon_drained() {
            if Instant::now() >= until {
                return Err(FenceError::PredecessorActive(
                    self.writer.path(&self.name).with_extension("lock"),
                ));
            }
            std::thread::sleep(LOCK_RETRY_DELAY);
        }
        Ok(())
    }
}

fn adopt(table: &mut AdmissionTable, closed: &FencedNode, rejoined: Option<(u64, u64)>) {
    // If this target refuses the incarnation that rejoined, its own fence is later than the entry and must stay in effect.
    let rejoined = rejoined.map(|numbers| closed.node_incarnation(numbers));
    if let Some(incarnation) = rejoined.filter(|incarnation| table.refuses(incarnation).is_none()) {
        table.open(&incarnation);
    }

    table.add(closed);
}

fn load(path: &Path) -> io::Result<AdmissionTable> {
    let load_error = |reason: String| {
        let text = format!(
            "cannot load {}: {reason}. This file lists the fenced cluster nodes that this target refuses. Make sure that none of them is \
             running or can reach the target, then move the file away and start again",
            path.display()
        );
        io::Error::new(io::ErrorKind::InvalidData, text)
    };

    let file = match File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(AdmissionTable::default()),
        Err(e) => return Err(load_error(e.to_string())),
    };

    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).map_err(|e| load_error(e.to_string()))?;
    AdmissionTable::from_bytes(&bytes).map_err(|e| load_error(e.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fence_params(last: &str) -> FenceParams {
        FenceParams::new(&last.parse().unwrap(), &[]).unwrap()
    }

    fn test_deadline() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    #[test]
    fn fences_are_durable_and_corrupt_file_fails_to_open() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        let store = AdmissionStore::open(&root, 0).unwrap();
        store.close(&mut fence_params("c/4/12/17")).unwrap().wait(test_deadline()).unwrap();
        store.unfence_node(&"c/4/13/18".parse().unwrap()).unwrap();
        drop(store);
        assert!(AdmissionStore::open(&root, 0).unwrap().refuses(&"c/4/12/1".parse().unwrap()).is_some());
        assert!(
            AdmissionStore::open(&root, 1).unwrap().closed().is_empty(),
            "another daemon must not see this daemon's fences"
        );

        let path = dir.path().join("var/lib/plinth/gate.0.json");
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replace("17", "16")).unwrap();

        let e = AdmissionStore::open(&root, 0).err().unwrap().to_string();
        assert!(
            e.contains("gate.0.json") && e.contains("checksum") && e.contains("move the file away"),
            "{e}"
        );

        fs::write(&path, "").unwrap();
        assert!(AdmissionStore::open(&root, 0).is_err());
    }

    #[test]
    fn a_replayed_rejoin_does_not_lift_a_later_fence() {
        const INITIATOR: &str = "iqn.2001-04.com.example:web4";

        let fence = |last: &str| FenceParams::new(&last.parse().unwrap(), &[INITIATOR.into()]).unwrap();
        let mut table = AdmissionTable::default();
        let rejoined_as = "c/4/13/18".parse().unwrap();
        let rejoined = fence("c/4/12/17").entry().opened(&rejoined_as);

        for (last, is_admitted) in [("c/4/12/17", true), ("c/4/13/18", false)] {
            table.close(&mut fence(last)).unwrap();
            adopt(&mut table, &rejoined, Some((13, 18)));
            assert_eq!(
                table.admits(None, &iscsi::name::IscsiName::parse(INITIATOR).unwrap()).is_ok(),
                is_admitted,
                "after the fence of {last}"
            );
        }
    }

    #[test]
    fn fence_that_cannot_be_persisted_is_not_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let store = AdmissionStore::open(&Root::new(dir.path()), 0).unwrap();

        // A file cannot replace a directory, so the write fails.
        fs::create_dir_all(dir.path().join("var/lib/plinth/gate.0.json/full")).unwrap();
        let e = store
            .close(&mut fence_params("c/4/12/17"))
            .unwrap()
            .wait(test_deadline())
            .unwrap_err()
            .to_string();

        assert!(e.contains("could not write the table of fenced nodes"), "{e}");
        assert!(
            store.refuses(&"c/4/12/17".parse().unwrap()).is_some(),
            "the node must be refused although the write failed"
        );
    }

    #[test]
    fn store_waits_for_in_flight_io_of_killed_daemon() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        let killed = AdmissionStore::open(&root, 0).unwrap();
        let ring = killed.io_lock();

        drop(killed);
        let store = AdmissionStore::open(&root, 0).unwrap();
        let e = store.wait_for_predecessor(Instant::now()).unwrap_err().to_string();
        assert!(e.contains("gate.0.lock"), "{e}");

        drop(ring);
        store.wait_for_predecessor(test_deadline()).unwrap();
        store.release_lock();
        AdmissionStore::open(&root, 0).unwrap().wait_for_predecessor(Instant::now()).unwrap();
    }
}
