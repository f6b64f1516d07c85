//! The state's files. Only root can read them, and only one process at a time writes them.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Root;
use ha_state::{Change, CommitError, Header, Journal, State, StoredState, Transaction, Write};
use runtime::service::lock::{self, LockError};
use runtime::state::{self, DecodeError, StateError};

use crate::local::is_configured;

const HEADER_PATH: &str = "/var/lib/plinth/state/header";
const JOURNAL_PATH: &str = "/var/lib/plinth/state/journal";
const UNMERGED_PATH: &str = "/var/lib/plinth/state/unmerged";
const PROBE_PATH: &str = "/var/lib/plinth/state/probe";
const LOCK_PATH: &str = "/run/plinth/state.lock";
/// The membership's file. If it is older than the header, the node has run release 0.4 in its cluster.
const MEMBERSHIP_PATH: &str = "/var/lib/plinth/cluster/state";
const MODE: u32 = 0o600;

/// The journal is rewritten once its changes exceed both this size and the state's, so the average cost of a commit is constant.
const COMPACTION_BYTES_MIN: usize = 1 << 20;
/// How long to wait for a command that has the files open.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Why the state's files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    /// Another process has them open.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// A file cannot be read or written.
    #[error(transparent)]
    File(#[from] StateError),
}

/// The open files.
#[derive(Debug)]
pub struct StateFiles {
    root: Root,
    header: Header,
    state: Arc<State>,
    unmerged: Option<Arc<State>>,
    /// The size of the journal's first record, and of all its records. `None` if the journal must be rewritten before an append.
    journal_bytes: Option<(usize, usize)>,
    _lock: File,
}

fn io_error(path: &Path, operation: &'static str) -> impl FnOnce(io::Error) -> StateError {
    let path = path.to_owned();
    move |source| StateError::Io { path, operation, source }
}

fn read_journal(path: PathBuf) -> Result<Option<Journal>, StateError> {
    match fs::read(&path) {
        Ok(bytes) => Journal::decode(&bytes).map(Some).map_err(|damage| StateError::Corrupt { path, damage }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error(&path, "read")(error)),
    }
}

/// Returns the size of the new file.
fn write_journal(path: &Path, state: &State) -> Result<usize, StateError> {
    let write = || {
        let bytes = Journal::encode(state)?;
        path.parent().map_or(Ok(()), state::make_dir)?;
        state::write_durably(path, &bytes, MODE).map(|()| bytes.len())
    };
    write().map_err(io_error(path, "write"))
}

/// On a cluster node, a corrupt file counts as lost, because the other nodes have copies. It is renamed, not deleted.
fn unless_corrupt<T>(root: &Root, result: Result<Option<T>, StateError>) -> Result<Option<T>, StateError> {
    match result {
        Err(StateError::Corrupt { path, damage })
            if is_configured(root) && !matches!(damage, DecodeError::Newer { .. }) =>
        {
            tracing::error!(path = %path.display(), %damage, "setting a corrupt file aside; the other nodes will replace it");
            fs::rename(&path, path.with_extension("corrupt")).map_err(io_error(&path, "rename"))?;
            Ok(None)
        }
        result => result,
    }
}

impl StateFiles {
    /// Locks and reads the files, and creates the missing ones.
    pub fn open(root: &Root) -> Result<StateFiles, FilesError> {
        let start = Instant::now();
        let lock = loop {
            match lock::acquire(&root.join(LOCK_PATH)) {
                Err(LockError::Busy { .. }) if start.elapsed() < LOCK_TIMEOUT => {
                    std::thread::sleep(LOCK_RETRY_DELAY);
                }
                result => break result?,
            }
        };

        let is_first_start = !root.join(HEADER_PATH).exists() && !root.join(JOURNAL_PATH).exists();
        let is_upgraded = is_first_start && is_configured(root) && root.join(MEMBERSHIP_PATH).exists();
        let stored_header: Option<Header> = unless_corrupt(root, state::read(&root.join(HEADER_PATH)))?;
        let journal = unless_corrupt(root, read_journal(root.join(JOURNAL_PATH)))?;
        let unmerged = unless_corrupt(root, read_journal(root.join(UNMERGED_PATH)))?;

        let mut header =
            if is_upgraded { Header::upgraded() } else { stored_header.clone().unwrap_or_default() };
        if journal.is_none() {
            header.forget_journal();
        }

        let mut files = StateFiles {
            root: root.clone(),
            header,
            journal_bytes: journal.as_ref().map(|journal| (journal.image_bytes, journal.valid_bytes)),
            state: Arc::new(journal.map(|journal| journal.state).unwrap_or_default()),
            unmerged: unmerged.map(|journal| Arc::new(journal.state)),
            _lock: lock,
        };

        // A full disk must not keep the node from admitting logins.
        if let Err(error) = files.create_missing(stored_header.as_ref()) {
            tracing::error!(%error, "cannot create the state's files");
        }
        Ok(files)
    }

    fn create_missing(&mut self, stored_header: Option<&Header>) -> Result<(), StateError> {
        if stored_header != Some(&self.header) {
            self.write(&Write::Header(self.header.clone()))?;
        }
        if self.journal_bytes.is_none() {
            self.write(&Write::Replace(Arc::clone(&self.state)))?;
        }
        Ok(())
    }

    /// Makes the state the host's own if its cluster was destroyed, because a new cluster with the same name starts with low epochs.
    pub fn forget_destroyed_cluster(&mut self) -> Result<(), StateError> {
        let is_destroyed = self.header != Header::default()
            && matches!(self.root.join(MEMBERSHIP_PATH).try_exists(), Ok(false));
        if is_destroyed { self.write(&Write::Header(Header::default())) } else { Ok(()) }
    }

    /// Reads the state without a lock, and returns whether it is active.
    pub fn peek(root: &Root) -> Result<(State, bool), FilesError> {
        let header: Header = state::read(&root.join(HEADER_PATH))?.unwrap_or_default();
        let state = read_journal(root.join(JOURNAL_PATH))?.map(|journal| journal.state).unwrap_or_default();
        Ok((state, header.is_from_cluster() || !is_configured(root)))
    }

    /// The stored state.
    pub fn state(&self) -> &Arc<State> {
        &self.state
    }

    /// Whether the stored state is a copy of a cluster's.
    pub fn is_from_cluster(&self) -> bool {
        self.header.is_from_cluster()
    }

    /// Everything that is stored.
    pub fn content(&self) -> StoredState {
        StoredState {
            header: self.header.clone(),
            state: (*self.state).clone(),
            unmerged: self.unmerged.as_deref().cloned(),
        }
    }

    /// Commits a transaction on a host without a cluster, and returns the new state.
    pub fn commit(&mut self, transaction: &Transaction) -> Result<Arc<State>, CommitError> {
        let next = Arc::new(self.state.with(transaction)?);
        if transaction.is_empty() {
            return Ok(Arc::clone(&self.state));
        }

        // The state of a node that has left its cluster becomes the host's own with the first change.
        let storage = |error: StateError| CommitError::Storage(error.to_string());
        if self.header != Header::default() {
            self.write(&Write::Header(Header::default())).map_err(storage)?;
        }

        let change = Change::new(next.version(), transaction.clone());
        self.write(&Write::Append(change, Arc::clone(&next))).map_err(storage)?;
        Ok(next)
    }

    /// Checks that the disk has space for a transaction, so that it can be refused before any node applies it.
    pub fn check_space(&self, transaction: &Transaction) -> Result<(), StateError> {
        let path = self.root.join(PROBE_PATH);
        let write = || fs::write(&path, vec![0; serde_json::to_vec(transaction)?.len() + (16 << 10)]);
        write().and(fs::remove_file(&path)).map_err(io_error(&path, "write"))
    }

    /// Performs a write durably.
    pub fn write(&mut self, write: &Write) -> Result<(), StateError> {
        match write {
            Write::Header(header) => {
                state::write_reserved(&self.root.join(HEADER_PATH), header, MODE)?;
                self.header = header.clone();
            }
            Write::Replace(state) => {
                self.journal_bytes = None;
                let bytes = write_journal(&self.root.join(JOURNAL_PATH), state)?;
                (self.state, self.journal_bytes) = (Arc::clone(state), Some((bytes, bytes)));
            }
            Write::Append(change, state) => self.append(change, state)?,
            Write::Unmerged(state) => {
                let path = self.root.join(UNMERGED_PATH);
                match state {
                    Some(state) => write_journal(&path, state).map(drop)?,
                    // If a crash undoes the deletion, the repeated merge changes nothing.
                    None => fs::remove_file(&path).map_err(io_error(&path, "delete"))?,
                }
                self.unmerged.clone_from(state);
            }
        }
        Ok(())
    }

    fn append(&mut self, change: &Change, state: &Arc<State>) -> Result<(), StateError> {
        let replace = Write::Replace(Arc::clone(state));
        let Some((image_bytes, valid_bytes)) = self.journal_bytes else { return self.write(&replace) };

        let path = self.root.join(JOURNAL_PATH);
        let append = || {
            let record = Journal::encode_change(change)?;
            let file = OpenOptions::new().write(true).open(&path)?;
            file.set_len(valid_bytes as u64)?;

            // A change that was refused must not reappear after a restart.
            let written = file.write_all_at(&record, valid_bytes as u64).and_then(|()| file.sync_data());
            written.or_else(|error| file.set_len(valid_bytes as u64).and(Err(error))).map(|()| record.len())
        };

        let valid_bytes = valid_bytes + append().map_err(io_error(&path, "write"))?;
        (self.state, self.journal_bytes) = (Arc::clone(state), Some((image_bytes, valid_bytes)));

        if (change.deletes_secret() || valid_bytes - image_bytes > image_bytes.max(COMPACTION_BYTES_MIN))
            && let Err(error) = self.write(&replace)
        {
            tracing::warn!(%error, "cannot compact the state's journal");
        }
        Ok(())
    }
}
