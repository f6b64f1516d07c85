//! Reports a LUN's problems to the health verdict, and detects backing files that were replaced.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use runtime::health::{self, FailureScope, Probe, ProbeSubject};

use super::BackedUnit;

/// The default command timeout of Linux and VMware initiators.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

impl BackedUnit {
    pub fn probe(&self) -> Probe {
        Probe::new(ProbeSubject {
            name: format!("the backing store of {} LUN {}", self.target, self.lun),
            scope: FailureScope::Report,
            stall_timeout: STALL_TIMEOUT,
            remedy: "check its disk in `dmesg`, or run `plinth explain` on its device".into(),
        })
        .about(health::StorageId::Lun { target: self.target.clone(), lun: self.lun })
    }
}

/// The file or block device that a LUN has opened by path.
#[derive(Clone)]
pub(crate) struct BackingFile {
    path: PathBuf,
    identity: (u64, u64),
    probe: Probe,
}

/// The device number of a block device; the file system and inode of a file.
fn identity(path: &Path) -> std::io::Result<(u64, u64)> {
    let file = path.metadata()?;
    Ok(if file.file_type().is_block_device() { (file.rdev(), 0) } else { (file.dev(), file.ino()) })
}

impl BackingFile {
    /// Records the identity of `path`, right after `unit` has opened it.
    pub fn opened(unit: &BackedUnit, path: &Path) -> Option<BackingFile> {
        Some(BackingFile { path: path.to_owned(), identity: identity(path).ok()?, probe: unit.probe() })
    }

    /// Whether this is a regular file, and not a block device.
    pub fn is_regular(&self) -> bool {
        self.identity.1 != 0
    }

    /// Reports a failure if the path no longer leads to the open file. Writes to a deleted file are lost when the daemon exits.
    pub fn check(&self) {
        let is_same = match identity(&self.path) {
            Ok(identity) => identity == self.identity,
            Err(error) => error.kind() != std::io::ErrorKind::NotFound,
        };
        self.probe.set_failure((!is_same).then(|| {
            format!(
                "{} was deleted or replaced, and the LUN still uses the old one; move it back, or save the LUN with \
                 `plinth iscsi copy LUN-URL FILE` before the daemon restarts",
                self.path.display()
            )
        }));
    }
}
