//! Reports the target's problems to the health verdict: requests that a device does not complete, fenced devices, and backing files
//! that were replaced.

use std::collections::HashMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::{Mono, shell_command};
use block::{IoError, IoErrorKind};
use health::{FailureScope, Probe, ProbeSubject};
use target_control::backend::LunHandle;

use super::shared::BackedUnit;
use super::worker::Worker;

/// How often a worker with tasks checks for stalled ones.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The default command timeout of Linux and VMware initiators.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

fn probe(unit: &BackedUnit) -> Probe {
    Probe::new(ProbeSubject {
        name: format!("the backing store of {} LUN {}", unit.target, unit.lun),
        scope: FailureScope::Report,
        stall_timeout: STALL_TIMEOUT,
        remedy: "check its disk in `dmesg`, or run `plinth explain` on its device".into(),
    })
    .about(health::StorageId::Lun { target: unit.target.clone(), lun: unit.lun })
}

/// The LUNs on which one worker has a long-running request.
#[derive(Default)]
pub(super) struct Stalls {
    checked: Mono,
    probes: HashMap<LunHandle, Probe>,
    /// The LUNs whose channel on this worker is fenced. Such a channel stays fenced after its storage has returned.
    pub fenced: HashMap<LunHandle, Probe>,
}

impl Stalls {
    /// Records the result of a write to `unit`. A fenced device is not reported for service targets and clustered LUNs, because the
    /// cluster recovers them.
    #[inline]
    pub fn record_write_result(&mut self, unit: &BackedUnit, result: Result<(), IoError>) {
        if result.is_err_and(|error| error.kind == IoErrorKind::Fenced)
            && !unit.is_service
            && !unit.lu.is_clustered()
        {
            self.fenced.entry(unit.handle).or_insert_with(|| probe(unit)).set_failure(Some(format!(
                "it is fenced and refuses writes; once its storage works, export it again (`{}` if it is in targets.conf)", shell_command!("tgt-admin --update {} --force", unit.target))));
        } else if !self.fenced.is_empty() {
            self.fenced.remove(&unit.handle);
        }
    }
}

impl Worker {
    /// When [`Worker::check_stalls`] is next due. An idle worker has no deadline.
    pub fn stall_check_deadline(&self) -> Mono {
        let is_idle = self.tasks.is_empty() && self.stalls.probes.is_empty();
        if is_idle { Mono::NEVER } else { self.stalls.checked + CHECK_INTERVAL }
    }

    pub fn check_stalls(&mut self) {
        if self.now < self.stall_check_deadline() {
            return;
        }

        let mut oldest = HashMap::<LunHandle, (&BackedUnit, Duration)>::new();
        for (_, task) in &self.tasks {
            if let Some(age) =
                task.submitted().map(|at| self.now.since(at)).filter(|age| *age >= CHECK_INTERVAL)
            {
                let oldest_entry =
                    oldest.entry(task.active_unit().handle).or_insert((task.active_unit(), age));
                oldest_entry.1 = oldest_entry.1.max(age);
            }
        }

        self.stalls.checked = self.now;
        self.stalls.probes.retain(|handle, _| oldest.contains_key(handle));

        for (handle, (unit, age)) in oldest {
            let probe = self.stalls.probes.entry(handle).or_insert_with(|| probe(unit));
            probe.set_oldest(Instant::now().checked_sub(age));
        }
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
        Some(BackingFile { path: path.to_owned(), identity: identity(path).ok()?, probe: probe(unit) })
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
