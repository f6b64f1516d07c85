//! Requests that cannot proceed yet, in one FIFO queue for each thing that they can wait for.

use std::collections::VecDeque;

use block::Request;

use crate::peer::effect::Waiter;

/// What a request in flight is waiting for.
#[derive(Clone, Copy, Debug)]
pub enum WaitReason {
    /// The end of a suspension that began while the request was in flight.
    Resume,
    /// A superblock write.
    Superblock,
    /// Capacity on the link.
    Link,
    /// The peer write to which this write has yielded.
    PeerWrite,
    /// The state change that follows a write error on the peer.
    PeerState,
    /// The peer's acknowledgement of the epoch that this flush covers.
    PeerEpoch,
}

#[derive(Debug, Default)]
pub struct WaitQueues {
    /// Requests that arrived while I/O was suspended, and have not started.
    held: VecDeque<Request>,
    /// Indexed by [`WaitReason`].
    queues: [VecDeque<Waiter>; WaitReason::PeerEpoch as usize + 1],
    /// One of the reasons for the suspension has ended.
    has_wakeup: bool,
}

impl WaitQueues {
    /// Holds a new request until I/O resumes.
    pub fn hold(&mut self, request: Request) {
        self.held.push_back(request);
    }

    pub fn held_count(&self) -> usize {
        self.held.len()
    }

    pub fn pop_held(&mut self) -> Option<Request> {
        self.held.pop_front()
    }

    pub fn push(&mut self, reason: WaitReason, waiter: Waiter) {
        self.queues[reason as usize].push_back(waiter);
    }

    pub fn pop(&mut self, reason: WaitReason) -> Option<Waiter> {
        self.queues[reason as usize].pop_front()
    }

    pub fn has_any(&self, reason: WaitReason) -> bool {
        !self.queues[reason as usize].is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = Waiter> {
        self.queues.iter().flatten().copied()
    }

    /// Empties the queues that wait for the peer, and removes the requests that `is_resumed` selects from the others.
    pub fn stop_waiting_for_peer(&mut self, is_resumed: impl Fn(&Waiter) -> bool) {
        for reason in [WaitReason::PeerWrite, WaitReason::PeerState, WaitReason::PeerEpoch] {
            self.queues[reason as usize].clear();
        }

        for reason in [WaitReason::Resume, WaitReason::Superblock] {
            self.queues[reason as usize].retain(|waiter| !is_resumed(waiter));
        }
    }

    pub fn schedule_wakeup(&mut self) {
        self.has_wakeup = true;
    }

    /// Consumes the scheduled wakeup. Returns whether there was one.
    pub fn take_wakeup(&mut self) -> bool {
        std::mem::take(&mut self.has_wakeup)
    }
}
