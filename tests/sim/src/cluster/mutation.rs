//! Deliberate bugs that test whether the simulator's checks detect them.

/// One deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mutation {
    /// A node without quorum sets the expected votes to one.
    ForceQuorum,
    /// Stable storage keeps only the first quorate view, but acknowledges later writes too.
    ForgetStored,
    /// A fence device's timeout is treated as success.
    TimeoutIsSuccess,
    /// Two nodes fence each other without any delay.
    FenceWithoutDelay,
    /// A node that should discard its state keeps using it.
    KeepState,
    /// Messages are reordered on one node.
    SwapMessages,
    /// A message is lost on one node.
    LoseMessage,
    /// A node that sends to a paused node blocks until that node resumes.
    WaitForSlow,
    /// Stable storage is slower than allowed.
    SlowStorage,
    /// The storage reports a node as fenced while its writes are still in flight.
    SkipDrain,
    /// A node keeps using the quorum device after its lease has expired.
    LongLease,
    /// Old slots of the quorum disk look as if they were just written.
    StaleSlotsLookFresh,
    /// A node writes cluster.conf before all nodes have agreed to it.
    WriteEarly,
    /// The votes of a node that leaves permanently stay in the expected count.
    KeepVotes,
    /// A power switch reports success without doing anything.
    FalsePowerOff,
    /// The host of a paused node reports that the process has exited.
    RefuseForPaused,
    /// A group's client acts until it is told to stop, even if its node's lease has long expired.
    ActWithoutLease,
    /// A node resumes after a restart without asking whether the other nodes have waited for it.
    ResumeUnchecked,
    /// The replicator completes requests while its node holds no valid lease.
    CompleteWithoutLease,
    /// A node that should be demoted keeps using the replicated device.
    KeepPrimary,
    /// One of the two replicated disks loses the final writes.
    LoseCopy,
    /// A replicated device is not told that its peer was fenced.
    LoseFenceVerdict,
    /// A new lock master is told that holders have weaker modes than they do.
    HideLock,
    /// The locks of a failed node are released before it is fenced.
    FreeEarly,
    /// An update of a value block is lost in transit to another node.
    LoseValue,
    /// A lock's client receives a completion twice.
    AnswerTwice,
    /// An unlock occasionally does not take effect on the lock's master.
    LoseUnlock,
    /// A command modifies the version of the volume group that its node read first, instead of the current version.
    KeepGroup,
    /// A metadata text and the headers that point to it are written concurrently.
    CommitUnordered,
    /// A command that changes the volume group releases its lock before it writes.
    WriteUnlocked,
    /// I/O to volumes is not suspended while they are changed.
    SkipSuspend,
    /// A volume is activated although another node holds it.
    ActivateBusy,
    /// A node reports that its volumes match the on-disk metadata without reloading them.
    SkipReload,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Mutation; 33] = [
        Mutation::ForceQuorum,
        Mutation::ForgetStored,
        Mutation::TimeoutIsSuccess,
        Mutation::FenceWithoutDelay,
        Mutation::KeepState,
        Mutation::SwapMessages,
        Mutation::LoseMessage,
        Mutation::WaitForSlow,
        Mutation::SlowStorage,
        Mutation::SkipDrain,
        Mutation::LongLease,
        Mutation::StaleSlotsLookFresh,
        Mutation::WriteEarly,
        Mutation::KeepVotes,
        Mutation::FalsePowerOff,
        Mutation::RefuseForPaused,
        Mutation::ActWithoutLease,
        Mutation::ResumeUnchecked,
        Mutation::CompleteWithoutLease,
        Mutation::KeepPrimary,
        Mutation::LoseCopy,
        Mutation::LoseFenceVerdict,
        Mutation::HideLock,
        Mutation::FreeEarly,
        Mutation::LoseValue,
        Mutation::AnswerTwice,
        Mutation::LoseUnlock,
        Mutation::KeepGroup,
        Mutation::CommitUnordered,
        Mutation::WriteUnlocked,
        Mutation::SkipSuspend,
        Mutation::ActivateBusy,
        Mutation::SkipReload,
    ];
}
