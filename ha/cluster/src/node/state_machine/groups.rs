//! The node's interface for the users of groups ([`crate::node::group`]).

use base::Mono;

use super::{Node, is_internal_group};
use crate::membership::BroadcastError;
use crate::node::Cx;
use crate::node::group::{GroupJoinError, GroupSendError, Groups, PendingGroupOp};

impl Node {
    /// Joins a group as soon as this node is admitted. The group's events arrive as [`NodeEvent::Group`].
    pub fn join(&mut self, cx: &mut Cx<'_>, group: &str) -> Result<(), GroupJoinError> {
        self.check_leases(cx);
        if is_internal_group(group) {
            return Err(GroupJoinError::Name(group.to_owned()));
        }
        if self.is_leaving() {
            return Err(GroupJoinError::Leaving);
        }

        self.groups.join(group)?;
        self.process_outputs(cx);
        Ok(())
    }

    /// Sends a message to all members of the group, including this node, in the cluster's total order. The message waits for a
    /// quorate view and is delivered once. It is lost if this node is evicted first.
    pub fn send(&mut self, cx: &mut Cx<'_>, group: &str, message: &[u8]) -> Result<(), GroupSendError> {
        self.check_leases(cx);
        self.groups.send(group, message)?;
        self.process_outputs(cx);
        Ok(())
    }

    /// Leaves a group. Its user must have stopped all activity, including I/O in flight to storage.
    pub fn leave_group(&mut self, cx: &mut Cx<'_>, group: &str) {
        self.check_leases(cx);
        self.groups.leave(group);
        self.rejoin(cx);
        self.process_outputs(cx);
    }

    /// Confirms that the group's user has released everything that it held before [`crate::node::group::GroupEvent::Evicted`].
    pub fn released(&mut self, cx: &mut Cx<'_>, group: &str) {
        self.check_leases(cx);
        self.groups.release(group);
        self.rejoin(cx);
        self.process_outputs(cx);
    }

    /// Returns the groups that are in use on this node.
    pub fn groups(&self) -> impl Iterator<Item = &str> {
        self.groups.in_use()
    }

    /// Empties [`crate::fence::Fence::predecessors`], because they have left nothing unknown running under this version of cluster.conf. Does
    /// nothing if the cluster has a later version.
    pub fn clear_predecessors(&mut self, config_version: u64) {
        if config_version >= self.conf.version.max(self.arbiter.highest_version.number()) {
            self.fence.clear_predecessors();
        }
    }

    /// Returns the expiry of the lease on this node's clock, or `None` if group members may not act. No other member of the view
    /// declares this node dead before that time. Further heartbeats extend it.
    pub fn lease_expiry(&self) -> Option<Mono> {
        self.lease.expiry()
    }

    /// Rejoins without state once the driver and all group users have released their state.
    pub(super) fn rejoin(&mut self, cx: &mut Cx<'_>) {
        if self.evicted && !self.is_discard_pending && !self.groups.is_release_pending() {
            self.evicted = false;
            self.queued_broadcasts.clear();

            // Include the groups whose user has left since the eviction, because nothing else would remove this node from them.
            let groups = self.membership.joined().filter(|group| !is_internal_group(group));
            let groups: Vec<String> = groups.map(str::to_owned).collect();
            self.groups.reset();

            self.with_membership(cx, |m, cx| {
                // The groups that are still in use are rejoined once this node is admitted.
                for group in groups.iter() {
                    m.leave(cx, group);
                }

                m.reset(cx);
                m.reevaluate_quorum(cx);
            });
        }
    }

    /// Passes the next pending group operation to the membership layer. Returns whether it passed one.
    pub(super) fn submit_next_group_op(&mut self, cx: &Cx<'_>) -> bool {
        if self.evicted {
            return false;
        }

        let admitted =
            self.is_active() && self.fence.is_usable(self.me) && self.fence.is_startup_fencing_done();
        let Some((group, operation)) = self.groups.next_op(admitted) else { return false };
        match &operation {
            PendingGroupOp::Join => self.with_membership(cx, |m, cx| m.join(cx, &group)),
            PendingGroupOp::Leave => self.with_membership(cx, |m, cx| m.leave(cx, &group)),
            PendingGroupOp::Send(bytes) => {
                let sent = self.with_membership(cx, |m, cx| m.broadcast(cx, &group, bytes.clone()));
                if sent == Err(BroadcastError::Full) {
                    self.groups.requeue((group, operation));
                    return false;
                }
            }
        }

        true
    }

    /// Renews the lease and emits the resulting group events.
    pub(super) fn renew_group_lease(&mut self, now: Mono) {
        let may_act = !self.groups.is_empty()
            && self.is_participating()
            && self.membership.is_operational()
            && self.is_usable(self.me)
            && !self.membership.is_behind();
        let view = self.membership.view().filter(|_| may_act);
        self.lease.renew(now, view, &self.network, &self.timing);

        if self.groups.is_empty() {
            return;
        }

        let join_epoch = self.fence.since(self.me).unwrap_or_default();
        let view_epoch = view.map(|v| v.id.epoch).filter(|_| self.lease.expiry().is_some());
        let mut groups = std::mem::replace(&mut self.groups, Groups::new(self.me));

        groups.set_active(view_epoch.map(|epoch| (join_epoch, epoch)), || self.incarnation());
        self.groups = groups;
        self.out.emit_group_events(&mut self.groups);
    }
}
