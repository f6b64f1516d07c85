//! Names for the data safety rules of [`crate::disk::Disk`]. Tests disable one at a time, to check that the simulation detects it.
//! Outside tests, every rule is enforced and the checks are compiled out.

/// A data safety rule that a mutation test can disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(test), allow(dead_code))]
pub(crate) enum SafetyRule {
    /// Overlapping writes wait for each other.
    OrderWrites,
    /// Newer writes wait for stale writes from lost paths.
    WaitForStaleWrites,
    /// Stale writes are still tracked after their session has recovered, because a login may not terminate them.
    OutliveLogins,
    /// Acknowledged writes are retained until a flush covers them.
    RetainWrites,
    /// While older writes are retained, durable writes are retained too.
    RetainDurable,
    /// A flush covers only the writes that were acknowledged before it was sent.
    CoverAcknowledged,
    /// A LUN reset counts as a cache loss.
    LossByReset,
    /// A recovered session counts as a cache loss.
    LossByLogin,
    /// A new path counts as a cache loss.
    LossByPath,
    /// A failed flush counts as a cache loss.
    LossByFlushError,
    /// A verification waits for the commands that were in flight when the loss was detected.
    Drain,
    /// Only the newest version of each block is compared.
    NewestOnly,
    /// The result of a flush that was sent before a loss is discarded.
    DropStaleFlush,
    /// A successful flush takes effect only after all flushes sent before it have completed.
    FlushInOrder,
    /// On a LUN without FUA support, a FUA write is a write followed by a flush.
    SyncForFua,
    /// If writes may have been lost, the next flush fails.
    FailInDoubt,
}

#[cfg(test)]
impl SafetyRule {
    pub(crate) const ALL: [SafetyRule; 16] = [
        SafetyRule::OrderWrites,
        SafetyRule::WaitForStaleWrites,
        SafetyRule::OutliveLogins,
        SafetyRule::RetainWrites,
        SafetyRule::RetainDurable,
        SafetyRule::CoverAcknowledged,
        SafetyRule::LossByReset,
        SafetyRule::LossByLogin,
        SafetyRule::LossByFlushError,
        SafetyRule::Drain,
        SafetyRule::NewestOnly,
        SafetyRule::DropStaleFlush,
        SafetyRule::FlushInOrder,
        SafetyRule::SyncForFua,
        SafetyRule::FailInDoubt,
        SafetyRule::LossByPath,
    ];
}

#[cfg(test)]
thread_local! {
    pub(crate) static DISABLED_RULE: std::cell::Cell<Option<SafetyRule>> = const { std::cell::Cell::new(None) };
}

/// Whether the rule is enforced.
#[cfg(test)]
pub(crate) fn is_enforced(rule: SafetyRule) -> bool {
    DISABLED_RULE.get() != Some(rule)
}

#[cfg(not(test))]
#[inline(always)]
pub(crate) fn is_enforced(_: SafetyRule) -> bool {
    true
}
