//! The steps with which a part continues after its effects, and the values that effects carry.

use block::IoError;
use replicator_formats::wire::Role;

use crate::peer::operation::{FetchKey, FlushKey, PeerWriteKey, ReadKey, RepairKey, SplitKey, WriteKey};

/// Where `application` continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplicationStep {
    /// Continues a request at the stage that it had reached.
    Resume(Waiter),

    BeginWrite(WriteKey),
    LockWrite(WriteKey),
    TransmitWrite(WriteKey),
    /// Submits a write that the peer does not get.
    SubmitWriteLocally(WriteKey),
    SettleWrite(WriteKey),
    FinishWrite(WriteKey),
    CompleteWrite(WriteKey),
    /// Fails a write whose partial block could not be repaired.
    RefuseWrite(WriteKey),
    SubmitPart(SplitKey),

    LockRead(ReadKey),
    StartRead(ReadKey),
    RetryRead {
        key: ReadKey,
        has_failed_repair: bool,
    },
    RecoverRead(ReadKey, IoError),

    /// Resumes the requests that were suspended.
    Thaw,
    /// Schedules that for the end of the event.
    Wake,
    /// Fails the requests that have not started.
    FailHeld,
    /// The peer is gone, and the state says whether this node may continue.
    ContinueWithoutPeer,
    ResumeAdmitted,
    ResumeDelayed,
    /// Rechecks the writes that wait for a peer write.
    RecheckConflicts,
    RecheckFlushes,
}

/// Where `peer_io` continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerIoStep {
    AdvanceWrite(PeerWriteKey),
    /// Reports a write that has failed on the disk, now that the disk's state is known.
    ReportFailedWrite(PeerWriteKey),
}

/// Where `comparison` continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ComparisonStep {
    /// Sends this node's sizes, generations and state.
    Introduce,
    /// The same, after a new generation if one is due.
    Open,
    /// Sends this node's sizes and state, as a node without a disk does.
    OpenWithoutDisk,
}

/// Where `resync` continues, and what other parts tell it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResyncStep {
    /// A new resync is about to start.
    Prepare,
    /// The link is congested.
    GoAhead,
    /// Handles the source's SYNC_UUID, if it has arrived early.
    ResumeEarlyUuid,
    CancelUnstartedRequests,
    FetchFailed(FetchKey),
    /// The target has reported that it has everything.
    TargetFinished,
    /// Completes the end of a resync, after the state change.
    AnnounceEnd {
        as_target: bool,
    },

    /// The host and its disk's cache have survived the daemon's crash.
    HostSurvived,
    /// The nodes have decided on a resync. The value says whether the disks differ only in writes that never completed.
    EvaluateFallback(bool),
    /// The source has blocks that this disk lacks.
    DiscardFallback,
    /// A write has failed on this disk. It may have changed the peer's blocks after the peer computed their digest.
    DistrustDigests,
}

/// Where `repair` continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairStep {
    StartBlock(RepairKey),
    /// Gives up the current block.
    SkipBlock(RepairKey),
}

/// A request that has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiter {
    Write(WriteKey),
    Read(ReadKey),
    Flush(FlushKey),
}

/// Who waits for a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requester {
    Scrubber,
    Read(ReadKey),
    Write(WriteKey),
}

/// What the comparison of the generations says about the data that this node is about to receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResyncCause {
    /// Both disks have the same generation, and differ only in the writes that a crash interrupted.
    pub is_same_generation: bool,
    pub discards_local_data: bool,
    pub peer_role: Role,
}
