//! The thin volumes of a pool, and their block mappings.
//!
//! A block is treated as shared if its volume took part in a snapshot after the block was mapped. This is decided by comparing
//! timestamps from a clock that each snapshot increments.

use std::ops::Range;

use crate::blocks::{Blocks, Change, Step, View, damaged};
use crate::data;
use crate::layout::{u32_at, u64_at};
use crate::tree::{DETAILS, MAPPING, VOLUMES};

/// The largest device ID and timestamp. Both have 24 bits.
pub(crate) const TIME_MAX: u32 = (1 << 24) - 1;
/// The maximum number of mappings that one step removes.
const REMOVED_MAX: usize = 256;

/// A volume's record in the details tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Details {
    /// The number of mapped blocks.
    pub mapped: u64,
    /// The pool's transaction ID when the volume was created.
    pub transaction_id: u64,
    /// The creation time, on the pool's clock.
    pub created: u32,
    /// The last time at which the volume took part in a snapshot.
    pub snapshotted: u32,
}

/// The mapping of one block of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mapped {
    pub data: u64,
    /// Another volume may map the same data block.
    pub is_shared: bool,
}

/// Why a message was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The device ID is already in use.
    #[error("the pool has a volume {0} already")]
    Exists(u32),
    /// No volume has this device ID.
    #[error("the pool has no volume {0}")]
    Unknown(u32),
    /// The device ID is out of range.
    #[error("volumes have numbers up to {TIME_MAX}, and not {0}")]
    Number(u32),
    /// Another writer has changed the transaction ID.
    #[error("the pool's transaction id is {found}, and not {expected}")]
    Transaction {
        /// The actual ID.
        found: u64,
        /// The expected ID.
        expected: u64,
    },
    /// The pool's clock is exhausted by too many snapshots.
    #[error("the pool's clock is at its end after {TIME_MAX} snapshots")]
    Time,
}

pub(crate) fn unpack(value: u64) -> (u64, u32) {
    // The cast is safe, because only 24 bits remain.
    (value >> 24, (value & u64::from(TIME_MAX)) as u32)
}

fn pack(data: u64, time: u32) -> [u8; 8] {
    (data << 24 | u64::from(time)).to_le_bytes()
}

impl Details {
    fn decode(bytes: &[u8]) -> Details {
        Details {
            mapped: u64_at(bytes, 0),
            transaction_id: u64_at(bytes, 8),
            created: u32_at(bytes, 16),
            snapshotted: u32_at(bytes, 20),
        }
    }

    fn encode(&self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.mapped.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.transaction_id.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.created.to_le_bytes());
        bytes[20..].copy_from_slice(&self.snapshotted.to_le_bytes());
        bytes
    }
}

/// Looks up a volume's details.
pub(crate) fn details(view: &impl View, root: u64, volume: u32) -> Step<Option<Details>> {
    Ok(DETAILS.find(view, root, volume.into())?.map(Details::decode))
}

/// Returns the first volume whose device ID is at least `from`.
pub(crate) fn next_volume(blocks: &Blocks, from: u32) -> Step<Option<(u32, Details)>> {
    let found = DETAILS.next(blocks, blocks.top.details, from.into()..u64::from(TIME_MAX) + 1)?;
    Ok(found.map(|(volume, details)| (volume as u32, Details::decode(details))))
}

fn root(view: &impl View, volumes: u64, volume: u32) -> Step<u64> {
    match VOLUMES.find(view, volumes, volume.into())? {
        Some(root) => Ok(u64_at(root, 0)),
        None => damaged(volumes, "a volume has no mappings"),
    }
}

/// A read-only view of one volume's mappings.
#[derive(Clone, Copy)]
pub(crate) struct Look<'a> {
    blocks: &'a Blocks,
    root: u64,
    snapshotted: u32,
}

impl<'a> Look<'a> {
    /// Returns `None` if the volume does not exist.
    pub fn new(blocks: &'a Blocks, volume: u32) -> Step<Option<Look<'a>>> {
        let Some(Details { snapshotted, .. }) = details(blocks, blocks.top.details, volume)? else {
            return Ok(None);
        };
        Ok(Some(Look { blocks, root: root(blocks, blocks.top.mappings, volume)?, snapshotted }))
    }

    /// Returns the root of the volume's mapping tree.
    #[cfg(test)]
    pub fn root(&self) -> u64 {
        self.root
    }

    fn mapped(&self, value: &[u8]) -> Step<Mapped> {
        let (data, time) = unpack(u64_at(value, 0));
        if data >= self.blocks.top.data.blocks {
            return damaged(self.root, "a data block is mapped that does not exist");
        }
        Ok(Mapped { data, is_shared: self.snapshotted > time })
    }

    /// Looks up a block's mapping.
    pub fn find(&self, block: u64) -> Step<Option<Mapped>> {
        MAPPING.find(self.blocks, self.root, block)?.map(|value| self.mapped(value)).transpose()
    }

    /// Returns the first mapped block in the range.
    pub fn next(&self, range: Range<u64>) -> Step<Option<(u64, Mapped)>> {
        let found = MAPPING.next(self.blocks, self.root, range)?;
        found.map(|(block, value)| Ok((block, self.mapped(value)?))).transpose()
    }
}

impl Change<'_> {
    fn set_details(&mut self, volume: u32, details: &Details) -> Step<()> {
        self.top.details = DETAILS.insert(self, self.top.details, volume.into(), &details.encode())?;
        Ok(())
    }

    /// Applies `change` to a volume's mapping tree, after unsharing the path to its root.
    fn with_root(&mut self, volume: u32, change: impl FnOnce(&mut Self, u64) -> Step<u64>) -> Step<()> {
        // The path may be shared with a held metadata snapshot. Copying it first counts that reference to the mappings before
        // they change.
        let old = root(self, self.top.mappings, volume)?;
        self.top.mappings = VOLUMES.insert(self, self.top.mappings, volume.into(), &old.to_le_bytes())?;
        let new = change(self, old)?;
        self.top.mappings = VOLUMES.insert(self, self.top.mappings, volume.into(), &new.to_le_bytes())?;
        Ok(())
    }

    /// Maps a block to a free data block, replacing any old mapping. Returns false if the volume no longer exists.
    pub fn map(&mut self, volume: u32, block: u64, data: u64) -> Step<bool> {
        let Some(mut details) = details(self, self.top.details, volume)? else { return Ok(false) };
        let time = self.top.time;
        data::take(self, data)?;
        let mut old = None;
        self.with_root(volume, |change, root| {
            old = MAPPING.find(change, root, block)?.map(|value| unpack(u64_at(value, 0)).0);
            MAPPING.insert(change, root, block, &pack(data, time))
        })?;
        match old {
            Some(old) => data::release(self, old)?,
            None => {
                details.mapped = details.mapped.saturating_add(1);
                self.set_details(volume, &details)?;
            }
        }
        Ok(true)
    }

    /// Removes a batch of mappings in a range. Returns where to continue, or `None` if the range is done.
    pub fn unmap(&mut self, volume: u32, range: Range<u64>) -> Step<Option<u64>> {
        let Some(mut details) = details(self, self.top.details, volume)? else { return Ok(None) };
        let (mut next, mut removed) = (range.start, 0);
        let first = root(self, self.top.mappings, volume)?;
        if MAPPING.next(self, first, range.clone())?.is_none() {
            return Ok(None);
        }
        self.with_root(volume, |change, mut root| {
            while removed < REMOVED_MAX {
                let found = MAPPING.next(change, root, next..range.end)?;
                let Some((block, data)) = found.map(|(block, value)| (block, unpack(u64_at(value, 0)).0))
                else {
                    next = range.end;
                    break;
                };
                root = MAPPING.remove(change, root, block)?;
                data::release(change, data)?;
                (next, removed) = (block + 1, removed + 1);
            }
            Ok(root)
        })?;
        details.mapped = details.mapped.saturating_sub(removed as u64);
        self.set_details(volume, &details)?;
        Ok((next < range.end).then_some(next))
    }

    fn may_make(&mut self, volume: u32) -> Step<Result<(), Refused>> {
        if volume > TIME_MAX {
            return Ok(Err(Refused::Number(volume)));
        }
        let is_there = details(self, self.top.details, volume)?.is_some();
        Ok(if is_there { Err(Refused::Exists(volume)) } else { Ok(()) })
    }

    fn make_volume(&mut self, volume: u32, root: u64, mapped: u64) -> Step<()> {
        self.top.mappings = VOLUMES.insert(self, self.top.mappings, volume.into(), &root.to_le_bytes())?;
        let (transaction_id, created) = (self.top.transaction_id, self.top.time);
        self.set_details(volume, &Details { mapped, transaction_id, created, snapshotted: created })
    }

    /// Creates an empty volume.
    pub fn create_thin(&mut self, volume: u32) -> Step<Result<(), Refused>> {
        if let Err(refused) = self.may_make(volume)? {
            return Ok(Err(refused));
        }
        let root = MAPPING.make(self)?;
        self.make_volume(volume, root, 0).map(Ok)
    }

    /// Creates a snapshot of `origin`.
    pub fn create_snap(&mut self, volume: u32, origin: u32) -> Step<Result<(), Refused>> {
        if let Err(refused) = self.may_make(volume)? {
            return Ok(Err(refused));
        }
        let Some(mut details) = details(self, self.top.details, origin)? else {
            return Ok(Err(Refused::Unknown(origin)));
        };
        if self.top.time == TIME_MAX {
            return Ok(Err(Refused::Time));
        }
        self.top.time += 1;
        let root = root(self, self.top.mappings, origin)?;
        // Copy a shared path to the volume first, which adds its own reference to the root. Only then add the snapshot's
        // reference.
        self.top.mappings = VOLUMES.insert(self, self.top.mappings, origin.into(), &root.to_le_bytes())?;
        self.add(root)?;
        details.snapshotted = self.top.time;
        self.set_details(origin, &details)?;
        self.make_volume(volume, root, details.mapped).map(Ok)
    }

    /// Deletes a volume.
    pub fn delete(&mut self, volume: u32) -> Step<Result<(), Refused>> {
        if details(self, self.top.details, volume)?.is_none() {
            return Ok(Err(Refused::Unknown(volume)));
        }
        let root = root(self, self.top.mappings, volume)?;
        self.top.details = DETAILS.remove(self, self.top.details, volume.into())?;
        self.top.mappings = VOLUMES.remove(self, self.top.mappings, volume.into())?;
        MAPPING.release(self, root).map(Ok)
    }

    /// Advances the transaction ID, from which the VG can tell which messages the pool has processed.
    pub fn set_transaction_id(&mut self, expected: u64, new: u64) -> Result<(), Refused> {
        let found = self.top.transaction_id;
        if found != expected {
            return Err(Refused::Transaction { found, expected });
        }
        self.top.transaction_id = new;
        Ok(())
    }
}
