//! The state of a pool that all threads share, and the single-step operations on its metadata.

mod bases;
pub(crate) mod metadata_reserve;
pub(crate) mod partial_writes;
pub(crate) mod sharing;
mod status;
mod vacating;

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use base::Mono;
use base::invariant::{Checked, ensure};
use block::{IoError, IoErrorKind, RangeSet};

use self::bases::Bases;
use self::metadata_reserve::Purpose;
use self::partial_writes::Claims;
pub use self::status::{PoolStatus, ReadOnlyCause};
use crate::thin::allocator::Allocator;
use crate::thin::block_bytes::BlockBytes;
use crate::thin::block_manager::{BlockManager, DataChanges, MetadataError, MetadataResult, MetadataUpdate};
use crate::thin::data_space_map;
use crate::thin::discards::DiscardQueue;
use crate::thin::log::{LogState, LostWrites, Mutation};
use crate::thin::mapping::{BlockMapping, MappingView};
use crate::thin::step::{StepResult, WaitReason};
use crate::thin::zeroed::ZeroedBlocks;

/// The maximum number of freed block ranges. Beyond it, further changes must wait for a commit.
const FREED_MAX: usize = 64 << 10;
/// The maximum number of new mappings that are tracked individually. From there on, all of a changed volume's count as new.
const UNCOMMITTED_MAX: usize = 64 << 10;

/// Whether a block with one reference is certain to have no other user.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Sharing {
    Settled,
    /// The last commit, or a read in flight, may still use a reference that was dropped.
    Changed,
    /// The next commit settles that.
    SettleAtCommit,
}

/// What a transaction has changed for the volumes.
#[derive(Default)]
struct Transaction {
    /// The data blocks that it has freed. They may still have requests in flight, and an earlier commit may still use them.
    freed: RangeSet,
    /// The volumes whose mappings it has changed without the log.
    changed: HashSet<u32>,
    /// The volume blocks that it has mapped without the log.
    mapped: HashSet<(u32, u64)>,
    /// In a pool with partial blocks, the data blocks that have lost one of several references.
    unshared: RangeSet,
    /// In such a pool, it may also have dropped references to whole subtrees.
    has_deletion: bool,
    /// The data blocks that it has mapped at a second place.
    shared: RangeSet,
}

impl Transaction {
    fn add_unlogged(&mut self, volume: u32, block: u64) {
        self.changed.insert(volume);
        if self.mapped.len() < UNCOMMITTED_MAX {
            self.mapped.insert((volume, block));
        }
    }

    fn may_have_unshared(&self, data: u64) -> bool {
        self.has_deletion || self.unshared.contains(data)
    }

    /// Whether requests in flight may use references that it has dropped, or change blocks that it has shared.
    fn needs_drain(&self) -> bool {
        let has_shared = !self.shared.is_empty() && !Mutation::ShareWithoutDrain.is_active();

        !self.freed.is_empty() || !self.unshared.is_empty() || self.has_deletion || has_shared
    }

    fn may_have_mapped(&self, volume: u32, mut blocks: Range<u64>) -> bool {
        self.changed.contains(&volume)
            && (self.mapped.len() >= UNCOMMITTED_MAX
                || blocks.any(|block| self.mapped.contains(&(volume, block))))
    }
}

/// What commits do to the write log.
pub(crate) enum LogMode {
    /// The pool was opened without one. Its first commit invalidates any records.
    Absent,
    /// Commits keep the records valid.
    Replaying,
    /// Each commit ends an epoch.
    Open(Box<LogState>),
}

pub(crate) struct PoolState {
    pub blocks: BlockManager,
    pub log: LogMode,
    pub lost: LostWrites,
    pub zeroed: ZeroedBlocks,
    pub claims: Claims,
    pub bases: Bases,
    /// See [`sharing::ShareSource`].
    pub sharing_epoch: u8,
    /// The data blocks that are being filled and will then be mapped.
    reserved: HashSet<u64>,
    /// The volume blocks that are getting a new data block.
    provisioning: HashSet<(u32, u64)>,
    current: Transaction,
    /// The transaction whose commit is in progress, or has failed.
    committing: Transaction,
    pub discards: DiscardQueue,
    pub allocator: Allocator,
    /// The number of data blocks that were ever freed.
    freed_total: u64,
    sharing: Sharing,
    /// A commit is in progress.
    is_committing: bool,
    /// The phase in which new requests are counted.
    pub phase: usize,
    /// The number of commits that have succeeded.
    pub generation: u64,
    pub read_only: Option<ReadOnlyCause>,
    /// A flush of the metadata device also covers the data device.
    pub shares_flushes: bool,
    /// Writes fail immediately instead of waiting for space.
    pub error_if_no_space: bool,
    /// Requests wait for more metadata space instead of failing.
    pub expects_metadata_growth: bool,
    /// Writes wait for free data blocks instead of failing, whatever the timeout.
    pub expects_free_space: bool,
    /// The state of the out-of-space timer, if a write is waiting for space or has timed out.
    pub no_space_timer: Option<NoSpaceTimer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoSpaceTimer {
    /// The timer will start at the next tick.
    New,
    Since(Mono),
    Expired,
}

/// A volume block that is getting a new data block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PendingMapping {
    pub volume: u32,
    pub block: u64,
    /// The new data block.
    pub data: u64,
    /// The data block that holds the current contents, if any.
    pub old_block: Option<u64>,
    /// The new data block reads as zeroes already.
    pub is_zeroed: bool,
    /// Replay would have the metadata space for a record of it.
    pub may_be_logged: bool,
}

/// The writes of a commit. The data and `blocks` must be on stable storage before `superblock` is written.
pub(crate) struct CommitWrites {
    pub blocks: Vec<(u64, Arc<BlockBytes>)>,
    pub superblock: Box<BlockBytes>,
    /// The phase of the requests that started before this commit.
    pub old_phase: usize,
    /// Whether the commit waits for those requests.
    pub drains: bool,
    /// Whether the data device needs a flush of its own.
    pub flushes_data: bool,
}

impl PoolState {
    pub fn new(blocks: BlockManager) -> PoolState {
        let superblock = &blocks.superblock;
        let read_only = match superblock.ro_compat_flags {
            _ if superblock.needs_check => Some(ReadOnlyCause::NeedsCheck),
            0 => None,
            features => Some(ReadOnlyCause::Features(features)),
        };

        PoolState {
            bases: Bases::new(blocks.has_partial_blocks()),
            blocks,
            log: LogMode::Absent,
            lost: LostWrites::default(),
            zeroed: ZeroedBlocks::default(),
            claims: Claims::default(),
            sharing_epoch: 0,
            reserved: HashSet::new(),
            provisioning: HashSet::new(),
            current: Transaction::default(),
            committing: Transaction::default(),
            discards: DiscardQueue::default(),
            allocator: Allocator::default(),
            freed_total: 0,
            sharing: Sharing::Settled,
            is_committing: false,
            phase: 0,
            generation: 0,
            read_only,
            shares_flushes: false,
            error_if_no_space: false,
            expects_metadata_growth: false,
            expects_free_space: false,
            no_space_timer: None,
        }
    }

    /// Checks what holds between steps. Every commit does that, and builds with debug assertions do it before every step.
    pub fn check_invariants(&self) -> Checked {
        let has_pending_commit = self.blocks.is_changed() || self.read_only.is_some();

        ensure(
            !self.reserved.iter().any(|at| self.is_freed(*at)),
            "a freed block is not reused before the commit",
        )?;
        ensure(
            !self.reserved.iter().any(|at| self.discards.is_queued(*at) || self.discards.is_discarding(*at)),
            "a block that is being filled is not discarded",
        )?;
        ensure(
            !self.reserved.iter().any(|at| self.zeroed.holds(*at)),
            "a block that is being filled is not zeroed",
        )?;
        ensure(self.provisioning.len() <= self.reserved.len(), "a block that is being filled is reserved")?;
        ensure(!self.has_freed() || has_pending_commit, "a commit follows the release of a block")?;
        ensure(
            self.current.mapped.is_empty() || !self.current.changed.is_empty(),
            "a volume with a new mapping counts as changed",
        )
    }

    /// Whether a block's release is not on stable storage yet.
    pub fn is_freed(&self, at: u64) -> bool {
        self.current.freed.contains(at) || self.committing.freed.contains(at)
    }

    fn has_freed(&self) -> bool {
        !self.current.freed.is_empty() || !self.committing.freed.is_empty()
    }

    /// The log of a pool that has logged writes.
    pub fn log_mut(&mut self) -> &mut LogState {
        let LogMode::Open(log) = &mut self.log else { unreachable!("volumes are used only after replay") };
        log
    }

    /// See [`LogState::flush_end`].
    pub fn log_flush_end(&self) -> Option<crate::thin::log::Slot> {
        if let LogMode::Open(log) = &self.log { log.flush_end() } else { None }
    }

    /// Whether only the log has the mapping of one of these blocks.
    pub fn has_logged(&self, volume: u32, blocks: Range<u64>) -> bool {
        matches!(&self.log, LogMode::Open(log) if log.has_any(volume, blocks))
    }

    pub fn status(&self) -> PoolStatus {
        let superblock = &self.blocks.superblock;
        PoolStatus {
            transaction_id: superblock.transaction_id,
            data: self.blocks.vacated.deduct((superblock.data.used, superblock.data.blocks)),
            metadata: (self.blocks.used() + self.floor(Purpose::Ordinary), self.blocks.total()),
            read_only: self.read_only.clone(),
            is_full: self.no_space_timer.is_some(),
        }
    }

    /// Converts the result of a read-only step.
    pub fn read_step_result<T>(&self, step: MetadataResult<T>) -> StepResult<T> {
        step.map_err(|error| match error {
            MetadataError::Missing(blocks) => WaitReason::Missing(blocks),
            MetadataError::Full | MetadataError::Corrupt(_) => WaitReason::Failed(IoErrorKind::Medium),
        })
    }

    pub fn find(&self, volume: u32, block: u64) -> StepResult<Option<BlockMapping>> {
        let step = MappingView::new(&self.blocks, volume)
            .and_then(|view| view.map(|view| view.find(block)).transpose());
        self.read_step_result(step)?.ok_or(WaitReason::Failed(IoErrorKind::Gone))
    }

    /// With full metadata, each step finds out for itself whether it fits.
    fn check_writable(&self) -> StepResult<()> {
        match &self.read_only {
            None | Some(ReadOnlyCause::Full) => Ok(()),
            Some(cause) => Err(WaitReason::Failed(cause.error_kind())),
        }
    }

    /// Changes the metadata in one step.
    pub fn update_metadata<T>(
        &mut self,
        purpose: Purpose,
        step: impl FnOnce(&mut MetadataUpdate<'_>) -> MetadataResult<T>,
    ) -> StepResult<T> {
        self.check_writable()?;

        // A change would unsettle the reference counts again, and a write that waits for them might never proceed.
        if self.is_committing && self.sharing == Sharing::SettleAtCommit {
            return Err(WaitReason::Wakeup);
        }
        if self.current.freed.len() + self.current.unshared.len() + self.current.shared.len() > FREED_MAX {
            return Err(WaitReason::Commit);
        }

        let floor = self.floor(purpose);
        let mut update = self.blocks.begin_update();
        match step(&mut update) {
            Ok(_) if update.grows_beyond(floor) => self.refuse_as_full(),
            Ok(_) if update.should_follow_commit() => Err(WaitReason::Commit),
            Ok(value) => {
                let changes = update.finish();
                self.follow_step(purpose, changes);
                Ok(value)
            }
            Err(MetadataError::Missing(blocks)) => Err(WaitReason::Missing(blocks)),
            Err(MetadataError::Full) if self.blocks.pending_free_blocks() > 0 => Err(WaitReason::Commit),
            Err(MetadataError::Full) => self.refuse_as_full(),
            Err(MetadataError::Corrupt(corruption)) => {
                self.read_only = Some(ReadOnlyCause::Corrupt(corruption));
                Err(WaitReason::Failed(IoErrorKind::Medium))
            }
        }
    }

    fn follow_step(&mut self, purpose: Purpose, DataChanges { freed, unshared, mut bases }: DataChanges) {
        self.sharing = self.sharing.max(Sharing::Changed);
        for block in freed {
            self.current.freed.insert(block);
            self.blocks.vacated.forget(block);
            self.freed_total += 1;
        }

        // This includes the transactions during the commit that adds the tree.
        if self.blocks.superblock.partial_blocks.is_none() {
            return;
        }

        self.current.has_deletion |= purpose == Purpose::Deletion && self.blocks.is_changed();
        bases.retain(|change| !self.blocks.vacated.contains(change.data));
        for change in &bases {
            self.bases.apply(*change);
        }
        for block in &unshared {
            self.current.unshared.insert(*block);
        }

        // If the count is not in memory, the search reads it.
        let mut candidates = bases.iter().filter_map(|change| change.new).chain(unshared);
        if candidates.any(|base| self.is_unused_base(base) != Ok(false)) {
            self.bases.request_search();
        }
    }

    /// Whether a data block is in use, but only as the base of partial blocks.
    pub fn is_unused_base(&self, data: u64) -> StepResult<bool> {
        let partial_blocks = self.bases.count(data);
        let count = || data_space_map::count(&self.blocks, &self.blocks.superblock.data, data);

        Ok(partial_blocks > 0 && self.read_step_result(count())? <= partial_blocks)
    }

    /// Reserves a new data block for a volume block. Returns `None` if the volume block already has an unshared data block.
    pub fn reserve(
        &mut self,
        volume: u32,
        block: u64,
        prefers_zeroed: bool,
    ) -> StepResult<Option<PendingMapping>> {
        let old = match self.find(volume, block)? {
            Some(BlockMapping { is_shared: false, data }) if !self.lost.blocks.contains(&data) => {
                return Ok(None);
            }
            mapped => mapped.map(|mapped| mapped.data),
        };
        self.check_writable()?;
        if self.provisioning.contains(&(volume, block)) {
            return Err(WaitReason::Wakeup);
        }
        if old.is_some_and(|data| self.has_uncommitted_sharing(data)) {
            return Err(WaitReason::Commit);
        }
        if old.is_some_and(|data| self.claims.has_write(data)) && !Mutation::ReplaceClaimedBlock.is_active() {
            return Err(WaitReason::Wakeup);
        }

        let is_admitted = self.allocator.admits(volume, self.free_blocks());
        let found = if is_admitted { self.take_block(old, prefers_zeroed)? } else { None };
        let Some((data, is_zeroed)) = found else {
            if is_admitted && (self.discards.has_batch() || self.zeroed.is_refilling()) {
                return Err(WaitReason::Wakeup);
            }
            if is_admitted && self.has_freed() {
                return Err(WaitReason::Commit);
            }

            // A block that is being filled may free the one that it replaces.
            if self.allocator.has_reservation(volume) && !self.provisioning.is_empty() {
                return Err(WaitReason::Wakeup);
            }

            if let Some(data) = old
                && self.take_over(volume, block, data)?
            {
                return Ok(None);
            }

            if self.expects_free_space || self.blocks.vacated.is_pinned {
                return Err(WaitReason::Wakeup);
            }
            if self.cancel_evacuation() {
                return Ok(None);
            }
            if self.error_if_no_space {
                self.no_space_timer = Some(NoSpaceTimer::Expired);
            }

            if self.no_space_timer == Some(NoSpaceTimer::Expired) {
                return Err(WaitReason::Failed(IoErrorKind::NoSpace));
            }

            self.no_space_timer.get_or_insert(NoSpaceTimer::New);
            return Err(WaitReason::Wakeup);
        };

        self.no_space_timer = None;
        self.discards.cancel(data);
        self.reserved.insert(data);
        self.provisioning.insert((volume, block));

        let may_be_logged = self.has_space_for(Purpose::Write(volume), self.unpaid_records());
        Ok(Some(PendingMapping { volume, block, data, old_block: old, is_zeroed, may_be_logged }))
    }

    /// The number of records for which replay may need metadata blocks that are free now.
    ///
    /// Replay repeats only the logged changes. After any other, such as a discard, the blocks in use no longer show what it needs.
    fn unpaid_records(&self) -> u64 {
        let differs_from_replay = !self.current.changed.is_empty() || !self.committing.changed.is_empty();
        let logged = match &self.log {
            LogMode::Open(log) if differs_from_replay => log.uncommitted_mappings(),
            _ => 0,
        };

        self.provisioning.len() as u64 + logged
    }

    fn free_blocks(&self) -> u64 {
        let map = &self.blocks.superblock.data;
        let (used, total) = self.blocks.vacated.deduct((map.used, map.blocks));

        total.saturating_sub(used + self.reserved.len() as u64)
    }

    /// Finds a free block that has no other use, and is not in `except`. The copy of a block stays on its disk if possible, so that each
    /// node of a replica can make it.
    fn find_free_block(&mut self, copy_of: Option<u64>, except: &RangeSet) -> StepResult<Option<u64>> {
        let is_taken = |at: u64| {
            self.reserved.contains(&at)
                || self.current.freed.contains(at)
                || self.committing.freed.contains(at)
                || self.discards.is_discarding(at)
                || self.zeroed.holds(at)
                || self.claims.merges.contains(&at)
                || except.contains(at)
        };
        let beside = copy_of.map_or(Ok(None), |old| self.allocator.take_beside(old, &self.blocks, is_taken));
        let found = match beside {
            Ok(None) => self.allocator.take(&self.blocks, is_taken),
            found => found,
        };

        self.read_step_result(found)
    }

    /// Takes a free block, and says whether it is zeroed.
    fn take_block(&mut self, copy_of: Option<u64>, prefers_zeroed: bool) -> StepResult<Option<(u64, bool)>> {
        if prefers_zeroed
            && copy_of.is_none()
            && let Some(data) = self.zeroed.take()
        {
            return Ok(Some((data, true)));
        }

        let found = self.find_free_block(copy_of, &RangeSet::default())?;
        Ok(found.map(|data| (data, false)).or_else(|| Some((self.zeroed.take()?, true))))
    }

    /// Returns the free blocks that the caller must zero, if few zeroed ones are left.
    pub fn begin_zeroing(&mut self, chunk_bytes: u64) -> RangeSet {
        let mut blocks = RangeSet::default();

        // The next write reads the metadata that this search lacks.
        for _ in 0..self.zeroed.shortfall(chunk_bytes) {
            let Ok(Some(data)) = self.find_free_block(None, &blocks) else { break };
            self.discards.cancel(data);
            blocks.insert(data);
        }

        self.zeroed.begin_refill(&blocks);
        blocks
    }

    /// Makes a block writable in place if only its timestamp says that it is shared. Returns false if it is really shared.
    fn take_over(&mut self, volume: u32, block: u64, data: u64) -> StepResult<bool> {
        if !self.read_step_result(crate::thin::mapping::is_sole_owner(&self.blocks, volume, block, data))? {
            return Ok(false);
        }
        if self.is_committing {
            return Err(WaitReason::Wakeup);
        }
        if self.sharing != Sharing::Settled {
            self.sharing = Sharing::SettleAtCommit;
            return Err(WaitReason::Commit);
        }

        self.update_metadata(Purpose::Write(volume), |update| update.renew_timestamp(volume, block, data))?;
        self.sharing = Sharing::Settled;
        Ok(true)
    }

    /// The data blocks that are in use, although the metadata may have them or some of their subblocks as free.
    pub fn unsettled_blocks(&self) -> impl Iterator<Item = Range<u64>> {
        self.current
            .freed
            .iter()
            .chain(self.committing.freed.iter())
            .chain(self.reserved.iter().copied().chain(self.zeroed.blocks()).map(|at| at..at + 1))
            .chain(self.claims.data_blocks().map(|at| at..at + 1))
    }

    /// Maps a filled data block into its volume. Only a commit makes that durable.
    pub fn map(&mut self, pending: &PendingMapping) -> StepResult<()> {
        self.map_logged(pending)?;
        self.current.add_unlogged(pending.volume, pending.block);

        Ok(())
    }

    /// Maps a filled data block whose record is in the log. After a failure, the caller must release the block.
    pub fn map_logged(&mut self, pending: &PendingMapping) -> StepResult<()> {
        self.map_with(pending, |update| update.map(pending.volume, pending.block, pending.data))
    }

    /// `map` returns whether the volume exists.
    fn map_with(
        &mut self,
        pending: &PendingMapping,
        map: impl FnOnce(&mut MetadataUpdate<'_>) -> MetadataResult<bool>,
    ) -> StepResult<()> {
        let freed_before = self.freed_total;
        let volume_exists = self
            .update_metadata(Purpose::Write(pending.volume), map)
            .map_err(|reason| self.wait_for_growth(reason))?;
        if !volume_exists {
            return Err(WaitReason::Failed(IoErrorKind::Gone));
        }

        if self.freed_total == freed_before {
            self.allocator.consume(pending.volume);
        }

        self.release_reserved(pending);
        Ok(())
    }

    pub fn is_provisioning(&self, volume: u32, blocks: &Range<u64>) -> bool {
        self.provisioning.iter().any(|(owner, block)| *owner == volume && blocks.contains(block))
    }

    /// Removes a batch of a volume's mappings. Returns where to continue, or `None` if the range is done.
    pub fn unmap(&mut self, volume: u32, blocks: Range<u64>) -> StepResult<Option<u64>> {
        if self.is_provisioning(volume, &blocks) {
            // Wait until the block has been filled. Otherwise, the fill would map the block again after the unmap, with its old
            // contents.
            return Err(WaitReason::Wakeup);
        }
        if self.claims.has_writes(volume, &blocks) && !Mutation::UnmapClaimedBlock.is_active() {
            return Err(WaitReason::Wakeup);
        }

        let freed_before = self.freed_total;
        let unmapped_end = self
            .update_metadata(Purpose::Discard(volume), |update| update.unmap(volume, blocks.clone()))
            .map_err(|reason| self.wait_for_growth(reason))?;

        if let LogMode::Open(log) = &mut self.log {
            log.remove(volume, &(blocks.start..unmapped_end.unwrap_or(blocks.end)));
        }

        // A hole needs no commit, and hosts trim the same free space again and again.
        let Some(next) = unmapped_end else { return Ok(None) };

        self.allocator.give_back(volume, self.freed_total - freed_before);
        self.current.changed.insert(volume);
        Ok((next < blocks.end).then_some(next))
    }

    /// Releases the reservation of a block that was not mapped.
    pub fn release_reserved(&mut self, pending: &PendingMapping) {
        self.reserved.remove(&pending.data);
        self.provisioning.remove(&(pending.volume, pending.block));
    }

    /// Releases the block of a logged write that has failed. Its record may be valid, so zeroing must not rely on the volume's mappings.
    pub fn release_logged(&mut self, pending: &PendingMapping) {
        self.release_reserved(pending);
        self.current.changed.insert(pending.volume);
    }

    /// Abandons a data block that may still have writes in flight. The block stays reserved, so that it is never reused.
    pub fn abandon_reserved(&mut self, pending: &PendingMapping) {
        self.provisioning.remove(&(pending.volume, pending.block));
    }

    /// Whether all of a volume's mappings are committed or logged.
    pub fn is_clean(&self, volume: u32) -> bool {
        !self.current.changed.contains(&volume) && !self.committing.changed.contains(&volume)
    }

    /// Whether a flush of the data device, with the patches of [`Self::begin_patches`], is enough to make a volume's completed writes durable.
    pub fn can_flush_without_commit(&self, volume: u32) -> bool {
        self.is_clean(volume) && !matches!(&self.log, LogMode::Open(log) if log.needs_commit_to_flush(volume))
    }

    /// Whether none of these blocks has a mapping that both the last commit and the log lack.
    pub fn are_committed(&self, volume: u32, blocks: Range<u64>) -> bool {
        !self.current.may_have_mapped(volume, blocks.clone())
            && !self.committing.may_have_mapped(volume, blocks)
    }

    /// The generation from which on all changes and completed writes so far are on stable storage. A commit that is already in
    /// progress does not cover them.
    pub fn next_generation(&self) -> u64 {
        self.generation + 1 + u64::from(self.is_committing)
    }

    /// The generation from which on a volume's current mappings are on stable storage.
    pub fn generation_of_mappings(&self, volume: u32) -> u64 {
        if self.current.changed.contains(&volume) { self.next_generation() } else { self.generation + 1 }
    }

    /// Whether a periodic commit can be left out, because the log has all changes and no space is waiting to be freed.
    pub fn skip_commit(&mut self) -> bool {
        let is_logged = self.current.changed.is_empty() && !self.current.needs_drain();

        if let LogMode::Open(log) = &mut self.log { is_logged && log.skip_commit() } else { false }
    }

    /// Starts a commit. Returns `None` if there is nothing to commit.
    pub fn begin_commit(&mut self) -> StepResult<Option<CommitWrites>> {
        if self.is_committing {
            return Err(WaitReason::Wakeup);
        }

        if let Err(violation) = self.check_invariants() {
            self.read_only = Some(ReadOnlyCause::BrokenInvariant(violation));
        }

        let has_records = matches!(&self.log, LogMode::Open(log) if log.has_records());
        let has_work = self.blocks.is_changed() || self.sharing == Sharing::SettleAtCommit || has_records;
        match &self.read_only {
            // Everything is already on stable storage, or never will be.
            _ if !has_work => return Ok(None),
            None | Some(ReadOnlyCause::Full) => {}
            Some(cause) => return Err(WaitReason::Failed(cause.error_kind())),
        }

        let mut update = self.blocks.begin_update();
        match update.write_refcounts() {
            Ok(()) => drop(update.finish()),
            Err(MetadataError::Missing(blocks)) => return Err(WaitReason::Missing(blocks)),
            Err(MetadataError::Full) => {
                self.read_only = Some(ReadOnlyCause::Io(IoErrorKind::NoSpace.into()));
                return Err(WaitReason::Failed(IoErrorKind::NoSpace));
            }
            Err(MetadataError::Corrupt(corruption)) => {
                self.read_only = Some(ReadOnlyCause::Corrupt(corruption));
                return Err(WaitReason::Failed(IoErrorKind::Medium));
            }
        }

        self.is_committing = true;
        self.committing = std::mem::take(&mut self.current);

        let old_phase = self.phase;
        let drains = self.committing.needs_drain() || self.sharing == Sharing::SettleAtCommit;
        if drains {
            self.phase ^= 1;
        }

        match &mut self.log {
            LogMode::Absent => self.blocks.superblock.log_epoch = None,
            LogMode::Replaying => {}
            LogMode::Open(log) => self.blocks.superblock.log_epoch = Some(log.begin_commit()),
        }

        let superblock = self.blocks.superblock.encode();
        let blocks = self.blocks.begin_commit();
        Ok(Some(CommitWrites { blocks, superblock, old_phase, drains, flushes_data: !self.shares_flushes }))
    }

    /// Ends a commit. Pass `Ok` only after the commit is on stable storage and the blocks that it freed have no requests in
    /// flight. With `discards`, those blocks are queued to be discarded.
    pub fn end_commit(&mut self, result: Result<(), IoError>, discards: bool) {
        self.is_committing = false;
        match result {
            Ok(()) => {
                self.blocks.committed();
                if let LogMode::Open(log) = &mut self.log {
                    log.committed();
                }
                if self.sharing == Sharing::SettleAtCommit {
                    self.sharing = Sharing::Settled;
                }

                let Transaction { mut freed, .. } = std::mem::take(&mut self.committing);
                self.blocks.vacated.ranges().for_each(|range| freed.remove_range(range));
                if !freed.is_empty() {
                    self.allocator.forget_full_zones();
                }
                if discards {
                    self.discards.extend(&freed);
                }

                if self.read_only == Some(ReadOnlyCause::Full) && self.has_space_for(Purpose::Ordinary, 1) {
                    self.read_only = None;
                }

                self.generation += 1;
            }
            Err(error) => self.read_only = Some(ReadOnlyCause::Io(error)),
        }
    }

    /// Grows the pool to these device sizes, in blocks. Returns whether new space may be available.
    pub fn grow(&mut self, data: u64, metadata: u64) -> StepResult<bool> {
        let grows_metadata = metadata > self.blocks.total();
        if data <= self.blocks.superblock.data.blocks && !grows_metadata {
            return Ok(false);
        }

        if grows_metadata {
            self.blocks.grow(metadata);
            if self.read_only == Some(ReadOnlyCause::Full) {
                self.read_only = None;
            }
        }

        if data > self.blocks.superblock.data.blocks {
            self.update_metadata(Purpose::Recovery, |update| data_space_map::grow(update, data))?;
        }

        self.no_space_timer = None;
        Ok(true)
    }
}
