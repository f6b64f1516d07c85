//! The checksums of a pool's disks. A replica keeps its own, and a single-machine pool puts the same layer on its disk.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use checksums::Placement;
use checksums::{Access, BLOCK_BYTES, ChecksumDevice};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use pool_client::operations::{PoolDefinition, PoolKind};
use pool_store::layout;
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
    is_open: Arc<AtomicBool>,
}

impl SpaceSource {
    fn close(&self) {
        self.is_open.store(false, Ordering::Release);
    }
}

impl DiskOwner for SpaceSource {
    fn allocation(&self, from: u64) -> Option<Allocation> {
        self.worker.as_ref()?.allocation(from, &self.is_open)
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

pub(crate) struct LocalChecksums {
    files: ChecksumFiles,
    settings: Option<Settings>,
    open: Option<(ChecksumDevice, Arc<Scrubber>)>,
    error: Option<StoreError>,
    space: SpaceSource,
}

impl Drop for LocalChecksums {
    fn drop(&mut self) {
        self.space.close();
        if let Some((_, scrubber)) = &self.open {
            scrubber.stop();
            scrubber.wait(CLOSE_TIMEOUT);
        }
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
        let store = store.map_err(|error| self.error = Some(error)).unwrap_or(None);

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
            return found
                .erase()
                .and_then(|()| self.files.remove_checksums())
                .map(|()| None)
                .map_err(store_error);
        }

        // An upgrade may not have moved the checksums yet.
        if !found.exists()
            && let Some(store) =
                self.files.find(checked, layout::checksum_stamp(disk)?).map_err(store_error)?
        {
            return Ok(Some(store));
        }

        let store = found.open(checked, &self.files).map_err(store_error)?;
        self.settings = self.settings.into_iter().chain(store.settings()).reduce(Settings::merged);
        Ok(Some(store))
    }

    fn open(
        files: ChecksumFiles,
        pool: &PoolDefinition,
        disk: &PoolDisk,
        space: SpaceSource,
    ) -> PoolResult<LocalChecksums> {
        let settings = files.settings().map(Option::unwrap_or_default);
        let mut own = LocalChecksums {
            files,
            settings: settings.as_ref().ok().copied(),
            open: None,
            error: settings.err(),
            space,
        };

        // Some file systems have no direct I/O.
        let options = FileOptions {
            direct: true,
            read_only: true,
            exclusive: false,
            block_bytes: BLOCK_BYTES as u32,
            ..FileOptions::default()
        };
        let uncached = FileDevice::open(Path::new(&pool.device), options)
            .inspect_err(|error| tracing::warn!(%error, "scrubs of this disk cannot bypass the page cache"));
        let (pool_bytes, label) = layout::describe(disk)?;
        if pool_bytes > disk.device.geometry().size_bytes {
            return Err(ErrorKind::Storage
                .error(format!("the pool does not fit its disk: it needs {pool_bytes} bytes")));
        }
        let checked = CheckedDisk {
            device: Arc::clone(&disk.device),
            uncached: uncached.ok(),
            bytes: disk.usable_bytes().max(pool_bytes),
        };

        let store = match label {
            Some(label) => own.open_on_disk(disk, &checked, &label.checksums)?,
            None => own.open_file(disk, &checked)?,
        };
        if let Some(store) = store {
            let device = store.device.clone();
            let scrubber = scrub::start(format!("pool {}", pool.name), store, Box::new(own.space.clone()));
            own.open = Some((
                device,
                scrubber
                    .map_err(|e| ErrorKind::Unavailable.error(format!("cannot start the scrubber: {e}")))?,
            ));
        }
        Ok(own)
    }

    fn status(&self) -> IntegrityStatus {
        self.open.iter().for_each(|(device, scrubber)| scrubber.list_damage(device));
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
            (IntegrityAction::Enable(_), Some(scrubber)) => {
                self.settings = self.files.settings().map_err(|e| ErrorKind::Storage.error(e))?;
                scrubber.schedule(self.settings.unwrap_or_default());
            }
            // `PoolManager::set_checksums` has done the rest.
            _ => {}
        }
        Ok(self.status())
    }
}

pub(crate) enum PoolIntegrity {
    Local(LocalChecksums),
    Replicated(ReplicaChecksums),
    Shared,
}

impl PoolIntegrity {
    /// Also returns the disk that the pool must use.
    pub fn open(
        host: &dyn PoolHost,
        pool: &PoolDefinition,
        disk: Rc<PoolDisk>,
        worker: Option<Arc<PoolWorker>>,
    ) -> PoolResult<(PoolIntegrity, Rc<PoolDisk>)> {
        let space = SpaceSource { worker, is_open: Arc::new(true.into()) };

        match pool.kind {
            PoolKind::Shared => {
                // A pool that was adopted from one host has checksums, which would now miss writes.
                if let (_, Some(label)) = layout::describe(&*disk)? {
                    DiskStore::at(&disk.device, &label.checksums)
                        .and_then(|mut store| store.erase())
                        .map_err(store_error)?;
                }
                Ok((PoolIntegrity::Shared, disk))
            }
            PoolKind::Replicated => Ok((
                PoolIntegrity::Replicated(ReplicaChecksums {
                    minor: replica_minor(&pool.device)?,
                    space,
                    declared: None,
                }),
                disk,
            )),
            PoolKind::Local | PoolKind::Released => {
                let local = LocalChecksums::open(files(host, &pool.name), pool, &disk, space)?;
                let checked = local
                    .open
                    .as_ref()
                    .map(|(device, _)| disk.with_layer(device.with_access(Access::SoleCopy)))
                    .transpose()?;
                Ok((PoolIntegrity::Local(local), checked.unwrap_or(disk)))
            }
        }
    }

    /// Starts scrubs, and makes the checksums follow the layout of the open pool. Its label must be durable.
    pub fn follow(&mut self, host: &dyn PoolHost, placement: Option<&Placement>) {
        match self {
            PoolIntegrity::Local(LocalChecksums { open: Some((device, scrubber)), settings, .. }) => {
                if let Some(placement) = placement {
                    device.reserve(placement);
                }
                scrubber.schedule(settings.unwrap_or_default());
            }
            PoolIntegrity::Replicated(replica) => {
                let space = replica.space.clone();
                let user = Arc::new(PoolUser {
                    placement: placement.cloned(),
                    allocation: Box::new(move |from| space.allocation(from)),
                });
                if let Some(replicator) = host.replicas().replicator() {
                    replicator.declare_pool(replica.minor, &user);
                }
                replica.declared = Some(user);
            }
            PoolIntegrity::Local(_) | PoolIntegrity::Shared => {}
        }
    }

    /// Fails unless every node that may serve the pool can read format 2.
    pub fn check_upgrade(&self, host: &dyn PoolHost) -> PoolResult {
        match self {
PoolIntegrity::Local(_) => Ok(()),
PoolIntegrity::Replicated(replica) if host.replicas().replicator().is_some_and(|replicator| replicator.can_reserve_checksums(replica.minor)) => Ok(()),
PoolIntegrity::Replicated(_) => Err(ErrorKind::Refused.error("the other node runs an older release, or a copy is not up to date; upgrade Plinth on both nodes, and see `plinth pool show`")),
PoolIntegrity::Shared => Err(ErrorKind::Refused.error("a pool on a shared disk cannot be upgraded")),
}
    }

    /// The status of a single-machine pool. The replicator reports that of a replica.
    pub fn local_status(&self) -> Option<IntegrityStatus> {
        if let PoolIntegrity::Local(local) = self { Some(local.status()) } else { None }
    }

    pub fn extend(&self, bytes: u64) -> PoolResult {
        let PoolIntegrity::Local(LocalChecksums { files, open: Some((device, scrubber)), .. }) = self else {
            return Ok(());
        };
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
            PoolIntegrity::Shared => Err(ErrorKind::Refused.error(
                "a pool on a shared disk has no checksums of its own; use those of the array or of Ceph",
            )),
        }
    }
}
