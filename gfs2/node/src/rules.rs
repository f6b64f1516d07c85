//! What a node must not leave out. Tests break one at a time, to see that their worlds notice; the product cannot.

/// One of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// A glock goes only after its blocks are in their places.
    WriteBack,
    /// And after the journal's tail has passed them.
    MoveTail,
    /// Its blocks are forgotten.
    ForgetBlocks,
    /// The kernel forgets attributes and pages, too.
    ForgetPages,
    /// Pages of requests that wait for the glock are not waited for.
    PassHeldPages,
    /// Grants wait for the replay of journals.
    Barrier,
    /// A journal that seems taken is not left alone while its lock's master may be waiting for a fence.
    AwaitFence,
    /// A commit waits for content.
    ContentFirst,
    /// And flushes before its header.
    FlushFirst,
    /// Nothing is written by a node that may not act.
    Lease,
    /// Who has a file open says so before it gives up the inode.
    SayOpen,
    /// Who frees an inode tells those who may still know it.
    SayFreed,
    /// Sums of a node that is gone go to the totals.
    FoldSums,
    /// A node that withdraws has others replay its journal.
    RollCall,
    /// A freeze reaches all nodes.
    FreezeAll,
    /// A wish of another node is not lost while a glock is being lowered.
    KeepWish,
    /// Locks on ranges are told before the right to decide on them goes.
    Publish,
    /// A change of a file's owner is not answered while another node's kernel goes by the old one.
    AwaitOwner,
    /// A name that is lent stays so in the directory that it is moved to.
    MoveLeases,
    /// GETATTR for an open file sets the kernel's size, because the kernel may discard the reply.
    PushSize,
    /// The kernel has a file's size before it gets a page of it.
    SizeBeforePages,
    /// The size of an open file follows other nodes' writes without a request.
    WatchSize,
    /// The glock stays until the system call of an append has returned.
    HoldAppend,
    /// A write whose offset may be an outdated end of file is checked for `RWF_APPEND`.
    AskPlacement,
    /// Requests are checked against a mode that the kernel may have discarded.
    RecheckAccess,
    /// The writeback of an older page does not undo an uncached write.
    MaskWriteback,
}

#[cfg(test)]
thread_local! {
    pub(crate) static BROKEN: std::cell::Cell<Option<Rule>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn holds(rule: Rule) -> bool {
    BROKEN.get() != Some(rule)
}

#[cfg(not(test))]
pub(crate) const fn holds(_: Rule) -> bool {
    true
}
