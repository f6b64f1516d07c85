//! The write log, with which a write to an unmapped or shared block takes one round trip instead of a commit.
//!
//! ```text
//!   write ─┬─▶ fill a free data block ─┬─▶ map it in memory ─▶ done            a later commit retires the record
//!          └─▶ append a record ────────┘
//! ```
//!
//! Reads never use the log, because every write also goes to its data block. Overwrites of committed blocks do not use it either. After a
//! crash, the records rebuild the blocks whose mappings the last commit lacks. There are three kinds of record:
//!
//! - A *patch* holds the data of a write to a part of a block. Replay copies the block's base, which is the shared block or zeroes, and
//!   applies its patches in order. What had reached the new data block does not matter.
//! - A *whole block* is written only once. Its record holds a checksum, and replay maps the block only if that matches.
//! - A *subblock* makes 4 KiB of a partial block valid. The record of its first write is *in place*: it holds only a checksum. An
//!   overwrite has a patch. Pools with partial blocks use these records instead of the first kind.
//!
//! Logging every write instead would make each one durable, but it writes and sends overwrites twice. With a full log, that more than halves
//! their rate at depth 1, and gains little except for a write that is flushed.
//!
//! Each transaction has an *epoch*, and fills one half of the log. The superblock names the first epoch that it does not cover.
//!
//! Ordering rules, each of which tests/log.rs breaks with a [`Mutation`]:
//! 1. A block is mapped in the epoch of its record. If a commit begins in between, the record is appended again.
//! 2. Until its mapping is committed, each overwrite of a patched block is a patch too. Overlapping ones run one after the other.
//! 3. Any other change to such a block, and any change to a whole block, waits for the commit.
//! 4. A patch is appended only while its block is still mapped and uncommitted, because its base may be reused after that.
//!    If a discard has unmapped the block, the write waits for the commit instead.
//! 5. A half is reused only when all of its earlier writes have finished.
//! 6. Replay leaves committed blocks alone, because overwrites may have followed their records.
//! 7. Replay maps a whole block only if it matches its checksum.
//! 8. A FUA write's record is written with FUA. So is its data, unless replay can rebuild that.
//! 9. A batch vouches only for batches whose writes had succeeded with FUA or before a completed flush. Damage to those is a loss
//!    (lost.rs). Later damage looks like an unflushed write, unless the disk or its checksums report it.
//! 10. A durable write therefore survives one corrupt block. A batch has two headers, and parity for its patches and for each whole
//!     block that is written with FUA (parity.rs). A flush commits the other whole blocks. A patch is also in its data block.
//! 11. A new block is logged only if the metadata has space to replay all records. Otherwise, its write waits for a commit.
//! 12. Unmapping has no record. A request that promises zeroes therefore waits for the commit, unless it has changed no mapping.
//!
//! Rules 1, 2 and 6 to 8 apply to each subblock. tests/partial.rs breaks these too:
//! 13. A write has its subblocks to itself from reading the rest of them until they are valid. Their block is not unmapped in that time.
//! 14. An overwrite would invalidate an in-place record, so its patch is on stable storage before its data is written.
//! 15. For rule 10, in-place subblocks with FUA are in their batch's parity group. A flush logs the patches of the others, which were
//!     retained in memory, or else commits.
//! 16. The writes of a group complete together, and an overwrite logs a patch of the previous contents too. Parity needs all members.
//! 17. A merge has no record, so writes to its block wait for its commit.
//! 18. A block that was shared is written in place only after the commit that has dropped its other references.
//! 19. A write that copies its block because it must not be partial is not logged.
//!
//! Sharing blocks between volumes has no record either. tests/sharing.rs breaks its rules:
//! 20. It waits for the writes that are changing the mappings or the subblocks of either range.
//! 21. It completes after its commit, which drains the writes that were in flight to the source, and after a flush of those.
//! 22. Until then, writes to its blocks wait, because a record could name a base that the last commit lacks.
//! 23. They also wait for the patches that a flush has begun in that time, whose records would otherwise supersede theirs.

pub(crate) mod format;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz;
pub(crate) mod lost;
pub(crate) mod parity;
pub(crate) mod recovery;
mod state;
mod subblocks;

pub(crate) use format::Slot;
pub use lost::{LOST_BATCH_DEVICE, LOST_BLOCKS_DEVICE, LostWrites};
pub use recovery::{CommittedBlock, DataIo, RecoveredBlock, Recovery, ReplayIo};
pub(crate) use state::{LogState, ReplayCost};
pub(crate) use subblocks::LoggedSubblocks;

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutation {
    KeepRetiredRecord,
    SkipOverwriteRecord,
    ReorderOverwrites,
    OverwriteWholeBlock,
    AppendUnmappedPatch,
    TrustVolatileDiscard,
    ReuseBusyHalf,
    ReplayCommittedBlock,
    SkipVerification,
    SkipRecordFua,
    SkipDataFua,
    VouchForUnsettled,
    VouchForVolatile,
    IgnoreHeaderCopy,
    IgnorePatchCopy,
    IgnoreParity,
    FlushWholeBlockOnly,
    KeepOlderData,
    LogWithoutSpace,
    AcknowledgeVolatileZeroes,
    SkipSubblockOverwriteRecord,
    ShareSubblocks,
    UnmapClaimedBlock,
    OverwriteBeforePatch,
    FlushWithoutPatches,
    CompleteBeforeGroup,
    ForgetPreviousContents,
    WriteDuringMerge,
    TakeOverBeforeCommit,
    LogCopy,
    ShareChangingBlock,
    AcknowledgeVolatileSharing,
    ShareWithoutDrain,
    ShareWithoutFlush,
    WriteBeforeSharingCommit,
    ReplaceClaimedBlock,
}

#[cfg(test)]
thread_local! {
    pub(crate) static MUTATION: std::cell::Cell<Option<Mutation>> = const { std::cell::Cell::new(None) };
}

impl Mutation {
    #[cfg(test)]
    pub fn is_active(self) -> bool {
        MUTATION.get() == Some(self)
    }

    #[cfg(not(test))]
    #[expect(clippy::unused_self, reason = "only tests have mutations")]
    pub fn is_active(self) -> bool {
        false
    }
}
