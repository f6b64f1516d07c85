//! Opens and removes checksum files. This blocks, so it never runs on the reactor.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use base::lock;
use checksums::Placement;
use reactor::ReactorCallError;
use replicator_wire::DiskState;
use scrub::{
    CheckedDisk, ChecksumFiles, ChecksumStore, DiskContents, DiskStore, IntegrityAction, IntegrityStatus,
    Scrubber, Settings, StoreError,
};

use super::channels::OpenChecksums;
use super::owner::VolumeHandle;
use super::write_history::WriteHistory;
use super::{PoolUser, StoreHistory};
use crate::backing::BackingDisk;
use crate::engine::ReplicationEngine;
use crate::engines::Engines;
use crate::replicator::{ENGINE_CALL_TIMEOUT, Replicator};
use crate::resource::EngineVolume;

/// How long a command waits for a detached disk's last checkpoint.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// The scrubber still has the store.
    #[error("the checksums are still in use, or their disk has failed; try again")]
    Busy,
    /// The files are unusable.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The engine does not reply.
    #[error(transparent)]
    Engine(#[from] ReactorCallError),
}

pub(crate) struct IntegrityControl {
    directory: PathBuf,
    pub(super) engines: Arc<Engines>,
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
    needs_scrub: bool,
    history: StoreHistory,
    /// Only for an attach.
    writes: Option<WriteHistory>,
}

/// When a store may be created on the disk. A resync would overwrite it until the checksum layer is in place.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreCreation {
    IfUpToDate,
    /// The same, even if the disk is waiting for its peer to restore lost checksums.
    Requested,
    ResyncIsHeld,
}

/// A volume's state before a change of its settings.
struct Current {
    settings: Option<Settings>,
    /// The scrubber, and whether the disk has extents for the store.
    open: Option<(Arc<Scrubber>, bool)>,
    disk: CheckedDisk,
    state: DiskState,
    placement: Option<Placement>,
    history: StoreHistory,
}

/// Opens the store of a disk that has `stamp`. The stamp outlives the settings, for example if the host was reinstalled.
fn open_store(
    files: &ChecksumFiles,
    disk: &CheckedDisk,
    stamp: u64,
    settings: &mut Option<Settings>,
) -> Result<Option<ChecksumStore>, StoreError> {
    if stamp != 0
        && let Some(found) = DiskStore::find(&disk.device, stamp)?
    {
        let store = found.open(disk, files)?;
        *settings = settings
            .filter(|settings| settings.enabled)
            .into_iter()
            .chain(store.settings())
            .reduce(Settings::merged);

        return Ok(Some(store));
    }

    *settings = settings.or_else(|| (stamp != 0).then(Settings::default));
    match settings.filter(|settings| settings.enabled).map(|settings| settings.contents) {
        None => Ok(None),
        // The pool will say where a new store belongs.
        Some(DiskContents::PoolWithChecksums) => files.find(disk, stamp),
        Some(_) => files.open(disk, stamp).map(Some),
    }
}

impl Current {
    fn create_store(
        &self,
        files: &ChecksumFiles,
        settings: Settings,
        creation: StoreCreation,
    ) -> Result<Option<ChecksumStore>, StoreError> {
        if settings.contents != DiskContents::PoolWithChecksums {
            return files.open(&self.disk, 0).map(Some);
        }

        let is_up_to_date = self.state == DiskState::UpToDate;
        let may_create = match creation {
            StoreCreation::IfUpToDate => is_up_to_date && !self.history.awaits_rebuild(),
            StoreCreation::Requested => is_up_to_date,
            StoreCreation::ResyncIsHeld => true,
        };
        let Some(placement) = self.placement.as_ref().filter(|_| may_create) else {
            return Ok(None);
        };
        let mut store = DiskStore::at(&self.disk.device, placement)?;

        if is_up_to_date {
            store.distrust()?;
        } else {
            store.erase()?;
        }

        // A resync may cover only a part of the disk, so the rest is unverified until a scrub has compared it.
        if !is_up_to_date || self.history != StoreHistory::Continuous {
            store.mark_recomputed();
        }
        store.open(&self.disk, files).map(Some)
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
        self.engines.of_minor(minor).call(ENGINE_CALL_TIMEOUT, call)?.ok_or(IntegrityError::NoDisk)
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
        let device = store.device.clone();
        let stamp = store.stamp();
        let scrubber =
            scrub::start(name, store, Box::new(VolumeHandle { engine: self.engines.of_minor(minor), minor }));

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
        let guard = lock(&self.changing);
        let (name, files) = self.files(minor)?;
        let stamp = backing.attachment.superblock.checksum_stamp;
        let bytes = backing.attachment.data_sectors * 512;
        let stored = files
            .settings()
            .inspect_err(|error| tracing::error!(minor, %error, "cannot read the checksum settings"));
        let mut settings = stored.ok().flatten();
        let is_reinstalled = settings.is_none() && stamp != 0;
        let disk =
            CheckedDisk { device: Arc::clone(&backing.disk), uncached: backing.uncached.clone(), bytes };

        let store = match open_store(&files, &disk, stamp, &mut settings) {
            Err(error @ StoreError::Disk(_)) => return Err(error.into()),
            store => store,
        };

        let found = store.as_ref().ok().and_then(Option::as_ref);
        let needs_scrub = is_reinstalled || found.is_some_and(ChecksumStore::is_recomputed);
        let expects_store = settings
            .is_some_and(|settings| settings.enabled && settings.contents == DiskContents::PoolWithChecksums);
        let has_data =
            backing.attachment.superblock.flags.has(replicator_ondisk::SuperblockFlags::CONSISTENT);
        let history = match found {
            Some(_) if expects_store && is_reinstalled => StoreHistory::Rejoining,
            None if expects_store && has_data => StoreHistory::Lost,
            _ => StoreHistory::Continuous,
        };

        // A disk that needs a full resync anyway has nothing to prove.
        let superblock = &backing.attachment.superblock;
        let has_label = settings.is_some_and(|settings| settings.contents == DiskContents::PoolWithChecksums)
            && superblock.current & !1 != replicator_wire::Uuid::JUST_CREATED.0
            && !superblock.flags.has(replicator_ondisk::SuperblockFlags::FULL_SYNC);
        let labels = if has_label { scrub::read_label_generations(&disk.device)? } else { [None; 2] };

        let open = store
            .and_then(|store| store.map(|store| self.start(minor, name, store)).transpose())
            .inspect_err(|error| tracing::error!(minor, %error, "attaching the disk without checksums"));
        let file = files.path.display().to_string();
        let error = open.as_ref().err().map(StoreError::to_string);
        Ok((
            PreparedChecksums {
                settings,
                file,
                open: open.ok().flatten(),
                error,
                needs_scrub,
                history,
                writes: Some(WriteHistory::new(labels)),
            },
            guard,
        ))
    }

    /// Makes a disk's checksums, if it has any, cover `data_bytes`. The engine must have that size before the guard is dropped.
    pub fn extend(&self, minor: u32, data_bytes: u64) -> Result<MutexGuard<'_, ()>, IntegrityError> {
        let guard = lock(&self.changing);
        let (_, files) = self.files(minor)?;
        let device = self.call(minor, move |engine, key, number| {
            let disk = engine.volume(key, number)?.disk.as_ref()?;
            let open = disk.checksums.open.as_ref().filter(|_| disk.data_sectors * 512 < data_bytes);

            Some(open.map(|open| (open.device.clone(), open.scrubber.status().is_on_disk)))
        })?;

        match device.map(|(device, is_on_disk)| (device.placement(), device, is_on_disk)) {
            None => {}
            Some((None, device, _)) => files.extend(&device, data_bytes)?,
            Some((Some(placement), device, true)) => {
                DiskStore::at(&device.disk(), &placement)?.extend(&device, data_bytes)?;
            }
            // They are moving from the file to the disk.
            Some((Some(_), _, false)) => return Err(IntegrityError::Busy),
        }
        Ok(guard)
    }

    /// Puts the wanted settings into effect, and records a failure for the status.
    pub(super) fn apply_settings(&self, minor: u32, creation: StoreCreation) {
        let result = self.change(minor, creation, Option::unwrap_or_default);

        self.engines.of_minor(minor).post_unbounded(move |engine| {
            let round = engine.disk_watch.round;
            let Some(volume) =
                engine.find_minor(minor).ok().and_then(|(key, number)| engine.volume(key, number))
            else {
                return;
            };
            let state = &mut volume.integrity;

            state.next_change_round = round + if result.is_ok() { 0 } else { super::RETRY_ROUNDS };
            if let Err(error @ IntegrityError::Store(_)) = result {
                state.settings = state.wanted_settings();
                state.error = Some(error.to_string());
            }
        });
    }

    /// Replaces a volume's settings, and puts them into effect.
    pub(super) fn change(
        &self,
        minor: u32,
        creation: StoreCreation,
        change: impl FnOnce(Option<Settings>) -> Settings,
    ) -> Result<(), IntegrityError> {
        let _guard = lock(&self.changing);
        let (name, files) = self.files(minor)?;
        let current = self.call(minor, |engine, key, number| {
            let volume = engine.volume(key, number)?;
            let disk = volume.disk.as_ref()?;

            Some(Current {
                settings: volume.integrity.wanted_settings(),
                open: volume
                    .checksums()
                    .map(|open| (Arc::clone(&open.scrubber), open.device.placement().is_some())),
                disk: CheckedDisk {
                    device: Arc::clone(&disk.checksums.disk),
                    uncached: disk.checksums.uncached.clone(),
                    bytes: disk.data_sectors * 512,
                },
                state: volume.reported_state.disk,
                placement: volume.declaration().and_then(|pool| pool.placement),
                history: volume.integrity.history,
            })
        })?;

        let settings = change(current.settings);
        let store = if settings.enabled && current.open.is_none() {
            current.create_store(&files, settings, creation)?
        } else {
            None
        };
        let open = store.map(|store| self.start(minor, name, store)).transpose()?;

        // The store must be gone before any write bypasses it.
        if !settings.enabled {
            if current
                .open
                .is_some_and(|(scrubber, is_on_disk)| is_on_disk && !scrubber.discard(CLOSE_TIMEOUT))
            {
                return Err(IntegrityError::Busy);
            }
            files.remove_checksums()?;
        }
        files.save_settings(&settings)?;
        let prepared = PreparedChecksums {
            history: if open.is_some() || !settings.enabled {
                StoreHistory::Continuous
            } else {
                current.history
            },
            settings: Some(settings),
            file: files.path.display().to_string(),
            open,
            error: None,
            needs_scrub: creation == StoreCreation::ResyncIsHeld,
            writes: None,
        };
        self.call(minor, move |engine, key, number| {
            engine.drain_outputs(key);
            // The disk may have been exchanged in the meantime.
            engine
                .volume(key, number)?
                .disk
                .as_ref()
                .filter(|disk| Arc::ptr_eq(&disk.checksums.disk, &current.disk.device))?;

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
        PreparedChecksums { settings, file, open, mut error, needs_scrub, history, writes }: PreparedChecksums,
    ) -> Option<u64> {
        let round = self.disk_watch.round;
        let context = self.ring.channel_context();
        let is_idle = self.ios.iter().all(|(_, io)| (io.resource, io.volume) != (key, number));

        let EngineVolume { integrity, disk: Some(disk), read_path, reported_state, .. } =
            self.volume(key, number)?
        else {
            return None;
        };

        if let Some(open) = &open {
            open.device.set_resync_target(reported_state.disk == DiskState::Inconsistent);
        }

        if open.is_some() || disk.checksums.stamp() != 0 && settings.is_none_or(|settings| !settings.enabled)
        {
            error = disk.checksums.switch(open, round, &context).err().map(|error| error.to_string());
            read_path.set_disk(Some(disk.checksums.fast_path_disk()));
        }

        if let Some(settings) = settings {
            disk.checksums.finish_switch(if is_idle { u64::MAX } else { 0 }, settings);
            disk.checksums.set_schedule(settings);
        }

        integrity.needs_scrub |= needs_scrub;
        integrity.history = history;
        integrity.writes = writes.or(integrity.writes.take());
        integrity.settings = settings;
        integrity.file = file;
        integrity.error = error;

        Some(disk.checksums.stamp())
    }

    /// Makes a volume's scrubber store its checksums and release the disk.
    pub fn stop_scrubber(&mut self, key: u32, number: u16) {
        self.integrity.closing.retain(|(_, until)| Instant::now() < *until);
        if let Some(volume) = self.volume(key, number) {
            volume.integrity.queries = super::Queries::default();
        }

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
        let status = IntegrityStatus {
            damaged,
            differing: volume.scrubber().map(|scrubber| scrubber.differing()).unwrap_or_default(),
            is_replicated: true,
            ..volume.integrity_status().unwrap_or_default()
        };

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
            Arc::new(IntegrityControl {
                directory,
                engines: Arc::clone(&self.engines),
                changing: Mutex::default(),
            })
        };
        let control = Arc::clone(self.integrity.get_or_init(new));

        self.engines.configure(move |engine| engine.integrity.control = Some(control));
    }

    /// Declares that a pool uses a device, until `pool` is dropped. Checksums are turned on in the background, unless an administrator has
    /// turned them off.
    pub fn declare_pool(&self, minor: u32, pool: &Arc<PoolUser>) {
        let pool = Arc::downgrade(pool);

        self.engines.of_minor(minor).post_unbounded(move |engine| {
            let Ok((key, number)) = engine.find_minor(minor) else { return };
            if let Some(volume) = engine.volume(key, number) {
                volume.integrity.pool = pool;
            }

            engine.review_integrity(key, number);
        });
    }

    /// Whether both disks are up to date, and the peer can keep checksums on its disk.
    pub fn can_reserve_checksums(&self, minor: u32) -> bool {
        let peer =
            VolumeHandle { engine: self.engines.of_minor(minor), minor }.call(|engine, key, number| {
                let volume = engine.volume(key, number)?;
                let state = volume.reported_state;

                Some(
                    volume.integrity.peer.as_ref()?.answers_queries
                        && [state.disk, state.peer_disk] == [DiskState::UpToDate; 2],
                )
            });
        peer == Some(true)
    }

    /// Performs a request about a device's checksums, and returns their status.
    pub fn integrity(&self, minor: u32, action: IntegrityAction) -> Result<IntegrityStatus, IntegrityError> {
        let control = self.integrity.get().ok_or(IntegrityError::Disabled)?;
        match action {
            IntegrityAction::Enable(every) => {
                control.change(minor, StoreCreation::Requested, |old| {
                    old.unwrap_or_default().changed(true, every, scrub::unix_time())
                })?;
            }
            IntegrityAction::Disable => {
                control.change(minor, StoreCreation::IfUpToDate, |old| {
                    old.unwrap_or_default().changed(false, None, scrub::unix_time())
                })?;
            }
            _ => {}
        }

        control
            .call(minor, move |engine, key, number| Some(engine.run_integrity_action(key, number, action)))?
    }

    /// Waits until the scrubbers of detached disks have released them. With `stops_all`, the daemon is about to exit.
    pub(crate) fn wait_for_scrubbers(&self, stops_all: bool) {
        let stop = move |engine: &mut ReplicationEngine| {
            let volumes =
                Vec::from_iter(engine.devices.iter().take_while(|_| stops_all).map(|(_, volume)| *volume));
            for (key, number) in volumes {
                engine.stop_scrubber(key, number);
            }

            engine.integrity.closing.clone()
        };
        let engines = self.engines.all();
        let closing =
            Vec::from_iter(engines.iter().flat_map(|engine| engine.call(ENGINE_CALL_TIMEOUT, stop)));

        for (scrubber, until) in closing.into_iter().flatten() {
            scrubber.wait(until.saturating_duration_since(Instant::now()));
        }
    }
}
