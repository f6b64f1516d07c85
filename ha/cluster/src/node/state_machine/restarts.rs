//! Planned restarts of the node's daemon. The queries are in [`crate::fence::Fence`].

use std::time::Duration;

use base::Incarnation;

use super::Node;
use crate::fence::RestartRefusal;
use crate::node::{Cx, Release};

impl Node {
    /// Checks that this node could announce a restart now.
    pub fn check_restart(&self) -> Result<(), RestartRefusal> {
        if !self.is_active() {
            return Err(RestartRefusal::NotActive);
        }

        self.fence.check_restart()?;
        if self.cluster_version().members < Release::V0_5 {
            return Err(RestartRefusal::OlderMember);
        }

        Ok(())
    }

    /// Asks the other nodes to wait up to `timeout` for this node's next incarnation. The node may leave once the restart is
    /// [confirmed](crate::fence::RestartStage::Confirmed).
    pub fn announce_restart(&mut self, cx: &mut Cx<'_>, timeout: Duration) -> Result<(), RestartRefusal> {
        self.check_leases(cx);
        let result = self.check_restart().and_then(|()| self.fence.announce_restart(timeout));
        self.process_outputs(cx);
        result
    }

    /// See [`crate::fence::Fence::succeed`]. Call it before any other input.
    pub fn succeed(&mut self, announcer: Incarnation) {
        self.fence.succeed(announcer);
    }

    /// See [`crate::fence::Fence::end_restart`].
    pub fn end_restart(&mut self, cx: &mut Cx<'_>) {
        self.check_leases(cx);
        self.fence.end_restart();
        self.process_outputs(cx);
    }
}
