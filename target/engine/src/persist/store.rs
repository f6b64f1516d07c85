//! The files that store one daemon's configuration.
//!
//! ```text
//! tgtd.0.json       the full state at some point          tgtd.0.changes   crc32c 5b9a1c0e     identifies the base state
//!                                                                          {"version":1,...}   one change
//!                                                                          crc32c 04fe1d22     the change's checksum
//! ```
//!
//! Each change is appended to the change log (the second file) and synced, so its cost is proportional to its size. When the log
//! outgrows the state, and when the daemon exits, the whole state is rewritten and the log starts again. After a crash, the state
//! and the logged changes are intact, except that the last change, which was never acknowledged, may be truncated. The files
//! contain secrets, so their mode is 0600.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use base::Root;
use runtime::state::{self, DecodeError, Stored, checksum};
use target_config::{ControlState, PendingChange, SavedState, StateDelta};

use super::{PersistError, STATE_DIR};

const MODE: u32 = 0o600;
/// Maximum size of a file.
const BYTES_MAX: u64 = 256 << 20;
/// The change log may always grow to this size, even if the state file is smaller.
const CHANGE_LOG_ALLOWANCE: u64 = 64 << 10;

pub(super) type StoreOperation = Box<dyn FnOnce(&mut ConfigStore) -> Result<(), PersistError> + Send>;

/// A daemon's state file and change log.
#[derive(Debug)]
pub struct ConfigStore {
    path: PathBuf,
    changes_path: PathBuf,
    /// The checksum and size of the state file that the log builds on. `None` if the state file must be written first.
    base: Option<(String, u64)>,
    changes: Option<ChangeLog>,
}

impl ConfigStore {
    /// Creates a store with its state file at `path`. The file need not exist yet, and its directory is created.
    pub fn new(path: impl Into<PathBuf>) -> Result<Self, PersistError> {
        let path = path.into();
        if let Some(dir) = path.parent() {
            let operation = "create the directory";
            state::make_dir(dir).map_err(|source| PersistError::Io {
                path: dir.to_owned(),
                operation,
                source,
            })?;
        }

        let changes_path = path.with_extension("changes");
        Ok(ConfigStore { path, changes_path, base: None, changes: None })
    }

    /// The default path of a daemon's state file.
    pub fn default_path(root: &Root, control_port: i16) -> PathBuf {
        root.join(STATE_DIR).join(format!("tgtd.{control_port}.json"))
    }

    /// The state file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Loads the last persisted state, or `None` if there is none. Adds to `warnings` any messages that the caller should log.
    pub fn load(&mut self, warnings: &mut Vec<String>) -> Result<Option<SavedState>, PersistError> {
        let Some(bytes) = read(&self.path)? else { return Ok(None) };
        let corrupt = |damage| PersistError::Corrupt { path: self.path.clone(), damage };
        let mut state: SavedState = state::from_bytes(&bytes).map_err(corrupt)?;
        let base = checksum(&bytes);

        if let Some(changes) = read(&self.changes_path)? {
            match changes.strip_prefix(format!("{base}\n").as_bytes()) {
                Some(records) => {
                    let complete = self.replay(records, &mut state)?;
                    let complete = (changes.len() - records.len() + complete) as u64;
                    if complete < changes.len() as u64 {
                        let text = "ignoring the last change, which was only partially written";
                        warnings.push(format!("{}: {text}", self.changes_path.display()));
                    }

                    let open = ChangeLog::open(&self.changes_path, complete);
                    self.changes =
                        Some(open.map_err(|e| io_failure(&self.changes_path, "open the file", e))?);
                }
                None => {
                    let text = "ignoring this change log, which belongs to a different state file";
                    warnings.push(format!("{}: {text}", self.changes_path.display()));
                }
            }
        }

        // Never log changes on top of a state file in an older format, because an earlier release would mistake that file for the
        // latest state.
        let is_current_format =
            bytes.starts_with(format!("{{\"version\":{},", SavedState::VERSION).as_bytes());
        self.base = is_current_format.then_some((base, bytes.len() as u64));

        Ok(Some(state))
    }

    /// Applies all complete changes to `state`, and returns their total size.
    fn replay(&self, records: &[u8], state: &mut SavedState) -> Result<usize, PersistError> {
        let mut at = 0;
        while let Some(rest) = records.get(at..).filter(|r| !r.is_empty()) {
            let mut ends = rest.iter().enumerate().filter(|(_, b)| **b == b'\n').map(|(end, _)| end + 1);

            // A record is two lines: the change and its checksum.
            let record = ends.nth(1).and_then(|end| rest.get(..end));
            let change = match record {
                Some(record) => state::from_bytes::<StateDelta>(record),
                None => Err(DecodeError::Content("the record is truncated".to_owned())),
            };

            match change {
                Ok(change) => change.apply(state),
                Err(damage) if record.is_some_and(|r| r.len() < rest.len()) => {
                    return Err(PersistError::Corrupt { path: self.changes_path.clone(), damage });
                }
                Err(_) => break,
            }

            at += record.map_or(0, <[u8]>::len);
        }

        Ok(at)
    }

    /// Prepares the write that makes `change` durable. If the write fails, it leaves the files unchanged.
    pub(super) fn plan(&self, change: &PendingChange<'_>) -> StoreOperation {
        let used = self.changes.as_ref().map_or(0, |changes| changes.bytes);
        let log_limit = self.base.as_ref().map(|(_, bytes)| CHANGE_LOG_ALLOWANCE.max(*bytes));
        let delta = change.delta();
        let full_state = log_limit.is_none_or(|log_limit| used > log_limit).then(|| change.state());

        Box::new(move |store: &mut ConfigStore| match (full_state, log_limit) {
            (Some(state), None) => store.write(&state),
            // If there is no space for the whole state, there may still be space for the change.
            (Some(state), Some(_)) => store.write(&state).or_else(|_| store.append(&delta)),
            (None, _) => store.append(&delta),
        })
    }

    /// Prepares the write that compacts the log into the state file. `None` if there is no log.
    pub(super) fn plan_compaction(&self, control: &ControlState) -> Option<StoreOperation> {
        self.changes.as_ref()?;
        let state = control.saved_for_next_start();
        Some(Box::new(move |store: &mut ConfigStore| store.write(&state)))
    }

    /// Writes the whole `state`, regardless of what the files contain.
    pub(super) fn replace(&mut self, state: &SavedState) -> Result<(), PersistError> {
        self.base = None;
        self.changes = None;
        self.write(state)
    }

    fn write(&mut self, state: &SavedState) -> Result<(), PersistError> {
        let bytes = state::to_bytes(state).map_err(io::Error::from).and_then(|bytes| {
            state::write_durably(&self.path, &bytes, MODE)?;
            Ok(bytes)
        });

        let bytes = bytes.map_err(|e| io_failure(&self.path, "write the file", e))?;
        self.base = Some((checksum(&bytes), bytes.len() as u64));
        self.changes = None;

        // The log belongs to the previous state, and would be ignored.
        if let Err(e) = state::remove_if_exists(&self.changes_path) {
            tracing::warn!(
                path = %self.changes_path.display(),
                error = %e,
                "cannot remove the obsolete change log"
            );
        }

        Ok(())
    }

    fn append(&mut self, change: &StateDelta) -> Result<(), PersistError> {
        let added = state::to_bytes(change).map_err(io::Error::from).and_then(|record| {
            match (&mut self.changes, &self.base) {
                (Some(changes), _) => changes.append(&record)?,
                (None, Some((base, _))) => {
                    self.changes = Some(ChangeLog::create(&self.changes_path, base, &record)?);
                }
                (None, None) => {
                    return Err(io::Error::other("there is no state file for the change log to build on"));
                }
            }
            Ok(())
        });
        added.map_err(|e| io_failure(&self.changes_path, "write the file", e))
    }
}

#[derive(Debug)]
struct ChangeLog {
    file: File,
    /// The length of the complete records.
    bytes: u64,
}

impl ChangeLog {
    fn create(path: &Path, base: &str, record: &[u8]) -> io::Result<ChangeLog> {
        let bytes = [format!("{base}\n").as_bytes(), record].concat();
        state::write_durably(path, &bytes, MODE)?;
        ChangeLog::open(path, bytes.len() as u64)
    }

    fn open(path: &Path, bytes: u64) -> io::Result<ChangeLog> {
        Ok(ChangeLog { file: OpenOptions::new().write(true).open(path)?, bytes })
    }

    fn append(&mut self, record: &[u8]) -> io::Result<()> {
        // Truncate what a failed attempt left behind, so that a change never follows a partial one.
        self.file.set_len(self.bytes)?;
        let written = self.file.write_all_at(record, self.bytes).and_then(|()| self.file.sync_data());
        if let Err(e) = written {
            let rollback = self.file.set_len(self.bytes).and_then(|()| self.file.sync_data());
            return Err(rollback.err().unwrap_or(e));
        }

        self.bytes += record.len() as u64;
        Ok(())
    }
}

pub(super) fn io_failure(path: &Path, operation: &'static str, source: io::Error) -> PersistError {
    PersistError::Io { path: path.to_owned(), operation, source }
}

/// Reads a file. `None` if it does not exist.
fn read(path: &Path) -> Result<Option<Vec<u8>>, PersistError> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(BYTES_MAX).read_to_end(&mut bytes)) {
        Ok(_) => Ok(Some(bytes)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(io_failure(path, "read the file", e)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use target_config::fake_backend::FakeBackend;
    use target_config::mgmt::{MgmtRequest, Mode, Op};

    use super::*;

    struct Rig {
        dir: tempfile::TempDir,
        control: ControlState,
        backend: FakeBackend,
        store: ConfigStore,
    }

    impl Rig {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let store = ConfigStore::new(dir.path().join("tgtd.0.json")).unwrap();
            Rig { dir, control: ControlState::new([1; 16]), backend: FakeBackend::default(), store }
        }

        fn target(&mut self, tid: i32) -> Result<(), PersistError> {
            let payload = format!("targetname=iqn.{tid}");
            let request = MgmtRequest { tid, payload, ..MgmtRequest::new(Mode::Target, Op::New) };
            let mut result = Ok(());

            let persist = &mut |change: &PendingChange<'_>| {
                result = self.store.plan(change)(&mut self.store);
                result.as_ref().map_err(|e| target_config::error::MgmtError::invalid(e.to_string())).copied()
            };

            assert_eq!(
                self.control.apply_and_persist(&request, &mut self.backend, persist).changed,
                result.is_ok()
            );

            result
        }

        fn changes(&self) -> PathBuf {
            self.dir.path().join("tgtd.0.changes")
        }

        /// The state that a new daemon would load, and its warnings.
        fn load(&self) -> Result<(Option<SavedState>, Vec<String>), PersistError> {
            let mut warnings = Vec::new();
            let state = ConfigStore::new(self.dir.path().join("tgtd.0.json"))?.load(&mut warnings)?;
            Ok((state, warnings))
        }
    }

    #[test]
    fn changes_are_persisted_incrementally_and_survive_compaction() {
        let mut rig = Rig::new();
        assert_eq!(rig.load().unwrap(), (None, vec![]));

        for tid in 1..=400 {
            let before = fs::metadata(rig.store.path()).map_or(0, |m| m.len());
            rig.target(tid).unwrap();

            let after = fs::metadata(rig.store.path()).unwrap().len();
            let changes = fs::metadata(rig.changes()).map_or(0, |m| m.len());
            assert!(
                before == after || changes == 0,
                "both the state file and the change log were written for target {tid}"
            );
            assert!(
                changes < 2 * CHANGE_LOG_ALLOWANCE.max(after),
                "the change log has grown to {changes} bytes"
            );
        }

        assert!(rig.changes().exists());
        assert_eq!(rig.load().unwrap(), (Some(rig.control.saved()), vec![]));

        rig.store.plan_compaction(&rig.control).unwrap()(&mut rig.store).unwrap();
        assert!(!rig.changes().exists());
        assert_eq!(rig.load().unwrap(), (Some(rig.control.saved()), vec![]));
    }

    #[test]
    fn truncated_change_is_skipped_and_corrupt_change_is_an_error() {
        let mut rig = Rig::new();
        for tid in 1..4 {
            rig.target(tid).unwrap();
        }

        let complete = fs::read(rig.changes()).unwrap();
        let counts = |found: Result<(Option<SavedState>, Vec<String>), PersistError>| {
            let (state, warnings) = found.unwrap();
            (state.unwrap().targets.len(), warnings.len())
        };

        assert_eq!(counts(rig.load()), (3, 0));
        let last = complete.iter().rposition(|b| *b == b'{').map(|_| {
            let text = String::from_utf8_lossy(&complete);
            text.rfind("{\"version\"").unwrap()
        });

        for cut in last.unwrap() + 1..complete.len() {
            fs::write(rig.changes(), &complete[..cut]).unwrap();
            assert_eq!(counts(rig.load()), (2, 1), "cut at {cut}");
        }

        // The next change replaces the truncated one.
        let mut store = ConfigStore::new(rig.store.path()).unwrap();
        store.load(&mut Vec::new()).unwrap();
        rig.store = store;
        rig.target(4).unwrap();
        assert_eq!(counts(rig.load()), (3, 0));

        let mut corrupt = complete.clone();
        let first = corrupt.iter().position(|b| *b == b'{').unwrap();
        corrupt[first + 20] ^= 1;
        fs::write(rig.changes(), &corrupt).unwrap();
        assert!(rig.load().unwrap_err().to_string().contains("tgtd.0.changes: checksum mismatch"));

        // A log that belongs to another state is ignored.
        fs::write(rig.changes(), [b"x", &complete[..]].concat()).unwrap();
        assert_eq!(counts(rig.load()), (1, 1));
    }
}
