//! The node's persistent state: one small file that a dedicated thread rewrites as a whole.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base::{Epoch, Incarnation};
use ha_cluster::node::{
    ARBITER_STATE_FORMAT, LastPeerState, PersistedMembership, StartupRecord, is_valid_arbiter_state,
};
use runtime::health::{FailureScope, Probe, ProbeSubject};
use runtime::{state, task};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::enable_realtime;

/// The path of the state file below the root.
pub(super) const STATE_PATH: &str = "/var/lib/plinth/cluster/state";

/// A sanity limit that no real number of restarts reaches.
const INCARNATION_MAX: u64 = 1 << 48;
/// The initial and the maximum retry delay after a failed write.
const RETRY_DELAY_RANGE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// How long to wait for the previous node instance to finish its last write.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(500);

/// A write that takes longer means that the disk hangs.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A new node advances its incarnation to the Unix time if that time is more than this many seconds ahead.
const CLOCK_STEP_MIN: u64 = 60;

/// The content of the state file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PersistedNodeState {
    #[serde(rename = "life")]
    incarnation: u64,
    /// The highest epoch that the node has promised.
    epoch: u64,
    /// The encoded state of the quorum logic.
    #[serde(rename = "knowledge")]
    quorum_state: VersionedBytes,
    /// The encoded quorate views that the node has seen.
    views: VersionedBytes,
    /// Information for the next start.
    #[serde(rename = "mark")]
    startup_record: StartupRecord,
}

/// Encoded data that nodes also exchange, with its format version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct VersionedBytes {
    format: u32,
    bytes: Vec<u8>,
}

impl VersionedBytes {
    fn into_bytes(self, supported: u32) -> Result<Vec<u8>, state::DecodeError> {
        let too_new = state::DecodeError::Newer { version: self.format.into(), max_supported: supported };
        if self.format == supported { Ok(self.bytes) } else { Err(too_new) }
    }
}

impl state::Stored for PersistedNodeState {
    const VERSION: u32 = 1;

    fn next(_: u32, fields: Map<String, Value>) -> Result<Map<String, Value>, state::UpgradeError> {
        migrate_version_0(fields)
    }
}

/// Upgrades version 0, which stored unversioned bytes in format 1 and had no startup record. The record is inferred from
/// whether the node was ever in a cluster.
fn migrate_version_0(mut fields: Map<String, Value>) -> Result<Map<String, Value>, state::UpgradeError> {
    let last = if fields.get("epoch") == Some(&json!(0)) {
        LastPeerState::NeverQuorate
    } else {
        LastPeerState::Both
    };

    fields.insert("mark".into(), json!(StartupRecord { last, ..StartupRecord::default() }));
    for name in ["knowledge", "views"] {
        let bytes = fields.remove(name).ok_or(state::UpgradeError::MissingField(name))?;
        fields.insert(name.into(), json!({ "format": 1, "bytes": bytes }));
    }
    Ok(fields)
}

/// Parses the state file. Returns the next incarnation, and the state that the previous incarnation stored. Fails if the file contains
/// values that no node would write.
pub(crate) fn read(bytes: &[u8]) -> io::Result<(u64, PersistedMembership, StartupRecord)> {
    let read = || {
        let PersistedNodeState { incarnation, epoch, quorum_state, views, startup_record } =
            state::from_bytes(bytes)?;
        let quorum_state = quorum_state.into_bytes(ARBITER_STATE_FORMAT)?;
        let views = views.into_bytes(ha_cluster::membership::VIEWS_FORMAT)?;
        let stored = PersistedMembership { epoch: Epoch(epoch), quorum_state, views };
        let is_valid = incarnation < INCARNATION_MAX
            && stored.is_valid()
            && is_valid_arbiter_state(&stored.quorum_state);

        is_valid
            .then_some((incarnation + 1, stored, startup_record))
            .ok_or_else(|| state::DecodeError::Content("it contains values that no node would write".into()))
    };
    read().map_err(|error: state::DecodeError| {
        let hint =
            "Remove the file once the other nodes have quorum without this node; it then joins as a new node";
        io::Error::new(io::ErrorKind::InvalidData, format!("{error}. {hint}"))
    })
}

/// The open state file.
#[derive(Debug)]
pub(super) struct Store {
    path: PathBuf,
    incarnation: u64,
    /// The latest state to be written.
    stored: PersistedMembership,
    startup_record: StartupRecord,
    /// The directory, locked to exclude other writers.
    _dir: File,
}

fn unix_time() -> u64 {
    reactor::clock::unix_time().as_secs()
}

/// Returns the incarnation to start with. `next` is the one that follows from the state file.
///
/// A reinstalled node took its first incarnation from a clock that may have been behind. Until such a node has been a member, it
/// therefore advances its incarnation past the current time, and past any earlier incarnation that the peers have reported. A node
/// that has been a member must not skip ahead, because the peers recognize an outdated copy of the state file by its incarnation.
fn next_incarnation(
    next: u64,
    stored: &PersistedMembership,
    startup_record: &StartupRecord,
    unix_time: u64,
) -> u64 {
    if !stored.is_new() {
        return next;
    }

    let by_clock = Some(unix_time).filter(|&time| time > next + CLOCK_STEP_MIN);
    let used = by_clock.max(startup_record.used_incarnation).filter(|&used| used < INCARNATION_MAX / 2);
    used.map_or(next, |used| next.max(used + 1))
}

/// Locks the directory, waiting for the previous node instance, which may still be writing.
fn lock(dir: &Path) -> io::Result<File> {
    let file = File::open(dir)?;
    let deadline = Instant::now() + HANDOVER_TIMEOUT;

    while let Err(e) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
        if Instant::now() >= deadline {
            let busy = "the directory is locked by another cluster node instance, or that instance's last write is hanging";
            let busy = io::Error::new(io::ErrorKind::ResourceBusy, busy);
            return Err(if e == rustix::io::Errno::WOULDBLOCK { busy } else { e.into() });
        }
        std::thread::sleep(RETRY_DELAY_RANGE.0);
    }

    Ok(file)
}

impl Store {
    /// Reads the file and records the next incarnation in it. An unparsable file is an error, because starting without it could
    /// make two partitions quorate.
    pub fn open(path: PathBuf) -> io::Result<Store> {
        let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
        let dir = path.parent().unwrap_or(Path::new("/"));
        let dir = state::make_dir(dir).and_then(|()| lock(dir)).map_err(with_path)?;

        let (incarnation, stored, startup_record) = match std::fs::read(&path) {
            Ok(bytes) => read(&bytes).map_err(with_path)?,
            // A reinstalled node must have a higher incarnation than all its earlier ones, which the peers may remember.
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                (unix_time() + 1, PersistedMembership::default(), StartupRecord::default())
            }
            Err(e) => return Err(with_path(e)),
        };

        let incarnation = next_incarnation(incarnation, &stored, &startup_record, unix_time());
        let startup_record = StartupRecord { used_incarnation: None, ..startup_record };
        let store = Store { path, incarnation, stored, startup_record, _dir: dir };
        store.write()?;
        Ok(store)
    }

    /// Returns the incarnation that began when the store was opened.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation(self.incarnation)
    }

    /// Returns the latest state, which is initially the one that the previous incarnation stored.
    pub fn stored(&self) -> PersistedMembership {
        self.stored.clone()
    }

    pub fn startup_record(&self) -> StartupRecord {
        self.startup_record.clone()
    }

    fn write(&self) -> Result<(), state::StateError> {
        let PersistedMembership { epoch, quorum_state, views } = self.stored.clone();
        let quorum_state = VersionedBytes { format: ARBITER_STATE_FORMAT, bytes: quorum_state };
        let views = VersionedBytes { format: ha_cluster::membership::VIEWS_FORMAT, bytes: views };

        let state = PersistedNodeState {
            incarnation: self.incarnation,
            epoch: epoch.0,
            quorum_state,
            views,
            startup_record: self.startup_record(),
        };

        state::write_reserved(&self.path, &state, 0o600)
    }

    /// Starts the writer thread. Once a write is durable, the thread calls `on_durable` with its number, which also acknowledges all
    /// earlier writes. A failed write is retried until it succeeds or is superseded.
    pub fn start(mut self, on_durable: impl Fn(u64) + Send + 'static) -> io::Result<StoreWriter> {
        let queue = Arc::new(WriteQueue::default());
        let writer = StoreWriter(Arc::clone(&queue));
        let body = move || {
            enable_realtime();
            self.run_writer(&queue, on_durable);
        };

        task::detach("cluster-store", body)?;
        Ok(writer)
    }

    fn run_writer(&mut self, queue: &WriteQueue, on_durable: impl Fn(u64)) {
        let mut retry_delay = RETRY_DELAY_RANGE.0;
        let mut last_number = None;
        let probe = Probe::new(ProbeSubject {
            name: format!("the disk that holds {}", self.path.display()),
            scope: FailureScope::Node,
            stall_timeout: WRITE_STALL_TIMEOUT,
            remedy: "check `dmesg` for disk errors".into(),
        });

        while let Some(update) = queue.next() {
            self.startup_record = update.startup_record.unwrap_or_else(|| self.startup_record());
            if let Some((number, stored)) = update.state {
                self.stored = stored;
                last_number = Some(number);
            }

            let writing = probe.track_request();
            let result = self.write();
            drop(writing);

            let failed = result.is_err();
            queue.record_result(result.err().map(|e| e.to_string()));

            if !failed {
                retry_delay = RETRY_DELAY_RANGE.0;
                last_number.take().into_iter().for_each(&on_durable);
            } else if queue.wait_for_retry(retry_delay) {
                retry_delay = (retry_delay * 2).min(RETRY_DELAY_RANGE.1);
            } else {
                return;
            }
        }
    }
}

/// The updates to write. Only the latest of each kind matters.
#[derive(Debug, Default)]
struct StateUpdate {
    state: Option<(u64, PersistedMembership)>,
    startup_record: Option<StartupRecord>,
}

#[derive(Debug, Default)]
struct PendingWrites {
    update: StateUpdate,
    /// Why the last write failed. While this is set, the write is retried.
    last_error: Option<String>,
    /// Whether no further updates will arrive.
    is_shutting_down: bool,
}

#[derive(Debug, Default)]
struct WriteQueue {
    pending: Mutex<PendingWrites>,
    changed: Condvar,
}

impl WriteQueue {
    fn pending(&self) -> MutexGuard<'_, PendingWrites> {
        base::lock(&self.pending)
    }

    /// Waits for work. Returns `None` once everything is written and the writer has been dropped.
    fn next(&self) -> Option<StateUpdate> {
        let is_idle = |pending: &PendingWrites| {
            pending.update.state.is_none()
                && pending.update.startup_record.is_none()
                && pending.last_error.is_none()
        };

        let pending =
            self.changed.wait_while(self.pending(), |pending| is_idle(pending) && !pending.is_shutting_down);
        let mut pending = pending.unwrap_or_else(PoisonError::into_inner);
        (!is_idle(&pending)).then(|| std::mem::take(&mut pending.update))
    }

    fn record_result(&self, failure: Option<String>) {
        let previous = std::mem::replace(&mut self.pending().last_error, failure.clone());
        match failure {
            Some(error) if previous.as_ref() != Some(&error) => {
                tracing::error!(%error, "cannot write the cluster state; retrying, and agreeing to no new view until the write succeeds");
            }
            None if previous.is_some() => tracing::info!("the cluster state can be written again"),
            _ => {}
        }
    }

    /// Waits before a retry. Returns false if the writer has been dropped.
    fn wait_for_retry(&self, retry_delay: Duration) -> bool {
        let waited =
            self.changed.wait_timeout_while(self.pending(), retry_delay, |pending| !pending.is_shutting_down);
        !waited.unwrap_or_else(PoisonError::into_inner).0.is_shutting_down
    }
}

/// The handle that passes updates to the writer thread. When it is dropped, the thread finishes its pending work and exits.
#[derive(Debug)]
pub(super) struct StoreWriter(Arc<WriteQueue>);

impl StoreWriter {
    /// Queues a state that supersedes all earlier ones.
    pub fn enqueue(&self, number: u64, stored: PersistedMembership) {
        self.0.pending().update.state = Some((number, stored));
        self.0.changed.notify_one();
    }

    /// Queues a startup record to be written with the state.
    pub fn enqueue_startup_record(&self, startup_record: StartupRecord) {
        self.0.pending().update.startup_record = Some(startup_record);
        self.0.changed.notify_one();
    }

    /// Returns the reason why writes are currently failing.
    pub fn last_error(&self) -> Option<String> {
        self.0.pending().last_error.clone()
    }
}

impl Drop for StoreWriter {
    fn drop(&mut self) {
        self.0.pending().is_shutting_down = true;
        self.0.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    fn state_with_epoch(epoch: u64) -> PersistedMembership {
        PersistedMembership { epoch: Epoch(epoch), ..PersistedMembership::default() }
    }

    #[test]
    fn each_start_increments_incarnation_and_keeps_state() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster/state");
        let store = Store::open(path.clone()).unwrap();
        assert_eq!((store.stored(), store.startup_record()), Default::default());

        let first = store.incarnation();
        assert_eq!(Store::open(path.clone()).unwrap_err().kind(), io::ErrorKind::ResourceBusy);

        let quorum_state = read(VERSION_0.as_bytes()).unwrap().1.quorum_state;
        let written = PersistedMembership { epoch: Epoch(7), quorum_state, views: vec![0] };
        let startup_record = StartupRecord {
            last: LastPeerState::Alone,
            unclean_shutdowns: 3,
            separated_cleanly: [base::NodeId(2)].into(),
            ..StartupRecord::default()
        };

        let writer = store.start(|_| {}).unwrap();
        writer.enqueue(1, written.clone());
        writer.enqueue_startup_record(startup_record.clone());
        drop(writer);

        let store = Store::open(path.clone()).unwrap();
        assert_eq!(
            (store.incarnation().0, store.stored(), store.startup_record()),
            (first.0 + 1, written, startup_record)
        );

        drop(store);
        std::fs::write(&path, "{").unwrap();
        assert!(Store::open(path.clone()).is_err());
    }

    /// A state file from the previous release. It comes from a three-node cluster with a quorum disk, after two nodes had continued
    /// without the third.
    const VERSION_0: &str = r#"{"life":1797856782,"epoch":4,"knowledge":[24,3,3,1,1,2,1,3,1,2,0,0,1,4,2,1,1,2,1,2,0,1,3,0,0,0,1,1,0,4,235,203,91,80,144,40,38,164,218,90,5,60,91,205,190,63],"views":[2,3,1,2,1,142,188,164,217,6,2,142,188,164,217,6,0,26,4,1,2,1,142,188,164,217,6,2,142,188,164,217,6,0,30]}"#;

    #[test]
    fn unversioned_state_file_is_migrated() {
        let (incarnation, stored, startup_record) = read(VERSION_0.as_bytes()).unwrap();
        assert_eq!(
            (incarnation, stored.epoch, startup_record.last),
            (1_797_856_783, Epoch(4), LastPeerState::Both)
        );
        assert_eq!((&stored.quorum_state[..3], stored.views.len()), (&[24, 3, 3][..], 35));
        assert_eq!(
            serde_json::to_value(LastPeerState::Race).unwrap(),
            "feud",
            "the stored name must match earlier releases"
        );

        let later = VERSION_0.replace("{\"life", "{\"version\":2,\"life");
        assert!(read(later.as_bytes()).unwrap_err().to_string().contains("written by a newer release"));
    }

    #[test]
    fn only_new_node_advances_incarnation_to_clock() {
        let (_, member, startup_record) = read(VERSION_0.as_bytes()).unwrap();
        assert_eq!(next_incarnation(1000, &PersistedMembership::default(), &startup_record, 5000), 5001);
        assert_eq!(next_incarnation(1000, &PersistedMembership::default(), &startup_record, 7), 1000);
        assert_eq!(
            next_incarnation(
                1000,
                &member,
                &StartupRecord { used_incarnation: Some(9000), ..startup_record },
                5000
            ),
            1000
        );
    }

    #[test]
    fn invalid_state_file_is_rejected() {
        let state = |epoch: u64, quorum_state: &str, views: &str| {
            let text = format!(r#"{{"life":1,"epoch":{epoch},"knowledge":{quorum_state},"views":{views}}}"#);
            read(text.as_bytes()).map(|(incarnation, ..)| incarnation)
        };

        assert_eq!(state(7, "[]", "[]").unwrap(), 2);
        for corrupt in [state(u64::MAX, "[]", "[]"), state(7, "[9]", "[]"), state(7, "[]", "[9]")] {
            assert!(corrupt.unwrap_err().to_string().contains("the file is corrupt"));
        }

        let inner = r#"{"format":2,"bytes":[]}"#;
        let startup_record = r#"{"last":"both","falls":0}"#;
        let text = format!(
            r#"{{"version":1,"life":1,"epoch":7,"knowledge":{inner},"views":{inner},"mark":{startup_record}}}"#
        );

        assert!(read(text.as_bytes()).unwrap_err().to_string().contains("written by a newer release"));
    }

    #[test]
    fn newest_write_supersedes_queued_writes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let (done_tx, done_rx) = channel();
        let store = Store::open(path.clone()).unwrap();
        let writer = store.start(move |number| done_tx.send(number).unwrap()).unwrap();

        for n in 1..=30 {
            writer.enqueue(n, state_with_epoch(n));
        }

        drop(writer);
        let done: Vec<u64> = done_rx.iter().collect();
        assert!(done.is_sorted() && done.last() == Some(&30), "{done:?}");
        assert_eq!(Store::open(path).unwrap().stored().epoch, Epoch(30));
    }

    #[test]
    fn failed_write_is_retried() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster/state");
        let (done_tx, done_rx) = channel();
        let store = Store::open(path.clone()).unwrap();
        let writer = store.start(move |number| done_tx.send(number).unwrap()).unwrap();
        let state_dir = dir.path().join("cluster");

        let moved_dir = dir.path().join("away");
        std::fs::rename(&state_dir, &moved_dir).unwrap();
        std::fs::write(&state_dir, "not a directory").unwrap();
        writer.enqueue(1, state_with_epoch(7));

        while writer.last_error().is_none() {
            std::thread::sleep(RETRY_DELAY_RANGE.0);
        }

        assert!(done_rx.try_recv().is_err(), "{:?}", writer.last_error());

        // Swap atomically, because a retry would create the directory while it is missing.
        let cwd = rustix::fs::CWD;
        let exchange = rustix::fs::RenameFlags::EXCHANGE;
        rustix::fs::renameat_with(cwd, &moved_dir, cwd, &state_dir, exchange).unwrap();
        assert_eq!(done_rx.recv(), Ok(1));
        assert_eq!(writer.last_error(), None);

        drop(writer);
        assert!(done_rx.recv().is_err(), "the state is written only once");
        assert_eq!(Store::open(path).unwrap().stored().epoch, Epoch(7));
    }
}
