//! Deliberate bugs in the target's glue code, which test whether the simulator detects them.

/// One deliberate bug in the glue code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mutation {
    /// A flush is acknowledged before it is done.
    AckFlushEarly,
    /// The FUA flag is dropped before the disk.
    IgnoreFua,
    /// A write is acknowledged before it is done.
    AckWriteEarly,
    /// One write in eight never reaches the disk.
    LoseWrite,
    /// A failed operation is reported as successful.
    SwallowErrors,
    /// A disk's write-back failure is forgotten after it has been reported once.
    ForgetLosses,
    /// Unit attentions are swallowed: the command is run again instead.
    DropUnitAttention,
    /// A command that conflicts with a reservation is run as another initiator.
    SkipReservations,
    /// Reservations that should survive a crash are not persisted.
    ForgetReservations,
    /// Outgoing data is occasionally sent twice.
    CompleteTwice,
    /// A task counts as aborted while its operation still runs.
    AbortTooEarly,
    /// A fence is confirmed while the fenced initiator's commands still run.
    FenceTooEarly,
    /// A read returns the data of an earlier read.
    WrongBuffer,
    /// Buffers are occasionally leaked.
    LeakBuffers,
    /// A task's wake-up or I/O completion is occasionally lost.
    LoseWakeup,
    /// After a restart, the LUNs claim that they have lost no write.
    ClaimContinuity,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Mutation; 16] = [
        Mutation::AckFlushEarly,
        Mutation::IgnoreFua,
        Mutation::AckWriteEarly,
        Mutation::LoseWrite,
        Mutation::SwallowErrors,
        Mutation::ForgetLosses,
        Mutation::DropUnitAttention,
        Mutation::SkipReservations,
        Mutation::ForgetReservations,
        Mutation::CompleteTwice,
        Mutation::AbortTooEarly,
        Mutation::FenceTooEarly,
        Mutation::WrongBuffer,
        Mutation::LeakBuffers,
        Mutation::LoseWakeup,
        Mutation::ClaimContinuity,
    ];
}
