//! Detects disks that hang or are replaced.
//!
//! Once a second, the engine finds each disk's oldest request and reports its age to the disk's health probe. Each such check is a
//! round. After `disk-timeout`, the disk is detached if the peer is up to date. As with any detach, the peer must agree, so the two
//! nodes never both lose their disks. Ages are counted in rounds instead of clock time, so a pause of the process is not mistaken for
//! a stalled disk.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::rc::Weak as LocalWeak;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use base::{Mono, lock, shell_command};
use block::Channel;
use health::{FailureScope, Probe, ProbeSubject};
use replicator_conf::options::{DiskOptions, OnIoError};
use replicator_wire::{ConnectionState, DiskState};
use task::Worker;

use crate::engine::ReplicationEngine;
use crate::requests::{RequestOutcome, RequestRefusal, ok};

const DISK_WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// A disk is reported when a request has waited this many rounds.
const STALL_ROUNDS: u64 = 10;
/// The timeout that applies if `disk-timeout` is 0.
const DEFAULT_TIMEOUT_ROUNDS: u64 = 30;
/// How many rounds a detach request stays pending without the peer's agreement.
const AGREEMENT_ROUNDS: u64 = 10;
/// After a disk is modified, its superblock gets a new revision within this many rounds.
const REVISION_ROUNDS: u64 = 60;
/// How often the paths of the disks are checked.
const PATH_INTERVAL: Duration = Duration::from_secs(5);

/// The disk options that the engine implements itself, instead of passing them to the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskPolicy {
    pub timeout_rounds: u64,
    pub runs_error_handler: bool,
    pub zeroes_by_discard: bool,
    pub resync_after: Option<u32>,
}

impl DiskPolicy {
    pub fn of(options: &DiskOptions) -> DiskPolicy {
        DiskPolicy {
            timeout_rounds: match options.disk_timeout_tenths {
                0 => DEFAULT_TIMEOUT_ROUNDS,
                tenths => tenths.div_ceil(10).into(),
            },
            runs_error_handler: options.on_io_error == OnIoError::CallLocalIoError,
            zeroes_by_discard: options.discard_zeroes_if_aligned,
            resync_after: options.resync_after,
        }
    }
}

/// The progress of one attached disk.
pub(crate) struct DiskProgress {
    probe: Probe,
    /// Full rounds that its oldest request has waited.
    rounds_waited: u64,
    /// Full rounds that the oldest read on the fast path has waited.
    read_wait_rounds: u64,
    /// The round in which the peer was asked to agree to a detach.
    timed_out_round: Option<u64>,
    /// The round of the first write since the last revision.
    pub first_write_round: Option<u64>,
}

impl DiskProgress {
    pub fn new(resource: &str, minor: u32, path: &str) -> DiskProgress {
        let probe = Probe::new(ProbeSubject {
            name: format!("the disk {path} of replica {resource}"),
            scope: FailureScope::Device(format!("/dev/drbd{minor}")),
            stall_timeout: DISK_WATCH_INTERVAL * STALL_ROUNDS as u32,
            remedy: format!(
                "check the disk and its connection; run `{}` to see how to continue without it",
                shell_command!("plinth replica explain {}", resource)
            ),
        })
        .about(health::StorageId::Device(path.to_owned()));
        DiskProgress {
            probe,
            rounds_waited: 0,
            read_wait_rounds: 0,
            timed_out_round: None,
            first_write_round: None,
        }
    }

    /// How long the disk has been stalled, if it is.
    pub fn stalled_seconds(&self) -> Option<u64> {
        Some(self.rounds_waited).filter(|waited| *waited >= STALL_ROUNDS)
    }

    pub fn has_timed_out(&self) -> bool {
        self.timed_out_round.is_some()
    }
}

/// The engine-wide state of the disk watch.
pub(crate) struct DiskWatch {
    pub round: u64,
    pub next_check_at: Mono,
    /// The paths and channels of detached disks that may still have requests in flight. Each channel exists until its disk has
    /// completed all requests.
    abandoned: Vec<(String, LocalWeak<dyn Channel>)>,
}

impl Default for DiskWatch {
    fn default() -> Self {
        DiskWatch { round: 0, next_check_at: Mono::NEVER, abandoned: Vec::new() }
    }
}

impl DiskWatch {
    pub fn attached(&mut self, now: Mono) {
        self.next_check_at = self.next_check_at.min(now + DISK_WATCH_INTERVAL);
    }

    pub fn detached(&mut self, channels: Vec<(String, LocalWeak<dyn Channel>)>) {
        self.abandoned.extend(channels);
        self.abandoned.retain(|(_, channel)| channel.strong_count() > 0);
    }
}

impl ReplicationEngine {
    /// Whether a device may get a disk.
    pub fn may_attach(&mut self, minor: u32) -> Result<RequestOutcome, RequestRefusal> {
        let (key, number) = self.find_minor(minor)?;
        let state = self.resources.get(key as usize).and_then(|r| r.state_machine.state(number));
        if state.is_some_and(|state| state.disk > DiskState::Failed) {
            return Err(RequestRefusal::already_attached_error().at(minor));
        }

        let is_detaching = self.volume(key, number).is_some_and(|volume| volume.disk.is_some());
        Ok(if is_detaching { RequestOutcome::Retry } else { RequestOutcome::Done(ok(String::new())) })
    }

    /// A disk with requests still in flight must not be attached, because an old write could overwrite newer data.
    pub fn await_idle_disk(&self, disk: &str) -> RequestOutcome {
        let abandoned = &self.disk_watch.abandoned;
        let is_busy = abandoned.iter().any(|(path, channel)| path == disk && channel.strong_count() > 0);

        if is_busy { RequestOutcome::Retry } else { RequestOutcome::Done(ok(String::new())) }
    }

    /// Checks the age of each disk's oldest request. Each call is one round.
    pub fn watch_disks(&mut self) {
        let round = self.disk_watch.round;
        let mut waited: BTreeMap<(u32, u16), u64> = BTreeMap::new();

        for (key, resource) in &self.resources {
            let attached = resource.volumes.values().filter(|volume| volume.disk.is_some());
            waited.extend(attached.map(|volume| ((key as u32, volume.number), 0)));
        }

        for (_, io) in &self.ios {
            waited
                .entry((io.resource, io.volume))
                .and_modify(|longest| *longest = (round - io.round).max(*longest));
        }

        self.disk_watch.round += 1;
        self.disk_watch.next_check_at =
            if waited.is_empty() { Mono::NEVER } else { self.now + DISK_WATCH_INTERVAL };

        for ((key, number), waited) in waited {
            self.watch_disk(key, number, waited);
            self.watch_integrity(key, number, round - waited);
        }
    }

    fn watch_disk(&mut self, key: u32, number: u16, waited: u64) {
        let round = self.disk_watch.round;
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let (Some(state), Some(volume)) =
            (resource.state_machine.state(number), resource.volumes.get_mut(&number))
        else {
            return;
        };

        let Some(disk) = &mut volume.disk else { return };
        let is_truncated = disk.truncation.check(&disk.path);
        let progress = &mut disk.progress;
        progress.read_wait_rounds =
            if volume.read_path.has_old_reads() { progress.read_wait_rounds + 1 } else { 0 };
        progress.rounds_waited = waited.max(progress.read_wait_rounds);
        progress.timed_out_round.take_if(|requested_round| round - *requested_round > AGREEMENT_ROUNDS);

        let age = Some(Duration::from_secs(progress.rounds_waited)).filter(|age| !age.is_zero());
        progress.probe.set_oldest(age.and_then(|age| Instant::now().checked_sub(age)));

        let peer_has_data =
            state.connection >= ConnectionState::Connected && state.peer_disk == DiskState::UpToDate;
        let minor = volume.minor;

        if progress.rounds_waited < DiskPolicy::of(&volume.options).timeout_rounds {
            // The superblock write of a truncated disk fails, which detaches the disk.
            if is_truncated
                || progress.first_write_round.is_some_and(|since| round - since >= REVISION_ROUNDS)
            {
                self.with_state_machine(key, |m, cx| m.rewrite_superblock(cx, number));
            }
        } else if state.disk == DiskState::Diskless || state.disk == DiskState::Failed && peer_has_data {
            self.abandon_hung_disk(minor);
        } else if peer_has_data {
            if progress.timed_out_round.replace(round).is_none() {
                tracing::error!(
                    minor, disk = %disk.path, waited_seconds = progress.rounds_waited,
                    "disk-timeout expired; detaching the unresponsive disk, because the peer is up to date"
                );
            }
            self.with_state_machine(key, |m, cx| m.detach_hung_disk(cx, number));
        }
    }

    /// Writes a new revision to each disk that has been modified since its last revision.
    pub fn bump_disk_revisions(&mut self) {
        let mut written = Vec::new();
        for (key, resource) in &self.resources {
            for volume in resource.volumes.values() {
                if volume.disk.as_ref().is_some_and(|disk| disk.progress.first_write_round.is_some()) {
                    written.push((key as u32, volume.number));
                }
            }
        }

        for (key, number) in written {
            self.with_state_machine(key, |m, cx| m.rewrite_superblock(cx, number));
        }
    }
}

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
