//! The activity log of an attached device: which extents it contains, and which writes are waiting for a transaction.
//!
//! ```text
//!   begin ─▶ already in the log: proceed
//!        └─▶ wait ─▶ TransactionStep::Prepare (bitmap of the evicted extents) ─▶ TransactionStep::Write ─▶ granted
//! ```
//!
//! Only one transaction is in flight, and writes that arrive meanwhile share the next transaction. Writes are admitted in order of
//! arrival. A write gets all its extents or none, because writes that held some extents while waiting for others could deadlock. If
//! the first waiting write finds no idle slot, all other writes wait behind it so that slots become free.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;

use thiserror::Error;

use super::lru::Lru;
use super::transaction::{CONTEXT_SLOTS, LogTransaction, NO_EXTENT, UPDATES_MAX};
use super::{EXTENT_BLOCKS, SLOTS_MAX, SLOTS_MIN};
use crate::ondisk::LogStripes;
use crate::ondisk::superblock::MetadataBlock;

/// A range of consecutive extents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtentRange {
    first: u32,
    last: u32,
}

impl ExtentRange {
    /// The extents that contain these 4 KiB blocks. An empty range maps to the extent of its start.
    pub fn of(blocks: &Range<u64>) -> ExtentRange {
        let extent = |block: u64| u32::try_from(block / EXTENT_BLOCKS).unwrap_or(NO_EXTENT - 1);
        ExtentRange {
            first: extent(blocks.start),
            last: extent(blocks.end.saturating_sub(1).max(blocks.start)),
        }
    }

    fn count(self) -> usize {
        (self.last - self.first) as usize + 1
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = u32> {
        self.first..=self.last
    }
}

/// Why a write cannot start, or a log cannot be created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum LogError {
    /// Metadata could not be written, so no further writes are allowed.
    #[error("the disk has failed: its metadata could not be written")]
    Failed,
    /// The write has to be split.
    #[error("write spans {count} extents of 4 MiB, but the activity log accepts at most {max} at a time")]
    TooLarge {
        /// The number of extents that the write touches.
        count: usize,
        /// The maximum.
        max: usize,
    },
    /// The number of slots is out of range, or does not fit into the log's blocks.
    #[error("invalid al-extents {requested}: this activity log supports {SLOTS_MIN} to {max}")]
    Slots {
        /// The requested number.
        requested: u16,
        /// The maximum.
        max: u16,
    },
}

/// The result of [`ActivityLog::begin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum BeginResult {
    /// The write proceeds.
    Proceed,
    /// The write waits for its [`WriteGrant`].
    Wait,
}

/// The result for a write that was waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteGrant {
    /// The write's ID.
    pub id: u64,
    /// Whether it may proceed.
    pub result: Result<(), LogError>,
}

/// The next step for the caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionStep {
    /// Write the bitmap of the `leaving` extents to stable storage, then call [`ActivityLog::prepared`].
    Prepare {
        /// Extents that are evicted from the log.
        leaving: Vec<u32>,
        /// Extents that are added to the log.
        joining: Vec<u32>,
    },
    /// Write this transaction's block to stable storage, then call [`ActivityLog::on_transaction_written`].
    Write {
        /// The transaction's number, which determines the block's offset.
        number: u32,
        /// Its block.
        block: Box<MetadataBlock>,
    },
}

#[derive(Clone, Copy, Debug)]
struct LogSlot {
    /// The extent that is assigned to the slot.
    extent: u32,
    /// The extent that the on-disk log has in the slot.
    logged: u32,
    /// The number of writes in flight.
    users: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransactionStage {
    Started,
    Preparing,
    Prepared,
    Writing,
}

#[derive(Debug)]
struct PendingTransaction {
    stage: TransactionStage,
    updates: Vec<(u16, u32)>,
    leaving: Vec<u32>,
    writes: Vec<u64>,
}

/// Whether a write gets its extents.
enum Admission {
    /// The extents are already in the log.
    Logged,
    /// The current transaction will add the extents.
    InTransaction,
    TransactionFull,
    /// There are not enough idle slots.
    NoSlots,
}

/// The state machine that admits writes through the activity log.
#[derive(Debug)]
pub struct ActivityLog {
    slots: Vec<LogSlot>,
    by_extent: HashMap<u32, u16>,
    /// Slots without users.
    idle_slots: Lru,
    waiting: VecDeque<(u64, ExtentRange)>,
    granted: VecDeque<WriteGrant>,
    pending: Option<PendingTransaction>,
    /// The first waiting write found no idle slot.
    is_starving: bool,
    has_failed: bool,
    /// The number of the next transaction.
    number: u32,
    /// The value at which transaction numbers wrap. It is a multiple of the ring size, so the wrap does not skip any block of the
    /// ring.
    sequence_modulus: u64,
    context: usize,
}

impl ActivityLog {
    /// Creates a log of `slots` extents. Its on-disk blocks must be blank.
    pub fn new(slots: u16, stripes: LogStripes) -> Result<ActivityLog, LogError> {
        let ring = stripes.log_blocks();

        // One block may be torn, so the contexts of the remaining blocks must cover all slots.
        let covered_slots = (ring as usize - 1) * CONTEXT_SLOTS;
        let max = u16::try_from(covered_slots).unwrap_or(u16::MAX).min(SLOTS_MAX);
        if !(SLOTS_MIN..=max).contains(&slots) {
            return Err(LogError::Slots { requested: slots, max });
        }

        Ok(ActivityLog {
            slots: vec![LogSlot { extent: NO_EXTENT, logged: NO_EXTENT, users: 0 }; slots.into()],
            by_extent: HashMap::with_capacity(slots.into()),
            idle_slots: Lru::full(slots),
            waiting: VecDeque::new(),
            granted: VecDeque::new(),
            pending: None,
            is_starving: false,
            has_failed: false,
            number: 0,
            sequence_modulus: (1 << 32) / u64::from(ring) * u64::from(ring),
            context: 0,
        })
    }

    /// How many extents a write may touch.
    pub fn extents_max(&self) -> usize {
        self.slots.len().min(UPDATES_MAX)
    }

    /// The number of extents that have writes in flight, or writes that are not yet durable on both nodes.
    pub fn in_use(&self) -> usize {
        self.slots.len() - self.idle_slots.len()
    }

    /// Whether writes should start to release their extents, so that new writes keep finding idle slots.
    pub fn is_half_used(&self) -> bool {
        self.is_starving || self.in_use() * 2 >= self.slots.len()
    }

    /// Requests the extents for the write `id`. If the write proceeds, call [`ActivityLog::end`] once it is durable locally and
    /// is either on the peer or marked in the bitmap.
    pub fn begin(&mut self, id: u64, extents: ExtentRange) -> Result<BeginResult, LogError> {
        if self.has_failed {
            return Err(LogError::Failed);
        }

        let count = extents.count();
        let max = self.extents_max();
        if count > max {
            return Err(LogError::TooLarge { count, max });
        }

        if !self.is_starving && self.are_logged(extents) {
            for e in extents.iter() {
                self.pin_active_extent(e);
            }
            return Ok(BeginResult::Proceed);
        }

        self.waiting.push_back((id, extents));
        Ok(BeginResult::Wait)
    }

    /// Releases the extents of a finished write.
    pub fn end(&mut self, extents: ExtentRange) {
        for extent in extents.iter() {
            self.end_extent(extent);
        }
    }

    pub(crate) fn end_extent(&mut self, extent: u32) {
        let Some(&slot) = self.by_extent.get(&extent) else { return };
        let users = &mut self.slots[usize::from(slot)].users;
        *users = users.saturating_sub(1);

        if *users == 0 {
            self.idle_slots.push(slot);
        }
    }

    pub(crate) fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// The next step to perform. Call this after every other call.
    pub fn next_step(&mut self) -> Option<TransactionStep> {
        if self.pending.is_none() && !self.waiting.is_empty() {
            self.pending = self.build_transaction();
        }

        let pending = self.pending.as_mut()?;
        match pending.stage {
            TransactionStage::Started => {
                pending.stage = TransactionStage::Preparing;
                let joining = pending.updates.iter().map(|u| u.1).collect();
                Some(TransactionStep::Prepare { leaving: std::mem::take(&mut pending.leaving), joining })
            }
            TransactionStage::Prepared => {
                pending.stage = TransactionStage::Writing;
                let updates = pending.updates.clone();
                Some(self.transaction(updates))
            }
            TransactionStage::Preparing | TransactionStage::Writing => None,
        }
    }

    /// Completes the bitmap write for the evicted extents.
    pub fn prepared(&mut self, result: Result<(), LogError>) {
        match &mut self.pending {
            Some(pending) if pending.stage == TransactionStage::Preparing && result.is_ok() => {
                pending.stage = TransactionStage::Prepared;
            }
            _ => self.fail(),
        }
    }

    /// Completes the write of a transaction's block.
    pub fn on_transaction_written(&mut self, result: Result<(), LogError>) {
        match self.pending.take() {
            Some(pending) if pending.stage == TransactionStage::Writing && result.is_ok() => {
                for (slot, extent) in pending.updates {
                    self.slots[usize::from(slot)].logged = extent;
                }
                self.granted.extend(pending.writes.into_iter().map(|id| WriteGrant { id, result: Ok(()) }));
            }
            pending => {
                self.pending = pending;
                self.fail();
            }
        }
    }

    /// Returns the result for the next write that has stopped waiting.
    pub fn next_granted(&mut self) -> Option<WriteGrant> {
        self.granted.pop_front()
    }

    /// Handles a metadata write failure: fails all waiting writes and refuses new ones.
    pub fn fail(&mut self) {
        self.has_failed = true;
        let pending = self.pending.take().map(|p| p.writes).unwrap_or_default();
        let waiting = self.waiting.drain(..).map(|w| w.0);
        let ended =
            pending.into_iter().chain(waiting).map(|id| WriteGrant { id, result: Err(LogError::Failed) });

        self.granted.extend(ended);
    }

    /// Whether a write to this extent is in flight.
    pub fn is_used(&self, extent: u32) -> bool {
        self.by_extent.get(&extent).is_some_and(|&slot| self.slots[usize::from(slot)].users > 0)
    }

    /// Whether no write is in flight or waiting.
    pub fn is_idle(&self) -> bool {
        self.idle_slots.len() == self.slots.len() && self.waiting.is_empty() && self.pending.is_none()
    }

    fn are_logged(&self, extents: ExtentRange) -> bool {
        let is_logged = |slot: &u16| {
            let LogSlot { extent, logged, .. } = self.slots[usize::from(*slot)];
            extent == logged
        };
        extents.iter().all(|e| self.by_extent.get(&e).is_some_and(is_logged))
    }

    fn pin_active_extent(&mut self, extent: u32) {
        if let Some(&slot) = self.by_extent.get(&extent) {
            self.idle_slots.remove(slot);
            self.slots[usize::from(slot)].users += 1;
        }
    }

    /// Admits waiting writes in order, as many as fit into one transaction.
    fn build_transaction(&mut self) -> Option<PendingTransaction> {
        let mut pending = PendingTransaction {
            stage: TransactionStage::Started,
            updates: Vec::new(),
            leaving: Vec::new(),
            writes: Vec::new(),
        };

        self.is_starving = false;
        while let Some(&(id, extents)) = self.waiting.front() {
            match self.admit(extents, &mut pending) {
                Admission::Logged => self.granted.push_back(WriteGrant { id, result: Ok(()) }),
                Admission::InTransaction => pending.writes.push(id),
                Admission::TransactionFull => break,
                Admission::NoSlots => {
                    self.is_starving = true;
                    break;
                }
            }
            self.waiting.pop_front();
        }

        (!pending.updates.is_empty()).then_some(pending)
    }

    fn admit(&mut self, extents: ExtentRange, pending: &mut PendingTransaction) -> Admission {
        if self.are_logged(extents) {
            for e in extents.iter() {
                self.pin_active_extent(e);
            }
            return Admission::Logged;
        }

        let present = extents.iter().filter_map(|e| self.by_extent.get(&e));
        let (present, idle) = present
            .fold((0, 0), |(all, idle), &slot| (all + 1, idle + usize::from(self.idle_slots.contains(slot))));
        let missing = extents.count() - present;
        if pending.updates.len() + missing > UPDATES_MAX {
            return Admission::TransactionFull;
        }
        if missing > self.idle_slots.len() - idle {
            return Admission::NoSlots;
        }

        // Pin the extents that are present first, so that they are not evicted.
        for e in extents.iter() {
            self.pin_active_extent(e);
        }

        for extent in extents.iter() {
            if self.by_extent.contains_key(&extent) {
                continue;
            }

            let Some(number) = self.idle_slots.pop() else { break };
            let slot = &mut self.slots[usize::from(number)];
            if slot.extent != NO_EXTENT {
                self.by_extent.remove(&slot.extent);
                pending.leaving.push(slot.extent);
            }

            slot.extent = extent;
            slot.users = 1;
            self.by_extent.insert(extent, number);
            pending.updates.push((number, extent));
        }

        Admission::InTransaction
    }

    fn transaction(&mut self, updates: Vec<(u16, u32)>) -> TransactionStep {
        let number = self.number;
        let next = u64::from(number) + 1;
        self.number = if next < self.sequence_modulus { next as u32 } else { 0 };

        let context = self.slots[self.context..].iter().take(CONTEXT_SLOTS).map(|s| s.logged).collect();
        let transaction = LogTransaction {
            number,
            updates,
            slots: self.slots.len() as u16,
            context_start: self.context as u16,
            context,
        };

        self.context += CONTEXT_SLOTS;
        if self.context >= self.slots.len() {
            self.context = 0;
        }

        TransactionStep::Write { number, block: Box::new(transaction.encode()) }
    }
}
