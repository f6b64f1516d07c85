//! The log's part of the state that all threads share: its free space, and the mappings that depend on it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use bytes::Bytes;

use super::Mutation;
use super::format::{Contents, Record, Slot};
use super::subblocks::SubblockLog;
use crate::thin::step::{StepResult, WaitReason};

/// An epoch ends once its replay would take as long as copying this much. Replay covers two epochs.
const EPOCH_REPLAY_BYTES_MAX: u64 = 32 << 20;

/// The number of periodic commits that a steady stream of records may skip in a row.
const SKIPPED_COMMITS_MAX: u32 = 7;

/// What replaying some records takes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplayCost {
    /// The data blocks that it maps.
    pub mappings: u64,
    /// The size of a copy that takes as long.
    pub bytes: u64,
}

impl std::ops::AddAssign for ReplayCost {
    fn add_assign(&mut self, other: ReplayCost) {
        self.mappings += other.mappings;
        self.bytes += other.bytes;
    }
}

/// A mapping that only the log has made durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LoggedMapping {
    pub data: u64,
    pub contents: Contents,
}

#[derive(Debug, Default)]
pub(crate) struct LogState {
    half_bytes: u64,
    /// The epoch of the open transaction, and what its records take in the log and in a replay.
    epoch: u64,
    used_bytes: u64,
    cost: ReplayCost,
    /// The periodic commits that it has skipped, and `used_bytes` at the last of them.
    skipped_commits: u32,
    bytes_at_skip: u64,
    /// It has had overwrites of logged data, which a commit makes cheaper.
    pub has_overwrites: bool,
    /// What the records map of the epoch whose commit is in progress.
    committing_mappings: u64,
    /// The open epoch's batches with writes that have not succeeded: by offset, the number of those writes.
    unsettled: BTreeMap<u64, usize>,
    /// The offsets of its batches with a write that has succeeded without FUA, and has not been flushed.
    volatile: BTreeSet<u64>,
    /// The open epoch's batches before this offset are on stable storage, and so are their whole blocks.
    durable_end: u64,
    /// The number of batches in flight, by half.
    batches_in_flight: [usize; 2],
    /// The logged mappings of the open transaction, and of the one whose commit is in progress or has failed.
    current: HashMap<(u32, u64), LoggedMapping>,
    committing: HashMap<(u32, u64), LoggedMapping>,
    pub subblocks: SubblockLog,
    /// By half, the volumes with logged data that has no second copy, not even in memory.
    single_copy_volumes: [BTreeSet<u32>; 2],
    /// The parts of the data device that logged overwrites are changing.
    overwrites: Vec<Range<u64>>,
}

/// The half of the log that an epoch uses.
pub(super) fn half_of(epoch: u64) -> usize {
    (epoch % 2) as usize
}

impl LogState {
    pub fn new(half_bytes: u64, epoch: u64) -> LogState {
        LogState { half_bytes, epoch, durable_end: half_of(epoch) as u64 * half_bytes, ..LogState::default() }
    }

    pub fn half_bytes(&self) -> u64 {
        self.half_bytes
    }

    /// Whether a commit would retire records.
    pub fn has_records(&self) -> bool {
        self.used_bytes > 0
    }

    /// Whether a periodic commit should wait for more records, because each commit rewrites every leaf that has changed.
    pub fn skip_commit(&mut self) -> bool {
        let is_growing = std::mem::replace(&mut self.bytes_at_skip, self.used_bytes) < self.used_bytes;
        self.skipped_commits = self.skipped_commits.saturating_add(is_growing.into());

        is_growing && !self.has_overwrites && self.skipped_commits <= SKIPPED_COMMITS_MAX
    }

    /// What a replay would map at most.
    pub fn uncommitted_mappings(&self) -> u64 {
        self.cost.mappings + self.committing_mappings
    }

    /// Whether a block whose record has this epoch may still be mapped.
    pub fn is_open(&self, epoch: u64) -> bool {
        epoch == self.epoch || Mutation::KeepRetiredRecord.is_active()
    }

    pub fn find(&self, volume: u32, block: u64) -> Option<LoggedMapping> {
        self.current.get(&(volume, block)).or_else(|| self.committing.get(&(volume, block))).copied()
    }

    pub fn has_any(&self, volume: u32, mut blocks: Range<u64>) -> bool {
        let is_empty = self.current.is_empty() && self.committing.is_empty();

        !is_empty && blocks.any(|block| self.find(volume, block).is_some())
    }

    /// See rule 10.
    pub fn needs_commit_to_flush(&self, volume: u32) -> bool {
        let has_any = self.single_copy_volumes.iter().any(|volumes| volumes.contains(&volume));

        has_any && !Mutation::FlushWholeBlockOnly.is_active()
    }

    /// Whether replay could need the patch of an overwrite.
    pub fn needs_patch(&self, record: &Record) -> bool {
        self.find(record.volume, record.block).is_some_and(|mapping| mapping.data == record.data)
            || Mutation::AppendUnmappedPatch.is_active()
    }

    pub fn insert(&mut self, record: &Record) {
        let mapping = LoggedMapping { data: record.data, contents: record.contents };

        self.current.insert((record.volume, record.block), mapping);
        if record.contents == Contents::Whole {
            self.single_copy_volumes[half_of(self.epoch)].insert(record.volume);
        }
    }

    /// Provides for the flush of a subblock that has neither a patch nor parity.
    pub fn retain_subblock(
        &mut self,
        volume: u32,
        block: u64,
        offset: u64,
        contents: impl FnOnce() -> Bytes,
    ) {
        if !self.subblocks.retain(volume, block, offset, contents) {
            self.single_copy_volumes[half_of(self.epoch)].insert(volume);
        }
    }

    /// Forgets the mappings of blocks that have been unmapped.
    pub fn remove(&mut self, volume: u32, blocks: &Range<u64>) {
        for mappings in [&mut self.current, &mut self.committing] {
            mappings.retain(|(owner, block), _| *owner != volume || !blocks.contains(block));
        }
        self.subblocks.remove(volume, blocks);
    }

    fn half_start(&self) -> u64 {
        half_of(self.epoch) as u64 * self.half_bytes
    }

    /// How much of the open epoch's half is on stable storage.
    pub fn durable_bytes(&self) -> u32 {
        u32::try_from(self.durable_end - self.half_start()).unwrap_or(u32::MAX)
    }

    /// Records that a write of this batch has succeeded.
    pub fn settle(&mut self, slot: Slot, is_fua: bool) {
        let Some(writes) = self.unsettled.get_mut(&slot.offset).filter(|_| slot.epoch == self.epoch) else {
            return;
        };

        *writes -= 1;
        if *writes == 0 {
            self.unsettled.remove(&slot.offset);
        }
        if !is_fua && !Mutation::VouchForVolatile.is_active() {
            self.volatile.insert(slot.offset);
        }

        self.pass_durable_batches();
    }

    /// Moves `durable_end` past the batches whose writes have all succeeded with FUA.
    fn pass_durable_batches(&mut self) {
        let first_not_durable = self.unsettled.keys().take(1).chain(self.volatile.first()).min().copied();
        let end = first_not_durable.unwrap_or(self.half_start() + self.used_bytes);

        self.durable_end = self.durable_end.max(end);
    }

    /// Up to where a flush that begins now makes the log durable, unless that is no news.
    pub fn flush_end(&self) -> Option<Slot> {
        let first_unsettled =
            self.unsettled.keys().next().filter(|_| !Mutation::VouchForUnsettled.is_active());
        let offset = first_unsettled.copied().unwrap_or(self.half_start() + self.used_bytes);

        (offset > self.durable_end).then_some(Slot { epoch: self.epoch, offset })
    }

    pub fn flushed(&mut self, end: Slot) {
        if end.epoch == self.epoch {
            self.durable_end = self.durable_end.max(end.offset);
            self.volatile = self.volatile.split_off(&end.offset);
            self.pass_durable_batches();
        }
    }

    /// Takes the space for a batch with the records of `writes` writes. [`Self::end_batch`] must follow.
    pub fn begin_batch(&mut self, writes: usize, bytes: u64, cost: ReplayCost) -> StepResult<Slot> {
        assert!(bytes <= self.half_bytes, "a batch fits in an empty half");

        let half = half_of(self.epoch);
        let is_full = self.used_bytes + bytes > self.half_bytes || self.cost.bytes >= EPOCH_REPLAY_BYTES_MAX;
        if is_full {
            return Err(WaitReason::Commit);
        }

        let has_retired_writes = !self.has_records() && self.batches_in_flight[half] > 0;
        if has_retired_writes && !Mutation::ReuseBusyHalf.is_active() {
            return Err(WaitReason::Wakeup);
        }

        let slot = Slot { epoch: self.epoch, offset: self.half_start() + self.used_bytes };
        self.unsettled.insert(slot.offset, writes);
        self.used_bytes += bytes;
        self.cost += cost;
        self.batches_in_flight[half] += 1;

        Ok(slot)
    }

    /// Returns whether other batches may have been waiting for this one.
    pub fn end_batch(&mut self, epoch: u64) -> bool {
        self.batches_in_flight[half_of(epoch)] -= 1;

        epoch != self.epoch
    }

    /// Registers an overwrite of these bytes of the data device. [`Self::end_overwrite`] must follow.
    pub fn begin_overwrite(&mut self, bytes: Range<u64>) -> StepResult<()> {
        let overlaps = self.overwrites.iter().any(|other| other.start < bytes.end && bytes.start < other.end);
        if overlaps && !Mutation::ReorderOverwrites.is_active() {
            return Err(WaitReason::Wakeup);
        }

        self.overwrites.push(bytes);
        self.has_overwrites = true;
        Ok(())
    }

    pub fn end_overwrite(&mut self, bytes: &Range<u64>) {
        let index = self.overwrites.iter().position(|other| other == bytes);
        debug_assert!(index.is_some(), "an overwrite ends once");

        if let Some(index) = index {
            self.overwrites.swap_remove(index);
        }
    }

    /// Starts the next epoch, and returns it. Its half is free, because the previous commit has succeeded.
    pub fn begin_commit(&mut self) -> u64 {
        debug_assert!(self.committing.is_empty(), "one commit runs at a time");

        std::mem::swap(&mut self.current, &mut self.committing);
        self.epoch = self.epoch.wrapping_add(1);
        self.used_bytes = 0;
        self.skipped_commits = 0;
        self.bytes_at_skip = 0;
        self.has_overwrites = false;
        self.committing_mappings = std::mem::take(&mut self.cost).mappings;
        self.subblocks.begin_commit();
        self.unsettled.clear();
        self.volatile.clear();
        self.durable_end = self.half_start();

        self.epoch
    }

    /// Records that the commit is on stable storage.
    pub fn committed(&mut self) {
        self.committing.clear();
        self.committing_mappings = 0;
        self.subblocks.committed();
        self.single_copy_volumes[1 - half_of(self.epoch)].clear();
    }
}
