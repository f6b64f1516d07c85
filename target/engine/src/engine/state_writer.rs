//! A thread that persists small state files, such as APTPL reservations (one file per LUN). Each file is replaced atomically.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};

use block::{IoError, IoErrorKind};
use runtime::{state, task};

/// Maximum number of queued writes. Further writes fail, and the initiator gets an error.
const QUEUE_MAX: usize = 256;

/// Callback that receives the result of a write.
pub(crate) type WriteCallback = Box<dyn FnOnce(Result<(), IoError>) + Send>;
/// Produces the bytes to write. It is called when the write starts, so that a file's last write has the latest state.
type StateSerializer = Box<dyn FnOnce() -> Vec<u8> + Send>;

struct StateWrite {
    name: String,
    state: StateSerializer,
    done: WriteCallback,
}

/// A handle to the thread that writes the state files of one directory.
pub(crate) struct StateWriter {
    dir: PathBuf,
    queue: SyncSender<StateWrite>,
}

impl StateWriter {
    /// Starts a writer for files in `dir`, which is created on first use.
    pub fn start(dir: PathBuf) -> io::Result<Self> {
        Self::start_with(dir, state::write_durably)
    }

    /// Like `start`, for files that a failover waits for. They can be written even if the disk is full.
    pub fn start_reserved(dir: PathBuf) -> io::Result<Self> {
        Self::start_with(dir, state::write_with_reserve)
    }

    fn start_with(dir: PathBuf, replace: fn(&Path, &[u8], u32) -> io::Result<()>) -> io::Result<Self> {
        let (queue, writes) = sync_channel::<StateWrite>(QUEUE_MAX);
        let target = dir.clone();
        task::detach("state-writer", move || {
            for write in writes {
                let result = state::make_dir(&target)
                    .and_then(|()| replace(&target.join(&write.name), &(write.state)(), 0o600));
                if let Err(e) = &result {
                    tracing::error!(
                        path = %target.join(&write.name).display(),
                        error = %e,
                        "could not write the state file"
                    );
                }

                (write.done)(result.map_err(|e| to_io_error(&e)));
            }
        })?;

        Ok(StateWriter { dir, queue })
    }

    /// Writes the output of `state` to the file `name`, and calls `done` when it is on stable storage.
    pub fn write(&self, name: &str, state: StateSerializer, done: WriteCallback) {
        let write = StateWrite { name: name.to_owned(), state, done };
        if let Err(refused) = self.queue.try_send(write) {
            let (std::sync::mpsc::TrySendError::Full(w) | std::sync::mpsc::TrySendError::Disconnected(w)) =
                refused;
            (w.done)(Err(IoErrorKind::Other.into()));
        }
    }

    /// The path of the file `name`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Reads the file `name`. `None` if it does not exist.
    pub fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        match fs::read(self.dir.join(name)) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e),
        }
    }
}

fn to_io_error(e: &io::Error) -> IoError {
    let kind = match e.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => IoErrorKind::NoSpace,
        io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => IoErrorKind::ReadOnly,
        _ => IoErrorKind::Medium,
    };
    IoError { errno: e.raw_os_error(), ..IoError::new(kind) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writer_replaces_files_and_reports_errors() {
        let dir = tempfile::tempdir().unwrap();
        let writer = StateWriter::start(dir.path().join("a/b")).unwrap();
        assert_eq!(writer.read("x").unwrap(), None);

        for text in ["one", "two"] {
            let (result_tx, result_rx) = sync_channel(1);
            writer.write("x", Box::new(|| text.into()), Box::new(move |r| result_tx.send(r).unwrap()));
            result_rx.recv().unwrap().unwrap();
            assert_eq!(writer.read("x").unwrap().as_deref(), Some(text.as_bytes()));
        }

        let blocked = StateWriter::start(dir.path().join("a/b/x/no")).unwrap();
        let (result_tx, result_rx) = sync_channel(1);
        blocked.write("x", Box::new(|| vec![1]), Box::new(move |r| result_tx.send(r).unwrap()));
        assert!(result_rx.recv().unwrap().is_err());
    }
}
