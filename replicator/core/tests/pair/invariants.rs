//! The simulation's named invariants. A failure reports which one was violated.

/// An invariant from the table in `main.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// The users of both nodes see one disk.
    SingleCopyView,
    /// A completed write is on both disks, if both are up to date.
    WriteOnBothDisks,
    /// If a disconnected node completes writes, its peer does not.
    SingleWriter,
    /// In the end, both disks are identical and report that they are in sync.
    DisksIdentical,
    /// A replica's contents are a state that the primary had at some time. With batched epochs, they include all flushed writes.
    EpochOrder,
    /// Every differing block is marked on at least one disk, even after both nodes lose power.
    DifferencesMarked,
    /// Flushed data survives when both nodes lose power.
    Durable,
    /// Both nodes reach the same decision in the handshake, and that decision is a resync if blocks differ.
    HandshakeAgreement,
    /// No node is promoted with inconsistent data.
    NoInconsistentPrimary,
    /// Diverged data is not merged until an administrator says how.
    SplitBrainDetected,
    /// A verify finds exactly the blocks that differ.
    VerifyAccuracy,
    /// Every request completes, and both nodes end up connected and idle.
    Quiescence,
    /// Neither node sends a packet that its peer cannot understand.
    ValidPackets,
    /// No user gets an error while up-to-date data is available.
    NoError,
    /// Only blocks that were corrupted are reported, and they never cost a node its disk.
    NoFalseAlarm,
    /// Nothing is written outside the data area, and memory use stays within its limits.
    Bounds,
}

impl Invariant {
    /// Panics with this invariant's name unless `holds` is true.
    #[track_caller]
    pub fn check(self, holds: bool, reason: impl FnOnce() -> String) {
        assert!(holds, "{self:?}: {}", reason());
    }
}
