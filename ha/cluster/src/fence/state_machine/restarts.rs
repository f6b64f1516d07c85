//! The inputs and queries for planned restarts. See `crate::fence::state::restart` for the protocol.

use std::time::Duration;

use base::Incarnation;

use super::Fence;
use crate::fence::state::FenceBroadcast;
use crate::fence::state::restart::RestartMessage;
use crate::fence::{Restart, RestartRefusal, RestartStage};

impl Fence {
    /// Returns the restart that is in progress in the cluster, if this node knows of one.
    pub fn restart(&self) -> Option<Restart> {
        self.agreement.agreed_state()?.0.restart
    }

    /// Whether this node has the state that the members share. Without it, [`Fence::restart`] knows nothing.
    pub fn has_shared_state(&self) -> bool {
        self.agreement.agreed_state().is_some()
    }

    /// Checks that this node could announce a restart now.
    pub fn check_restart(&self) -> Result<(), RestartRefusal> {
        let me = self.agreement.me();
        let is_active = self.agreement.is_operational()
            && !self.agreement.is_in_race()
            && self.is_usable(me)
            && self.is_startup_fencing_done();
        if !is_active {
            return Err(RestartRefusal::NotActive);
        }

        if let Some(restart) = self.restart() {
            return Err(RestartRefusal::Busy(self.agreement.name(restart.node)));
        }

        let mut others = self.agreement.conf().nodes.iter().map(|node| node.id).filter(|id| *id != me);
        if others.any(|id| self.is_usable(id) && self.live_incarnation(id).is_some()) {
            Ok(())
        } else {
            Err(RestartRefusal::Alone)
        }
    }

    /// Announces a restart, which must end within `timeout`. If another node announces one at the same time, only one is recorded.
    pub fn announce_restart(&mut self, timeout: Duration) -> Result<(), RestartRefusal> {
        self.check_restart()?;

        let member = self.agreement.shared().and_then(|shared| shared.members.get(&self.agreement.me()));
        let announcer = member.ok_or(RestartRefusal::NotActive)?.member_incarnation;
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);

        self.out.send_broadcast(FenceBroadcast::Restart(RestartMessage::Announce { announcer, timeout_ms }));
        Ok(())
    }

    /// Declares that this node has the state that its incarnation `announcer` left for it. Call it before the first view.
    pub fn succeed(&mut self, announcer: Incarnation) {
        self.agreement.set_predecessor(announcer);
    }

    /// Whether the other nodes have waited for this node since its predecessor left, and still do. Returns `None` until this node
    /// has been admitted.
    pub fn may_resume(&self) -> Option<bool> {
        let me = self.agreement.me();
        let incarnation = self.live_incarnation(me).filter(|_| self.is_usable(me))?.incarnation;
        let is_resuming =
            |restart: Restart| (restart.node, restart.stage) == (me, RestartStage::Resuming(incarnation));

        Some(self.restart().is_some_and(is_resuming))
    }

    /// Ends this node's restart, because it was cancelled, or everything has been restored or discarded.
    pub fn end_restart(&mut self) {
        let me = self.agreement.me();
        let recorded =
            self.restart().filter(|restart| restart.node == me).map(|restart| restart.announcer.incarnation);

        // An announcement that is still in flight is delivered first.
        let is_announcing = self.out.is_in_flight(|pending| {
            matches!(pending, FenceBroadcast::Restart(RestartMessage::Announce { .. }))
        });
        let announcing = self.live_incarnation(me).filter(|_| is_announcing).map(|own| own.incarnation);

        if let Some(announcer) = recorded.or(announcing) {
            let end = FenceBroadcast::Restart(RestartMessage::End(announcer));
            self.out.retain_in_flight(|pending| *pending != end);
            self.out.send_broadcast(end);
        }
    }
}
