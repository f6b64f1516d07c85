//! The callers that wait for the result of a request to a resource.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use crate::reply::{DeferredReply, ok};

/// What a caller is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AwaitedResult {
    /// The result of an administrative action on a volume.
    AdminAction(u16),
    /// The detach of a disk.
    Detached(u16),
    /// The flush of a disk.
    Flushed(u16),
    /// A connection to the peer.
    Connected,
    /// The end of the connection.
    Disconnected,
}

/// A resource's waiting callers.
#[derive(Default)]
pub(crate) struct Waiters(Vec<(AwaitedResult, SyncSender<DeferredReply>)>);

impl Waiters {
    /// Adds a caller, and returns the channel on which it gets its reply.
    pub fn add(&mut self, awaited: AwaitedResult) -> Receiver<DeferredReply> {
        let (sender, receiver) = sync_channel(1);
        self.0.push((awaited, sender));

        receiver
    }

    pub fn is_awaited(&self, wanted: AwaitedResult) -> bool {
        self.0.iter().any(|(awaited, _)| *awaited == wanted)
    }

    /// Replies to all callers that are waiting for `completed`.
    pub fn reply(&mut self, completed: AwaitedResult, reply: &DeferredReply) {
        for (_, waiter) in self.0.extract_if(.., |(awaited, _)| *awaited == completed) {
            // A caller that has timed out needs no reply.
            let _ = waiter.try_send(reply.clone());
        }
    }

    pub fn reply_success(&mut self, completed: AwaitedResult) {
        self.reply(completed, &DeferredReply::Done(ok(String::new())));
    }
}
