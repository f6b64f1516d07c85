//! Keeps [`replicator_core::peer::PeerStaleness::data`] on stable storage, in case the node boots without its disk.
//!
//! A marker is an empty file, so it needs no free space. A thread writes it. Until that is done, the engine delays the completion of the
//! superblock write that starts the new generation, for which the applications' writes are waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use base::shell_command;
use replicator_formats::wire::{DiskState, ReplicaState};
use runtime::{state, task};

const SUFFIX: &str = ".stale-peer-v1";
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// After this time, a write is reported as a problem.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) type FileNames = BTreeSet<String>;

#[derive(Default)]
pub(crate) struct StalePeerMarkers {
    directory: PathBuf,
    /// Takes `stale` and `own`.
    writer: Option<SyncSender<[FileNames; 2]>>,
    /// The markers of this engine's devices, present or past. Other engines use the same directory.
    own: FileNames,
    /// The file name for each minor.
    names: BTreeMap<u32, String>,
    stale: FileNames,
    /// The minors that wait for their marker, each with its delayed superblock write.
    unsaved: BTreeMap<u32, Option<u64>>,
    writing_since: Option<Instant>,
    error: Option<io::ErrorKind>,
}

fn read_markers(directory: &Path) -> io::Result<FileNames> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        result => result?.collect::<io::Result<_>>()?,
    };

    let names = entries.iter().filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter(|name| name.ends_with(SUFFIX)).collect())
}

fn write_markers(directory: &Path, stale: &FileNames, own: &FileNames) -> io::Result<()> {
    state::make_dir(directory)?;
    let old = read_markers(directory)?;

    for name in own {
        match (old.contains(name), stale.contains(name)) {
            (false, true) => drop(File::create(directory.join(name))?),
            (true, false) => std::fs::remove_file(directory.join(name))?,
            _ => {}
        }
    }

    directory.ancestors().take(2).try_for_each(|directory| File::open(directory)?.sync_all())
}

impl StalePeerMarkers {
    /// Reads the markers and starts the writer's thread, which passes each result to `on_written`.
    pub fn start(
        directory: PathBuf,
        on_written: impl Fn(FileNames, Option<io::Error>) + Send + 'static,
    ) -> io::Result<StalePeerMarkers> {
        let (writer, requests) = sync_channel::<[FileNames; 2]>(1);
        let markers = StalePeerMarkers {
            stale: read_markers(&directory)?,
            directory: directory.clone(),
            writer: Some(writer),
            ..StalePeerMarkers::default()
        };

        task::detach("replica-markers", move || {
            for [stale, own] in requests {
                let error = write_markers(&directory, &stale, &own).err();
                let has_failed = error.is_some();
                on_written(stale, error);
                if has_failed {
                    std::thread::sleep(RETRY_DELAY);
                }
            }
        })?;

        Ok(markers)
    }

    /// Returns whether the peer of a new device is stale. `is_stale` is what the previous daemon has left in /run.
    pub fn restore(&mut self, minor: u32, (resource, volume): (&str, u16), is_stale: bool) -> bool {
        let name = format!("{}-{volume}{SUFFIX}", resource.replace('%', "%25").replace('/', "%2f"));

        // The marker is written again, because it may not be durable yet.
        let is_stale = self.stale.remove(&name) || is_stale;
        self.unsaved.remove(&minor);
        self.own.insert(name.clone());
        self.names.insert(minor, name);
        self.set(minor, is_stale);
        is_stale
    }

    pub fn set(&mut self, minor: u32, is_stale: bool) {
        let Some(name) = self.names.get(&minor).filter(|_| self.writer.is_some()) else { return };
        if is_stale && self.stale.insert(name.clone()) {
            self.unsaved.entry(minor).or_default();
            self.write();
        } else if !is_stale && self.stale.remove(name) {
            self.write();
        }
    }

    fn write(&mut self) {
        if let Some(writer) = self.writer.as_ref().filter(|_| self.writing_since.is_none()) {
            let names = [self.stale.intersection(&self.own).cloned().collect(), self.own.clone()];
            self.writing_since = writer.try_send(names).is_ok().then(Instant::now);
        }
    }

    fn failure(&self) -> Option<io::ErrorKind> {
        let is_hung = self.writing_since.is_some_and(|since| since.elapsed() > WRITE_TIMEOUT);
        self.error.or(is_hung.then_some(io::ErrorKind::TimedOut))
    }

    pub fn describe_failure(&self) -> Option<String> {
        let error = self.failure()?;
        let directory = self.directory.display();
        let waiting = String::from_iter(self.unsaved.keys().map(|minor| {
            format!(
                "; /dev/drbd{minor} waits for that, or for `{}`",
                shell_command!("drbdadm resume-io minor-{}", minor)
            )
        }));

        Some(format!(
            "cannot record which peers have older data ({error}); make {directory} writable{waiting}"
        ))
    }

    /// Returns whether the completion of a superblock write has to wait.
    pub fn delay_superblock(&mut self, minor: u32, number: u64) -> bool {
        self.unsaved.get_mut(&minor).map(|delayed| *delayed = Some(number)).is_some()
    }

    /// Handles the writer's result. Returns the minors that are waiting, for [`StalePeerMarkers::release_superblock`].
    pub fn handle_written(&mut self, written: &FileNames, error: Option<io::Error>) -> Vec<u32> {
        if let Some(error) = error.as_ref().filter(|_| self.error.is_none()) {
            tracing::error!(directory = %self.directory.display(), %error, "cannot record which peers have older data; retrying");
        }

        self.writing_since = None;
        self.error = error.map(|error| error.kind());
        if self.error.is_some() || !self.stale.intersection(&self.own).eq(written) {
            self.write();
        }

        self.unsaved.keys().copied().collect()
    }

    /// Returns the delayed superblock write of a waiting minor if it may complete: the marker is among those `written` or is no longer
    /// needed, or the device is losing its disk.
    pub fn release_superblock(
        &mut self,
        minor: u32,
        written: &FileNames,
        disk: Option<DiskState>,
    ) -> Option<u64> {
        if self.stale_name(minor).is_none_or(|name| self.error.is_none() && written.contains(name)) {
            self.stop_waiting(minor)
        } else if matches!(disk, Some(DiskState::Failed | DiskState::Diskless)) {
            self.unsaved.insert(minor, None).flatten()
        } else {
            None
        }
    }

    /// Whether a device is waiting for a marker that cannot be written.
    pub fn is_blocked_by_failure(&self, minor: u32) -> bool {
        self.failure().is_some() && self.unsaved.contains_key(&minor)
    }

    /// Returns the device's delayed superblock write, which the caller must complete.
    pub fn stop_waiting(&mut self, minor: u32) -> Option<u64> {
        self.unsaved.remove(&minor).flatten()
    }

    fn stale_name(&self, minor: u32) -> Option<&String> {
        self.names.get(&minor).filter(|name| self.stale.contains(*name))
    }

    /// What to do if the device's disk is missing, and the connected peer's data is older.
    pub fn describe_missing_newer_disk(&self, minor: u32, state: &ReplicaState) -> Option<String> {
        self.stale_name(minor)?;
        ((state.disk, state.peer_disk) == (DiskState::Diskless, DiskState::UpToDate)).then(|| {
            format!(
                "the missing disk of /dev/drbd{minor} has newer data than the peer; run `{}`, or give up that \
                 data with `{}`", shell_command!("drbdadm attach minor-{}", minor), shell_command!("drbdadm primary --force minor-{}", minor))
        })
    }
}
