//! Reports broken invariants. The executor then skips the operation, because the thread's other sessions are not affected.

use base::invariant::{self, Violation};

/// A task's key is used without its serial number only while the task cannot have ended.
pub(super) const TASK_EXISTS: &str = "a task exists while it is stepped or has a request in flight";

/// Returns `value`, and reports a violation of `rule` if there is none.
#[inline]
#[track_caller]
pub(crate) fn required<T>(value: Option<T>, rule: &'static str) -> Option<T> {
    invariant::require(value, rule).map_err(report).ok()
}

/// Reports a violation unless `rule` holds.
#[inline]
#[track_caller]
pub(super) fn check(holds: bool, rule: &'static str) {
    invariant::ensure(holds, rule).unwrap_or_else(report);
}

#[cold]
fn report(violation: Violation) {
    tracing::error!(%violation, "internal error in the target");
    debug_assert!(false, "{violation}");
}
