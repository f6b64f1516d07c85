//! Takes over the writes that an earlier process has left in the journal.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use base::Mono;

use crate::write_journal::format::{self, SECTOR_BYTES, SlotContent, SlotRecord};
use crate::write_journal::{JournalTicket, NO_SLOT, WriteJournal};
use crate::{Channel, Op, Request, WriteLossTracker};

/// A write, or a part of one, that the disk acknowledged to an earlier process and that no flush has covered.
#[derive(Clone, Debug)]
pub struct InheritedWrite {
    record: SlotRecord,
    /// All writes whose outcome the earlier process did not learn.
    in_doubt: Rc<[SlotRecord]>,
}

impl InheritedWrite {
    /// The bytes that were written.
    pub fn range(&self) -> Range<u64> {
        self.record.range.clone()
    }

    /// When the write was sent.
    pub fn sent_at(&self) -> Mono {
        self.record.sent_at
    }

    /// Whether the range was discarded, so that it need not be read.
    pub fn is_discard(&self) -> bool {
        self.record.content == SlotContent::Discarded
    }

    /// Whether each sector that was read at `offset` comes from this write, or from a newer one that may have been executed.
    pub fn matches(&self, offset: u64, found: &[u8]) -> bool {
        let newer = || self.in_doubt.iter().filter(|write| write.sequence >= self.record.sequence);
        let mut sectors = (offset..).step_by(SECTOR_BYTES).zip(found.chunks(SECTOR_BYTES));

        sectors.all(|(at, sector)| {
            self.record.explains(at, sector) || newer().any(|write| write.explains(at, sector))
        })
    }
}

impl WriteJournal {
    /// Passes the earlier process's unflushed writes to `retain`, oldest first. `retain` returns the write's mark, as for
    /// [`WriteJournal::acknowledge`]. Call this once, before the first write.
    pub fn inherit(&mut self, mut retain: impl FnMut(InheritedWrite) -> u64) {
        debug_assert!(self.next_slots.is_empty(), "the journal is already in use");

        let slots = 0..format::slot_count(self.words()) as u32;
        let mut used = Vec::new();
        for index in slots.clone().rev() {
            match self.slot(index).read() {
                Some(record) => used.push((index, record)),
                None => self.free_slots.push(index),
            }
        }

        used.sort_unstable_by_key(|(_, record)| (record.sequence, record.range.start));
        self.sequence = used.last().map_or(0, |(_, record)| record.sequence);
        self.next_slots = vec![NO_SLOT; slots.len()];

        let in_doubt: Rc<[SlotRecord]> = used
            .iter()
            .filter(|(_, record)| !record.is_acknowledged)
            .map(|(_, record)| record.clone())
            .collect();
        let mut mark = 0;
        for (first_slot, record) in used {
            let ticket = JournalTicket { first_slot, is_incomplete: false };
            if record.is_acknowledged {
                mark = retain(InheritedWrite { record, in_doubt: Rc::clone(&in_doubt) });
                self.acknowledge(ticket, mark);
            } else {
                self.abandon(ticket, mark);
            }
        }
    }

    /// Makes `tracker` count the inherited writes, lost or not, as unflushed. A loss that it learns of later then includes them.
    pub fn announce_inherited_writes(&self, tracker: &Arc<WriteLossTracker>) {
        let channel = tracker.guard(Rc::new(CompletedWrites), true, None);

        for range in self.loss().into_iter().chain(self.unflushed_ranges()).filter(|range| !range.is_empty())
        {
            channel.submit(Request::new(
                Op::WriteZeroes { unmap: false },
                range.start,
                range.end - range.start,
            ));
        }
    }
}

/// Stands for the earlier process, which has already completed the writes.
struct CompletedWrites;

impl Channel for CompletedWrites {
    fn submit(&self, request: Request) {
        request.complete(Ok(()));
    }
}
