//! Deliberate bugs around a pool, which test whether the simulator detects them.

/// One deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mutation {
    /// A host's flush is acknowledged without reaching the volume.
    DropVolumeFlush,
    /// A write after a snapshot also changes the shared chunk.
    WriteSharedChunk,
    /// The unwritten part of a new chunk keeps its old contents.
    SkipChunkZeroing,
    /// A clone of a disk gets the current disk's labels.
    RefreshStaleLabels,
    /// A rebuild leaves out one allocated range.
    SkipAllocatedRange,
    /// The status leaves out the pool's problems.
    HideProblems,
    /// A reservation is acknowledged without being made.
    ForgetReservation,
    /// A crash puts all checksums of a recently written region in doubt.
    DoubtWholeRegions,
    /// A write starts before the checksums record that it may have happened.
    SkipWriteIntent,
    /// Replay takes a corrupt log for one whose writes a crash has interrupted.
    TakeCorruptLogAsTorn,
    /// A chunk whose writes cannot be replayed stays readable.
    ServeLostChunk,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Mutation; 11] = [
        Mutation::DropVolumeFlush,
        Mutation::WriteSharedChunk,
        Mutation::SkipChunkZeroing,
        Mutation::RefreshStaleLabels,
        Mutation::SkipAllocatedRange,
        Mutation::HideProblems,
        Mutation::ForgetReservation,
        Mutation::DoubtWholeRegions,
        Mutation::SkipWriteIntent,
        Mutation::TakeCorruptLogAsTorn,
        Mutation::ServeLostChunk,
    ];
}
