//! What the executor needs from a transport.

use std::hash::Hash;
use std::time::Duration;

use target_core::scsi::ScsiReply;

use super::message::ExecutorMessage;

/// The sessions of one thread, which receive commands and send their replies.
///
/// No method may block or call the executor. A transport reports the consequences of a call later, from its own loop.
pub(crate) trait Transport {
    type SessionId: Copy + Eq + Hash;
    type CommandId: Copy + Eq;
    /// Identifies a task management request.
    type TmfId;
    /// The messages of the threads' mailboxes.
    type Message: From<ExecutorMessage> + Send + 'static;

    /// A small number that no other outstanding command has. It is used as a table index.
    fn command_slot(id: Self::CommandId) -> usize;
    /// The LUN that a command's address field names.
    fn lun_number(field: u64) -> Option<u64>;
    /// The address field that names a LUN.
    fn lun_field(number: u64) -> Option<u64>;

    /// Sends a command's reply.
    fn command_done(&mut self, id: Self::CommandId, reply: ScsiReply);
    /// Reports that an aborted command has stopped running.
    fn command_aborted(&mut self, id: Self::CommandId);
    /// Replies to a task management request.
    fn tmf_done(&mut self, id: Self::TmfId, is_complete: bool);

    /// Aborts a session's commands on the LUN with this address field, including those that the executor has not seen yet. Once they
    /// have ended, the transport passes `part` to [`Executor::local_part_done`](super::Executor::local_part_done).
    fn abort_commands(&mut self, session: Self::SessionId, lun: u64, part: u64);
    /// Ends a session, and notifies its initiator.
    fn close_session(&mut self, session: Self::SessionId);
    /// Ends a session so that its initiator repeats the commands, possibly on another node.
    fn reset_session(&mut self, session: Self::SessionId);
    /// Ends sessions that hold buffers without making progress, to free about `bytes`.
    fn reclaim_buffers(&mut self, bytes: usize);

    /// The time since the kernel received the session's last packet.
    fn silence(&self, session: Self::SessionId) -> Option<Duration>;
    /// Sends something that a running initiator acknowledges.
    fn ping(&mut self, session: Self::SessionId);
}
