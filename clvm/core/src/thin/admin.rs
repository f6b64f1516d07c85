//! The blocking operations on a pool: opening it, sending messages and committing.

use std::ops::Range;
use std::sync::{Arc, Weak};

use base::Mono;
use block::{BlockDevice, Buf, IoError, IoErrorKind};

use crate::thin::block_bytes::{BLOCK_BYTES, BlockBytes};
use crate::thin::block_manager::{BlockManager, MetadataError};
use crate::thin::layout::{PoolOpenError, Superblock};
use crate::thin::mapping::{DeviceDetails, MessageRefusal, details, next_volume};
use crate::thin::metadata_space_map::{format_metadata, load_counts};
use crate::thin::pool::{Pool, PoolOptions, metadata_blocks};
use crate::thin::state::metadata_reserve::Purpose;
use crate::thin::state::{CommitWrites, NoSpaceTimer, PoolState, ReadOnlyCause};
use crate::thin::step::{StepResult, WaitReason};

/// The minimum number of metadata blocks.
const BLOCKS_MIN: u64 = 64;
/// The maximum number of blocks in one [`PoolIoRequest::Write`].
const CONCURRENT_WRITES_MAX: usize = 64;
/// The number of batches that one step of a deletion unmaps if the metadata is full.
const UNMAP_STEPS_MAX: usize = 64;

/// One of a pool's two devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolDevice {
    /// The metadata device.
    Metadata,
    /// The data device.
    Data,
}

/// A blocking operation that a pool asks its caller to perform.
#[derive(Clone, Copy, Debug)]
pub enum PoolIoRequest<'a> {
    /// Read from the metadata device at this offset, with this length.
    Read(u64, usize),
    /// Write these blocks to the metadata device, each at its offset. They may be written concurrently.
    Write(&'a [(u64, &'a [u8])]),
    /// Flush this device to stable storage.
    Flush(PoolDevice),
    /// Discard these offsets and lengths on the data device. They may be discarded concurrently.
    Discard(&'a [(u64, u64)]),
    /// Sleep briefly, because another thread is working on the pool.
    Pause,
}

/// Performs an operation and waits for it to complete. Only a read returns data.
pub type PoolIoFn<'a> = dyn FnMut(PoolIoRequest<'_>) -> Result<Buf, IoError> + 'a;

/// A message to a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolMessage {
    /// Create an empty thin volume.
    CreateThin(u32),
    /// Create a snapshot of a thin volume.
    CreateSnap {
        /// The device ID of the snapshot.
        volume: u32,
        /// The device ID of the origin, which must have no requests in flight.
        origin: u32,
    },
    /// Delete a thin volume.
    Delete(u32),
    /// Advance the transaction ID.
    SetTransactionId {
        /// The expected current ID.
        expected: u64,
        /// The new ID.
        new: u64,
    },
}

/// Why a message failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolMessageError {
    /// The message is not valid for this pool.
    #[error("{0}")]
    Refused(#[from] MessageRefusal),
    /// The origin has requests in flight.
    #[error("cannot snapshot thin device {0}: it has requests in flight and must be suspended first")]
    Busy(u32),
    /// The metadata is read-only.
    #[error("{0}")]
    ReadOnly(ReadOnlyCause),
    /// A device failed.
    #[error("{0}")]
    Io(#[from] IoError),
}

#[expect(clippy::needless_pass_by_value, reason = "it is an argument of `map_err`")]
pub(crate) fn open_error(failure: PoolMessageError) -> PoolOpenError {
    match failure {
        PoolMessageError::Io(error) => error.into(),
        PoolMessageError::ReadOnly(ReadOnlyCause::Corrupt(corruption)) => corruption.into(),
        _ => IoError::new(IoErrorKind::ReadOnly).into(),
    }
}

fn read(io: &mut PoolIoFn<'_>, at: u64) -> Result<Arc<BlockBytes>, IoError> {
    let buf = io(PoolIoRequest::Read(at * BLOCK_BYTES as u64, BLOCK_BYTES))?;
    let bytes: &BlockBytes = buf.first_chunk().ok_or(IoError::new(IoErrorKind::Misaligned))?;
    Ok(Arc::new(*bytes))
}

/// Loads an existing pool's metadata, reading the blocks that it needs one at a time.
fn load(superblock: &Superblock, io: &mut PoolIoFn<'_>) -> Result<BlockManager, PoolOpenError> {
    let total = superblock.metadata.blocks;
    let mut blocks = BlockManager::new(superblock.clone(), total);

    loop {
        match load_counts(&blocks, superblock) {
            Ok((counts, bitmaps)) => {
                blocks.set_counts(counts, bitmaps);
                return Ok(blocks);
            }
            Err(MetadataError::Missing(missing)) => {
                for (at, kind) in missing {
                    let bytes = read(io, at)?;
                    blocks.load(at, kind, bytes)?;
                }
            }
            Err(MetadataError::Corrupt(corruption)) => return Err(corruption.into()),
            Err(MetadataError::Full) => return Err(IoError::new(IoErrorKind::NoSpace).into()),
        }
    }
}

impl Pool {
    /// Opens the pool on these devices, or creates one if the metadata starts with a block of zeroes.
    ///
    /// # Errors
    /// The devices hold no valid pool, or cannot be read.
    pub fn open(
        metadata: Arc<dyn BlockDevice>,
        data: Arc<dyn BlockDevice>,
        options: PoolOptions,
        io: &mut PoolIoFn<'_>,
    ) -> Result<Arc<Pool>, PoolOpenError> {
        let pool = Pool::load_from(metadata, data, options, io)?;
        if pool.read().read_only.is_none() {
            pool.grow(io).and_then(|()| pool.commit(io)).map_err(open_error)?;
        }

        Ok(pool)
    }

    /// Reads or formats the metadata in memory, without writing anything.
    pub(crate) fn load_from(
        metadata: Arc<dyn BlockDevice>,
        data: Arc<dyn BlockDevice>,
        options: PoolOptions,
        io: &mut PoolIoFn<'_>,
    ) -> Result<Arc<Pool>, PoolOpenError> {
        let total = metadata_blocks(&*metadata);
        let too_small =
            |device, actual, required| Err(PoolOpenError::DeviceTooSmall { device, actual, required });

        if total < BLOCKS_MIN {
            return too_small("metadata", total * BLOCK_BYTES as u64, BLOCKS_MIN * BLOCK_BYTES as u64);
        }

        let found = Superblock::decode(&*read(io, 0)?)?;
        let blocks = match found {
            Some(superblock) if superblock.metadata.blocks > total => {
                return too_small(
                    "metadata",
                    total * BLOCK_BYTES as u64,
                    superblock.metadata.blocks.saturating_mul(BLOCK_BYTES as u64),
                );
            }
            Some(superblock) => load(&superblock, io)?,
            None => format_metadata(total, options.chunk_sectors)
                .map_err(|_| IoError::new(IoErrorKind::NoSpace))?,
        };

        let chunk_bytes = u64::from(blocks.superblock.chunk_sectors) * 512;
        let found = data.geometry().size_bytes;
        if found / chunk_bytes < blocks.superblock.data.blocks {
            return too_small("data", found, blocks.superblock.data.blocks.saturating_mul(chunk_bytes));
        }

        let pool = Arc::new(Pool::new((metadata, data), options, PoolState::new(blocks)));
        let watcher: Weak<Pool> = Arc::downgrade(&pool);
        pool.data.watch_size(watcher.clone());
        pool.metadata.watch_size(watcher);

        Ok(pool)
    }

    /// Grows the pool to the current sizes of its devices.
    ///
    /// # Errors
    /// A device failed, or the metadata is read-only.
    pub fn grow(&self, io: &mut PoolIoFn<'_>) -> Result<(), PoolMessageError> {
        self.until_done(io, Pool::apply_size_update)?;
        self.notify_all_waiters();
        Ok(())
    }

    /// Runs `step` until it succeeds or fails. Between attempts, does what the step needs first: waiting, committing or loading
    /// blocks.
    pub(crate) fn until_done<T>(
        &self,
        io: &mut PoolIoFn<'_>,
        step: impl Fn(&Pool) -> StepResult<T>,
    ) -> Result<T, PoolMessageError> {
        loop {
            let generation = self.read().generation;
            match step(self) {
                Ok(done) => return Ok(done),
                Err(WaitReason::Missing(missing)) => {
                    for (at, kind) in missing {
                        let bytes = read(io, at)?;
                        self.load(at, kind, bytes, generation)?;
                    }
                }
                Err(WaitReason::Wakeup) => drop(io(PoolIoRequest::Pause)?),
                Err(WaitReason::Commit) => self.commit(io)?,
                Err(WaitReason::Failed(kind)) => {
                    let cause = self.read().read_only.clone();
                    return Err(cause.map_or(PoolMessageError::Io(kind.into()), PoolMessageError::ReadOnly));
                }
            }
        }
    }

    /// Puts everything written so far on stable storage.
    ///
    /// # Errors
    /// A device failed, or the metadata has become read-only.
    pub fn commit(&self, io: &mut PoolIoFn<'_>) -> Result<(), PoolMessageError> {
        // The volumes' threads may start one commit after the other, so this thread must be able to rely on theirs.
        let generation = self.read().next_generation();
        let begin = |pool: &Pool| {
            let mut state = pool.write();
            if state.generation >= generation { Ok(None) } else { state.begin_commit() }
        };
        let Some(commit) = self.until_done(io, begin)? else { return Ok(()) };

        let result = self.write_commit(&commit, io);
        if result.is_err() && self.options.flag_failed_commits {
            let superblock = self.read().blocks.needs_check_superblock();
            // Try to set `needs_check` on disk. If this fails too, the next open finds the last commit.
            drop(
                io(PoolIoRequest::Write(&[(0, &superblock[..])]))
                    .and_then(|_| io(PoolIoRequest::Flush(PoolDevice::Metadata))),
            );
        }

        self.end_commit(result);
        Ok(result?)
    }

    fn write_commit(&self, commit: &CommitWrites, io: &mut PoolIoFn<'_>) -> Result<(), IoError> {
        for blocks in commit.blocks.chunks(CONCURRENT_WRITES_MAX) {
            let writes =
                Vec::from_iter(blocks.iter().map(|(at, bytes)| (at * BLOCK_BYTES as u64, &bytes[..])));
            io(PoolIoRequest::Write(&writes))?;
        }

        io(PoolIoRequest::Flush(PoolDevice::Metadata))?;
        if commit.flushes_data {
            io(PoolIoRequest::Flush(PoolDevice::Data))?;
        }

        io(PoolIoRequest::Write(&[(0, &commit.superblock[..])]))?;
        io(PoolIoRequest::Flush(PoolDevice::Metadata))?;

        while commit.drains && !self.is_phase_drained(commit.old_phase) {
            io(PoolIoRequest::Pause)?;
        }
        Ok(())
    }

    /// Discards blocks that commits have freed, and stops after `ranges_max` ranges.
    pub fn discard_freed(&self, ranges_max: usize, io: &mut PoolIoFn<'_>) {
        let mut discarded = 0;

        while discarded < ranges_max {
            let Some(batch) = self.write().discards.begin_batch(ranges_max - discarded) else { return };
            let bytes =
                |run: &Range<u64>| (run.start * self.chunk_bytes, (run.end - run.start) * self.chunk_bytes);

            // Ignore a failed discard, which only leaves the old data in place.
            drop(io(PoolIoRequest::Discard(&Vec::from_iter(batch.iter().map(bytes)))));

            self.write().discards.end_batch();
            self.notify_all_waiters();
            discarded += batch.len();
        }
    }

    /// Discards all blocks that commits have freed, and waits for the discards of other threads. Call it before the devices get a new
    /// [`Pool`], which would allocate those blocks without canceling their discards.
    ///
    /// # Errors
    /// The wait failed.
    pub fn finish_discards(&self, io: &mut PoolIoFn<'_>) -> Result<(), IoError> {
        loop {
            self.discard_freed(usize::MAX, io);
            if self.read().discards.is_idle() {
                return Ok(());
            }

            io(PoolIoRequest::Pause)?;
        }
    }

    /// Executes a message, and commits the result.
    ///
    /// # Errors
    /// See [`PoolMessageError`]. Nothing was changed.
    pub fn execute_message(
        &self,
        message: PoolMessage,
        io: &mut PoolIoFn<'_>,
    ) -> Result<(), PoolMessageError> {
        // Commit first, so that the message can be replayed on the same state after a crash.
        self.commit(io)?;
        self.apply_message(message, io)?;
        self.commit(io)
    }

    /// Executes messages for different volumes, with one commit for all of them.
    ///
    /// # Errors
    /// See [`PoolMessageError`]. After an error or a crash, any number of the first messages may have taken effect.
    pub fn execute_messages(
        &self,
        messages: &[PoolMessage],
        io: &mut PoolIoFn<'_>,
    ) -> Result<(), PoolMessageError> {
        self.commit(io)?;
        let applied = messages.iter().try_for_each(|message| self.apply_message(*message, io));
        applied.and(self.commit(io))
    }

    fn apply_message(&self, message: PoolMessage, io: &mut PoolIoFn<'_>) -> Result<(), PoolMessageError> {
        // Deleting a volume needs its whole mapping tree in memory.
        self.write().blocks.is_eviction_suspended = true;
        let result = self.until_done(io, |pool| {
            let mut state = pool.write();
            if let PoolMessage::CreateSnap { origin, .. } = message
                && (pool.is_busy(origin) || state.claims.has_writes(origin, &(0..u64::MAX)))
            {
                return Ok(Err(PoolMessageError::Busy(origin)));
            }

            let is_deletion = matches!(message, PoolMessage::Delete(_));
            let purpose = if is_deletion { Purpose::Deletion } else { Purpose::Ordinary };
            let result = state.update_metadata(purpose, |update| match message {
                PoolMessage::CreateThin(volume) => update.create_thin(volume),
                PoolMessage::CreateSnap { volume, origin } => update.create_snap(volume, origin),
                PoolMessage::Delete(volume) => update.delete(volume),
                PoolMessage::SetTransactionId { expected, new } => {
                    Ok(update.set_transaction_id(expected, new))
                }
            })?;

            Ok(result.map_err(PoolMessageError::Refused))
        });

        self.write().blocks.is_eviction_suspended = false;
        result?
    }

    /// Deletes a volume in a step of bounded length, so that I/O to other volumes does not stall. What remains of a large volume
    /// becomes new volumes with IDs from `first_spare_id` on, which the caller must delete in the same way. Returns their IDs, or
    /// that of the volume if some of it is left.
    ///
    /// # Errors
    /// A device failed, or the metadata is read-only.
    pub fn delete_incrementally(
        &self,
        volume: u32,
        first_spare_id: u32,
        io: &mut PoolIoFn<'_>,
    ) -> Result<Vec<u32>, PoolMessageError> {
        self.write().blocks.is_eviction_suspended = true;
        let parts = self.until_done(io, |pool| {
            pool.write()
                .update_metadata(Purpose::Deletion, |update| update.split_and_delete(volume, first_spare_id))
        });

        self.write().blocks.is_eviction_suspended = false;
        let parts = match parts {
            Err(PoolMessageError::ReadOnly(ReadOnlyCause::Full))
                if self.unmap_first_blocks(volume, io)? =>
            {
                vec![volume]
            }
            parts => parts?,
        };

        self.commit(io).map(|()| parts)
    }

    /// Shrinks a volume in small steps. Its deletion changes a leaf for each partial block, which can take more than the reserve of full
    /// metadata. Returns false if the volume is empty.
    fn unmap_first_blocks(&self, volume: u32, io: &mut PoolIoFn<'_>) -> Result<bool, PoolMessageError> {
        let mut has_unmapped = false;

        for _ in 0..UNMAP_STEPS_MAX {
            let unmap = |pool: &Pool| {
                pool.write().update_metadata(Purpose::Deletion, |update| update.unmap(volume, 0..u64::MAX))
            };
            if self.until_done(io, unmap)?.is_none() {
                break;
            }
            has_unmapped = true;
        }

        Ok(has_unmapped)
    }

    /// Returns the number of blocks that a volume maps, or `None` if it does not exist.
    ///
    /// # Errors
    /// The metadata cannot be read.
    pub fn mapped_blocks(&self, volume: u32, io: &mut PoolIoFn<'_>) -> Result<Option<u64>, PoolMessageError> {
        self.until_done(io, |pool| {
            let state = pool.read();
            let found = details(&state.blocks, state.blocks.superblock.details, volume);
            Ok(state.read_step_result(found)?.map(|details| details.mapped))
        })
    }

    /// Lists the pool's thin volumes.
    ///
    /// # Errors
    /// The metadata cannot be read.
    pub fn volumes(&self, io: &mut PoolIoFn<'_>) -> Result<Vec<(u32, DeviceDetails)>, PoolMessageError> {
        let mut all: Vec<(u32, DeviceDetails)> = Vec::new();
        loop {
            let from = all.last().map_or(0, |(volume, _)| volume + 1);
            let next = self.until_done(io, |pool| {
                let state = pool.read();
                state.read_step_result(next_volume(&state.blocks, from))
            })?;

            match next {
                Some(next) => all.push(next),
                None => return Ok(all),
            }
        }
    }

    /// Advances the out-of-space timer. Once writes have waited too long for space, they fail until space is available. One call
    /// per second is enough.
    pub fn tick(&self, now: Mono) {
        let mut state = self.write();
        state.no_space_timer = match state.no_space_timer {
            Some(NoSpaceTimer::New) => Some(NoSpaceTimer::Since(now)),
            Some(NoSpaceTimer::Since(since)) if now.since(since) >= self.options.out_of_space_timeout => {
                Some(NoSpaceTimer::Expired)
            }
            other => other,
        };

        drop(state);
        self.notify_all_waiters();
    }
}
