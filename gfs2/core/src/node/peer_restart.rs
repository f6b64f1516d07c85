//! Waits for another node that is restarting its daemon. That node holds no glocks and has published no locks or watches, but its
//! programs still rely on them.

use std::cell::Cell;
use std::time::Duration;

use crate::node::context::MountContext;
use crate::node::error::NodeError;
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// How often a waiting task checks whether the restart has ended.
pub(crate) const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(20);

fn restart_count(mount: &MountContext) -> u64 {
    if is_enforced(SafetyRule::AwaitRestart) { mount.host.peer_restarts() } else { 0 }
}

pub(crate) fn is_peer_restarting(mount: &MountContext) -> bool {
    !restart_count(mount).is_multiple_of(2)
}

/// Tracks whether this node has received what the restarted nodes have published again.
#[derive(Debug, Default)]
pub(crate) struct RestartBarrier {
    /// The value of [`crate::node::NodeHost::peer_restarts`] for which that is certain.
    passed: Cell<u64>,
}

impl RestartBarrier {
    pub fn must_wait(&self, mount: &MountContext) -> bool {
        restart_count(mount) != self.passed.get()
    }

    /// Waits until [`RestartBarrier::must_wait`] is false. `round_trip` sends a broadcast and waits for its delivery, which follows all
    /// that the restarted node has sent.
    pub async fn wait(
        &self,
        mount: &MountContext,
        is_interrupted: impl Fn() -> bool,
        round_trip: impl AsyncFn() -> Result<(), NodeError>,
    ) -> Result<(), NodeError> {
        while self.must_wait(mount) {
            let count = restart_count(mount);
            if is_interrupted() {
                return Err(NodeError::Interrupted);
            }

            if count.is_multiple_of(2) {
                round_trip().await?;
                self.passed.set(count);
            } else {
                mount.sleep(RESTART_POLL_INTERVAL).await?;
            }
        }

        Ok(())
    }
}
