//! Deliberate bugs in the host's glue code, which test whether the simulator detects them.

/// One deliberate bug in the glue code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mutation {
    /// The FUA bit is dropped between a disk and its session.
    DropFua,
    /// SYNCHRONIZE CACHE is answered without being sent.
    SkipFlush,
    /// All LUNs are merged into one disk.
    JoinAll,
    /// A path that comes back is not always reported to its disk.
    ForgetPathUp,
    /// A disk is not told that a path's replacement timeout has expired.
    ForgetPathFailed,
    /// Disks are not told about lost sessions, and unit attentions are reported as BUSY.
    HideLoss,
    /// A command's completion is occasionally dropped.
    LoseCompletion,
    /// Buffers that the kernel held when a connection closed are not always returned.
    KeepBatches,
    /// A failed command is reported as successful.
    HideErrors,
    /// Completed writes that no flush has covered are sent again after a reconnect.
    ResendUnflushed,
    /// A flush succeeds although its disk reports lost writes.
    HideLostWrites,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Mutation; 11] = [
        Mutation::DropFua,
        Mutation::SkipFlush,
        Mutation::JoinAll,
        Mutation::ForgetPathUp,
        Mutation::ForgetPathFailed,
        Mutation::HideLoss,
        Mutation::LoseCompletion,
        Mutation::KeepBatches,
        Mutation::HideErrors,
        Mutation::ResendUnflushed,
        Mutation::HideLostWrites,
    ];
}
