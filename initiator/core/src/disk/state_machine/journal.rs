//! Mirrors the retained writes in a [`WriteJournal`], so that the next process can verify them.

use base::Mono;
use block::Op;
use block::write_journal::{JournalTicket, WriteJournal};

use super::Disk;
use super::command_kind::CommandKind;
use super::continuity::TargetClock;
use crate::scsi::CommandData;

impl Disk {
    /// Starts to use `journal`, and takes over the writes and the loss that an earlier process has left in it. Call this before the
    /// first path is added.
    pub fn use_journal(&mut self, mut journal: WriteJournal) {
        debug_assert!(self.paths.is_empty(), "the disk is already in use");

        journal.inherit(|write| self.retained.push_inherited(write));
        self.journal = journal;
        self.target_clock = TargetClock::inherited(&self.journal);

        if self.journal.loss().is_some() {
            self.actions.extend(self.loss.record(self.retained.newest()));
        }
    }

    /// The disk's journal.
    pub fn journal(&self) -> &WriteJournal {
        &self.journal
    }

    /// Whether a loss has failed a flush, and the journal still has it for the next process.
    pub fn has_reported_loss(&self) -> bool {
        !self.loss.is_pending() && self.journal.loss().is_some()
    }

    /// Forgets the lost writes, because they have been rewritten or their loss was accepted.
    pub fn forget_loss(&mut self) {
        self.loss.clear();
        self.journal.clear_loss();
    }

    /// Leaves nothing for the next process, because no user of the disk remains.
    pub fn clear_journal(&mut self) {
        self.journal.clear();
    }

    /// Records the chunk that job `key` is about to send with `data`.
    pub(super) fn journal_chunk(&mut self, now: Mono, key: usize, data: &CommandData) {
        let job = &mut self.jobs[key];
        let range = job.chunk_span().start..job.chunk_span().end;
        let is_irrelevant = job.command_kind == CommandKind::Sync
            || (job.is_chunk_durable(&self.info) && self.retained.is_empty());

        job.ticket = match (job.request.op, data) {
            _ if is_irrelevant => JournalTicket::NONE,
            (Op::Write { .. }, CommandData::Out(bufs)) => self.journal.begin_write(now, range.start, bufs),
            (Op::WriteZeroes { .. }, _) => self.journal.begin_zeroes(now, range),
            (Op::Discard, _) => self.journal.begin_discard(now, range),
            _ => JournalTicket::NONE,
        };
    }

    /// Records the end of job `key`'s command.
    pub(super) fn journal_completion(&mut self, key: usize, is_retained: bool) {
        let ticket = std::mem::replace(&mut self.jobs[key].ticket, JournalTicket::NONE);

        if is_retained {
            self.journal.acknowledge(ticket, self.retained.newest());
        } else {
            self.journal.abandon(ticket, self.retained.newest());
        }
    }
}
