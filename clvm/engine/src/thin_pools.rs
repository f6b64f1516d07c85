//! Active thin pools, and the processing of the pool messages that the VG metadata holds.

use std::sync::Arc;
use std::time::Duration;

use base::invariant::require;
use block::{BlockDevice, Buf, IoError};
use clvm_core::map::MappedVolume;
use clvm_core::thin::{
    DeviceDetails, Pool, PoolDevice, PoolIoFn, PoolIoRequest, PoolMessage, PoolMessageError, PoolOptions,
};
use clvm_formats::metadata::vg::{Discards, ThinMessage, ThinPool};
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use reactor::BlockingDevice;

use crate::error::VolumeError;

/// How long writes wait for free space, unless the pool is set to fail them immediately.
const NO_SPACE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to sleep while another thread is working on the pool.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The number of freed ranges that one periodic commit discards. The same thread has other work.
const PERIODIC_DISCARDS_MAX: usize = 4096;

/// A pool's configuration from the VG metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PoolSpec {
    pub metadata: Uuid,
    pub data: Uuid,
    pub options: PoolOptions,
}

impl PoolSpec {
    pub fn new(pool: &ThinPool, [metadata, data]: [Uuid; 2], errors_when_full: bool) -> PoolSpec {
        let options = PoolOptions {
            chunk_sectors: pool.chunk_size,
            zero_new_blocks: pool.zero_new_blocks,
            discard: pool.discards != Discards::Ignore,
            discard_passdown: pool.discards == Discards::Passdown,
            out_of_space_timeout: if errors_when_full { Duration::ZERO } else { NO_SPACE_TIMEOUT },
            flag_failed_commits: true,
        };
        PoolSpec { metadata, data, options }
    }
}

#[derive(Debug)]
pub(crate) struct ActivePool {
    pub lv: Uuid,
    pub spec: PoolSpec,
    pub pool: Arc<Pool>,
    /// The metadata volume and the data volume.
    volumes: [Arc<MappedVolume>; 2],
}

/// One thread's blocking access to both volumes of a pool.
struct PoolHandles {
    metadata: BlockingDevice,
    data: BlockingDevice,
}

impl PoolHandles {
    fn open(volumes: [Arc<MappedVolume>; 2]) -> Result<PoolHandles, VolumeError> {
        let [metadata, data] = volumes.map(|volume| BlockingDevice::open(volume as Arc<dyn BlockDevice>));
        let failed = |e: std::io::Error| {
            VolumeError::new(format!("cannot open the pool's data or metadata volume: {e}"))
        };

        Ok(PoolHandles { metadata: metadata.map_err(failed)?, data: data.map_err(failed)? })
    }

    fn perform_io(&self, request: PoolIoRequest<'_>) -> Result<Buf, IoError> {
        match request {
            PoolIoRequest::Read(at, len) => return self.metadata.read(at, len),
            PoolIoRequest::Write(blocks) => self.metadata.write_all(blocks)?,
            PoolIoRequest::Flush(PoolDevice::Metadata) => self.metadata.flush()?,
            PoolIoRequest::Flush(PoolDevice::Data) => self.data.flush()?,
            PoolIoRequest::Discard(ranges) => self.data.discard_all(ranges)?,
            PoolIoRequest::Pause => std::thread::sleep(BUSY_POLL_INTERVAL),
        }
        Ok(Buf::zeroed(0))
    }
}

fn failed(failure: impl std::fmt::Display) -> VolumeError {
    VolumeError::new(format!("thin pool error: {failure}"))
}

fn ungated_copy(volume: &MappedVolume) -> Arc<MappedVolume> {
    MappedVolume::new((*volume.table()).clone())
}

impl ActivePool {
    /// Opens a pool on `volumes`. `pending_volumes` holds the same volumes with their pending tables.
    pub fn open(
        lv: Uuid,
        spec: PoolSpec,
        volumes: [Arc<MappedVolume>; 2],
        pending_volumes: [Arc<MappedVolume>; 2],
    ) -> Result<Arc<ActivePool>, VolumeError> {
        let handles = PoolHandles::open(pending_volumes)?;
        let [metadata, data] = volumes.clone().map(|volume| volume as Arc<dyn BlockDevice>);
        let pool = Pool::open(metadata, data, spec.options, &mut |request| handles.perform_io(request));
        let pool = pool.map_err(|e| VolumeError::new(format!("cannot open the thin pool: {e}")))?;

        Ok(Arc::new(ActivePool { lv, spec, pool, volumes }))
    }

    fn with_pool_io<T>(
        &self,
        work: impl FnOnce(&Pool, &mut clvm_core::thin::PoolIoFn<'_>) -> Result<T, PoolMessageError>,
    ) -> Result<T, VolumeError> {
        let [metadata, data] = &self.volumes;
        let handles = PoolHandles::open([ungated_copy(metadata), ungated_copy(data)])?;
        let result = work(&self.pool, &mut |request| handles.perform_io(request));
        result.map_err(failed)
    }

    /// Returns how the pool handles discards on its current data volume.
    pub fn effective_discards(&self) -> Discards {
        let [_, data] = &self.volumes;
        let options = self.spec.options;
        match (options.discard, options.discard_passdown && data.features().discard) {
            (false, _) => Discards::Ignore,
            (true, false) => Discards::NoPassdown,
            (true, true) => Discards::Passdown,
        }
    }

    /// Describes what happens to writes to unallocated chunks when the pool is full.
    pub fn describe_when_full(&self) -> String {
        match self.spec.options.out_of_space_timeout.as_secs() {
            0 => "writes to unallocated space fail".to_owned(),
            seconds => format!("writes to unallocated space wait for {seconds} s and then fail"),
        }
    }

    /// Commits the metadata, bypassing the I/O gates of the pool's volumes. The caller must hold `VolumeEngine::changes`, so that the
    /// tables of these volumes cannot be replaced during the commit.
    pub fn commit(&self) -> Result<(), VolumeError> {
        self.with_pool_io(|pool, io| {
            let committed = pool.commit(io);

            // Even after a failed commit, no discard may outlast this pool.
            pool.finish_discards(io)?;
            committed
        })
    }

    /// Commits the metadata through the I/O gates of the pool's volumes, as a user's flush does. A table change therefore waits
    /// for writes in flight, and later writes use the new table.
    pub fn commit_through_gates(&self) -> Result<(), VolumeError> {
        let handles = PoolHandles::open(self.volumes.clone())?;
        let io: &mut PoolIoFn<'_> = &mut |request| handles.perform_io(request);

        self.pool.commit(io).map_err(failed)?;
        self.pool.discard_freed(PERIODIC_DISCARDS_MAX, io);
        Ok(())
    }

    /// Lists the pool's thin volumes.
    pub fn volumes(&self) -> Result<Vec<(u32, DeviceDetails)>, VolumeError> {
        self.with_pool_io(Pool::volumes)
    }

    /// Processes the pool's messages in the VG metadata, unless that has already been done.
    pub fn process_messages(&self, vg: &VolumeGroup) -> Result<(), VolumeError> {
        let (lv, pool) = require(find_pool_in_vg(vg, self.lv), "an active pool is in the metadata")?;

        // Make the pool adopt the current size of its volumes, so that usage is reported against that size.
        self.with_pool_io(Pool::grow)?;
        let found = self.pool.status().transaction_id;
        let wanted = pool.transaction_id;
        let is_next_transaction = !pool.messages.is_empty() && found + 1 == wanted;
        if found != wanted && !is_next_transaction {
            return Err(VolumeError::new(format!(
                "Thin pool {}/{} transaction_id is {found}, while expected {wanted}: something else has changed the pool, or its \
                 metadata is from a different point in time.",
                vg.name, lv.name
            )));
        }

        if pool.messages.is_empty() {
            return Ok(());
        }

        self.with_pool_io(|open_pool, io| {
            for message in &pool.messages {
                let existing = open_pool.volumes(io)?;
                let has = |device: u32| existing.iter().any(|(volume, _)| *volume == device);

                match message {
                    ThinMessage::Delete(device) if has(*device) => {
                        open_pool.execute_message(PoolMessage::Delete(*device), io)?;
                        open_pool.discard_freed(usize::MAX, io);
                    }
                    ThinMessage::Delete(_) => {}
                    ThinMessage::Create(name) => {
                        let Some(thin) =
                            vg.lv(name).and_then(LogicalVolume::thin).filter(|thin| !has(thin.device_id))
                        else {
                            continue;
                        };

                        let volume = thin.device_id;
                        let origin = thin.origin.as_ref().and_then(|origin| vg.lv(origin)?.thin());
                        let message = match origin {
                            Some(origin) => PoolMessage::CreateSnap { volume, origin: origin.device_id },
                            None => PoolMessage::CreateThin(volume),
                        };

                        open_pool.execute_message(message, io)?;
                    }
                }
            }
            if is_next_transaction {
                open_pool.execute_message(PoolMessage::SetTransactionId { expected: found, new: wanted }, io)
            } else {
                Ok(())
            }
        })
    }

    /// Whether the pool has processed all of its messages in the VG metadata.
    pub fn has_processed_messages(&self, vg: &VolumeGroup) -> bool {
        let transaction_id = self.pool.status().transaction_id;
        find_pool_in_vg(vg, self.lv)
            .is_none_or(|(_, pool)| pool.messages.is_empty() || pool.transaction_id == transaction_id)
    }
}

/// Looks up a pool in a VG's metadata.
pub(crate) fn find_pool_in_vg(vg: &VolumeGroup, lv: Uuid) -> Option<(&LogicalVolume, &ThinPool)> {
    let lv = vg.lvs.iter().find(|other| other.uuid == lv)?;
    Some((lv, lv.thin_pool()?))
}

/// Returns the thin volumes that pending messages will snapshot. They must be suspended while that happens.
pub(crate) fn pending_snapshot_origins(vg: &VolumeGroup) -> Vec<Uuid> {
    let pools = vg.lvs.iter().filter_map(|lv| find_pool_in_vg(vg, lv.uuid));
    let created = pools.flat_map(|(_, pool)| &pool.messages).filter_map(|message| match message {
        ThinMessage::Create(name) => vg.lv(name)?.thin()?.origin.as_ref(),
        ThinMessage::Delete(_) => None,
    });

    created.filter_map(|name| Some(vg.lv(name)?.uuid)).collect()
}
