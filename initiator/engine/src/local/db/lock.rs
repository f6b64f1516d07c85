//! The database lock, compatible with open-iscsi: `lock.write` is a hard link to `lock` that exists while the lock is held.
//!
//! If open-iscsi is killed, it leaves the link behind, and every later command waits 30 seconds. This implementation first takes
//! an flock(2) on `lock`, which is released when its process exits. If the link still exists after this process has acquired the
//! flock, it belongs to a stock tool or a dead process. The link is taken over once it is more than ten seconds old.

use std::cell::{RefCell, RefMut};
use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base::Root;
use rustix::fs::{FlockOperation, flock};

use super::atomic_write::StagedFiles;

/// The lock's directory, below the configuration root.
const LOCK_DIR: &str = "/run/lock/iscsi";
/// The timeout for acquiring the lock, as in open-iscsi.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The age at which a link counts as stale. No command holds the lock for this long.
const STALE_LINK_AGE: Duration = Duration::from_secs(10);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

/// A guard that holds the database lock until it is dropped.
#[derive(Debug)]
pub struct DatabaseLock {
    link: PathBuf,
    _file: File,
    /// The changes made under the lock, which [`super::Database::commit`] makes durable.
    staged: RefCell<StagedFiles>,
}

/// The reason why the lock could not be acquired.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// The lock files could not be created.
    #[error("Could not lock discovery DB: {path}: {source}", path = path.display())]
    System {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error(
        "Could not lock discovery DB within {} s: another iscsiadm holds {}", LOCK_TIMEOUT.as_secs(), path.display()
    )]
    TimedOut {
        /// The link.
        path: PathBuf,
    },
}

impl DatabaseLock {
    /// Acquires the lock of `root`'s database, which is in the directory `database`.
    pub fn acquire(root: &Root, database: &Path) -> Result<DatabaseLock, LockError> {
        DatabaseLock::acquire_with_timeout(&root.join(LOCK_DIR), database, LOCK_TIMEOUT, STALE_LINK_AGE)
    }

    /// Records that a directory was modified.
    pub(super) fn mark_dir_modified(&self, dir: &Path) {
        self.staged().mark_dir_modified(dir);
    }

    /// Returns the staged changes.
    pub(super) fn staged(&self) -> RefMut<'_, StagedFiles> {
        self.staged.borrow_mut()
    }

    fn acquire_with_timeout(
        dir: &Path,
        database: &Path,
        wait: Duration,
        stale: Duration,
    ) -> Result<DatabaseLock, LockError> {
        let path = dir.join("lock");
        let link = dir.join("lock.write");
        let system = |path: &Path| {
            let path = path.to_owned();
            move |source| LockError::System { path, source }
        };

        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(system(dir))?;
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = file.map_err(system(&path))?;
        let started = Instant::now();

        let wait_on = |path: PathBuf| {
            if started.elapsed() > wait {
                return Err(LockError::TimedOut { path });
            }

            std::thread::sleep(LOCK_RETRY_DELAY);
            Ok(())
        };

        while let Err(e) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
            if e != rustix::io::Errno::WOULDBLOCK {
                return Err(system(&path)(e.into()));
            }
            wait_on(path.clone())?;
        }

        loop {
            match std::fs::hard_link(&path, &link) {
                Ok(()) => {
                    let staged = RefCell::new(StagedFiles::new(database));
                    return Ok(DatabaseLock { link, _file: file, staged });
                }
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                Err(e) => return Err(system(&link)(e)),
            }
            if link_age(&link) > stale {
                std::fs::remove_file(&link).map_err(system(&link))?;
            } else {
                wait_on(link.clone())?;
            }
        }
    }
}

impl Drop for DatabaseLock {
    fn drop(&mut self) {
        // If the link cannot be removed, the next command treats it as stale.
        let _ = std::fs::remove_file(&self.link);
    }
}

/// Returns the link's age. It is based on the ctime, because creating a hard link updates the ctime.
fn link_age(link: &Path) -> Duration {
    let Ok(metadata) = std::fs::symlink_metadata(link) else { return Duration::ZERO };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(Duration::from_secs(metadata.ctime().try_into().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(50);

    #[test]
    fn lock_is_exclusive_and_stale_link_expires() {
        let dir = tempfile::tempdir().unwrap();
        let take = |stale| DatabaseLock::acquire_with_timeout(dir.path(), dir.path(), SHORT, stale);
        let held = take(STALE_LINK_AGE).unwrap();
        assert!(
            matches!(take(Duration::ZERO), Err(LockError::TimedOut { .. })),
            "a live holder keeps the lock"
        );

        drop(held);
        assert!(!dir.path().join("lock.write").exists());

        // Create the link that a killed process would leave behind, or that a stock tool would hold.
        std::fs::hard_link(dir.path().join("lock"), dir.path().join("lock.write")).unwrap();
        assert!(matches!(take(STALE_LINK_AGE), Err(LockError::TimedOut { .. })));

        std::thread::sleep(Duration::from_millis(1100));
        drop(take(Duration::ZERO).unwrap());
    }
}
