//! A journal of a disk's unflushed writes, in memory that outlives the process.
//!
//! An attached block device survives a restart of the daemon, and its users expect the next flush to cover their earlier writes. The
//! journal lets the next process check that the disk still has them. It contains a hash of each sector, and no data.
//!
//! ```text
//!   begin ─▶ in doubt ─┬─ acknowledge ─▶ acknowledged ───┬─ discard_flushed ─▶ free
//!                      └─ abandon ─────▶ still in doubt ─┘
//! ```
//!
//! A write is recorded before it is sent. Otherwise it would look like the loss of an older write to the same sector, if the process
//! died before the reply. The process may die between any two stores, so each change takes effect with a single store.

mod format;
mod inherited;
mod memory;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::{Deref, Range};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::Duration;

use base::Mono;
use format::{HASHES_PER_SLOT, HeaderWord, SECTOR_BYTES, Slot, SlotContent, SlotRecord};
pub use inherited::InheritedWrite;
pub use memory::{HeapMemory, JournalMemory};

/// Ends a chain of slots.
const NO_SLOT: u32 = u32::MAX;
/// The range of a loss whose place is unknown.
const WHOLE_DISK: Range<u64> = 0..1 << 62;

/// A write that has been sent. It must be passed to [`WriteJournal::acknowledge`] or [`WriteJournal::abandon`] once.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct JournalTicket {
    first_slot: u32,
    /// Whether the memory was too small for some of the write.
    is_incomplete: bool,
}

impl JournalTicket {
    /// The ticket of a command that needs no record.
    pub const NONE: JournalTicket = JournalTicket { first_slot: NO_SLOT, is_incomplete: false };
}

/// The journal of one disk. The default value records nothing.
#[derive(Default)]
pub struct WriteJournal {
    memory: Option<Box<dyn JournalMemory>>,
    /// For each slot, the next slot of the same write.
    next_slots: Vec<u32>,
    free_slots: Vec<u32>,
    /// The writes that are no longer in flight, oldest first, each with the mark of the flush that releases it.
    unflushed: VecDeque<(u64, JournalTicket)>,
    /// The number of incomplete tickets in `unflushed`.
    incomplete_writes: usize,
    /// The sequence number of the newest write.
    sequence: u64,
}

impl WriteJournal {
    /// Opens the journal in `memory`, which is zeroed or was left by an earlier process. Call [`WriteJournal::inherit`] next.
    pub fn open(memory: Box<dyn JournalMemory>) -> WriteJournal {
        let mut journal = WriteJournal::default();
        journal.memory = Some(memory);

        let is_unreadable = ![0, format::SIGNATURE].contains(&journal.load(HeaderWord::Signature));
        if is_unreadable {
            for word in journal.words().iter().rev() {
                word.store(0, Release);
            }
        }

        if is_unreadable || journal.load(HeaderWord::IsIncomplete) != 0 {
            journal.extend_loss(WHOLE_DISK);
        }

        journal.store(HeaderWord::IsIncomplete, 0);
        journal.store(HeaderWord::Signature, format::SIGNATURE);
        journal
    }

    /// Records a write of `bufs` at `offset`, which is about to be sent.
    pub fn begin_write<B: Deref<Target = [u8]>>(
        &mut self,
        now: Mono,
        offset: u64,
        bufs: &[B],
    ) -> JournalTicket {
        let mut ticket = JournalTicket::NONE;
        if self.memory.is_none() {
            return ticket;
        }

        self.sequence += 1;
        let mut hashes = [0; HASHES_PER_SLOT];
        let mut count = 0;
        let mut start = offset;
        let end = offset + bufs.iter().map(|buf| buf.len() as u64).sum::<u64>();

        format::for_each_sector(bufs, |sector| {
            hashes[count] = format::sector_hash(sector);
            count += 1;

            let hashed_end = start + (count * SECTOR_BYTES) as u64;
            if count == HASHES_PER_SLOT || hashed_end == end {
                self.append(&mut ticket, now, start..hashed_end, SlotContent::Data(hashes));
                start = hashed_end;
                count = 0;
            }
        });

        ticket.is_incomplete |= start != end;
        ticket
    }

    /// Records that `range` is about to be zeroed.
    pub fn begin_zeroes(&mut self, now: Mono, range: Range<u64>) -> JournalTicket {
        self.begin_without_data(now, range, SlotContent::Zeroes)
    }

    /// Records that `range` is about to be discarded, after which it may contain anything.
    pub fn begin_discard(&mut self, now: Mono, range: Range<u64>) -> JournalTicket {
        self.begin_without_data(now, range, SlotContent::Discarded)
    }

    fn begin_without_data(&mut self, now: Mono, range: Range<u64>, content: SlotContent) -> JournalTicket {
        let mut ticket = JournalTicket::NONE;
        if self.memory.is_some() {
            self.sequence += 1;
            self.append(&mut ticket, now, range, content);
        }

        ticket
    }

    fn append(&mut self, ticket: &mut JournalTicket, sent_at: Mono, range: Range<u64>, content: SlotContent) {
        let Some(index) = self.allocate_slot() else {
            ticket.is_incomplete = true;
            return;
        };

        let record = SlotRecord { sequence: self.sequence, is_acknowledged: false, sent_at, range, content };
        self.slot(index).write(&record);
        self.next_slots[index as usize] = std::mem::replace(&mut ticket.first_slot, index);
    }

    fn allocate_slot(&mut self) -> Option<u32> {
        if let Some(index) = self.free_slots.pop() {
            return Some(index);
        }

        let index = self.next_slots.len();
        if index >= format::slot_count(self.words()) && !self.memory.as_mut()?.grow() {
            return None;
        }

        self.next_slots.push(NO_SLOT);
        Some(index as u32)
    }

    /// Records that the disk has acknowledged a write. Call this before the write's submitter learns of it. The record stays until
    /// [`WriteJournal::discard_flushed`] reaches `mark`. Marks must not decrease.
    pub fn acknowledge(&mut self, ticket: JournalTicket, mark: u64) {
        for index in self.chain(ticket) {
            self.slot(index).acknowledge();
        }

        if ticket.is_incomplete {
            self.incomplete_writes += 1;
            self.store(HeaderWord::IsIncomplete, 1);
        }

        if ticket.first_slot != NO_SLOT || ticket.is_incomplete {
            self.unflushed.push_back((mark, ticket));
        }
    }

    /// Ends a write that may or may not have been executed. It can explain a difference until the older writes, up to `mark`, are
    /// flushed.
    pub fn abandon(&mut self, ticket: JournalTicket, mark: u64) {
        if self.unflushed.is_empty() {
            self.release(ticket);
        } else if ticket.first_slot != NO_SLOT {
            self.unflushed.push_back((mark, JournalTicket { is_incomplete: false, ..ticket }));
        }
    }

    /// Discards the writes up to `mark`. The oldest goes first, so that the remaining writes always describe the disk.
    pub fn discard_flushed(&mut self, mark: u64) {
        while let Some(&(_, ticket)) = self.unflushed.front().filter(|(released_by, _)| *released_by <= mark)
        {
            self.unflushed.pop_front();
            self.release(ticket);

            if ticket.is_incomplete {
                self.incomplete_writes -= 1;
                self.store(HeaderWord::IsIncomplete, u64::from(self.incomplete_writes > 0));
            }
        }
    }

    fn release(&mut self, ticket: JournalTicket) {
        let mut index = ticket.first_slot;
        while index != NO_SLOT {
            self.slot(index).clear();
            self.free_slots.push(index);
            index = self.next_slots[index as usize];
        }
    }

    /// Records that the unflushed writes may be lost. The record stays until [`WriteJournal::clear_loss`].
    pub fn record_loss(&mut self) {
        let known = self.unflushed_ranges().reduce(enclosing_range).unwrap_or_default();
        self.extend_loss(if self.incomplete_writes > 0 { WHOLE_DISK } else { known });
    }

    /// Records that any write may be lost, because the previous process could not store its journal.
    pub fn record_unknown_loss(&mut self) {
        self.extend_loss(WHOLE_DISK);
    }

    fn extend_loss(&self, range: Range<u64>) {
        let Range { start, end } = enclosing_range(self.loss().unwrap_or_default(), range);

        self.store(HeaderWord::LossStart, start);
        self.store(HeaderWord::LossEnd, end);
        self.store(HeaderWord::HasLoss, 1);
    }

    /// Returns a range that encloses the lost writes, if there was a loss.
    pub fn loss(&self) -> Option<Range<u64>> {
        (self.load(HeaderWord::HasLoss) != 0)
            .then(|| self.load(HeaderWord::LossStart)..self.load(HeaderWord::LossEnd))
    }

    /// Forgets the loss, because its data has been rewritten or the loss was accepted.
    pub fn clear_loss(&mut self) {
        self.store(HeaderWord::HasLoss, 0);
    }

    /// Forgets everything, because no user of the disk remains.
    pub fn clear(&mut self) {
        self.discard_flushed(u64::MAX);
        self.clear_loss();
    }

    /// Stores the offset between the server's clock and this host's, as it was before the unflushed writes.
    pub fn set_clock_offset(&mut self, offset: Option<Duration>) {
        let nanos = offset.and_then(|offset| u64::try_from(offset.as_nanos() + 1).ok());
        self.store(HeaderWord::ClockOffset, nanos.unwrap_or(0));
    }

    /// See [`WriteJournal::set_clock_offset`].
    pub fn clock_offset(&self) -> Option<Duration> {
        self.load(HeaderWord::ClockOffset).checked_sub(1).map(Duration::from_nanos)
    }

    fn unflushed_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        let slots = self.unflushed.iter().flat_map(|(_, ticket)| self.chain(*ticket));
        let records = slots.filter_map(|index| self.slot(index).read());

        records.filter(|record| record.is_acknowledged).map(|record| record.range)
    }

    fn chain(&self, ticket: JournalTicket) -> impl Iterator<Item = u32> {
        let valid = |index: u32| (index != NO_SLOT).then_some(index);
        std::iter::successors(valid(ticket.first_slot), move |index| valid(self.next_slots[*index as usize]))
    }

    fn words(&self) -> &[AtomicU64] {
        self.memory.as_ref().map_or(&[], |memory| memory.words())
    }

    fn slot(&self, index: u32) -> Slot<'_> {
        Slot::at(self.words(), index)
    }

    fn load(&self, word: HeaderWord) -> u64 {
        self.words().get(word as usize).map_or(0, |word| word.load(Acquire))
    }

    fn store(&self, word: HeaderWord, value: u64) {
        if let Some(word) = self.words().get(word as usize) {
            word.store(value, Release);
        }
    }
}

impl Drop for WriteJournal {
    fn drop(&mut self) {
        if self.unflushed.is_empty()
            && self.loss().is_none()
            && let Some(memory) = &mut self.memory
        {
            memory.remove();
        }
    }
}

fn enclosing_range(one: Range<u64>, other: Range<u64>) -> Range<u64> {
    match (one.is_empty(), other.is_empty()) {
        (true, _) => other,
        (_, true) => one,
        _ => one.start.min(other.start)..one.end.max(other.end),
    }
}
