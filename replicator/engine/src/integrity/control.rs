//! Opens and removes checksum files. This blocks, so it never runs on the reactor.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use base::lock;
use reactor::{HandlerRef, ReactorCallError};
use replicator_wire::DiskState;
use scrub::{ChecksumFiles, ChecksumStore, IntegrityAction, IntegrityStatus, Scrubber, Settings, StoreError};

use super::channels::OpenChecksums;
use crate::backing::BackingDisk;
use crate::engine::ReplicationEngine;
use crate::replicator::{ENGINE_CALL_TIMEOUT, Replicator};
use crate::resource::EngineVolume;

/// How long a command waits for a detached disk's last checkpoint.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_REPAIRS: usize = 32;
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Why a request about checksums failed.
#[derive(Debug, thiserror::Error)]
pub enum IntegrityError {
    /// The volume does not exist, or is diskless.
    #[error("this node has no disk attached; run `drbdadm adjust`, or use the other node")]
    NoDisk,
    /// Checksums are off.
    #[error("checksums are off; turn them on with `integrity enable`")]
    Disabled,
    /// Damage cannot be accepted yet.
    #[error(
        "the peer may have an intact copy; connect it with a disk, and use the node whose disk is up to date"
    )]
    PeerNeeded,
    /// The files are unusable.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The engine does not reply.
    #[error(transparent)]
    Engine(#[from] ReactorCallError),
}

pub(crate) struct IntegrityControl {
    directory: PathBuf,
    pub(super) engine: HandlerRef<ReplicationEngine>,
    /// Held from opening a file until the engine has it.
    changing: Mutex<()>,
}

/// The checksums for a disk that is about to be attached.
#[derive(Default)]
pub(crate) struct PreparedChecksums {
    settings: Option<Settings>,
    file: String,
    open: Option<OpenChecksums>,
    error: Option<String>,
}

fn repair(
    engine: &HandlerRef<ReplicationEngine>,
    minor: u32,
    scrubber: &Scrubber,
    mut ranges: Vec<Range<u64>>,
) {
    let mut in_flight = 0;
    while !scrubber.is_stopping() && in_flight + ranges.len() > 0 {
        let batch =
            ranges.split_off(ranges.len().saturating_sub(CONCURRENT_REPAIRS.saturating_sub(in_flight)));
        let submit = move |engine: &mut ReplicationEngine| {
            let (key, number) = engine.find_minor(minor).ok()?;
            engine.refresh_now();
            engine.with_state_machine(key, |m, cx| {
                batch.into_iter().for_each(|bytes| m.repair(cx, number, bytes));
            });
            Some(engine.resources[key as usize].state_machine.repairs_in_flight(number))
        };
        // The blocks stay unresolved, so they are tried again later.
        let Ok(Some(count)) = engine.call(ENGINE_CALL_TIMEOUT, submit) else { return };
        in_flight = count;
        std::thread::sleep(REPAIR_POLL_INTERVAL);
    }
}

impl IntegrityControl {
    fn call<T: Send + 'static>(
        &self,
        minor: u32,
        call: impl FnOnce(&mut ReplicationEngine, u32, u16) -> Option<T> + Send + 'static,
    ) -> Result<T, IntegrityError> {
        let call = move |engine: &mut ReplicationEngine| {
            engine.find_minor(minor).ok().and_then(|(key, number)| call(engine, key, number))
        };
        self.engine.call(ENGINE_CALL_TIMEOUT, call)?.ok_or(IntegrityError::NoDisk)
    }

    fn files(&self, minor: u32) -> Result<(String, ChecksumFiles), IntegrityError> {
        let (resource, number) = self
            .call(minor, |engine, key, number| Some((engine.resources[key as usize].name.clone(), number)))?;
        Ok((
            format!("replica {resource}/{number}"),
            ChecksumFiles::of_replica(&self.directory, &resource, number),
        ))
    }

    fn start(&self, minor: u32, name: String, store: ChecksumStore) -> Result<OpenChecksums, StoreError> {
        let (device, stamp, engine) = (store.device.clone(), store.stamp(), self.engine.clone());
        let scrubber = Scrubber::start(
            name,
            store,
            Some(Box::new(move |scrubber, ranges| repair(&engine, minor, scrubber, ranges))),
        );
        Ok(OpenChecksums {
            device,
            stamp,
            scrubber: scrubber.map_err(|error| StoreError::Io(self.directory.clone(), error))?,
        })
    }

    /// Opens the checksums for an attach, which must finish before the guard is dropped. If the files are unusable, the disk is attached
    /// without checksums, and the status reports that.
    pub fn prepare(
        &self,
        minor: u32,
        backing: &BackingDisk,
    ) -> Result<(PreparedChecksums, MutexGuard<'_, ()>), IntegrityError> {
        let (guard, (name, files)) = (lock(&self.changing), self.files(minor)?);
        let (stamp, bytes) =
            (backing.attachment.superblock.checksum_stamp, backing.attachment.data_sectors * 512);
        let stored = files
            .settings()
            .inspect_err(|error| tracing::error!(minor, %error, "cannot read the checksum settings"));
        // The stamp outlives the settings, for example if the host was reinstalled.
        let settings = stored.ok().flatten().or_else(|| (stamp != 0).then(Settings::default));
        let open = settings.filter(|settings| settings.enabled).map(|_| {
            self.start(
                minor,
                name,
                files.open(Arc::clone(&backing.disk), backing.uncached.clone(), bytes, stamp)?,
            )
        });
        let open = open
            .transpose()
            .inspect_err(|error| tracing::error!(minor, %error, "attaching the disk without checksums"));
        let (file, error) =
            (files.path.display().to_string(), open.as_ref().err().map(StoreError::to_string));
        Ok((PreparedChecksums { settings, file, open: open.ok().flatten(), error }, guard))
    }

    /// Replaces a volume's settings, and puts them into effect.
    pub(super) fn change(
        &self,
        minor: u32,
        change: impl FnOnce(Option<Settings>) -> Settings,
    ) -> Result<(), IntegrityError> {
        let (_guard, (name, files)) = (lock(&self.changing), self.files(minor)?);
        let (current, is_on, disk, uncached, bytes) = self.call(minor, |engine, key, number| {
            let EngineVolume { integrity, disk: Some(disk), .. } = engine.volume(key, number)? else {
                return None;
            };
            let (current, layer) = (
                integrity.settings.max(integrity.peer.as_ref().map(|report| report.settings)),
                &disk.checksums,
            );
            Some((
                current,
                layer.stamp() != 0,
                Arc::clone(&layer.disk),
                layer.uncached.clone(),
                disk.data_sectors * 512,
            ))
        })?;
        let settings = change(current);
        let open = (settings.enabled && !is_on)
            .then(|| self.start(minor, name, files.open(disk, uncached, bytes, 0)?))
            .transpose()?;
        // The file must be gone before any write bypasses it.
        if !settings.enabled {
            files.remove_checksums()?;
        }
        files.save_settings(&settings)?;
        let prepared = PreparedChecksums {
            settings: Some(settings),
            file: files.path.display().to_string(),
            open,
            error: None,
        };
        self.call(minor, move |engine, key, number| {
            engine.drain_outputs(key);
            let stamp = engine.install_checksums(key, number, prepared)?;
            engine.with_state_machine(key, |m, cx| m.set_checksum_stamp(cx, number, stamp));
            engine.send_integrity_report(key, number);
            Some(())
        })
    }
}

impl ReplicationEngine {
    /// Returns the stamp that the disk must have from now on.
    pub fn install_checksums(
        &mut self,
        key: u32,
        number: u16,
        PreparedChecksums { settings, file, open, mut error }: PreparedChecksums,
    ) -> Option<u64> {
        let (round, context) = (self.disk_watch.round, self.ring.channel_context());
        let is_idle = self.ios.iter().all(|(_, io)| (io.resource, io.volume) != (key, number));
        let EngineVolume { integrity, disk: Some(disk), read_path, .. } = self.volume(key, number)? else {
            return None;
        };
        if open.is_some() || disk.checksums.stamp() != 0 && settings.is_none_or(|settings| !settings.enabled)
        {
            error = disk.checksums.switch(open, round, &context).err().map(|error| error.to_string());
            read_path.set_disk(Some(disk.checksums.fast_path_disk()));
        }
        if let Some(settings) = settings {
            disk.checksums.finish_switch(if is_idle { u64::MAX } else { 0 }, settings.scrub_every_seconds);
            disk.checksums.set_schedule(settings.scrub_every_seconds);
        }
        (integrity.settings, integrity.file, integrity.error) = (settings, file, error);
        Some(disk.checksums.stamp())
    }

    /// Makes a volume's scrubber store its checksums and release the disk.
    pub fn stop_scrubber(&mut self, key: u32, number: u16) {
        self.integrity.closing.retain(|(_, until)| Instant::now() < *until);
        let scrubber = self
            .volume(key, number)
            .and_then(|volume| volume.scrubber().cloned())
            .inspect(|scrubber| scrubber.stop());
        self.integrity.closing.extend(scrubber.map(|scrubber| (scrubber, Instant::now() + CLOSE_TIMEOUT)));
    }

    fn run_integrity_action(
        &mut self,
        key: u32,
        number: u16,
        action: IntegrityAction,
    ) -> Result<IntegrityStatus, IntegrityError> {
        let volume = self.volume(key, number).ok_or(IntegrityError::NoDisk)?;
        let scrubber = volume.scrubber().ok_or(if volume.disk.is_some() {
            IntegrityError::Disabled
        } else {
            IntegrityError::NoDisk
        });
        match action {
            IntegrityAction::Scrub => {
                scrubber.map(|scrubber| scrubber.scrub(scrubber.status().scrub_round.saturating_add(1)))?;
            }
            IntegrityAction::Accept
                if volume.has_peer_disk() && volume.reported_state.disk == DiskState::UpToDate =>
            {
                scrubber?.accept();
            }
            IntegrityAction::Accept => return scrubber.and(Err(IntegrityError::PeerNeeded)),
            _ => {}
        }
        let damaged = volume.scrubber().map(|scrubber| scrubber.damaged()).unwrap_or_default();
        let status =
            IntegrityStatus { damaged, is_replicated: true, ..volume.integrity_status().unwrap_or_default() };
        if action == IntegrityAction::Scrub {
            self.send_integrity_report(key, number);
        }
        Ok(status)
    }
}

impl Replicator {
    /// Allows checksums, with their files in `directory`. Call this before creating resources.
    pub fn set_checksum_dir(&self, directory: PathBuf) {
        let new = || {
            Arc::new(IntegrityControl { directory, engine: self.engine.clone(), changing: Mutex::default() })
        };
        let control = Arc::clone(self.integrity.get_or_init(new));
        self.engine.post_unbounded(move |engine| engine.integrity.control = Some(control));
    }

    /// Turns a device's checksums on in the background, unless an administrator has turned them off.
    pub fn enable_checksums_by_default(&self, minor: u32) {
        self.engine.post_unbounded(move |engine| {
            let Ok((key, number)) = engine.find_minor(minor) else { return };
            engine
                .volume(key, number)
                .into_iter()
                .for_each(|volume| volume.integrity.is_on_by_default = true);
            engine.follow_settings(key, number);
        });
    }

    /// Performs a request about a device's checksums, and returns their status.
    pub fn integrity(&self, minor: u32, action: IntegrityAction) -> Result<IntegrityStatus, IntegrityError> {
        let control = self.integrity.get().ok_or(IntegrityError::Disabled)?;
        match action {
            IntegrityAction::Enable(every) => {
                control
                    .change(minor, |old| old.unwrap_or_default().changed(true, every, scrub::unix_time()))?;
            }
            IntegrityAction::Disable => {
                control
                    .change(minor, |old| old.unwrap_or_default().changed(false, None, scrub::unix_time()))?;
            }
            _ => {}
        }
        control
            .call(minor, move |engine, key, number| Some(engine.run_integrity_action(key, number, action)))?
    }

    /// Waits until the scrubbers of detached disks have released them. With `stops_all`, the daemon is about to exit.
    pub(crate) fn wait_for_scrubbers(&self, stops_all: bool) {
        let closing = self.engine.call(ENGINE_CALL_TIMEOUT, move |engine| {
            let volumes =
                Vec::from_iter(engine.devices.iter().take_while(|_| stops_all).map(|(_, volume)| *volume));
            volumes.into_iter().for_each(|(key, number)| engine.stop_scrubber(key, number));
            engine.integrity.closing.clone()
        });
        for (scrubber, until) in closing.into_iter().flatten() {
            scrubber.wait(until.saturating_duration_since(Instant::now()));
        }
    }
}
