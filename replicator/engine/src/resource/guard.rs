//! Applies a resource's guard to its applications: the I/O gates, and the replies that wait for a lease. See [`crate::cluster`].

use std::time::Duration;

use base::Mono;
use block::{BlockDevice, IoError, IoErrorKind, Request, SharedDiskInfo};
use replicator_core::cluster::ResourceGuard;
use replicator_core::peer::ReplicatedResource;
use replicator_formats::conf::options::Fencing;
use replicator_formats::wire::Role;

use super::{Context, SharedState};
use crate::cluster::ReplicaEvent;
use crate::violations;
use crate::volume::VolumeState;

/// The poll interval for held replies and pending promotions.
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl SharedState {
    /// A volume's cluster-wide identity. Both nodes derive the same value, because it depends only on the resource name and the two
    /// addresses in drbd.conf.
    fn shared_identity(&self, volume: u16) -> Option<SharedDiskInfo> {
        let net = self.net.as_ref()?;
        let mut ends = [net.local, net.peer];
        ends.sort_unstable();

        Some(SharedDiskInfo {
            name: format!("drbd {}/{volume} {} {}", self.name, ends[0], ends[1]),
            node_index: u16::from(net.local != ends[0]),
            is_concurrent: net.options.allow_two_primaries,
        })
    }

    /// Whether the resource is waiting for a verdict and all its volumes are UpToDate.
    pub fn awaits_cluster_verdict(&self) -> bool {
        self.is_guarded() && replicator_core::cluster::awaits_cluster_verdict(&self.states())
    }
}

impl Context<'_> {
    /// A guarded device's I/O gate is open only while this node is primary.
    fn may_open_gate(&self, volume: &VolumeState) -> bool {
        let is_primary = || self.resource.state(volume.number).role == Role::Primary;
        let needs_primary = self.resource.is_guarded() || self.resource.guard.is_resuming(volume.number);

        !self.env.revocations.is_pending(volume.minor) && (!needs_primary || is_primary())
    }

    fn has_gate_to_open(&self) -> bool {
        self.resource.volumes().any(|volume| !volume.gate.is_open() && self.may_open_gate(volume))
    }

    /// Updates the I/O gates after the resource got a connection or its options changed.
    pub fn apply_guard(&mut self) {
        let resource = &*self.resource;
        if resource.is_guarded()
            && resource.volumes().any(|v| v.options.fencing != Fencing::ResourceAndStonith)
        {
            tracing::info!(
                resource = %resource.name,
                "overriding `fencing` in drbd.conf, because the resource is a service or allows two primaries; if the peer is lost, \
                 I/O is suspended until the cluster has fenced it"
            );
        }

        if resource.is_guarded() && !resource.is_primary() {
            // The state from this node's last run may be stale.
            self.with_state_machine(ReplicatedResource::force_demote);
        }
        self.update_io_gates();
    }

    /// Opens or closes the I/O gates, and notifies their users.
    pub fn update_io_gates(&mut self) {
        let guarded = self.resource.is_guarded();

        for volume in self.resource.volumes() {
            let open = self.may_open_gate(volume);
            // Without a connection, the device keeps its identity for initiators.
            let identity = self.resource.shared_identity(volume.number).or_else(|| volume.gate.common());
            volume.read_path.set_guarded(guarded);
            let identity_changed = volume.gate.set_cluster_identity(identity, guarded);
            let gate_changed = volume.gate.set_open(open);

            let device = volume.device.name().to_owned();
            match (gate_changed, open) {
                (true, true) => self.env.report_event(ReplicaEvent::Opened { device }),
                // The users from before the restart have not opened the device yet, so they have lost nothing.
                (true, false) if self.resource.guard.is_resuming(volume.number) => {}
                (true, false) => self.env.report_event(ReplicaEvent::Closed { device }),
                (false, _) if identity_changed => self.env.report_event(ReplicaEvent::Changed { device }),
                (false, _) => {}
            }
        }

        if self.has_gate_to_open() {
            self.env.wake_at(self.env.now + CLUSTER_POLL_INTERVAL);
        }
    }

    /// Passes an application request to the state machine. If the I/O gate has closed since it admitted the request, the request fails
    /// with `Fenced`, like all later requests. A "read-only" or medium error would not tell an initiator that the data is available on
    /// another path.
    pub fn submit_user_request(&mut self, number: u16, request: Request) {
        let checksums = violations::report(self.checksums(number));
        let Some(mut checksums) = checksums.filter(|checksums| checksums.cx.volume.gate.is_open()) else {
            return self.env.fail(request, IoErrorKind::Fenced);
        };
        if checksums.refuses_write(&request) {
            return self.env.fail(request, IoErrorKind::ReadOnly);
        }

        checksums.cx.volume.read_path.on_request_start(&request);
        self.with_state_machine(|m, cx| m.submit(cx, number, request));
    }

    /// Completes an application request, or holds it until its result may be reported.
    pub fn complete_user_request(&mut self, request: Request, result: Result<(), IoError>) {
        if !self.resource.is_guarded() {
            return self.env.complete(request, result);
        }

        match self.resource.guard.deliver_or_hold(request, result, self.env.has_lease()) {
            Some((request, result)) => self.env.complete(request, result),
            None => self.env.wake_now(),
        }
    }

    pub fn fail_held_replies(&mut self, reason: IoErrorKind) {
        for (request, _) in self.resource.guard.take_held_replies() {
            self.env.fail(request, reason);
        }
    }

    /// Sets whether to promote a device as soon as that is allowed.
    pub fn set_deferred_promotion(&mut self, number: u16, wanted: bool) {
        let wanted = wanted && self.resource.is_guarded();
        self.resource.guard.set_repromote(number, wanted);
        self.env.wake_now();
    }

    /// See [`ResourceGuard::begin_resumption`].
    pub fn begin_resumption(&mut self, number: u16) {
        self.resource.guard.begin_resumption(number);
        self.update_io_gates();
    }

    /// Passes the roles to the guard after a state change.
    pub fn track_roles(&mut self) {
        let is_peer_restarting = self.env.is_peer_restarting(&self.resource.name);
        let states = self.resource.states();

        self.resource.guard.track_roles(&states, is_peer_restarting);
    }

    /// Whether no volume may be promoted, because the restarting peer's users may have cached its data.
    pub fn is_reserved_for_peer(&self) -> bool {
        self.resource.guard.may_peer_have_users() && self.env.is_peer_restarting(&self.resource.name)
    }

    /// Changes the guard and applies the result. Returns whether the resource is guarded.
    pub fn update_guard(&mut self, change: impl FnOnce(&mut ResourceGuard)) -> bool {
        let resource = &mut *self.resource;
        let was_guarded = resource.is_guarded();
        change(&mut resource.guard);
        let is_guarded = resource.is_guarded();
        if is_guarded == was_guarded {
            return is_guarded;
        }

        resource.configure();
        let is_new_policy = resource.guard.is_service || resource.guard.has_late_peer();
        let writes_alone = is_new_policy && resource.is_primary() && !resource.machine.is_connected();
        let connection = resource.states().first().map(|(_, state)| state.connection);
        if resource.awaits_cluster_verdict() {
            // I/O was suspended before the resource was guarded, so the cluster has not been asked yet.
            self.env.report_event(ReplicaEvent::PeerLost { resource: resource.name.clone() });
        }

        self.env.refresh_now();
        self.apply_guard();
        if let Some(connection) = connection.filter(|_| writes_alone) {
            // Applies the new policy as if the link had just failed, so that the peer learns that it has missed writes.
            self.with_state_machine(|machine, cx| machine.disconnected(cx, connection));
        }
        self.env.resources_to_poll.push(self.resource.key());

        is_guarded
    }

    /// Delivers held replies, opens I/O gates and promotes volumes, wherever this is now allowed. Returns the next deadline.
    pub fn poll_guard(&mut self) -> Mono {
        let mut ready = Vec::new();
        if self.env.has_lease() {
            for (request, result) in self.resource.guard.take_held_replies() {
                self.env.complete(request, result);
            }
            let states = self.resource.states();
            ready = self.resource.guard.promotable_volumes(&states);
        }

        let opens = self.has_gate_to_open();
        let is_pending = self.resource.guard.has_pending() || opens;
        if opens {
            self.update_io_gates();
        }
        if self.is_reserved_for_peer() {
            ready.clear();
        }
        for number in ready {
            self.with_state_machine(|m, cx| m.promote(cx, number, false));
        }

        if is_pending { self.env.now + CLUSTER_POLL_INTERVAL } else { Mono::NEVER }
    }
}
