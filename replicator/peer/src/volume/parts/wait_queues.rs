//! Requests that cannot proceed yet, in one FIFO queue for each thing that they can wait for.

use std::collections::VecDeque;

use block::Request;

/// What an operation in flight is waiting for.
#[derive(Clone, Copy, Debug)]
pub enum WaitReason {
    /// The end of a suspension that began while the operation was in flight.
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

/// The waiting requests. Operations are identified by their key.
#[derive(Debug, Default)]
pub struct WaitQueues {
    /// Application requests that arrived while I/O was suspended, and have not started.
    held: VecDeque<Request>,
    /// Indexed by [`WaitReason`].
    queues: [VecDeque<usize>; WaitReason::PeerEpoch as usize + 1],
    /// The number of writes that wait for the activity log, which queues them itself.
    log_waiters: usize,
    /// Suspended requests may be able to resume.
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

    pub fn take_held(&mut self) -> VecDeque<Request> {
        std::mem::take(&mut self.held)
    }

    pub fn push(&mut self, reason: WaitReason, key: usize) {
        self.queues[reason as usize].push_back(key);
    }

    pub fn pop(&mut self, reason: WaitReason) -> Option<usize> {
        self.queues[reason as usize].pop_front()
    }

    pub fn count(&self, reason: WaitReason) -> usize {
        self.queues[reason as usize].len()
    }

    /// Empties a queue. An operation that still cannot proceed queues itself again.
    pub fn take(&mut self, reason: WaitReason) -> VecDeque<usize> {
        std::mem::take(&mut self.queues[reason as usize])
    }

    pub fn retain(&mut self, reason: WaitReason, keep: impl FnMut(&usize) -> bool) {
        self.queues[reason as usize].retain(keep);
    }

    /// Drops the queues of operations that wait for a reply from the peer.
    pub fn stop_waiting_for_peer(&mut self) {
        self.queues[WaitReason::PeerWrite as usize].clear();
        self.queues[WaitReason::PeerEpoch as usize].clear();
    }

    pub fn add_log_waiter(&mut self) {
        self.log_waiters += 1;
    }

    pub fn remove_log_waiter(&mut self) {
        self.log_waiters = self.log_waiters.saturating_sub(1);
    }

    pub fn has_log_waiters(&self) -> bool {
        self.log_waiters > 0
    }

    /// Schedules a retry of the suspended requests if one of the reasons for their suspension has ended.
    pub fn wake_if(&mut self, has_ended: bool) {
        self.has_wakeup |= has_ended;
    }

    /// Consumes the scheduled retry. Returns whether there was one.
    pub fn take_wakeup(&mut self) -> bool {
        std::mem::take(&mut self.has_wakeup)
    }
}
