//! The checksums of one of a pool's disks. A replica keeps its own, and other pools put the same layer on their disks.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use block::Gate;
use checksums::{Access, BLOCK_BYTES, ChecksumDevice, Placement};
use linux::disks;
use pool_api::operations::{PoolDefinition, PoolKind};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use pool_store::{Label, layout};
use reactor::{FileDevice, FileOptions};
use replicator_engine::PoolUser;
use scrub::{
    Allocation, CheckedDisk, ChecksumFiles, ChecksumStore, DiskOwner, DiskStore, IntegrityAction,
    IntegrityStatus, Scrubber, Settings, StoreError,
};

use crate::disks::{PoolDisk, replica_minor};
use crate::host::PoolHost;
use crate::worker::PoolWorker;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn files(host: &dyn PoolHost, pool: &str) -> ChecksumFiles {
    ChecksumFiles::of_pool(&host.root().join(scrub::DIRECTORY), pool)
}

pub(crate) fn store_error(error: StoreError) -> PoolError {
    ErrorKind::Storage.error(error)
}

/// Leads scrubs and rebuilds to a pool's thread, for as long as the pool stays open.
#[derive(Clone)]
pub(crate) struct SpaceSource {
    worker: Option<Arc<PoolWorker>>,
    /// The removal of another disk may change it.
    index: Arc<AtomicUsize>,
    is_open: Arc<AtomicBool>,
}

impl SpaceSource {
    fn close(&self) {
        self.is_open.store(false, Ordering::Release);
    }
}

impl DiskOwner for SpaceSource {
    fn allocation(&self, from: u64) -> Option<Allocation> {
        self.worker.as_ref()?.allocation(&self.index, from, &self.is_open)
    }

    fn replica(&self) -> Option<&dyn scrub::Replica> {
        None
    }
}

/// The checksums of a replicated pool.
pub(crate) struct ReplicaChecksums {
    minor: u32,
    space: SpaceSource,
    declared: Option<Arc<PoolUser>>,
}

impl Drop for ReplicaChecksums {
    fn drop(&mut self) {
        self.space.close();
    }
}

/// Ties the background writes to a shared disk to this node's right to use it.
struct SharedAccess {
    gate: Arc<Gate>,
    has_lease: Box<dyn Fn() -> bool>,
}

pub(crate) struct LocalChecksums {
    /// The pool's settings, and this disk's other files.
    settings_files: ChecksumFiles,
    shared: Option<SharedAccess>,
    files: ChecksumFiles,
    settings: Option<Settings>,
    open: Option<(ChecksumDevice, Arc<Scrubber>)>,
    error: Option<StoreError>,
    space: SpaceSource,
}

impl Drop for LocalChecksums {
    fn drop(&mut self) {
        self.space.close();
        let Some((_, scrubber)) = &self.open else { return };

        if let Some(shared) = &self.shared
            && !(shared.has_lease)()
        {
            let is_fenced = shared.gate.set(crate::disks::FENCED);
            debug_assert!(is_fenced, "the gate has no later state");
        }
        scrubber.stop();

        // No other node may open a shared disk while this one can still write to it.
        while !scrubber.wait(CLOSE_TIMEOUT) && self.shared.is_some() {}
    }
}

impl LocalChecksums {
    /// If the files are unusable, a pool of format 1 runs without checksums and reports that.
    fn open_file(&mut self, disk: &PoolDisk, checked: &CheckedDisk) -> PoolResult<Option<ChecksumStore>> {
        let stamp = layout::checksum_stamp(disk)?;
        let store = match self.settings {
            Some(settings) if settings.enabled => self.files.open(checked, stamp).map(Some),
            Some(_) => self.files.remove_checksums().map(|()| None),
            None => Ok(None),
        };
        let store = match store {
            Ok(store) => store,
            Err(error) => {
                self.error = Some(error);
                None
            }
        };

        let new_stamp = store.as_ref().map_or(0, ChecksumStore::stamp);
        if new_stamp != stamp {
            layout::set_checksum_stamp(disk, new_stamp)?;
        }
        Ok(store)
    }

    fn open_on_disk(
        &mut self,
        disk: &PoolDisk,
        checked: &CheckedDisk,
        placement: &Placement,
    ) -> PoolResult<Option<ChecksumStore>> {
        let mut found = DiskStore::at(&disk.device, placement).map_err(store_error)?;
        if self.settings.is_some_and(|settings| !settings.enabled) {
            found.erase().map_err(store_error)?;
            self.files.remove_checksums().map_err(store_error)?;
            return Ok(None);
        }

        // An upgrade may not have moved the checksums yet.
        if !found.exists()
            && let Some(store) =
                self.files.find(checked, layout::checksum_stamp(disk)?).map_err(store_error)?
        {
            return Ok(Some(store));
        }

        found.recover(checked);
        let store = found.open(checked, &self.files).map_err(store_error)?;
        self.settings = self.settings.into_iter().chain(store.settings()).reduce(Settings::merged);
        Ok(Some(store))
    }

    fn new(
        host: &dyn PoolHost,
        pool: &str,
        shared: Option<SharedAccess>,
        space: SpaceSource,
    ) -> LocalChecksums {
        let settings_files = files(host, pool);
        // The settings of a shared pool are only on its disk.
        let stored = if shared.is_some() { Ok(None) } else { settings_files.settings() };
        let settings = stored.map(Option::unwrap_or_default);

        LocalChecksums {
            files: settings_files.of_disk(space.index.load(Ordering::Relaxed)),
            settings_files,
            shared,
            settings: settings.as_ref().ok().copied(),
            open: None,
            error: settings.err(),
            space,
        }
    }

    /// Returns the disk with its checksums, if they are on.
    fn open(&mut self, place: &DiskPlace<'_>, disk: Rc<PoolDisk>) -> PoolResult<Rc<PoolDisk>> {
        // Some file systems have no direct I/O.
        let options = FileOptions {
            direct: true,
            read_only: true,
            exclusive: false,
            block_bytes: BLOCK_BYTES as u32,
            ..FileOptions::default()
        };
        let uncached = if self.shared.is_some() {
            None
        } else {
            FileDevice::open(Path::new(place.path), options)
                .inspect_err(
                    |error| tracing::warn!(%error, "scrubs of this disk cannot bypass the page cache"),
                )
                .ok()
        };

        let (pool_bytes, label) = match place.label {
            Some(label) => (label.bytes, Some(label.clone())),
            None => layout::describe(&*disk)?,
        };
        if pool_bytes > disk.device.geometry().size_bytes {
            return Err(ErrorKind::Storage
                .error(format!("the pool does not fit {}: it needs {pool_bytes} bytes", place.path)));
        }

        let checked = CheckedDisk {
            device: Arc::clone(&disk.device),
            uncached,
            bytes: disk.usable_bytes().max(pool_bytes),
        };

        let store = match label {
            Some(label) => self.open_on_disk(&disk, &checked, &label.checksums)?,
            None => self.open_file(&disk, &checked)?,
        };
        let Some(store) = store else { return Ok(disk) };

        let device = store.device.clone();
        let name = disks::DiskUser::of_pool(&place.pool.name, place.index).to_string();
        let scrubber = scrub::start(name, store, Box::new(self.space.clone()));
        let scrubber =
            scrubber.map_err(|e| ErrorKind::Unavailable.error(format!("cannot start the scrubber: {e}")))?;

        let (device, _) = self.open.insert((device, scrubber));
        disk.with_layer(device.with_access(Access::SoleCopy))
    }

    fn status(&self) -> IntegrityStatus {
        if let Some((device, scrubber)) = &self.open {
            scrubber.list_damage(device);
        }

        IntegrityStatus {
            settings: self.settings,
            file: self.files.path.display().to_string(),
            local: self.open.as_ref().map(|(_, scrubber)| scrubber.status()),
            damaged: self.open.iter().flat_map(|(_, scrubber)| scrubber.damaged()).collect(),
            error: self.error.as_ref().map(StoreError::to_string),
            ..IntegrityStatus::default()
        }
    }

    fn perform(&mut self, action: IntegrityAction) -> PoolResult<IntegrityStatus> {
        match (action, self.open.as_ref().map(|(_, scrubber)| scrubber)) {
            (IntegrityAction::Scrub | IntegrityAction::Accept, None) => {
                return Err(ErrorKind::Refused
                    .error("checksums are off; turn them on with `plinth pool integrity enable`"));
            }
            (IntegrityAction::Scrub, Some(scrubber)) => {
                scrubber.scrub(scrubber.status().scrub_round.saturating_add(1));
            }
            (IntegrityAction::Accept, Some(scrubber)) => scrubber.accept(),
            (IntegrityAction::Disable, _) if self.shared.is_some() => {
                return Err(ErrorKind::Refused.error("the checksums of a shared pool cannot be turned off"));
            }
            (IntegrityAction::Enable(every), Some(scrubber)) if self.shared.is_some() => {
                let settings = self.settings.unwrap_or_default().changed(true, every, scrub::unix_time());
                self.settings = Some(settings);
                scrubber.schedule(settings);
            }
            (IntegrityAction::Enable(_), Some(scrubber)) => {
                self.settings = self.settings_files.settings().map_err(|e| ErrorKind::Storage.error(e))?;
                scrubber.schedule(self.settings.unwrap_or_default());
            }
            // `PoolManager::set_checksums` has done the rest.
            _ => {}
        }
        Ok(self.status())
    }
}

/// Says which of a pool's disks is being opened.
pub(crate) struct DiskPlace<'a> {
    pub pool: &'a PoolDefinition,
    pub index: usize,
    /// The disk's current name.
    pub path: &'a str,
    /// Its label, if that is not on the disk yet.
    pub label: Option<&'a Label>,
}

pub(crate) enum PoolIntegrity {
    Local(Box<LocalChecksums>),
    Replicated(ReplicaChecksums),
    /// A shared disk of format 1.
    Unprotected,
}

impl PoolIntegrity {
    /// Gives the disk another number. The pool's thread reads that when it answers a request for the disk's allocation.
    pub fn renumber(&self, index: usize) {
        let space = match self {
            PoolIntegrity::Local(local) => &local.space,
            PoolIntegrity::Replicated(replica) => &replica.space,
            PoolIntegrity::Unprotected => return,
        };

        space.index.store(index, Ordering::Relaxed);
    }

    /// Also returns the disk that the pool must use.
    pub fn open(
        host: &Arc<dyn PoolHost>,
        place: &DiskPlace<'_>,
        disk: Rc<PoolDisk>,
        worker: Option<&Arc<PoolWorker>>,
    ) -> PoolResult<(PoolIntegrity, Rc<PoolDisk>)> {
        let space = SpaceSource {
            worker: worker.cloned(),
            index: Arc::new(place.index.into()),
            is_open: Arc::new(true.into()),
        };

        match place.pool.kind {
            PoolKind::Replicated => {
                let checksums = ReplicaChecksums { minor: replica_minor(place.path)?, space, declared: None };
                return Ok((PoolIntegrity::Replicated(checksums), disk));
            }
            PoolKind::Shared if layout::read_label(&*disk)?.is_none() => {
                return Ok((PoolIntegrity::Unprotected, disk));
            }
            _ => {}
        }

        let shared = disk.gate.clone().zip(worker).map(|(gate, worker)| {
            let config = worker.config();
            let host = Arc::clone(host);
            SharedAccess { gate, has_lease: Box::new(move || config.check_lease(&*host).is_ok()) }
        });
        let mut local = Box::new(LocalChecksums::new(&**host, &place.pool.name, shared, space));
        let checked = local.open(place, disk)?;

        Ok((PoolIntegrity::Local(local), checked))
    }

    /// Starts scrubs, and makes the checksums follow the layout of the open pool. Its label must be durable.
    pub fn follow(&mut self, host: &dyn PoolHost, label: Option<&Label>) {
        let placement = label.map(|label| &label.checksums);

        match self {
            PoolIntegrity::Local(local) => {
                let Some((device, scrubber)) = &local.open else { return };
                if let Some(placement) = placement {
                    device.reserve(placement);
                }

                scrubber.schedule(local.settings.unwrap_or_default());
            }
            PoolIntegrity::Replicated(replica) => {
                let space = replica.space.clone();
                let user = Arc::new(PoolUser {
                    placement: placement.cloned(),
                    has_recent_writes: AtomicBool::new(false),
                    allocation: Box::new(move |from| space.allocation(from)),
                });

                if let Some(replicator) = host.replicas().replicator() {
                    replicator.declare_pool(replica.minor, &user);
                }

                replica.declared = Some(user);
            }
            PoolIntegrity::Unprotected => {}
        }
    }

    /// Whether the loss of the peer would mark writes as out of sync that a newer label would cover.
    pub fn has_recent_writes(&self) -> bool {
        matches!(self, PoolIntegrity::Replicated(ReplicaChecksums { declared: Some(user), .. })
            if user.has_recent_writes.load(Ordering::Relaxed))
    }

    /// Fails if a replica's peer cannot read format 2.
    pub fn check_upgrade(&self, host: &dyn PoolHost) -> PoolResult {
        let PoolIntegrity::Replicated(replica) = self else { return Ok(()) };
        let is_peer_ready = host
            .replicas()
            .replicator()
            .is_some_and(|replicator| replicator.can_reserve_checksums(replica.minor));
        if is_peer_ready {
            return Ok(());
        }

        Err(ErrorKind::Refused.error(
            "the other node runs an older release, or a copy is not up to date; upgrade Plinth on both nodes, and see `plinth pool show`",
        ))
    }

    /// The status, unless the disk is a replica. The replicator reports that of a replica.
    pub fn local_status(&self) -> Option<IntegrityStatus> {
        if let PoolIntegrity::Local(local) = self { Some(local.status()) } else { None }
    }

    pub fn extend(&self, bytes: u64) -> PoolResult {
        let PoolIntegrity::Local(local) = self else { return Ok(()) };
        let LocalChecksums { files, open: Some((device, scrubber)), .. } = &**local else { return Ok(()) };

        let result = match device.placement() {
            None => files.extend(device, bytes),
            Some(placement) if scrubber.status().is_on_disk => {
                DiskStore::at(&device.disk(), &placement).and_then(|store| store.extend(device, bytes))
            }
            Some(_) => {
                return Err(ErrorKind::Refused
                    .error("the checksums are still moving to the disk; wait with `plinth pool upgrade`"));
            }
        };
        result.map_err(|e| ErrorKind::Refused.error(format!("cannot extend the checksums: {e}")))
    }

    pub fn perform(&mut self, host: &dyn PoolHost, action: IntegrityAction) -> PoolResult<IntegrityStatus> {
        match self {
            PoolIntegrity::Local(local) => local.perform(action),
            PoolIntegrity::Replicated(ReplicaChecksums { minor, space, .. }) => {
                let replicator = host
                    .replicas()
                    .replicator()
                    .ok_or_else(|| ErrorKind::Unavailable.error("the replicator has stopped"))?;

                // The scrubber must not wait for this thread while this thread waits for it.
                space.is_open.store(action != IntegrityAction::Disable, Ordering::Release);
                let result = replicator.integrity(*minor, action);
                space.is_open.store(true, Ordering::Release);
                result.map_err(|e| ErrorKind::Refused.error(e))
            }
            PoolIntegrity::Unprotected => Err(ErrorKind::Refused
                .error("a shared pool of format 1 has no checksums; see `plinth pool upgrade`")),
        }
    }
}
