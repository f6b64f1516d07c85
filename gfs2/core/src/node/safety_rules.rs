//! The safety rules of a node. Tests disable one at a time to prove that the simulations notice. Production builds cannot disable
//! any.

/// A safety rule that tests can disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SafetyRule {
    /// A glock is released only after its blocks have been written in place.
    WriteBack,
    /// A glock is released only after the journal's tail has passed its blocks.
    MoveTail,
    /// The cached blocks of a released glock are dropped.
    DropBlocks,
    /// The kernel's attributes and pages are invalidated before a glock is released.
    InvalidatePages,
    /// Invalidation skips the pages of requests that are waiting for the glock.
    SkipLockedPages,
    /// A newly granted glock is not used until the journals have been replayed.
    Barrier,
    /// A refused journal glock is requested again if the glock's master may have been a failed node that was awaiting fencing.
    AwaitFence,
    /// A commit waits for file data.
    DataFirst,
    /// fdatasync waits for the data that the node has delayed.
    SyncDelayedWrites,
    /// A commit flushes before it writes its header.
    FlushFirst,
    /// A node without a valid lease writes nothing.
    Lease,
    /// A node that has a file open takes `Glock::Open` before it releases the inode's glock.
    TakeOpenGlock,
    /// A node that frees an inode notifies the nodes that may still reference it.
    SignalFreed,
    /// The statfs and quota changes of a departed node are merged.
    MergeDepartedChanges,
    /// A node that withdraws makes the others replay its journal.
    ReplayOnWithdraw,
    /// A freeze reaches all nodes.
    FreezeAll,
    /// Another node's demote request is not lost while a glock is being demoted.
    KeepDemoteRequest,
    /// Byte-range locks are published before their glock is released.
    Publish,
    /// A change of a file's owner does not complete while another node's kernel can still use the old owner.
    AwaitOwner,
    /// A directory's glock is released only after the kernel's cached entries have expired.
    AwaitDentries,
    /// The kernel caches no entries while it may be repeating a call after ESTALE, because it repeats a call only once.
    PauseAfterStale,
    /// When a rename moves a cached directory entry, the entry's expiry time moves with it to the new directory.
    MoveLeases,
    /// GETATTR for an open file also pushes the size into the kernel, because the kernel may discard the reply.
    PushSize,
    /// The kernel has a file's size before it gets a page of it.
    SizeBeforePages,
    /// The kernel's size of an open file is updated after other nodes' writes, even if the kernel does not request it.
    TrackSize,
    /// A truncate or an allocation that extends a file waits until the kernels of nodes of release 0.4.0 have the new size.
    AnnounceSize,
    /// A call that extends a file waits until the other nodes' kernels have the new size.
    AnnounceGrowth,
    /// The node keeps the glock until the system call of an append has returned.
    HoldAppend,
    /// Only the last close of a file shows that its write calls have returned.
    HoldUntilLastClose,
    /// An append ends with a short count if another node has written after its first part.
    ShortenAppend,
    /// A write whose offset may be an outdated end of file is checked for `RWF_APPEND`.
    CheckPlacement,
    /// The node checks a request's access permissions again, because the kernel may have discarded the file's latest mode.
    RecheckAccess,
    /// The writeback of an older page does not undo an uncached write.
    MaskWriteback,
    /// A node that has a directory open places its guard before it releases the directory's flock glock.
    GuardBeforeRelease,
    /// A node that lacks a directory's flock glock places its guard before an open completes.
    GuardBeforeOpen,
    /// A node holds back whatever could conflict with the programs on a node that is restarting.
    AwaitRestart,
}

#[cfg(test)]
thread_local! {
    pub(crate) static BROKEN: std::cell::Cell<Option<SafetyRule>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn is_enforced(rule: SafetyRule) -> bool {
    BROKEN.get() != Some(rule)
}

#[cfg(not(test))]
pub(crate) const fn is_enforced(_: SafetyRule) -> bool {
    true
}
