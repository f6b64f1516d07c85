//! Opens and removes checksum files for [`crate::integrity`]. This blocks, so it never runs on the reactor.

mod owner;
mod rebuild;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use base::lock;
use replicator_formats::wire::DiskState;
use scrub::{
    CheckedDisk, ChecksumFiles, ChecksumStore, DiskContents, DiskStore, IntegrityAction, IntegrityStatus,
    Settings, StoreError,
};

use self::owner::VolumeHandle;
use crate::checksum_threads::{CLOSE_TIMEOUT, ChecksumWorker};
use crate::disk::OpenChecksums;
use crate::disk::backing::BackingDisk;
use crate::engine::{ReplicationEngine, Router};
use crate::engines::Engines;
use crate::integrity::{
    CurrentChecksums, IntegrityError, PreparedChecksums, StoreHistory, VolumeChecksums, WriteHistory,
};
use crate::timeouts::ENGINE_CALL_TIMEOUT;

/// The checksum files of all of a node's volumes.
pub(crate) struct IntegrityControl {
    directory: PathBuf,
    engines: Arc<Engines>,
    /// Held from opening a file until the engine has it.
    changing: Mutex<()>,
}

/// When a store may be created on the disk. A resync would overwrite it until the checksum layer is in place.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StoreCreation {
    IfUpToDate,
    /// The same, even if the disk is waiting for its peer to restore lost checksums.
    Requested,
    ResyncIsHeld,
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

fn create_store(
    current: &CurrentChecksums,
    files: &ChecksumFiles,
    settings: Settings,
    creation: StoreCreation,
) -> Result<Option<ChecksumStore>, StoreError> {
    if settings.contents != DiskContents::PoolWithChecksums {
        return files.open(&current.disk, 0).map(Some);
    }

    let is_up_to_date = current.state == DiskState::UpToDate;
    let may_create = match creation {
        StoreCreation::IfUpToDate => is_up_to_date && !current.history.awaits_rebuild(),
        StoreCreation::Requested => is_up_to_date,
        StoreCreation::ResyncIsHeld => true,
    };
    let Some(placement) = current.placement.as_ref().filter(|_| may_create) else {
        return Ok(None);
    };
    let mut store = DiskStore::at(&current.disk.device, placement)?;

    if is_up_to_date {
        store.distrust()?;
    } else {
        store.erase()?;
    }

    // A resync may cover only a part of the disk, so the rest is unverified until a scrub has compared it.
    if !is_up_to_date || current.history != StoreHistory::Continuous {
        store.mark_recomputed();
    }
    store.open(&current.disk, files).map(Some)
}

impl ChecksumWorker for IntegrityControl {
    fn follow_settings(&self, minor: u32) {
        self.apply_settings(minor, StoreCreation::IfUpToDate);
    }

    fn guide_resync(&self, minor: u32) {
        rebuild::guide(self, minor);
    }
}

impl IntegrityControl {
    pub fn new(directory: PathBuf, engines: Arc<Engines>) -> IntegrityControl {
        IntegrityControl { directory, engines, changing: Mutex::default() }
    }

    fn call<T: Send + 'static>(
        &self,
        minor: u32,
        call: impl FnOnce(&mut Router<'_>, u16) -> Option<T> + Send + 'static,
    ) -> Result<T, IntegrityError> {
        let call = move |engine: &mut ReplicationEngine| {
            engine.find_minor(minor).ok().and_then(|(mut router, number)| call(&mut router, number))
        };

        self.engines.of_minor(minor).call(ENGINE_CALL_TIMEOUT, call)?.ok_or(IntegrityError::NoDisk)
    }

    fn with_checksums<T: Send + 'static>(
        &self,
        minor: u32,
        call: impl FnOnce(&mut VolumeChecksums<'_>) -> Option<T> + Send + 'static,
    ) -> Result<T, IntegrityError> {
        self.call(minor, |router, number| call(&mut router.checksums(number)?))
    }

    fn files(&self, minor: u32) -> Result<(String, ChecksumFiles), IntegrityError> {
        let (resource, number) =
            self.call(minor, |router, number| Some((router.cx.resource.name.clone(), number)))?;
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
            backing.attachment.superblock.flags.has(replicator_formats::ondisk::SuperblockFlags::CONSISTENT);
        let history = match found {
            Some(_) if expects_store && is_reinstalled => StoreHistory::Rejoining,
            None if expects_store && has_data => StoreHistory::Lost,
            _ => StoreHistory::Continuous,
        };

        // A disk that needs a full resync anyway has nothing to prove.
        let superblock = &backing.attachment.superblock;
        let has_label = settings.is_some_and(|settings| settings.contents == DiskContents::PoolWithChecksums)
            && superblock.current & !1 != replicator_formats::wire::Uuid::JUST_CREATED.0
            && !superblock.flags.has(replicator_formats::ondisk::SuperblockFlags::FULL_SYNC);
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
        let device =
            self.with_checksums(minor, move |checksums| Some(checksums.layer_smaller_than(data_bytes)))??;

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
    fn apply_settings(&self, minor: u32, creation: StoreCreation) {
        let result = self.change(minor, creation, Option::unwrap_or_default);

        self.engines.of_minor(minor).post_unbounded(move |engine| {
            if let Ok((mut router, number)) = engine.find_minor(minor)
                && let Some(mut checksums) = router.checksums(number)
            {
                checksums.finish_change(&result);
            }
        });
    }

    /// Replaces a volume's settings, and puts them into effect.
    fn change(
        &self,
        minor: u32,
        creation: StoreCreation,
        change: impl FnOnce(Option<Settings>) -> Settings,
    ) -> Result<(), IntegrityError> {
        let _guard = lock(&self.changing);
        let (name, files) = self.files(minor)?;
        let current = self.with_checksums(minor, |checksums| checksums.current())?;

        let settings = change(current.settings);
        let store = if settings.enabled && current.open.is_none() {
            create_store(&current, &files, settings, creation)?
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
        self.call(minor, move |router, number| {
            // A pending detach must take the disk first.
            router.drain_outputs();
            router.checksums(number)?.replace(&current.disk.device, prepared)?;
            router.send_integrity_report(number);
            Some(())
        })
    }

    /// Performs a request about a device's checksums, and returns their status.
    pub fn run_action(&self, minor: u32, action: IntegrityAction) -> Result<IntegrityStatus, IntegrityError> {
        match action {
            IntegrityAction::Enable(every) => self.change(minor, StoreCreation::Requested, |old| {
                old.unwrap_or_default().changed(true, every, scrub::unix_time())
            })?,
            IntegrityAction::Disable => self.change(minor, StoreCreation::IfUpToDate, |old| {
                old.unwrap_or_default().changed(false, None, scrub::unix_time())
            })?,
            _ => {}
        }

        self.call(minor, move |router, number| {
            let status = router.checksums(number)?.run_action(action);
            if status.is_ok() && action == IntegrityAction::Scrub {
                router.send_integrity_report(number);
            }
            Some(status)
        })?
    }
}
