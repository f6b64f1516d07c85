//! The timers of one thread. A timer is never cancelled: its owner ignores it if the deadline has moved.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use base::Mono;

use crate::session::api::{ConnId, SessionId};

/// The owner of a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TimerKind {
    Conn(ConnId),
    Session(SessionId),
    Order(SessionId),
    BufferStallCheck,
}

/// The pending timers, earliest first.
#[derive(Default)]
pub(crate) struct Timers(BinaryHeap<Reverse<(Mono, TimerKind)>>);

impl Timers {
    pub fn add(&mut self, at: Mono, timer: TimerKind) {
        self.0.push(Reverse((at, timer)));
    }

    pub fn next_deadline(&self) -> Mono {
        self.0.peek().map_or(Mono::NEVER, |Reverse((at, _))| *at)
    }

    /// Removes the earliest timer, if it has expired.
    pub fn pop_expired(&mut self, now: Mono) -> Option<(Mono, TimerKind)> {
        self.0.peek().filter(|Reverse((at, _))| *at <= now)?;
        self.0.pop().map(|Reverse(timer)| timer)
    }
}
