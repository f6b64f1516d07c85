//! Executes what the cluster decides for a resource, and takes a device from its users after a lost role.

use base::invariant::Checked;
use block::IoErrorKind;
use replicator_core::cluster::GuardStep;
use replicator_core::peer::{ReplicatedResource, RoleRecovery};
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use replicator_formats::wire::Role;

use super::Router;
use crate::cluster::{ClusterVerdict, ServiceFencing};
use crate::waiters::AwaitedResult;

impl Router<'_> {
    pub fn apply_verdict(&mut self, verdict: ClusterVerdict) {
        let is_guarded = self.cx.resource.is_guarded();
        self.cx.update_guard(|guard| guard.apply_verdict(verdict, is_guarded));
        self.cx.env.wake_now();

        // Each step depends on the states that the previous one has left.
        loop {
            let states = self.cx.resource.states();
            match self.cx.resource.guard.step(&states) {
                Some(GuardStep::Disconnect(reason)) => self.disconnect_until_allowed(&reason),
                Some(GuardStep::Continue) => {
                    tracing::warn!(resource = %self.cx.resource.name, "continuing without the peer, as decided by the cluster");
                    self.cx.with_state_machine(ReplicatedResource::mark_peer_fenced);
                }
                Some(GuardStep::Demote(reason)) => {
                    if self.cx.resource.is_primary() {
                        tracing::warn!(resource = %self.cx.resource.name, %reason, "demoting temporarily");
                    }
                    self.force_demote();
                }
                None => return,
            }
        }
    }

    /// Closes the connection or aborts the attempt. The next attempt waits for the cluster's permission.
    fn disconnect_until_allowed(&mut self, reason: &str) {
        self.connection.restart(&mut self.cx, reason);
        self.drain_outputs();
    }

    /// The outputs are executed immediately, because the cluster relies on closed I/O gates once the call has returned.
    fn force_demote(&mut self) {
        self.cx.fail_held_replies(IoErrorKind::Fenced);
        self.cx.with_state_machine(ReplicatedResource::force_demote);
        self.drain_outputs();
    }

    /// See [`crate::Replicator::force_stop`].
    pub fn force_stop(&mut self) {
        if !self.cx.resource.is_guarded() {
            return;
        }
        tracing::error!(resource = %self.cx.resource.name, "the service cannot stop in time; disconnecting, and failing its requests");

        if self.cx.resource.waiters.is_awaited(AwaitedResult::Disconnected) {
            self.connection.close(&mut self.cx);
        } else {
            self.disconnect_until_allowed("the service cannot stop in time");
        }
        self.force_demote();
    }

    /// See [`crate::Replicator::mark_as_service`].
    pub fn mark_as_service(&mut self, has_peer: bool) -> ServiceFencing {
        let resource = &*self.cx.resource;
        let is_peer_primary = resource.states().iter().any(|(_, state)| state.peer == Role::Primary);

        // The peer is certain to follow the cluster's verdicts only after a reconnect. A reconnect is needed if the peer is primary,
        // or if the nodes connected before they were listed in cluster.conf.
        let reconnects = !resource.is_guarded()
            && resource.machine.is_connected()
            && (is_peer_primary || !resource.guard.has_peer);

        // Two primaries without fencing would diverge while they reconnect.
        let diverges = reconnects && resource.is_primary() && is_peer_primary;
        let is_guarded = self.cx.update_guard(|guard| {
            guard.is_service = true;
            guard.has_peer |= has_peer && !diverges;
        });
        if !is_guarded {
            return ServiceFencing::Off;
        }
        if !reconnects {
            return ServiceFencing::On;
        }

        self.disconnect_until_allowed("reconnecting to enable the fencing of a cluster service");
        self.cx.apply_guard();
        ServiceFencing::Reconnecting
    }

    /// Closes a former primary's device, and asks the daemon to remove its users. See [`crate::revocation`].
    pub fn begin_revocation(&mut self, number: u16, recovery: RoleRecovery) -> Checked {
        self.revoke(number, recovery, "cannot restore the primary role", "the peer may have written")
    }

    pub(super) fn revoke_after_lost_writes(&mut self, number: u16) -> Checked {
        let reason = "completed writes may have been lost with the only up-to-date disk";
        self.revoke(number, RoleRecovery::Manual, "cannot keep the primary role", reason)
    }

    fn revoke(&mut self, number: u16, recovery: RoleRecovery, summary: &str, reason: &str) -> Checked {
        let minor = self.cx.volume(number)?.volume.minor;
        if self.cx.env.revocations.begin(minor, recovery) {
            tracing::error!(minor, "{summary}: {reason}; this node is secondary");
        }

        if let Err(e) = self.cx.env.revocations.write_record(minor) {
            // Without a resync, the next daemon reaches the same decision.
            let reason = format!("cannot record that the mounts of /dev/drbd{minor} are stale: {e}");
            self.connection.close_link(&mut self.cx, reason, true);
        }
        // Otherwise, the next restart would promote this node.
        self.cx
            .env
            .persisted_config()
            .record_request(&ReplicatorRequest::Device { minor, action: DeviceAction::Secondary });

        self.auto_promotion.fence(&mut self.cx, number, reason);
        self.cx.update_io_gates();
        self.update_device(number)?;
        self.cx.env.request_pending_revocation(minor);

        Ok(())
    }
}
