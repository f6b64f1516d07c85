//! Checks after a reconnect that the server still has the unflushed writes.
//!
//! Data that differs was either lost or overwritten by another client. The protocol cannot tell which, so it counts as lost.

use block::{IoError, IoErrorKind};

use super::{Command, CommandKind, CommandOrigin, NbdClient};
use crate::nbd::change::ChangeContent;
use crate::nbd::in_doubt::{SECTOR, sector};

impl NbdClient {
    /// Queues a read of each unflushed write, ahead of all other commands.
    pub(super) fn start_verification(&mut self) {
        for change in self.unflushed.all() {
            self.unverified_bytes += change.end - change.start;
            self.queue.push_front(Command {
                origin: CommandOrigin::Verification,
                kind: CommandKind::Read,
                start: change.start,
                end: change.end,
            });
        }
    }

    /// Compares the data that was read back at `start`.
    pub(super) fn verify(&self, start: u64, found: &[u8]) -> Result<(), IoError> {
        let sectors = (start..).step_by(SECTOR as usize).zip(found.chunks(SECTOR as usize));
        for (at, found) in sectors {
            let differs = self.unflushed.at(at).is_some_and(|change| match &change.content {
                ChangeContent::Inherited(write) => !write.matches(at, found),
                content => sector(content, at) != found,
            });
            if differs && !self.is_from_pending_change(at, found) {
                return Err(IoError::at(IoErrorKind::Medium, at));
            }
        }

        Ok(())
    }

    /// Whether a newer change explains the sector. The old connection may have delivered it without a reply.
    fn is_from_pending_change(&self, at: u64, found: &[u8]) -> bool {
        let mut covering = self.queue.iter().filter(|command| (command.start..command.end).contains(&at));

        covering.any(|command| match &command.kind {
            CommandKind::Change { content: ChangeContent::Trim, .. } => true,
            CommandKind::Change { content, .. } => sector(content, at) == found,
            CommandKind::Read | CommandKind::Flush(_) => false,
        })
    }
}
