//! The blocking operations on a pool: opening it, sending messages and committing.

use std::sync::{Arc, Weak};

use base::Mono;
use block::{BlockDevice, Buf, IoError, IoErrorKind};

use crate::blocks::{Blocks, Stop};
use crate::commit::{load_counts, new_blocks};
use crate::layout::{BLOCK_BYTES, Bytes, Superblock, Unusable};
use crate::mapping::{Details, Refused, next_volume};
use crate::pool::{Options, Pool, metadata_blocks};
use crate::state::{Cause, Commit, Now, Starved, State, Wait};

/// The minimum number of metadata blocks.
const BLOCKS_MIN: u64 = 64;

/// One of a pool's two devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The metadata device.
    Metadata,
    /// The data device.
    Data,
}

/// A blocking operation that a pool asks its caller to perform.
#[derive(Clone, Copy, Debug)]
pub enum Ask<'a> {
    /// Read from the metadata device at this offset, with this length.
    Read(u64, usize),
    /// Write these bytes to the metadata device at this offset.
    Write(u64, &'a [u8]),
    /// Flush this device to stable storage.
    Flush(Part),
    /// Discard this offset and length on the data device.
    Discard(u64, u64),
    /// Sleep briefly, because another thread is working on the pool.
    Pause,
}

/// Performs an operation and waits for it. Only a read returns data.
pub type Io<'a> = dyn FnMut(Ask<'_>) -> Result<Buf, IoError> + 'a;

/// A message to a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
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
        old: u64,
        /// The new ID.
        new: u64,
    },
}

/// Why a message failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The message is not valid for this pool.
    #[error("{0}")]
    Refused(#[from] Refused),
    /// The origin has requests in flight.
    #[error("volume {0} has requests under way: a snapshot needs it frozen")]
    Busy(u32),
    /// The metadata is read-only.
    #[error("{0}")]
    ReadOnly(Cause),
    /// A device failed.
    #[error("{0}")]
    Io(#[from] IoError),
}
fn read(io: &mut Io<'_>, at: u64) -> Result<Arc<Bytes>, IoError> {
    let buf = io(Ask::Read(at * BLOCK_BYTES as u64, BLOCK_BYTES))?;
    let bytes: &Bytes = buf.first_chunk().ok_or(IoError::new(IoErrorKind::Misaligned))?;
    Ok(Arc::new(*bytes))
}

/// Loads an existing pool's metadata, reading the blocks that it needs one at a time.
fn load(top: &Superblock, io: &mut Io<'_>) -> Result<Blocks, Unusable> {
    let total = top.metadata.blocks;
    let mut blocks = Blocks::new(top.clone(), vec![1; total as usize], Vec::new());
    loop {
        match load_counts(&blocks, top) {
            Ok((counts, bitmaps)) => {
                blocks.count(counts, bitmaps);
                return Ok(blocks);
            }
            Err(Stop::Missing(missing)) => {
                for (at, kind) in missing {
                    let bytes = read(io, at)?;
                    blocks.load(at, kind, bytes)?;
                }
            }
            Err(Stop::Damaged(damage)) => return Err(damage.into()),
            Err(Stop::Full) => return Err(IoError::new(IoErrorKind::NoSpace).into()),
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
        options: Options,
        io: &mut Io<'_>,
    ) -> Result<Arc<Pool>, Unusable> {
        let total = metadata_blocks(&*metadata);
        let small = |what, found, wanted| Err(Unusable::Small { what, found, wanted });
        if total < BLOCKS_MIN {
            return small("metadata", total * BLOCK_BYTES as u64, BLOCKS_MIN * BLOCK_BYTES as u64);
        }
        let found = Superblock::decode(&*read(io, 0)?)?;
        let blocks = match found {
            Some(top) if top.metadata.blocks > total => {
                return small(
                    "metadata",
                    total * BLOCK_BYTES as u64,
                    top.metadata.blocks.saturating_mul(BLOCK_BYTES as u64),
                );
            }
            Some(top) => load(&top, io)?,
            None => {
                new_blocks(total, options.chunk_sectors).map_err(|_| IoError::new(IoErrorKind::NoSpace))?
            }
        };
        let chunk_bytes = u64::from(blocks.top.chunk_sectors) * 512;
        let found = data.geometry().size_bytes;
        if found / chunk_bytes < blocks.top.data.blocks {
            return small("data", found, blocks.top.data.blocks.saturating_mul(chunk_bytes));
        }
        let pool = Arc::new(Pool::new((metadata, data), options, State::new(blocks)));
        let watcher: Weak<Pool> = Arc::downgrade(&pool);
        pool.data.watch(watcher.clone());
        pool.metadata.watch(watcher);
        if pool.read().read_only.is_none() {
            pool.grow(io).and_then(|()| pool.commit(io)).map_err(|failure| match failure {
                Failure::Io(error) => error,
                _ => IoErrorKind::ReadOnly.into(),
            })?;
        }
        Ok(pool)
    }

    /// Grows the pool to the current sizes of its devices.
    ///
    /// # Errors
    /// A device failed, or the metadata is read-only.
    pub fn grow(&self, io: &mut Io<'_>) -> Result<(), Failure> {
        self.until_done(io, Pool::take_sizes)?;
        self.call_all();
        Ok(())
    }

    /// Runs a step, retrying as often as it has to wait or load blocks.
    pub(crate) fn until_done<T>(
        &self,
        io: &mut Io<'_>,
        step: impl Fn(&Pool) -> Now<T>,
    ) -> Result<T, Failure> {
        loop {
            let generation = self.read().generation;
            match step(self) {
                Ok(done) => return Ok(done),
                Err(Wait::Missing(missing)) => {
                    for (at, kind) in missing {
                        let bytes = read(io, at)?;
                        self.load(at, kind, bytes, generation)?;
                    }
                }
                Err(Wait::Called) => drop(io(Ask::Pause)?),
                Err(Wait::Commit) => self.commit(io)?,
                Err(Wait::Failed(kind)) => {
                    let cause = self.read().read_only.clone();
                    return Err(cause.map_or(Failure::Io(kind.into()), Failure::ReadOnly));
                }
            }
        }
    }

    /// Puts everything written so far on stable storage.
    ///
    /// # Errors
    /// A device failed, or the metadata has become read-only.
    pub fn commit(&self, io: &mut Io<'_>) -> Result<(), Failure> {
        let Some(commit) = self.until_done(io, |pool| pool.write().begin_commit())? else { return Ok(()) };
        let result = self.carry_out(&commit, io);
        if result.is_err() {
            let first = self.read().blocks.doubtful_first();
            // If this fails too, the next open finds the last commit.
            drop(io(Ask::Write(0, &first[..])).and_then(|_| io(Ask::Flush(Part::Metadata))));
        }
        self.write().end_commit(result);
        self.call_all();
        Ok(result?)
    }

    fn carry_out(&self, commit: &Commit, io: &mut Io<'_>) -> Result<(), IoError> {
        io(Ask::Flush(Part::Data))?;
        for (at, bytes) in &commit.blocks {
            io(Ask::Write(at * BLOCK_BYTES as u64, &bytes[..]))?;
        }
        io(Ask::Flush(Part::Metadata))?;
        io(Ask::Write(0, &commit.first[..]))?;
        io(Ask::Flush(Part::Metadata))?;
        while !commit.freed.is_empty() && !self.is_over(commit.old_phase) {
            io(Ask::Pause)?;
        }
        for (at, len) in self.discards(commit) {
            // A failed discard is harmless, and leaves the data as it is.
            drop(io(Ask::Discard(at, len)));
        }
        Ok(())
    }

    /// Executes a message, and commits the result.
    ///
    /// # Errors
    /// See [`Failure`]. Nothing was changed.
    pub fn tell(&self, message: Message, io: &mut Io<'_>) -> Result<(), Failure> {
        // Commit the state that the message starts from, so that it can be replayed after a crash.
        self.commit(io)?;
        // Deleting a volume needs its whole mapping tree in memory.
        self.write().blocks.is_gathering = true;
        let done = self.until_done(io, |pool| {
            let mut state = pool.write();
            if let Message::CreateSnap { origin, .. } = message
                && pool.is_busy(origin)
            {
                return Ok(Err(Failure::Busy(origin)));
            }
            let done = state.change(|change| match message {
                Message::CreateThin(volume) => change.create_thin(volume),
                Message::CreateSnap { volume, origin } => change.create_snap(volume, origin),
                Message::Delete(volume) => change.delete(volume),
                Message::SetTransactionId { old, new } => Ok(change.set_transaction_id(old, new)),
            })?;
            Ok(done.map_err(Failure::Refused))
        });
        self.write().blocks.is_gathering = false;
        done??;
        self.commit(io)
    }

    /// Lists the pool's thin volumes.
    ///
    /// # Errors
    /// The metadata cannot be read.
    pub fn volumes(&self, io: &mut Io<'_>) -> Result<Vec<(u32, Details)>, Failure> {
        let mut all: Vec<(u32, Details)> = Vec::new();
        loop {
            let from = all.last().map_or(0, |(volume, _)| volume + 1);
            let next = self.until_done(io, |pool| {
                let state = pool.read();
                state.looked(next_volume(&state.blocks, from))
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
        state.starved = match state.starved {
            Some(Starved::New) => Some(Starved::Since(now)),
            Some(Starved::Since(since)) if now.since(since) >= self.options.no_space_after => {
                Some(Starved::GivenUp)
            }
            other => other,
        };
        drop(state);
        self.call_all();
    }
}
