//! The checksums of a pool's disks. A replica keeps its own, and a single-machine pool puts the same layer on its disk.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use checksums::{Access, BLOCK_BYTES, ChecksumDevice};
use pool_catalog::{ErrorKind, PoolResult};
use pool_client::operations::{PoolDefinition, PoolKind};
use pool_store::layout;
use reactor::{FileDevice, FileOptions};
use scrub::{ChecksumFiles, IntegrityAction, IntegrityStatus, Scrubber, Settings, StoreError};

use crate::disks::{PoolDisk, replica_minor};
use crate::host::PoolHost;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn files(host: &dyn PoolHost, pool: &str) -> ChecksumFiles {
    ChecksumFiles::of_pool(&host.root().join(scrub::DIRECTORY), pool)
}

pub(crate) struct LocalChecksums {
    files: ChecksumFiles,
    settings: Option<Settings>,
    open: Option<(ChecksumDevice, Arc<Scrubber>)>,
    error: Option<StoreError>,
}

impl Drop for LocalChecksums {
    fn drop(&mut self) {
        if let Some((_, scrubber)) = &self.open {
            scrubber.stop();
            scrubber.wait(CLOSE_TIMEOUT);
        }
    }
}

impl LocalChecksums {
    /// If the files are unusable, the pool runs without checksums and reports that.
    fn open(files: ChecksumFiles, pool: &PoolDefinition, disk: &PoolDisk) -> PoolResult<LocalChecksums> {
        let (stamp, settings) =
            (layout::checksum_stamp(disk)?, files.settings().map(Option::unwrap_or_default));
        let mut own =
            LocalChecksums { files, settings: settings.as_ref().ok().copied(), open: None, error: None };
        let store = settings.and_then(|settings| {
            if !settings.enabled {
                return own.files.remove_checksums().map(|()| None);
            }
            // Some file systems have no direct I/O.
            let options = FileOptions {
                direct: true,
                read_only: true,
                exclusive: false,
                block_bytes: BLOCK_BYTES as u32,
                ..FileOptions::default()
            };
            own.files
                .open(
                    Arc::clone(&disk.device),
                    FileDevice::open(Path::new(&pool.device), options).inspect_err(|error| tracing::warn!(%error, "scrubs of this disk cannot bypass the page cache")).ok(),
                    disk.usable_bytes(),
                    stamp,
                )
                .map(Some)
        });
        let store = store.map_err(|error| own.error = Some(error)).unwrap_or(None);
        let new_stamp = store.as_ref().map_or(0, scrub::ChecksumStore::stamp);
        if new_stamp != stamp {
            layout::set_checksum_stamp(disk, new_stamp)?;
        }
        if let Some((store, settings)) = store.zip(own.settings) {
            let (device, scrubber) =
                (store.device.clone(), Scrubber::start(format!("pool {}", pool.name), store, None));
            let scrubber = scrubber
                .map_err(|e| ErrorKind::Unavailable.error(format!("cannot start the scrubber: {e}")))?;
            scrubber.schedule(settings.scrub_every_seconds);
            own.open = Some((device, scrubber));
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
                scrubber.schedule(self.settings.unwrap_or_default().scrub_every_seconds);
            }
            // `PoolManager::set_checksums` has done the rest.
            _ => {}
        }
        Ok(self.status())
    }
}

pub(crate) enum PoolIntegrity {
    Local(LocalChecksums),
    /// The replica's minor number.
    Replicated(u32),
    Shared,
}

impl PoolIntegrity {
    /// Also returns the disk that the pool must use.
    pub fn open(
        host: &dyn PoolHost,
        pool: &PoolDefinition,
        disk: Rc<PoolDisk>,
    ) -> PoolResult<(PoolIntegrity, Rc<PoolDisk>)> {
        match pool.kind {
            PoolKind::Shared => Ok((PoolIntegrity::Shared, disk)),
            PoolKind::Replicated => {
                let minor = replica_minor(&pool.device)?;
                host.replicas()
                    .replicator()
                    .inspect(|replicator| replicator.enable_checksums_by_default(minor));
                Ok((PoolIntegrity::Replicated(minor), disk))
            }
            PoolKind::Local | PoolKind::Released => {
                let local = LocalChecksums::open(files(host, &pool.name), pool, &disk)?;
                let checked = local
                    .open
                    .as_ref()
                    .map(|(device, _)| disk.with_layer(device.with_access(Access::SoleCopy)))
                    .transpose()?;
                Ok((PoolIntegrity::Local(local), checked.unwrap_or(disk)))
            }
        }
    }

    /// The status of a single-machine pool. The replicator reports that of a replica.
    pub fn local_status(&self) -> Option<IntegrityStatus> {
        if let PoolIntegrity::Local(local) = self { Some(local.status()) } else { None }
    }

    pub fn extend(&self, bytes: u64) -> PoolResult {
        let PoolIntegrity::Local(LocalChecksums { files, open: Some((device, _)), .. }) = self else {
            return Ok(());
        };
        files
            .extend(device, bytes)
            .map_err(|e| ErrorKind::Refused.error(format!("cannot extend the checksums: {e}")))
    }

    pub fn perform(&mut self, host: &dyn PoolHost, action: IntegrityAction) -> PoolResult<IntegrityStatus> {
        match self {
            PoolIntegrity::Local(local) => local.perform(action),
            PoolIntegrity::Replicated(minor) => {
                let replicator = host
                    .replicas()
                    .replicator()
                    .ok_or_else(|| ErrorKind::Unavailable.error("the replicator has stopped"))?;
                replicator.integrity(*minor, action).map_err(|e| ErrorKind::Refused.error(e))
            }
            PoolIntegrity::Shared => Err(ErrorKind::Refused.error(
                "a pool on a shared disk has no checksums of its own; use those of the array or of Ceph",
            )),
        }
    }
}
