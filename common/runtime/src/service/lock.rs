//! Lock files. Only their owner may open them, because anyone who can open a file can hold its lock.

use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;

use crate::state;

/// The reason why a lock could not be acquired.
// Spelling a field `r#source` keeps thiserror from exposing a cause that the message includes, which anyhow would print twice.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process holds the lock.
    #[error("{} is locked by {}", path.display(), describe_holder(*holder))]
    Busy {
        /// The file.
        path: PathBuf,
        /// The ID of the process that holds the lock, if known.
        holder: Option<u32>,
    },
    /// A system call failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        r#source: io::Error,
    },
}

/// Opens the lock file at `path`, creating it if necessary. Removes any permissions of other users.
pub fn open(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    if file.metadata()?.mode() & 0o077 != 0 {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(file)
}

/// Locks the file at `path`, creating it and its directories if necessary. The lock is released when the file is closed or the
/// process exits.
pub fn acquire(path: &Path) -> Result<File, LockError> {
    let failed = |source| LockError::Io { path: path.to_owned(), source };
    path.parent().map_or(Ok(()), state::make_dir).map_err(failed)?;

    loop {
        let file = open(path).map_err(failed)?;
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            // The previous holder may have removed the file after it was opened here.
            Ok(()) if !is_at(&file, path) => {}
            Ok(()) => return Ok(file),
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(LockError::Busy { path: path.to_owned(), holder: holder(&file) });
            }
            Err(e) => return Err(failed(e.into())),
        }
    }
}

/// Whether `file` is still the file at `path`. Another process may have removed or replaced it.
pub fn is_at(file: &File, path: &Path) -> bool {
    match (file.metadata(), std::fs::metadata(path)) {
        (Ok(a), Ok(b)) => (a.dev(), a.ino()) == (b.dev(), b.ino()),
        _ => false,
    }
}

/// Finds the lock's holder in /proc/locks, whose lines look like `3: FLOCK  ADVISORY  WRITE 4711 00:1b:815 0 EOF`.
fn holder(file: &File) -> Option<u32> {
    let inode = file.metadata().ok()?.ino().to_string();
    let find = || {
        std::fs::read_to_string("/proc/locks").ok()?.lines().find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let is_match =
                fields.get(1) == Some(&"FLOCK") && fields.get(5)?.rsplit(':').next() == Some(&inode);
            is_match.then(|| fields[4].parse().ok())?
        })
    };

    // Retry, because a read can miss entries while other processes take locks.
    (0..5).find_map(|_| find())
}

fn describe_holder(holder: Option<u32>) -> String {
    let Some(pid) = holder else { return "another process".into() };
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    format!("process {pid} ({})", name.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_file_is_owner_only_even_if_created_by_older_release() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/lock");
        let mode = || std::fs::metadata(&path).unwrap().mode() & 0o777;
        let first = acquire(&path).unwrap();

        assert_eq!(mode(), 0o600);
        let refused = acquire(&path).unwrap_err().to_string();
        assert!(
            refused.contains(&format!("run/lock is locked by process {} (", std::process::id())),
            "{refused}"
        );

        drop(first);
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();

        let _second = acquire(&path).unwrap();
        assert_eq!(mode(), 0o600);
        assert!(matches!(acquire(&path.join("below")), Err(LockError::Io { .. })));
    }
}
