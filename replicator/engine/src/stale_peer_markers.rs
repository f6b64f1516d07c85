//! Keeps [`replicator_peer::PeerStaleness::data`] on stable storage, in case the node boots without its disk.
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
use replicator_wire::{DiskState, ReplicaState};

use crate::engine::ReplicationEngine;
use crate::engines::EngineRef;
use crate::replicator::{ENGINE_CALL_TIMEOUT, Replicator};

const SUFFIX: &str = ".stale-peer-v1";
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// After this time, a write is reported as a problem.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

type FileNames = BTreeSet<String>;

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

    fn describe_failure(&self) -> Option<String> {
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
}

impl ReplicationEngine {
    fn handle_markers_written(&mut self, written: &FileNames, error: Option<io::Error>) {
        self.refresh_now();
        let markers = &mut self.stale_peers;
        if let Some(error) = error.as_ref().filter(|_| markers.error.is_none()) {
            tracing::error!(directory = %markers.directory.display(), %error, "cannot record which peers have older data; retrying");
        }

        markers.writing_since = None;
        markers.error = error.map(|error| error.kind());

        if markers.error.is_some() || !markers.stale.intersection(&markers.own).eq(written) {
            markers.write();
        }

        for minor in Vec::from_iter(markers.unsaved.keys().copied()) {
            let markers = &self.stale_peers;
            let name = markers.names.get(&minor).filter(|name| markers.stale.contains(*name));
            if name.is_none_or(|name| markers.error.is_none() && written.contains(name)) {
                self.stop_waiting_for_marker(minor);
            } else if self
                .state_of_minor(minor)
                .is_some_and(|state| matches!(state.disk, DiskState::Failed | DiskState::Diskless))
            {
                let delayed = self.stale_peers.unsaved.insert(minor, None);
                self.complete_delayed_superblock(minor, delayed.flatten());
            }
        }
    }

    pub fn state_of_minor(&self, minor: u32) -> Option<ReplicaState> {
        let (key, volume) = self.find_minor(minor).ok()?;
        self.resources.get(key as usize)?.state_machine.state(volume)
    }

    /// What to do if the device's disk is missing, and the connected peer's data is older.
    pub fn describe_missing_newer_disk(&self, minor: u32) -> Option<String> {
        self.stale_peers.names.get(&minor).filter(|name| self.stale_peers.stale.contains(*name))?;
        let state = self.state_of_minor(minor)?;
        ((state.disk, state.peer_disk) == (DiskState::Diskless, DiskState::UpToDate)).then(|| {
            format!(
                "the missing disk of /dev/drbd{minor} has newer data than the peer; run `{}`, or give up that \
                 data with `{}`", shell_command!("drbdadm attach minor-{}", minor), shell_command!("drbdadm primary --force minor-{}", minor))
        })
    }

    /// Lets a device continue although its marker cannot be written. Returns whether it was waiting for that.
    pub fn waive_failed_marker(&mut self, minor: u32) -> bool {
        let is_waiting =
            self.stale_peers.failure().is_some() && self.stale_peers.unsaved.contains_key(&minor);
        if is_waiting {
            tracing::warn!(minor, "continuing without a record that the peer has older data");
            self.stop_waiting_for_marker(minor);
        }
        is_waiting
    }

    fn stop_waiting_for_marker(&mut self, minor: u32) {
        let delayed = self.stale_peers.unsaved.remove(&minor);
        self.complete_delayed_superblock(minor, delayed.flatten());
    }

    fn complete_delayed_superblock(&mut self, minor: u32, delayed: Option<u64>) {
        if let (Some(number), Ok((key, volume))) = (delayed, self.find_minor(minor)) {
            self.with_state_machine(key, |m, cx| m.superblock_saved(cx, volume, number, true));
        }
    }
}

fn start_writer(engine: &EngineRef, directory: PathBuf) -> io::Result<()> {
    let stale = read_markers(&directory)?;
    let engine = engine.clone();
    let (writer, requests) = sync_channel::<[FileNames; 2]>(1);

    let markers = StalePeerMarkers {
        directory: directory.clone(),
        writer: Some(writer),
        stale,
        ..StalePeerMarkers::default()
    };

    engine.post_unbounded(move |engine| engine.stale_peers = markers);
    task::detach("replica-markers", move || {
        for [stale, own] in requests {
            let error = write_markers(&directory, &stale, &own).err();
            let has_failed = error.is_some();
            engine.post_unbounded(move |engine| engine.handle_markers_written(&stale, error));

            if has_failed {
                std::thread::sleep(RETRY_DELAY);
            }
        }
    })
}

impl Replicator {
    pub(crate) fn start_stale_peer_markers(&self, directory: PathBuf) -> io::Result<()> {
        self.engines.set_up(move |engine| start_writer(engine, directory.clone()))
    }

    /// The problems with peers that have older data, each with its remedy.
    pub fn stale_peer_problems(&self) -> Vec<String> {
        let describe = |engine: &mut ReplicationEngine| {
            let missing = engine
                .stale_peers
                .names
                .keys()
                .filter_map(|minor| engine.describe_missing_newer_disk(*minor));
            missing.chain(engine.stale_peers.describe_failure()).collect::<Vec<_>>()
        };

        self.engines
            .all()
            .iter()
            .flat_map(|engine| engine.call(ENGINE_CALL_TIMEOUT, describe))
            .flatten()
            .collect()
    }
}
