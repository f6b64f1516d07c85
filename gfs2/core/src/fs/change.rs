//! One atomic update of the file system. It is applied as a whole or discarded, and until then only the operation that builds it
//! can see it.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use gfs2_formats::ondisk::{Dinode, DinodeFlags, HEADER_BYTES, MetaType, Owner, StatfsChange};

use crate::fs::accounting::QuotaMode;
use crate::fs::block_cache::BlockClass;
use crate::fs::error::{OpError, OpResult, UserError};
use crate::fs::glock::{Glock, GlockMode, IntMap};
use crate::fs::mount::FileSystem;
use crate::fs::timestamp::Timestamp;
use crate::fs::view::{BlockView, SharedModeView, owner};

/// How much an owner with a quota limit can allocate on one node before the node must update the shared quota file.
const UNMERGED_QUOTA_BYTES_MAX: u64 = 16 << 20;
/// The maximum number of entries in [`FileSystem::zeroed`].
const ZEROED_MAX: usize = 4096;

/// The source of data that is written to the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteSource {
    /// This range of the caller's buffer.
    CallerBuffer(Range<usize>),
    /// This many zero bytes.
    Zeroes(u64),
    /// Bytes that the operation produced itself.
    Bytes(Vec<u8>),
    /// No data: this many bytes are discarded on the device.
    Discard(u64),
}

/// A write of file data to the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataWrite {
    /// The byte offset on the disk.
    pub at: u64,
    /// The data to write.
    pub source: WriteSource,
}

/// The blocks, counts and data writes of one operation, kept private until the operation succeeds.
#[derive(Debug)]
pub struct FsChange<'a> {
    pub(crate) fs: &'a mut FileSystem,
    /// The time of the operation.
    pub now: Timestamp,
    /// The caller is exempt from quota limits.
    pub is_privileged: bool,
    modified: IntMap<u64, (Arc<[u8]>, BlockClass, Glock)>,
    /// The glocks that protect the modified blocks.
    glocks: Vec<Glock>,
    pub(crate) freed: BTreeSet<u64>,
    pub(crate) statfs_change: StatfsChange,
    pub(crate) quotas: BTreeMap<Owner, i64>,
    data_writes: Vec<DataWrite>,
    /// A new entry for [`FileSystem::zeroed`].
    pub(crate) zeroed: Option<(u64, u64)>,
}

impl BlockView for FsChange<'_> {
    fn file_system(&self) -> &FileSystem {
        self.fs
    }

    fn owned(&self, owner: Glock, at: u64, wanted: GlockMode) -> OpResult<&Arc<[u8]>> {
        self.fs.require(owner, GlockMode::Shared, wanted)?;
        match self.modified.get(&at) {
            Some((block, ..)) => Ok(block),
            None => self.fs.cache.block(owner, at),
        }
    }

    fn requested_mode(&self) -> GlockMode {
        GlockMode::Exclusive
    }
}

impl<'a> FsChange<'a> {
    pub(crate) fn new(fs: &'a mut FileSystem, now: Timestamp) -> Self {
        FsChange {
            fs,
            now,
            is_privileged: false,
            modified: IntMap::default(),
            glocks: Vec::new(),
            freed: BTreeSet::new(),
            statfs_change: StatfsChange::default(),
            quotas: BTreeMap::new(),
            data_writes: Vec::new(),
            zeroed: None,
        }
    }

    /// Applies the change if the journal has space for it. Returns the data writes to perform.
    pub(crate) fn finish(self) -> OpResult<Vec<DataWrite>> {
        let FsChange { fs, modified, glocks, freed, statfs_change, quotas, data_writes, zeroed, .. } = self;
        let (mut metadata, mut data_blocks) = fs.pending_blocks();

        for (at, (_, class, _)) in &modified {
            if !fs.cache.pending.contains_key(at) {
                *(if *class == BlockClass::Metadata { &mut metadata } else { &mut data_blocks }) += 1;
            }
        }

        let revokes = fs.cache.revokes.len() + freed.len();

        // In the worst case, each changed quota is in a separate block.
        if !fs.accounting.has_quota_change_slots(&quotas) {
            return Err(OpError::Quotas);
        }
        if !fs.has_journal_space(metadata + quotas.len(), data_blocks, revokes) {
            return Err(OpError::Commit);
        }

        fs.accounting.add_changes(statfs_change, quotas);
        if zeroed.is_some() && fs.zeroed.len() >= ZEROED_MAX {
            fs.zeroed.clear();
        }

        fs.zeroed.extend(zeroed);
        let commit = fs.log.next();

        for at in freed {
            fs.cache.free(at, commit);
            fs.groups.add_pending_free(at);
        }

        for (at, (bytes, class, owner)) in modified {
            if owner == Glock::Group(at) {
                fs.groups.update_free_count(at, &bytes);
            }
            fs.cache.insert_dirty(owner, at, bytes, class);
        }

        // Do not use the next transaction's number: if nothing has changed, that commit may never happen.
        let newest = fs.newest();
        for owner in glocks {
            fs.dirty(owner, newest);
        }

        Ok(data_writes)
    }

    /// Whether the change has reached its recommended size. If so, an operation that can be split should continue in a new change.
    pub(crate) fn is_large(&self) -> bool {
        self.modified.len() > self.fs.log.len() / 8
    }

    /// Whether the change allocates or frees blocks.
    pub fn changes_allocation(&self) -> bool {
        self.statfs_change.free != 0 || !self.freed.is_empty()
    }

    pub(crate) fn has_modified(&self, at: u64) -> bool {
        self.modified.contains_key(&at)
    }

    /// Declares that something protected by glock `owner` is about to change, which requires the glock in exclusive mode.
    pub fn require_exclusive(&mut self, owner: Glock) -> OpResult<()> {
        if self.fs.options.is_shared && !self.glocks.contains(&owner) {
            self.fs.require(owner, GlockMode::Exclusive, GlockMode::Exclusive)?;
            self.glocks.push(owner);
        }
        Ok(())
    }

    fn edit_owned(&mut self, owner: Glock, at: u64, class: BlockClass) -> OpResult<&mut [u8]> {
        self.require_exclusive(owner)?;
        let modified = match self.modified.entry(at) {
            Entry::Occupied(modified) => modified.into_mut(),
            Entry::Vacant(vacant) => vacant.insert((self.fs.cache.copy(owner, at)?, class, owner)),
        };

        Ok(Arc::make_mut(&mut modified.0))
    }

    /// Returns a block of an inode for modification.
    pub(crate) fn edit(&mut self, inode: u64, at: u64, class: BlockClass) -> OpResult<&mut [u8]> {
        self.edit_owned(Glock::Inode(inode), at, class)
    }

    /// Returns a metadata block for modification.
    pub(crate) fn edit_metadata(&mut self, owner_addr: u64, at: u64, kind: MetaType) -> OpResult<&mut [u8]> {
        self.metadata(owner_addr, at, kind)?;
        self.edit_owned(owner(owner_addr, kind), at, BlockClass::Metadata)
    }

    /// Initializes a metadata block at a newly allocated address.
    pub(crate) fn init_metadata(&mut self, owner_addr: u64, at: u64, kind: MetaType) -> OpResult<&mut [u8]> {
        let block = std::iter::repeat_n(0, self.geometry().block_bytes).collect();
        self.modified.insert(at, (block, BlockClass::Metadata, owner(owner_addr, kind)));

        let block = self.edit_owned(owner(owner_addr, kind), at, BlockClass::Metadata)?;
        kind.write_header(block);
        Ok(block)
    }

    /// Adds a new block of an inode with the given content.
    pub(crate) fn add_block_with(
        &mut self,
        inode: u64,
        at: u64,
        block: Vec<u8>,
        class: BlockClass,
    ) -> OpResult<()> {
        self.modified.insert(at, (block.into(), class, Glock::Inode(inode)));
        self.require_exclusive(Glock::Inode(inode))
    }

    /// Writes an inode's fields into its block.
    pub(crate) fn write_inode(&mut self, inode: &Dinode) -> OpResult<()> {
        inode.write(self.edit(inode.inum.addr, inode.inum.addr, BlockClass::Metadata)?);
        Ok(())
    }

    pub(crate) fn queue_write(&mut self, at: u64, source: WriteSource) {
        let is_empty = match &source {
            WriteSource::CallerBuffer(range) => range.is_empty(),
            WriteSource::Zeroes(len) | WriteSource::Discard(len) => *len == 0,
            WriteSource::Bytes(bytes) => bytes.is_empty(),
        };
        if !is_empty {
            self.data_writes.push(DataWrite { at, source });
        }
    }

    pub(crate) fn free_inode_block(&mut self, inode: &mut Dinode, at: u64) -> OpResult<()> {
        self.require_exclusive(Glock::Inode(inode.inum.addr))?;
        self.free(at)?;
        self.modified.remove(&at);
        inode.blocks = inode.blocks.saturating_sub(1);

        self.charge(inode, -1)
    }

    /// Charges blocks to the quotas of the inode's user and group. A negative number refunds them.
    pub(crate) fn charge(&mut self, inode: &Dinode, blocks: i64) -> OpResult<()> {
        let mode = self.fs.options.quotas;
        if inode.has(DinodeFlags::SYSTEM) || mode == QuotaMode::Off {
            return Ok(());
        }

        for owner in [Owner::User(inode.uid), Owner::Group(inode.gid)] {
            self.charge_owner(owner, blocks)?;
        }
        Ok(())
    }

    pub(crate) fn charge_owner(&mut self, owner: Owner, blocks: i64) -> OpResult<()> {
        let is_exempt = self.is_privileged
            || self.fs.accounting.is_quota_file_overdue && self.fs.accounting.unlimited.contains(&owner);
        if blocks > 0 && self.fs.options.quotas == QuotaMode::On && !is_exempt {
            let quota = crate::fs::quota_record::of(&SharedModeView(self), owner)?;
            self.fs.accounting.record_limit(owner, quota.limit);

            let pending = self.quotas.get(&owner).copied().unwrap_or(0);
            let value = quota.value.saturating_add(pending).saturating_add(blocks);
            let exceeds = |level: u64| level > 0 && value > level.min(i64::MAX as u64) as i64;
            if exceeds(quota.limit) || exceeds(quota.warn) {
                self.fs.quota_excess = Some((owner, exceeds(quota.limit)));
            }

            if exceeds(quota.limit) {
                return Err(UserError::Quota.into());
            }

            // Other nodes must see the usage before the limit is exceeded, so the amount that may stay unmerged shrinks as the
            // usage approaches the limit.
            let unmerged = self.fs.accounting.quota(owner);
            if quota.limit > 0 && self.fs.options.is_shared && unmerged > 0 {
                let left = quota.limit.saturating_sub(value.max(0) as u64);
                let share = left / (2 * self.fs.system.journals.len() as u64);
                if unmerged as u64 > share.min(UNMERGED_QUOTA_BYTES_MAX / self.geometry().bytes()) {
                    return Err(OpError::Quotas);
                }
            }
        }

        let pending = self.quotas.entry(owner).or_default();
        *pending = pending.saturating_add(blocks);
        Ok(())
    }

    /// Returns the part of a block after its header for modification.
    pub(crate) fn edit_after_header(
        &mut self,
        owner_addr: u64,
        at: u64,
        kind: MetaType,
    ) -> OpResult<&mut [u8]> {
        Ok(&mut self.edit_metadata(owner_addr, at, kind)?[HEADER_BYTES..])
    }
}

impl FileSystem {
    /// Runs a modifying operation atomically. Also returns the data writes that the caller must now perform.
    pub fn change<T>(
        &mut self,
        now: Timestamp,
        operation: impl FnOnce(&mut FsChange<'_>) -> OpResult<T>,
    ) -> OpResult<(T, Vec<DataWrite>)> {
        if self.is_withdrawn {
            return Err(UserError::Withdrawn.into());
        }
        if self.options.is_read_only {
            return Err(UserError::ReadOnly.into());
        }
        if self.is_frozen {
            return Err(UserError::Frozen.into());
        }

        self.require(Glock::Freeze, GlockMode::Shared, GlockMode::Shared)?;
        let mut change = FsChange::new(self, now);
        let value = operation(&mut change)?;
        Ok((value, change.finish()?))
    }
}
