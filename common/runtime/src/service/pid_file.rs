//! The pid file. It contains the daemon's process ID, and its lock shows that the daemon is running.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use crate::service::lock::{self, LockError};

/// A locked pid file. The lock is released when the process exits for any reason. Dropping this removes the file.
#[derive(Debug)]
pub struct PidFile {
    path: PathBuf,
    _lock: File,
}

/// The reason why the pid file could not be locked.
#[derive(Debug, thiserror::Error)]
pub enum PidFileError {
    /// Another daemon holds the lock.
    #[error("another daemon is already running{}: it holds the lock on {}", pid_text(*pid), path.display())]
    AlreadyRunning {
        /// The file.
        path: PathBuf,
        /// The other daemon's process ID, if known.
        pid: Option<u32>,
    },
    /// A system call failed.
    #[error(transparent)]
    Lock(LockError),
}

fn pid_text(pid: Option<u32>) -> String {
    pid.map_or_else(String::new, |pid| format!(" (pid {pid})"))
}

impl PidFile {
    /// Locks the file at `path` and writes the process ID to it. Creates its directories if necessary.
    pub fn acquire(path: &Path) -> Result<PidFile, PidFileError> {
        let mut file = lock::acquire(path).map_err(|e| match e {
            LockError::Busy { path, holder } => PidFileError::AlreadyRunning { path, pid: holder },
            LockError::Io { .. } => PidFileError::Lock(e),
        })?;

        let written = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
        written.map_err(|source| PidFileError::Lock(LockError::Io { path: path.to_owned(), source }))?;
        Ok(PidFile { path: path.to_owned(), _lock: file })
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if let Err(e) = std::fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), error = %e, "cannot remove the pid file");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pid_file_is_exclusive_and_stale_file_is_taken_over() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/x.pid");
        let first = PidFile::acquire(&path).unwrap();
        let refused = PidFile::acquire(&path).unwrap_err().to_string();

        assert!(refused.contains(&format!("(pid {})", std::process::id())), "{refused}");
        drop(first);
        assert!(!path.exists());

        std::fs::write(&path, "4000000 and a rest\n").unwrap();
        let second = PidFile::acquire(&path).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), format!("{}\n", std::process::id()));

        drop(second);
    }
}
