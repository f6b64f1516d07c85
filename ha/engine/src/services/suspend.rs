//! Stops the service manager on a node that stays in its cluster, as `service rgmanager stop` does.

use crate::services::{Runner, StopFailed, lock};

impl Runner {
    /// Releases this node's services and accepts none, or accepts services again. The setting lasts until the daemon exits.
    pub(crate) fn suspend(&self, is_on: bool) -> Result<(), StopFailed> {
        let mut state = lock(&self.state);
        match (std::mem::replace(&mut state.is_suspended, is_on), is_on) {
            (false, true) => state.pending_leaves += 1,
            (true, false) => {
                state.pending_leaves -= 1;
                state.is_poll_requested = true;
            }
            _ => {}
        }

        self.changed.notify_all();
        drop(state);

        if is_on { self.release_services(|_| ()) } else { Ok(()) }
    }

    pub(crate) fn is_suspended(&self) -> bool {
        lock(&self.state).is_suspended
    }
}
