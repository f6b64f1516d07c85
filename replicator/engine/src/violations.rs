//! What the engine does about a broken invariant: it abandons the event, and keeps serving all other events.

use base::invariant::Checked;

/// Logs a violation, and returns the value if there is none. A debug build panics, so that every test notices.
pub(crate) fn report<T>(result: Checked<T>) -> Option<T> {
    let log = |violation: &_| {
        tracing::error!(%violation, "abandoning an event of the replicator because of a bug in Plinth");
        debug_assert!(false, "{violation}");
    };

    result.inspect_err(log).ok()
}
