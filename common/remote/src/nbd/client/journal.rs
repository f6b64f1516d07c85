//! Mirrors the unflushed writes in a [`WriteJournal`], so that the next process can verify them.

use std::rc::Rc;
use std::sync::Arc;

use base::Mono;
use block::write_journal::{JournalTicket, WriteJournal};
use block::{IoErrorKind, WriteLossTracker};

use super::{Command, CommandKind, NbdClient};
use crate::nbd::Export;
use crate::nbd::change::{ChangeContent, DataChange};

impl NbdClient {
    /// Starts to use `journal`, and takes over the writes and the loss that an earlier client has left in it. `tracker` learns of
    /// those writes. Call this before the first request.
    pub fn use_journal(&mut self, mut journal: WriteJournal, tracker: &Arc<WriteLossTracker>) {
        journal.inherit(|write| {
            let range = write.range();
            let is_settled = write.is_discard();
            let content = ChangeContent::Inherited(Rc::new(write));

            self.unflushed.record(DataChange { start: range.start, end: range.end, content }, is_settled);
            self.unflushed.mark()
        });

        // If the earlier client belonged to this process, the tracker knows the lost writes more precisely.
        if tracker.pending().is_none() {
            journal.announce_inherited_writes(tracker);
            self.loss = journal.loss().map(|_| IoErrorKind::Medium.into());
        }

        self.journal = journal;
        self.discard_flushed(0);
        self.start_verification();

        if !self.unflushed.is_empty() {
            self.flush_at = Mono::ZERO;
        }
    }

    /// Whether the journal has a loss for the next process.
    pub fn has_journaled_loss(&self) -> bool {
        self.journal.loss().is_some()
    }

    /// Forgets the lost writes, because they have been rewritten or their loss was accepted.
    pub fn forget_loss(&mut self) {
        self.journal.clear_loss();
    }

    /// Records a command that is about to be sent.
    pub(super) fn journal_command(&mut self, now: Mono, command: &Command) -> JournalTicket {
        let Command { start, end, .. } = *command;
        let CommandKind::Change { content, .. } = &command.kind else { return JournalTicket::NONE };

        match (content, content.data(start, end)) {
            _ if !self.export.has(Export::FLUSH) => JournalTicket::NONE,
            (_, Some(data)) => self.journal.begin_write(now, start, &[data]),
            (ChangeContent::Zeroes { .. }, _) => self.journal.begin_zeroes(now, start..end),
            _ => self.journal.begin_discard(now, start..end),
        }
    }

    /// Records the reply to a command, after `unflushed` has done so.
    pub(super) fn journal_reply(&mut self, ticket: JournalTicket, is_acknowledged: bool) {
        if is_acknowledged && !self.unflushed.is_empty() {
            self.journal.acknowledge(ticket, self.unflushed.mark());
        } else {
            self.journal.abandon(ticket, self.unflushed.mark());
        }
    }
}
