//! The thin volumes of a pool, and their block mappings.
//!
//! A block counts as shared if its volume was the origin or the result of a snapshot operation after the block was mapped. To detect
//! that, the pool compares the timestamps of the mapping and of the volume. Both come from a logical clock that each snapshot
//! increments.

use std::ops::Range;

use crate::thin::block_bytes::{u32_at, u64_at};
use crate::thin::block_manager::{
    BlockManager, BlockSource, MetadataResult, MetadataUpdate, corruption_error,
};
use crate::thin::btree::{BtreeKind, DETAILS_TREE, DataReferences, ValueReferences};
use crate::thin::data_space_map;
use crate::thin::layout::TIME_MAX;
use crate::thin::partial::{self, PartialBlock};

/// One volume's mappings, from a volume block to its data block and timestamp.
pub(crate) const MAPPING_TREE: BtreeKind = BtreeKind {
    value_bytes: 8,
    references: ValueReferences::Data(&DataReferences {
        add: |update, value| data_space_map::add_reference(update, unpack(value).0),
        release: |update, value| update.release_data(unpack(value).0),
        check_loaded: |update, value| partial::check_loaded(update, unpack(value).0),
    }),
};

/// Maps each volume's device ID to the root of its mapping tree.
pub(crate) const VOLUMES_TREE: BtreeKind =
    BtreeKind { value_bytes: 8, references: ValueReferences::Trees(&MAPPING_TREE) };

/// The maximum number of mappings that one step removes.
const REMOVED_MAX: usize = 256;
/// The timestamp that marks a mapping as shared without a snapshot.
const SHARED_TIME: u32 = 0;

/// A volume's record in the details tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceDetails {
    /// The number of mapped blocks.
    pub mapped: u64,
    /// The pool's transaction ID when the volume was created.
    pub transaction_id: u64,
    /// The creation time, on the pool's clock.
    pub created: u32,
    /// The last time at which the volume took part in a snapshot.
    pub snapshotted_time: u32,
}

/// The mapping of one block of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockMapping {
    pub data: u64,
    /// Another volume may map the same data block, or that block is vacated.
    pub is_shared: bool,
}

/// Why a message was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageRefusal {
    /// The device ID is already in use.
    #[error("thin device {0} already exists in the pool")]
    Exists(u32),
    /// No volume has this device ID.
    #[error("thin device {0} does not exist in the pool")]
    Unknown(u32),
    /// The device ID is out of range.
    #[error("thin device ID {0} exceeds the maximum of {TIME_MAX}")]
    IdOutOfRange(u32),
    /// Another writer has changed the transaction ID.
    #[error("the pool's transaction ID is {actual}, expected {expected}")]
    Transaction {
        /// The actual ID.
        actual: u64,
        /// The expected ID.
        expected: u64,
    },
    /// The pool's logical clock has reached its limit, because too many snapshots were taken.
    #[error("the pool's timestamp has reached its limit after {TIME_MAX} snapshots")]
    TimestampExhausted,
}

pub(crate) fn unpack(value: u64) -> (u64, u32) {
    // The cast is safe, because only 24 bits remain.
    (value >> 24, (value & u64::from(TIME_MAX)) as u32)
}

fn pack(data: u64, time: u32) -> [u8; 8] {
    (data << 24 | u64::from(time)).to_le_bytes()
}

impl DeviceDetails {
    fn decode(bytes: &[u8]) -> DeviceDetails {
        DeviceDetails {
            mapped: u64_at(bytes, 0),
            transaction_id: u64_at(bytes, 8),
            created: u32_at(bytes, 16),
            snapshotted_time: u32_at(bytes, 20),
        }
    }

    fn encode(&self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.mapped.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.transaction_id.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.created.to_le_bytes());
        bytes[20..].copy_from_slice(&self.snapshotted_time.to_le_bytes());
        bytes
    }
}

/// Looks up a volume's details.
pub(crate) fn details(
    view: &impl BlockSource,
    root: u64,
    volume: u32,
) -> MetadataResult<Option<DeviceDetails>> {
    Ok(DETAILS_TREE.find(view, root, volume.into())?.map(DeviceDetails::decode))
}

/// Returns the first volume whose device ID is at least `from`.
pub(crate) fn next_volume(blocks: &BlockManager, from: u32) -> MetadataResult<Option<(u32, DeviceDetails)>> {
    let found = DETAILS_TREE.next(blocks, blocks.superblock.details, from.into()..u64::from(TIME_MAX) + 1)?;
    Ok(found.map(|(volume, details)| (volume as u32, DeviceDetails::decode(details))))
}

fn root(view: &impl BlockSource, volumes: u64, volume: u32) -> MetadataResult<u64> {
    match VOLUMES_TREE.find(view, volumes, volume.into())? {
        Some(root) => Ok(u64_at(root, 0)),
        None => corruption_error(volumes, "a thin device has no mapping tree"),
    }
}

/// Whether no other volume maps the data block that a volume has at `block`, and that block may be written.
pub(crate) fn is_sole_owner(
    blocks: &BlockManager,
    volume: u32,
    block: u64,
    data: u64,
) -> MetadataResult<bool> {
    let path = MAPPING_TREE.path(blocks, root(blocks, blocks.superblock.mappings, volume)?, block)?;

    Ok(!blocks.vacated.contains(data)
        && path.nodes.iter().all(|(node, _)| blocks.has_one_reference(*node))
        && data_space_map::count(blocks, &blocks.superblock.data, data)? == 1)
}

/// Whether a volume exists, and would take a mapping with [`SHARED_TIME`] as shared.
pub(crate) fn can_share(blocks: &BlockManager, volume: u32) -> MetadataResult<bool> {
    let details = details(blocks, blocks.superblock.details, volume)?;

    Ok(details.is_some_and(|details| details.snapshotted_time > SHARED_TIME))
}

/// A read-only view of one volume's mappings.
#[derive(Clone, Copy)]
pub(crate) struct MappingView<'a> {
    blocks: &'a BlockManager,
    root: u64,
    snapshotted_time: u32,
}

impl<'a> MappingView<'a> {
    /// Returns `None` if the volume does not exist.
    pub fn new(blocks: &'a BlockManager, volume: u32) -> MetadataResult<Option<MappingView<'a>>> {
        let Some(DeviceDetails { snapshotted_time, .. }) =
            details(blocks, blocks.superblock.details, volume)?
        else {
            return Ok(None);
        };
        Ok(Some(MappingView {
            blocks,
            root: root(blocks, blocks.superblock.mappings, volume)?,
            snapshotted_time,
        }))
    }

    /// Returns the root of the volume's mapping tree.
    pub fn root(&self) -> u64 {
        self.root
    }

    fn mapped(&self, value: &[u8]) -> MetadataResult<BlockMapping> {
        let (data, time) = unpack(u64_at(value, 0));
        if data >= self.blocks.superblock.data.blocks {
            return corruption_error(self.root, "a mapped data block is out of range");
        }

        Ok(BlockMapping {
            data,
            is_shared: self.snapshotted_time > time || self.blocks.vacated.contains(data),
        })
    }

    /// Looks up a block's mapping.
    pub fn find(&self, block: u64) -> MetadataResult<Option<BlockMapping>> {
        MAPPING_TREE.find(self.blocks, self.root, block)?.map(|value| self.mapped(value)).transpose()
    }

    /// Returns the first mapped block in the range.
    pub fn next(&self, range: Range<u64>) -> MetadataResult<Option<(u64, BlockMapping)>> {
        let found = MAPPING_TREE.next(self.blocks, self.root, range)?;
        found.map(|(block, value)| Ok((block, self.mapped(value)?))).transpose()
    }
}

impl MetadataUpdate<'_> {
    fn set_details(&mut self, volume: u32, details: &DeviceDetails) -> MetadataResult<()> {
        self.superblock.details =
            DETAILS_TREE.insert(self, self.superblock.details, volume.into(), &details.encode())?;
        Ok(())
    }

    /// Applies `edit_tree` to a volume's mapping tree. Before the edit, unshares the path through `VOLUMES_TREE` to the mapping tree's
    /// root.
    fn with_root(
        &mut self,
        volume: u32,
        edit_tree: impl FnOnce(&mut Self, u64) -> MetadataResult<u64>,
    ) -> MetadataResult<()> {
        // A held metadata snapshot may share the nodes that lead to the volume's root. Copy those nodes first, so that the root's
        // reference count includes the metadata snapshot before any mapping changes.
        let old = root(self, self.superblock.mappings, volume)?;
        if self.superblock.held_root != 0 {
            self.superblock.mappings =
                VOLUMES_TREE.insert(self, self.superblock.mappings, volume.into(), &old.to_le_bytes())?;
        }

        let new = edit_tree(self, old)?;
        if new != old {
            self.superblock.mappings =
                VOLUMES_TREE.insert(self, self.superblock.mappings, volume.into(), &new.to_le_bytes())?;
        }
        Ok(())
    }

    /// Maps a block to a free data block, replacing any old mapping. Returns false if the volume no longer exists.
    pub fn map(&mut self, volume: u32, block: u64, data: u64) -> MetadataResult<bool> {
        let volume_exists = self.insert_mapping(volume, block, data)?;
        if volume_exists {
            data_space_map::allocate_block(self, data)?;
        }

        Ok(volume_exists)
    }

    /// Like [`Self::map`], for a data block of which only a part has been written.
    pub fn map_partial(
        &mut self,
        volume: u32,
        block: u64,
        data: u64,
        partial: PartialBlock,
    ) -> MetadataResult<bool> {
        let partial = self.unless_complete(partial);
        let volume_exists =
            self.replace_mapping(volume, block, data, partial.and_then(|partial| partial.base))?;
        if volume_exists {
            data_space_map::allocate_block(self, data)?;
            self.store_partial(data, None, partial)?;
        }

        Ok(volume_exists)
    }

    /// Like [`Self::map`], but the caller counts the new reference.
    pub fn insert_mapping(&mut self, volume: u32, block: u64, data: u64) -> MetadataResult<bool> {
        self.replace_mapping(volume, block, data, None)
    }

    /// Also adds a reference to `base`. That is usually the old data block, whose count then stays as it is.
    fn replace_mapping(
        &mut self,
        volume: u32,
        block: u64,
        data: u64,
        base: Option<u64>,
    ) -> MetadataResult<bool> {
        let Some(mut details) = details(self, self.superblock.details, volume)? else { return Ok(false) };
        let time = self.superblock.time;

        let mut old = None;
        self.with_root(volume, |update, root| {
            old = MAPPING_TREE.find(update, root, block)?.map(|value| unpack(u64_at(value, 0)).0);
            MAPPING_TREE.insert(update, root, block, &pack(data, time))
        })?;

        self.move_reference(old, base)?;
        if old.is_none() {
            details.mapped = details.mapped.saturating_add(1);
            self.set_details(volume, &details)?;
        }

        Ok(true)
    }

    /// Makes a mapping count as unshared.
    pub fn renew_timestamp(&mut self, volume: u32, block: u64, data: u64) -> MetadataResult<()> {
        self.set_timestamp(volume, block, data, self.superblock.time)
    }

    pub fn set_timestamp(&mut self, volume: u32, block: u64, data: u64, time: u32) -> MetadataResult<()> {
        let mapping = pack(data, time);

        self.with_root(volume, |update, root| MAPPING_TREE.insert(update, root, block, &mapping))
    }

    /// Gives the blocks from `destination` on the mappings that those from `source` on have. Both volumes must pass [`can_share`].
    pub fn share(
        &mut self,
        (source, first_source): (u32, u64),
        (volume, first): (u32, u64),
        mappings: &[Option<BlockMapping>],
    ) -> MetadataResult<()> {
        for (index, mapping) in (0..).zip(mappings) {
            let block = first + index;
            let Some(BlockMapping { data, is_shared }) = *mapping else {
                self.unmap(volume, block..block + 1)?;
                continue;
            };

            // A vacated block counts as shared only until its evacuation is cancelled.
            if !is_shared || self.is_vacated(data) {
                self.set_timestamp(source, first_source + index, data, SHARED_TIME)?;
            }

            data_space_map::add_reference(self, data)?;
            self.insert_mapping(volume, block, data)?;
            self.set_timestamp(volume, block, data, SHARED_TIME)?;
        }

        Ok(())
    }

    /// Lets the volumes that are created from now on share blocks.
    pub fn pass_shared_time(&mut self) {
        self.superblock.time = self.superblock.time.max(SHARED_TIME + 1);
    }

    /// Removes a batch of mappings in a range. Returns the block before which it is done, or `None` if it had no mappings.
    pub fn unmap(&mut self, volume: u32, range: Range<u64>) -> MetadataResult<Option<u64>> {
        let Some(mut details) = details(self, self.superblock.details, volume)? else { return Ok(None) };
        let mut next = range.start;
        let mut removed = 0;
        let first = root(self, self.superblock.mappings, volume)?;
        if MAPPING_TREE.next(self, first, range.clone())?.is_none() {
            return Ok(None);
        }

        self.with_root(volume, |update, mut root| {
            while removed < REMOVED_MAX {
                let found = MAPPING_TREE.next(update, root, next..range.end)?;
                let Some((block, data)) = found.map(|(block, value)| (block, unpack(u64_at(value, 0)).0))
                else {
                    next = range.end;
                    break;
                };

                root = MAPPING_TREE.remove(update, root, block)?;
                update.release_data(data)?;
                next = block + 1;
                removed += 1;

                // Each partial block may change another leaf, which only a commit gives back.
                if update.is_low_on_blocks() {
                    break;
                }
            }
            Ok(root)
        })?;

        details.mapped = details.mapped.saturating_sub(removed as u64);
        self.set_details(volume, &details)?;
        Ok(Some(next))
    }

    fn check_new_device_id(&mut self, volume: u32) -> MetadataResult<Result<(), MessageRefusal>> {
        if volume > TIME_MAX {
            return Ok(Err(MessageRefusal::IdOutOfRange(volume)));
        }

        let exists = details(self, self.superblock.details, volume)?.is_some();
        Ok(if exists { Err(MessageRefusal::Exists(volume)) } else { Ok(()) })
    }

    fn insert_thin_device(&mut self, volume: u32, root: u64, mapped: u64) -> MetadataResult<()> {
        self.superblock.mappings =
            VOLUMES_TREE.insert(self, self.superblock.mappings, volume.into(), &root.to_le_bytes())?;

        let transaction_id = self.superblock.transaction_id;
        let created = self.superblock.time;
        self.set_details(
            volume,
            &DeviceDetails { mapped, transaction_id, created, snapshotted_time: created },
        )
    }

    /// Creates an empty volume.
    pub fn create_thin(&mut self, volume: u32) -> MetadataResult<Result<(), MessageRefusal>> {
        if let Err(refused) = self.check_new_device_id(volume)? {
            return Ok(Err(refused));
        }

        let root = MAPPING_TREE.create(self)?;
        self.insert_thin_device(volume, root, 0).map(Ok)
    }

    /// Creates a snapshot of `origin`.
    pub fn create_snap(&mut self, volume: u32, origin: u32) -> MetadataResult<Result<(), MessageRefusal>> {
        if let Err(refused) = self.check_new_device_id(volume)? {
            return Ok(Err(refused));
        }
        let Some(mut details) = details(self, self.superblock.details, origin)? else {
            return Ok(Err(MessageRefusal::Unknown(origin)));
        };
        if self.superblock.time == TIME_MAX {
            return Ok(Err(MessageRefusal::TimestampExhausted));
        }

        self.superblock.time += 1;
        let root = root(self, self.superblock.mappings, origin)?;

        // First unshare the path to the origin's root, because copying the path adds a reference to that root. Only then add the
        // new snapshot's reference.
        self.superblock.mappings =
            VOLUMES_TREE.insert(self, self.superblock.mappings, origin.into(), &root.to_le_bytes())?;
        self.add_reference(root)?;
        details.snapshotted_time = self.superblock.time;
        self.set_details(origin, &details)?;

        self.insert_thin_device(volume, root, details.mapped).map(Ok)
    }

    pub fn delete(&mut self, volume: u32) -> MetadataResult<Result<(), MessageRefusal>> {
        if details(self, self.superblock.details, volume)?.is_none() {
            return Ok(Err(MessageRefusal::Unknown(volume)));
        }

        let root = root(self, self.superblock.mappings, volume)?;
        self.superblock.details = DETAILS_TREE.remove(self, self.superblock.details, volume.into())?;
        self.superblock.mappings = VOLUMES_TREE.remove(self, self.superblock.mappings, volume.into())?;

        MAPPING_TREE.release(self, root).map(Ok)
    }

    /// Deletes a volume if it exists, but turns its large subtrees into volumes with IDs from `first_spare_id` on. Returns their IDs.
    pub fn split_and_delete(&mut self, volume: u32, first_spare_id: u32) -> MetadataResult<Vec<u32>> {
        let mut parts = Vec::new();
        if details(self, self.superblock.details, volume)?.is_none() {
            return Ok(parts);
        }

        let mut subtrees =
            MAPPING_TREE.exclusive_subtrees(self, root(self, self.superblock.mappings, volume)?)?;

        for id in first_spare_id..=TIME_MAX {
            if self.check_new_device_id(id)?.is_ok() {
                let Some(subtree) = subtrees.pop() else { break };
                self.add_reference(subtree)?;
                self.insert_thin_device(id, subtree, 0)?;
                parts.push(id);
            }
        }

        self.delete(volume).map(|_| parts)
    }

    /// Advances the transaction ID, from which the VG can tell which messages the pool has processed.
    pub fn set_transaction_id(&mut self, expected: u64, new: u64) -> Result<(), MessageRefusal> {
        let actual = self.superblock.transaction_id;
        if actual != expected {
            return Err(MessageRefusal::Transaction { actual, expected });
        }

        self.superblock.transaction_id = new;
        Ok(())
    }
}
