//! Opens a pool that has a log: replays the records of its last owner, and starts a new epoch.

use std::collections::BTreeSet;
use std::sync::Arc;

use block::{BlockDevice, Buf, IoError};

use crate::thin::admin::{PoolIoFn, PoolMessageError, open_error};
use crate::thin::block_bytes::BLOCK_BYTES;
use crate::thin::block_manager::{MetadataResult, MetadataUpdate};
use crate::thin::data_space_map;
use crate::thin::layout::PoolOpenError;
use crate::thin::log::format::{PATCH_BYTES_MAX, batch_bytes};
use crate::thin::log::recovery::{CommittedBlock, RecoveredBlock, Recovery, ReplayIo, half_bytes};
use crate::thin::log::{LOST_BATCH_DEVICE, LogState, Mutation};
use crate::thin::mapping::{BlockMapping, MappingView};
use crate::thin::partial::PartialBlock;
use crate::thin::pool::{Pool, PoolOptions};
use crate::thin::state::metadata_reserve::Purpose;
use crate::thin::state::{LogMode, ReadOnlyCause};

/// Replay writes this many bytes concurrently.
const WRITE_STEP_BYTES: u64 = 2 << 20;

/// A pool's write log.
pub struct WriteLog<'a> {
    /// Its device, whose size must never change. A flush of the data device must cover it.
    pub device: Arc<dyn BlockDevice>,
    /// Blocking access to it and to the data device.
    pub io: &'a dyn ReplayIo,
    /// A random number that no host can guess.
    pub first_epoch: u64,
}

/// What the log had when a pool was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replay {
    /// The number of blocks that were mapped.
    pub mapped_blocks: u64,
    /// The volumes and their blocks whose last writes could not all be recovered. Reads of them fail.
    pub lost: Vec<(u32, u64)>,
    /// The number of unreadable blocks in the log.
    pub unreadable_log_blocks: u64,
    /// Flushed writes may be lost, and it is unknown which. All requests fail.
    pub has_lost_batch: bool,
}

impl Pool {
    /// Like [`Pool::open`], for a pool with a write log. Volumes with durable mappings use that log.
    ///
    /// # Errors
    /// The devices hold no valid pool, or the log cannot be replayed.
    pub fn open_with_log(
        metadata: Arc<dyn BlockDevice>,
        data: Arc<dyn BlockDevice>,
        log: WriteLog<'_>,
        options: PoolOptions,
        io: &mut PoolIoFn<'_>,
    ) -> Result<(Arc<Pool>, Replay), PoolOpenError> {
        let pool = Pool::load_from(metadata, data, options, io)?;
        pool.write().log = LogMode::Replaying;

        // Records may name blocks of a growth that was not committed.
        let is_writable = pool.read().read_only.is_none();
        if is_writable {
            pool.grow(io).map_err(open_error)?;
        }

        pool.declare_removed(&log.io.removed_blocks(pool.chunk_bytes), io).map_err(open_error)?;

        let recovery = pool.scan_log(&log)?;
        let replay = match pool.replay(&recovery, log.io, io) {
            Err(PoolMessageError::ReadOnly(ReadOnlyCause::Full)) => {
                let logged = recovery.data_blocks().collect();
                let free = pool.longest_free_run(&logged, io).map_err(open_error)?;

                return Err(PoolOpenError::ReplayNeedsSpace { free });
            }
            replay => replay.map_err(open_error)?,
        };

        pool.load_lost_writes(io).map_err(open_error)?;

        if is_writable {
            pool.start_log(log.device, log.first_epoch, io)?;

            // They may hold another volume's old data. Until the commit, their damage was the evidence of the loss.
            let zeroes = Buf::zeroed(pool.chunk_bytes as usize);
            let lost = Vec::from_iter(
                pool.read().lost.blocks.iter().map(|data| (data * pool.chunk_bytes, &zeroes[..])),
            );
            for step in lost.chunks(WRITE_STEP_BYTES.div_ceil(pool.chunk_bytes) as usize) {
                log.io.write_data(step)?;
            }
        }

        Ok((pool, replay))
    }

    /// Gives the pool a write log, whose contents do not matter. Only channels that are opened afterwards use it.
    ///
    /// # Errors
    /// The log is too small, or the commit failed.
    pub fn start_log(
        &self,
        device: Arc<dyn BlockDevice>,
        first_epoch: u64,
        io: &mut PoolIoFn<'_>,
    ) -> Result<(), PoolOpenError> {
        let log_bytes = device.geometry().size_bytes;
        let required = 2 * batch_bytes(BLOCK_BYTES + PATCH_BYTES_MAX as usize) as u64;
        if log_bytes < required {
            return Err(PoolOpenError::DeviceTooSmall { device: "log", actual: log_bytes, required });
        }

        let mut state = self.write();
        debug_assert!(!matches!(state.log, LogMode::Open(_)), "a pool has one log");
        state.log = LogMode::Open(Box::new(LogState::new(half_bytes(log_bytes), first_epoch)));
        state.blocks.superblock.log_epoch = Some(first_epoch);
        drop(state);

        // This retires all old records, including any that only another copy of the disk has.
        self.commit(io).map_err(open_error)?;
        self.log.get_or_init(|| device);

        Ok(())
    }

    fn scan_log(&self, log: &WriteLog<'_>) -> Result<Recovery, IoError> {
        let superblock = self.read().blocks.superblock.clone();
        let Some(epoch) = superblock.log_epoch else { return Ok(Recovery::default()) };

        Recovery::scan(
            log.io,
            log.device.geometry().size_bytes,
            epoch,
            (self.chunk_bytes, superblock.data.blocks),
            superblock.partial_blocks.is_some(),
        )
    }

    fn replay(
        &self,
        recovery: &Recovery,
        log_io: &dyn ReplayIo,
        io: &mut PoolIoFn<'_>,
    ) -> Result<Replay, PoolMessageError> {
        let mut free = BTreeSet::new();
        for data in recovery.data_blocks() {
            if self.reference_count(data, io)? == 0 {
                free.insert(data);
            }
        }

        let is_free = |data: u64| free.contains(&data) || Mutation::ReplayCommittedBlock.is_active();
        let mut replay = Replay {
            mapped_blocks: 0,
            lost: Vec::new(),
            unreadable_log_blocks: recovery.unreadable_blocks.len() as u64,
            has_lost_batch: recovery.has_lost_batch,
        };
        if recovery.has_lost_batch {
            self.update_recovered(io, |update| update.ensure_loss_device(LOST_BATCH_DEVICE))?;
        }

        let step_blocks = WRITE_STEP_BYTES.div_ceil(self.chunk_bytes) as usize;

        for step in recovery.volume_blocks().chunks(step_blocks) {
            let mut rebuilt = Vec::new();
            let mut mappings = Vec::new();

            for &volume_block in step {
                let committed = self.committed_partial_block(volume_block, io)?;

                match recovery.recover(volume_block, self.chunk_bytes, is_free, committed, log_io)? {
                    RecoveredBlock::Unchanged => {}
                    RecoveredBlock::Lost(_) if Mutation::KeepOlderData.is_active() => {}
                    RecoveredBlock::Lost(data) => {
                        let (volume, block) = volume_block;
                        if self.update_recovered(io, |update| update.map_lost(volume, block, data))? {
                            replay.lost.push(volume_block);
                        }
                    }
                    RecoveredBlock::Intact(data, _) => mappings.push((volume_block, data, None)),
                    RecoveredBlock::Rebuilt(data, contents) => {
                        mappings.push((volume_block, data, None));
                        rebuilt.push((data * self.chunk_bytes, contents));
                    }
                    RecoveredBlock::Partial { data, added, patches } => {
                        mappings.push((volume_block, data, Some(added)));
                        rebuilt.extend(
                            patches
                                .into_iter()
                                .map(|(offset, patch)| (data * self.chunk_bytes + offset, patch)),
                        );
                    }
                }
            }

            log_io.write_data(&Vec::from_iter(
                rebuilt.iter().map(|(offset, contents)| (*offset, &contents[..])),
            ))?;
            for ((volume, block), data, added) in mappings {
                let is_mapped = self.update_recovered(io, |update| match (free.contains(&data), added) {
                    (true, None) => update.map(volume, block, data),
                    (true, Some(added)) => update.map_partial(volume, block, data, added),
                    (false, Some(PartialBlock { valid, .. })) => {
                        update.add_subblocks(data, valid).map(|()| true)
                    }
                    (false, None) => Ok(false),
                })?;
                replay.mapped_blocks += u64::from(is_mapped);
            }
        }

        Ok(replay)
    }

    fn committed_partial_block(
        &self,
        (volume, block): (u32, u64),
        io: &mut PoolIoFn<'_>,
    ) -> Result<Option<CommittedBlock>, PoolMessageError> {
        self.until_done(io, |pool| {
            let state = pool.read();
            let mapping = MappingView::new(&state.blocks, volume)
                .and_then(|view| view.map_or(Ok(None), |view| view.find(block)));
            let Some(BlockMapping { data, .. }) = state.read_step_result(mapping)? else { return Ok(None) };

            Ok(state.partial(data)?.map(|partial| CommittedBlock { data, valid: partial.valid }))
        })
    }

    pub(crate) fn reference_count(&self, data: u64, io: &mut PoolIoFn<'_>) -> Result<u32, PoolMessageError> {
        self.until_done(io, |pool| {
            let state = pool.read();
            let count = data_space_map::count(&state.blocks, &state.blocks.superblock.data, data);

            state.read_step_result(count)
        })
    }

    fn update_recovered<T>(
        &self,
        io: &mut PoolIoFn<'_>,
        change: impl Fn(&mut MetadataUpdate<'_>) -> MetadataResult<T>,
    ) -> Result<T, PoolMessageError> {
        // If even the reserve is too small, the pool stays closed. Opening it would retire the records.
        self.until_done(io, |pool| pool.write().update_metadata(Purpose::Recovery, &change))
    }
}
