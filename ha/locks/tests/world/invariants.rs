//! The simulation's invariants. A failure message starts with the name of the violated invariant.

/// An invariant. The parent module's table shows when each is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// No two nodes hold incompatible locks.
    Exclusive,
    /// Members that received the same events agree on the masters.
    OneMaster,
    /// When the system is idle, the master and the holder agree on the state of each lock.
    ConsistentCopies,
    /// Requests are granted in arrival order.
    InOrder,
    /// A request that is no longer blocked is granted.
    Progress,
    /// Each request completes exactly once.
    ExactlyOnce,
    /// A holder that blocks a request is notified.
    BlockerNotified,
    /// A reader gets the latest value block, or is told that the value may be invalid.
    Value,
    /// A failed node keeps its locks until it is fenced.
    Fenced,
    /// A node without a valid lease grants nothing.
    Quorum,
    /// Recovery completes, however often it is interrupted.
    Recovered,
    /// Each deadlock is resolved with one victim, and there is no victim without a deadlock.
    Deadlock,
    /// NOQUEUE does not wait.
    NoWait,
    /// Released locks leave no state behind.
    NoLeak,
    /// A conversion between PR and CW ends in one of those two modes, whatever happens to its master.
    Middle,
    /// The same seed produces the same run.
    Replay,
}

impl Invariant {
    /// Panics with this invariant's name unless `holds` is true.
    #[track_caller]
    pub fn check(self, holds: bool, describe: impl FnOnce() -> String) {
        assert!(holds, "{self:?}: {}", describe());
    }
}
