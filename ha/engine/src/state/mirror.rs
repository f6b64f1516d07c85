//! Keeps a section equal to local files that an administrator may edit, and that programs read without the daemon.
//!
//! A record of the last synchronization tells which side has changed an entry. An edit is committed, and a change of the state is
//! written to the files. If both have changed, the state wins, because the edit could undo a revocation. The displaced content is
//! then saved and reported. The first synchronization has no record, so it migrates the files.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use base::{Root, lock};
use ha_state::{CommitError, Key, NotCurrent, State, Transaction, Version};
use runtime::state::{self, Stored};
use runtime::task::Worker;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::ConsumerError;
use super::enforcer::Enforcer;
use super::handle::StateHandle;

const DIR: &str = "/var/lib/plinth/state";
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The files' entries by name. `None` stands for an unreadable or invalid entry, which is neither committed nor deleted.
pub type FileEntries = BTreeMap<String, Option<Value>>;

/// The files that mirror a section.
pub trait MirroredFiles: Send + 'static {
    /// Reads all entries.
    fn read(&self) -> Result<FileEntries, ConsumerError>;
    /// Writes an entry durably, or deletes it.
    fn write(&self, name: &str, value: Option<&Value>) -> Result<(), ConsumerError>;
    /// Returns what the files would contain for `value`.
    fn content(&self, value: &Value) -> Result<Vec<u8>, ConsumerError>;
    /// Makes the files' users read them again. It runs before a change is acknowledged, also on the node where it was made.
    fn reload(&self) {}
}

/// What the files and the state had in common at the last synchronization.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    state_version: Version,
    entries: BTreeMap<String, Value>,
}

impl Stored for Record {
    const VERSION: u32 = 1;
}

struct Synchronizer {
    section: &'static str,
    files: Box<dyn MirroredFiles>,
    record_path: PathBuf,
    displaced_dir: PathBuf,
}

impl Synchronizer {
    /// Writes the state's changes to the files, and returns the transaction for the files' edits.
    fn pull(&self, state: &State) -> Result<Transaction, ConsumerError> {
        let old: Record = state::read(&self.record_path)?.unwrap_or_default();
        let local = self.files.read()?;
        let mut new = Record { state_version: state.section_version(self.section), entries: BTreeMap::new() };
        let mut edits = Transaction::default();

        let names = state.section(self.section).map(|(name, _)| name).chain(local.keys().map(String::as_str));
        for name in names.collect::<BTreeSet<_>>() {
            let key = Key::new(self.section, name);
            let shared = state.get(self.section, name).map(|entry| &entry.value);
            let synchronized = old.entries.get(name);
            let last_change = state.last_change(self.section, name);
            let has_state_changed = last_change > Some(old.state_version);
            let (own, is_invalid) =
                local.get(name).map_or((None, false), |value| (value.as_ref(), value.is_none()));

            let common = if own == shared && !is_invalid {
                shared
            } else if is_invalid && !has_state_changed {
                synchronized
            } else if last_change.is_none() || (own != synchronized && !has_state_changed) {
                edits = edits.require(key.clone(), state.version_of(&key));
                edits = match own {
                    Some(value) => edits.put(key, value.clone()),
                    None => edits.delete(key),
                };
                synchronized
            } else {
                own.filter(|_| own != synchronized).map_or(Ok(()), |value| self.displace(name, value))?;
                self.files.write(name, shared)?;
                shared
            };
            new.entries.extend(common.map(|value| (name.to_owned(), value.clone())));
        }

        if new != old {
            state::write(&self.record_path, &new, 0o600)?;
        }
        Ok(edits)
    }

    fn displace(&self, name: &str, value: &Value) -> Result<(), ConsumerError> {
        state::make_dir(&self.displaced_dir)?;
        Ok(state::write_durably(&self.displaced_dir.join(name), &self.files.content(value)?, 0o600)?)
    }
}

struct Inner {
    handle: StateHandle,
    synchronizer: Mutex<Synchronizer>,
    /// Why the last synchronization has failed, in which case the files may lack a change.
    pull_error: Mutex<Option<String>>,
}

impl Inner {
    /// Reads the state under the lock, so that an older state is never written after a newer one. The lock is not held during a
    /// commit, which waits for the enforcer.
    fn pull(&self) -> Result<Transaction, ConsumerError> {
        let synchronizer = lock(&self.synchronizer);
        let edits = synchronizer.pull(&self.handle.read());

        *lock(&self.pull_error) = edits.as_ref().err().map(ToString::to_string);
        edits
    }

    /// Returns the edits that can be committed now.
    fn pending_edits(&self) -> Result<Transaction, ConsumerError> {
        if !self.handle.is_active() || self.handle.admission().is_err() {
            return Ok(Transaction::default());
        }
        self.pull()
    }

    /// Commits the edits if they were the same at the last poll, so that a half-written file is not shared.
    fn poll(&self, last_edits: &mut Transaction) -> Result<(), ConsumerError> {
        let edits = self.pending_edits()?;
        if std::mem::replace(last_edits, edits.clone()) != edits || edits.is_empty() {
            return Ok(());
        }
        match self.handle.commit(edits) {
            Ok(_) | Err(CommitError::Conflict(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Synchronizes a section with its files until it is dropped.
pub struct Mirror {
    inner: Arc<Inner>,
    description: &'static str,
    displaced_dir: PathBuf,
    error: Arc<Mutex<Option<String>>>,
    enforcer: Enforcer,
    _poller: Worker,
}

impl Mirror {
    /// Starts to synchronize. `description` names the files in messages. The entries' names must be valid file names.
    pub fn start(
        handle: &StateHandle,
        root: &Root,
        (section, description): (&'static str, &'static str),
        files: Box<dyn MirroredFiles>,
    ) -> io::Result<Mirror> {
        let displaced_dir = root.join(DIR).join(format!("{section}.displaced"));
        let record_path = root.join(DIR).join(format!("{section}.synchronized"));
        let synchronizer =
            Mutex::new(Synchronizer { section, files, record_path, displaced_dir: displaced_dir.clone() });
        let inner = Arc::new(Inner { handle: handle.clone(), synchronizer, pull_error: Mutex::default() });

        // The poller reports any error, and tries again.
        let enforced = Arc::clone(&inner);
        let enforcer = handle.enforce(description, &[section], move |_| {
            drop(enforced.pull());
            lock(&enforced.synchronizer).files.reload();
            Ok(())
        })?;

        let error = Arc::<Mutex<Option<String>>>::default();
        let (polled, last_error, mut last_edits) =
            (Arc::clone(&inner), Arc::clone(&error), Transaction::default());
        let poller = Worker::every("state-mirror", POLL_INTERVAL, move || {
            let result = polled.poll(&mut last_edits);
            *lock(&last_error) = result.err().map(|error| error.to_string());
            ControlFlow::Continue(())
        })?;

        Ok(Mirror { inner, description, displaced_dir, error, enforcer, _poller: poller })
    }

    /// Whether this node is current, and the files have every acknowledged change. It never blocks.
    pub fn admission(&self) -> Result<(), NotCurrent> {
        self.enforcer.admission()?;

        let not_enforced = |reason| NotCurrent::NotEnforced { enforcer: self.description.to_owned(), reason };
        lock(&self.inner.pull_error).clone().map(not_enforced).map_or(Ok(()), Err)
    }

    /// Commits the files' edits, and returns once all members have them. Does nothing if the state is not active.
    pub fn synchronize(&self) -> Result<(), ConsumerError> {
        if self.inner.handle.is_active() {
            self.inner.handle.update(|_| self.inner.pull())?;
        }
        Ok(())
    }

    /// Like [`Mirror::synchronize`], but does nothing unless the files have an edit and this node is current.
    pub fn share_edits(&self) -> Result<(), ConsumerError> {
        if self.inner.pending_edits()?.is_empty() { Ok(()) } else { self.synchronize() }
    }

    /// Runs `edit` while the files are not being synchronized.
    pub fn edit<T>(&self, edit: impl FnOnce() -> T) -> T {
        let _guard = lock(&self.inner.synchronizer);
        edit()
    }

    /// Describes a failure to synchronize, and each displaced edit.
    pub fn problems(&self) -> Vec<String> {
        let description = self.description;
        let error = lock(&self.error).clone().map(|error| {
            format!("cannot synchronize {description} with the cluster's configuration: {error}")
        });
        let displaced = fs::read_dir(&self.displaced_dir).into_iter().flatten().flatten().map(|entry| {
            format!(
                "an entry in {description} conflicted with the cluster's configuration, and was moved to {}; put it back if it is \
                 the right one, and delete that file",
                entry.path().display()
            )
        });
        error.into_iter().chain(displaced).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(Clone, Default)]
    struct MemoryFiles(Arc<Mutex<FileEntries>>);

    impl MirroredFiles for MemoryFiles {
        fn read(&self) -> Result<FileEntries, ConsumerError> {
            Ok(lock(&self.0).clone())
        }

        fn write(&self, name: &str, value: Option<&Value>) -> Result<(), ConsumerError> {
            lock(&self.0).remove(name);
            lock(&self.0).extend(value.map(|value| (name.to_owned(), Some(value.clone()))));
            Ok(())
        }

        fn content(&self, value: &Value) -> Result<Vec<u8>, ConsumerError> {
            Ok(value.to_string().into_bytes())
        }
    }

    #[test]
    fn files_are_migrated_and_edits_are_shared_unless_they_conflict() {
        let dir = world::TestDir::new();
        let files = MemoryFiles::default();
        let (record_path, displaced_dir) = (dir.path("/record"), dir.path("/displaced"));
        let synchronizer =
            Synchronizer { section: "s", files: Box::new(files.clone()), record_path, displaced_dir };

        let edit =
            |name, value: Option<u32>| files.write(name, value.map(|value| json!(value)).as_ref()).unwrap();
        let synchronize = |state: &State, change: Transaction| {
            let state = state.with(&change).unwrap();
            let state = state.with(&synchronizer.pull(&state).unwrap()).unwrap();
            assert!(synchronizer.pull(&state).unwrap().is_empty());
            (json!(files.read().unwrap()), state)
        };

        edit("own", Some(1));
        edit("revoked", Some(2));
        let change =
            Transaction::default().put(Key::new("s", "shared"), json!(3)).delete(Key::new("s", "revoked"));
        let (entries, state) = synchronize(&State::default(), change);
        assert_eq!(entries, json!({ "own": 1, "shared": 3 }));
        assert_eq!(fs::read_to_string(dir.path("/displaced/revoked")).unwrap(), "2");

        edit("revoked", Some(2));
        edit("own", None);
        edit("shared", Some(4));
        let (entries, state) =
            synchronize(&state, Transaction::default().put(Key::new("s", "shared"), json!(5)));
        assert_eq!(entries, json!({ "revoked": 2, "shared": 5 }));
        assert!(state.get("s", "own").is_none() && state.get("s", "revoked").is_some());

        lock(&files.0).insert("shared".into(), None);
        let (_, state) = synchronize(&state, Transaction::default());
        assert!(state.get("s", "shared").is_some(), "an unreadable file deletes nothing");
    }
}
