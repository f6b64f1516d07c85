//! The demo cluster's files. They are all under `DIR/cluster`, which exists while the demo runs.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use base::{ShellCommand, shell_command};
use runtime::service::lock::{self, LockError};

/// The lock file that the demo process holds. Its presence also shows that a demo owns the directory, so the contents are safe to
/// remove.
const LOCK: &str = "demo.lock";
const CONSOLE: &str = "console";
/// How long the demo hosts of a killed demo may take to power off.
const POWER_OFF_TIMEOUT: Duration = Duration::from_secs(60);

/// The paths of one demo cluster's files.
#[derive(Clone, Debug)]
pub struct DemoDir {
    dir: PathBuf,
    cluster_dir: PathBuf,
}

/// Holds this process's exclusive lock on the directory.
#[derive(Debug)]
pub struct LockedDemoDir {
    directory: DemoDir,
    _lock: File,
}

impl DemoDir {
    pub fn of(dir: &Path) -> DemoDir {
        DemoDir { dir: dir.to_owned(), cluster_dir: dir.join("cluster") }
    }

    /// The start of a command line for the demo in this directory, such as `plinth demo --dir DIR`.
    pub fn command(&self) -> ShellCommand {
        let program = std::env::args().next().unwrap_or_else(|| "plinth".into());
        if self.dir == Path::new(quickstart::DIR) {
            return shell_command!("{} demo", program);
        }

        shell_command!("{} demo --dir {}", program, self.dir.display())
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A demo host's root directory.
    pub fn root(&self, host: &str) -> PathBuf {
        self.cluster_dir.join(host)
    }

    /// The file that receives the output of a demo host's init. It stays locked while any process of that host runs.
    pub fn console(&self, host: &str) -> PathBuf {
        self.cluster_dir.join(format!("{host}.{CONSOLE}"))
    }

    /// The path of the control socket, valid while the returned file is open. It goes through /proc because the real path may be
    /// too long for a socket.
    pub fn socket(&self) -> io::Result<(File, PathBuf)> {
        let directory = File::open(&self.cluster_dir)?;
        let path = format!("/proc/self/fd/{}/control", directory.as_raw_fd());
        Ok((directory, path.into()))
    }

    /// Whether a demo was started here and has not cleaned up.
    pub fn is_used(&self) -> bool {
        self.cluster_dir.join(LOCK).exists()
    }

    /// Whether the process of the demo in this directory is still running.
    pub fn is_locked(&self) -> bool {
        File::open(self.cluster_dir.join(LOCK)).is_ok_and(|file| file.try_lock_shared().is_err())
    }

    /// Creates and locks the directory, and removes anything that a killed demo left in it.
    pub fn create_and_lock(&self) -> Result<LockedDemoDir> {
        let path = self.cluster_dir.display();
        fs::create_dir_all(&self.dir).with_context(|| self.dir.display().to_string())?;

        match fs::DirBuilder::new().mode(0o700).create(&self.cluster_dir) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                // Anyone who can write to the directory controls what the demo hosts run.
                let metadata = self.cluster_dir.symlink_metadata().with_context(|| path.to_string())?;
                let is_ours = metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw();
                ensure!(
                    is_ours,
                    "{path} is a link or a file, or belongs to another user; choose another --dir"
                );

                let is_empty =
                    fs::read_dir(&self.cluster_dir).with_context(|| path.to_string())?.next().is_none();
                ensure!(
                    is_empty || self.is_used(),
                    "{path} already exists and is not a demo directory; choose another --dir"
                );

                fs::set_permissions(&self.cluster_dir, PermissionsExt::from_mode(0o700))?;
            }
            result => result.with_context(|| path.to_string())?,
        }

        let lock = match lock::acquire(&self.cluster_dir.join(LOCK)) {
            Err(LockError::Busy { .. }) => bail!(
                "a demo is already running in {}; stop it with `{} stop`, or use another --dir to start a second one",
                self.dir.display(),
                self.command()
            ),
            result => result?,
        };

        self.remove_contents()?;
        Ok(LockedDemoDir { directory: self.clone(), _lock: lock })
    }

    /// Removes the directories unless they contain other files.
    pub fn remove_if_empty(&self) {
        let _ = (fs::remove_dir(&self.cluster_dir), fs::remove_dir(&self.dir));
    }

    fn remove_contents(&self) -> Result<()> {
        let entries = fs::read_dir(&self.cluster_dir)?.map(|entry| Ok(entry?.path()));
        let entries = entries.collect::<io::Result<Vec<PathBuf>>>()?;
        let deadline = Instant::now() + POWER_OFF_TIMEOUT;

        for console in entries.iter().filter(|path| path.extension().is_some_and(|end| end == CONSOLE)) {
            while let Err(e) = lock::acquire(console) {
                let should_retry = matches!(e, LockError::Busy { .. }) && Instant::now() < deadline;
                ensure!(should_retry, "a demo host did not power off: {e}");
                std::thread::sleep(Duration::from_millis(20));
            }
        }

        for path in entries.iter().filter(|path| !path.ends_with(LOCK)) {
            let is_dir = path.symlink_metadata()?.is_dir();
            let removed = if is_dir { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            removed.with_context(|| format!("cannot remove {}", path.display()))?;
        }
        Ok(())
    }
}

impl LockedDemoDir {
    /// Removes all of the demo's files.
    pub fn remove(self) -> Result<()> {
        self.directory.remove_contents()?;
        fs::remove_file(self.directory.cluster_dir.join(LOCK))?;
        self.directory.remove_if_empty();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_directory_is_made_private_and_symlink_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let demo_dir = DemoDir::of(dir.path());
        let other = dir.path().join("other");
        fs::create_dir(&other).unwrap();
        std::os::unix::fs::symlink(&other, &demo_dir.cluster_dir).unwrap();
        assert!(demo_dir.create_and_lock().unwrap_err().to_string().contains("is a link"));

        fs::remove_file(&demo_dir.cluster_dir).unwrap();
        fs::rename(&other, &demo_dir.cluster_dir).unwrap();
        fs::set_permissions(&demo_dir.cluster_dir, PermissionsExt::from_mode(0o777)).unwrap();

        let _locked = demo_dir.create_and_lock().unwrap();
        assert_eq!(demo_dir.cluster_dir.metadata().unwrap().mode() & 0o777, 0o700);
    }
}
