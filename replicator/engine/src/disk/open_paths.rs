//! Detects that the path of an attached disk now leads to something else.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::{lock, shell_command};
use runtime::health::{self, FailureScope, Probe, ProbeSubject};
use runtime::task::Worker;

/// How often the paths of the disks are checked.
const PATH_INTERVAL: Duration = Duration::from_secs(5);

/// The device or file that a path refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PathIdentity {
    BlockDevice(u64),
    File { device: u64, inode: u64 },
}

impl PathIdentity {
    fn of(path: &str) -> std::io::Result<PathIdentity> {
        let meta = std::fs::metadata(path)?;
        Ok(match meta.file_type().is_block_device() {
            true => PathIdentity::BlockDevice(meta.rdev()),
            false => PathIdentity::File { device: meta.dev(), inode: meta.ino() },
        })
    }
}

/// The path of an open local disk. The path is monitored until this value is dropped.
pub(crate) struct OpenPath {
    minor: u32,
    path: String,
    opened: PathIdentity,
    /// Set while the path refers to something else. The open disk still works, so this is only reported.
    problem: Mutex<Option<Probe>>,
}

impl OpenPath {
    fn check(&self) {
        let minor = self.minor;
        let path = &self.path;
        let is_same = PathIdentity::of(path)
            .map_or_else(|e| e.kind() != std::io::ErrorKind::NotFound, |now| now == self.opened);
        let mut problem = lock(&self.problem);

        if is_same {
            *problem = None;
        } else if problem.is_none() {
            let name = format!("the path {path} of /dev/drbd{minor}");
            let probe = Probe::new(ProbeSubject {
                name,
                scope: FailureScope::Report,
                stall_timeout: Duration::MAX,
                remedy: String::new(),
            });

            probe.set_failure(Some(format!(
                "the path no longer refers to the attached disk, so the next attach will not find this data; restore the path, or run \
                 `{}` while the peer is up to date and attach another disk", shell_command!("drbdadm detach minor-{}", minor))));

            *problem = Some(probe.about(health::StorageId::Device(path.clone())));
        }
    }
}

/// All monitored paths. A separate thread checks them, because a file system may hang.
#[derive(Default)]
pub(crate) struct OpenPaths {
    paths: Mutex<Vec<Weak<OpenPath>>>,
    checker: Mutex<Option<Worker>>,
}

impl OpenPaths {
    pub fn start() -> std::io::Result<Arc<OpenPaths>> {
        let paths = Arc::<OpenPaths>::default();
        let me = Arc::downgrade(&paths);
        let checker = Worker::start("replica-paths", move |stop| {
            while !stop.wait(PATH_INTERVAL) {
                let Some(me) = me.upgrade() else { return };
                me.check();
            }
        })?;

        *lock(&paths.checker) = Some(checker);
        Ok(paths)
    }

    pub fn add(&self, minor: u32, path: &str) -> std::io::Result<Arc<OpenPath>> {
        let opened = PathIdentity::of(path)?;
        let open = Arc::new(OpenPath { minor, path: path.to_owned(), opened, problem: Mutex::default() });
        lock(&self.paths).push(Arc::downgrade(&open));
        Ok(open)
    }

    fn check(&self) {
        let all = {
            let mut all = lock(&self.paths);
            all.retain(|path| path.strong_count() > 0);
            all.clone()
        };
        for path in all.iter().filter_map(Weak::upgrade) {
            path.check();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_image_file_is_reported_until_its_path_is_restored() {
        let directory = tempfile::tempdir().unwrap();
        let [path, moved] = ["disk", "moved"].map(|name| directory.path().join(name).display().to_string());
        std::fs::write(&path, "").unwrap();

        let paths = OpenPaths::default();
        let _open = paths.add(0, &path).unwrap();
        let is_reported = || {
            paths.check();
            health::verdict().problems().any(|problem| problem.subject.name.contains(&path))
        };

        assert!(!is_reported());
        std::fs::rename(&path, &moved).unwrap();
        assert!(is_reported());

        std::fs::write(&path, "").unwrap();
        assert!(is_reported());

        std::fs::rename(&moved, &path).unwrap();
        assert!(!is_reported());
    }
}
