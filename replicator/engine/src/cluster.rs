//! Resources whose peer is a node of the same cluster. If the nodes lose contact, the cluster decides which one continues.
//!
//! ```text
//!   connection lost ─▶ requests wait ─▶ ReplicaEvent::PeerLost ─▶ the cluster ─┬─▶ ClusterVerdict::Fenced ─▶ they resume without the peer
//!                                                                           └─▶ ClusterVerdict::Demote ───▶ they fail, the I/O gate closes
//!   the peer is a member ─▶ ClusterVerdict::PeerIsMember ─▶ connected ─▶ both are in sync ─▶ primary again, the I/O gate opens
//! ```
//!
//! Each resource has a `ResourceGuard` from `replicator/cluster`, which decides what a verdict requires. This module executes the
//! guard's steps.

use std::net::IpAddr;
use std::time::Duration;

use base::{Mono, NodeId, NodeIncarnation};
use block::{BlockDevice, IoError, IoErrorKind, Request, SharedDiskInfo};
use ha_stream::HandshakeParams;
pub use replicator_cluster::ClusterVerdict;
use replicator_cluster::{GuardStep, ResourceGuard};
use replicator_conf::HostAddress;
use replicator_conf::options::Fencing;
use replicator_wire::{ReplicaState, Role};

use crate::connection::ConnectionStage;
use crate::engine::ReplicationEngine;
use crate::resource::{EngineResource, EngineVolume};
use crate::revocation::Revocations;

/// The poll interval for held replies and pending promotions.
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An error of the [`ClusterInterface`]'s implementation. The replicator only reports it.
pub type ClusterError = Box<dyn std::error::Error + Send + Sync>;

/// The interface to this node's cluster, if it has one.
pub trait ClusterInterface: Send + Sync {
    /// The local and the peer's address on each other network that the two nodes share. It may block.
    fn alternate_paths(&self, _local: &HostAddress, _peer: &HostAddress) -> Vec<(IpAddr, IpAddr)> {
        Vec::new()
    }

    /// Whether the other end of a resource's connection is a node of this node's cluster. May read files.
    fn has_peer(&self, resource: &str, peer: &HostAddress) -> bool;
    /// Like `has_peer`, for a connection that exists already: it does not disturb a pending verdict.
    fn is_cluster_peer(&self, resource: &str, peer: &HostAddress) -> bool {
        self.has_peer(resource, peer)
    }

    /// Whether the cluster's configuration makes a resource a service. May read files.
    fn is_service(&self, _resource: &str) -> bool {
        false
    }
    /// How a resource connects from `local` to `peer`. On an error, no connection is made. Called before each attempt; may read
    /// files.
    fn encryption_mode(
        &self,
        resource: &str,
        local: &HostAddress,
        peer: &HostAddress,
    ) -> Result<EncryptionMode, ClusterError>;
    /// The latest incarnation of `node` that is known to have ended. Does not block.
    fn ended(&self, node: NodeId) -> Option<NodeIncarnation>;
    /// Whether this node holds a valid lease, and so may complete requests for a guarded resource. Called for each request; does
    /// not block.
    fn has_lease(&self) -> bool;
    /// Reports an event to the cluster. Does not block.
    fn report_event(&self, event: ReplicaEvent);
}

/// Whether a connection is encrypted.
#[derive(Clone, Debug)]
pub enum EncryptionMode {
    /// Plain DRBD, because the peer is not a node of this cluster.
    Unencrypted,
    /// Encryption is required, with these parameters.
    Encrypted(HandshakeParams),
    /// Plain DRBD, which an administrator has allowed for a node that cannot encrypt yet. As soon as the peer can encrypt, the
    /// connection uses these parameters.
    PlainUntilPeerEncrypts(HandshakeParams),
}

impl EncryptionMode {
    /// Whether the peer is a node of this node's cluster.
    pub fn is_cluster_peer(&self) -> bool {
        !matches!(self, EncryptionMode::Unencrypted)
    }
}

/// Whether the cluster decides which replica of a service continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceFencing {
    /// The cluster does not decide.
    Off,
    /// The cluster decides.
    On,
    /// The cluster decides from now on, and the nodes are reconnecting to enable fencing.
    Reconnecting,
}

/// A node without a cluster.
impl ClusterInterface for () {
    fn has_peer(&self, _: &str, _: &HostAddress) -> bool {
        false
    }

    fn encryption_mode(
        &self,
        _: &str,
        _: &HostAddress,
        _: &HostAddress,
    ) -> Result<EncryptionMode, ClusterError> {
        Ok(EncryptionMode::Unencrypted)
    }

    fn ended(&self, _: NodeId) -> Option<NodeIncarnation> {
        None
    }

    fn has_lease(&self) -> bool {
        true
    }

    fn report_event(&self, _: ReplicaEvent) {}
}

/// An event that the replicator reports to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaEvent {
    /// This node is primary and has lost its peer. I/O waits for a [`ClusterVerdict`].
    PeerLost {
        /// The resource's name.
        resource: String,
    },
    /// A write is waiting for a promotion, or a promoting device was fenced. See [`crate::auto_promote`].
    AutoPromote {
        /// The resource's name.
        resource: String,
    },
    /// An encrypted connection to a node was established.
    Encrypted {
        /// The peer.
        peer: NodeId,
    },
    /// The device's properties have changed, and its users must reread them: [`block::BlockDevice::common`].
    Changed {
        /// Its name in the registry.
        device: String,
    },
    /// The device now has a size, so users that wait for it can open it.
    DeviceReady {
        /// Its minor number.
        minor: u32,
    },
    /// The device's disk is no longer used, and the next daemon will not attach it either.
    DiskFailed {
        /// The device's minor number.
        minor: u32,
    },
    /// This node may use the device. Handles that were opened earlier stay invalid.
    Opened {
        /// Its name in the registry.
        device: String,
    },
    /// The device's users may have stale caches. The device stays closed until [`crate::Replicator::revoke_stale_users`] has succeeded.
    StaleUsers {
        /// The device's minor number.
        minor: u32,
    },
    /// This node may no longer use the device.
    Closed {
        /// Its name in the registry.
        device: String,
    },
}

impl EngineResource {
    /// Whether the resource is guarded, which means that the cluster decides which node continues. This requires that the peer is a
    /// cluster node. In addition, the resource must be a service, allow two primaries, or set `fencing resource-and-stonith`.
    pub fn is_guarded(&self) -> bool {
        let fences = self.volumes.values().any(|v| v.options.fencing == Fencing::ResourceAndStonith);
        let has_peer = self.guard.has_peer || self.guard.has_late_peer();

        has_peer && (self.guard.is_service || self.allows_two_primaries() || fences)
    }

    /// Whether the current connection, or else the last one, allows two primaries.
    pub fn allows_two_primaries(&self) -> bool {
        self.connection.as_ref().map_or(self.guard.two_primaries, |c| c.options.allow_two_primaries)
    }

    /// Whether the resource is connected or trying to connect.
    pub fn has_net_config(&self) -> bool {
        self.connection.as_ref().is_some_and(|c| !matches!(c.stage, ConnectionStage::StandAlone))
    }

    /// Whether the cluster allows the nodes to connect.
    pub fn may_connect(&self) -> bool {
        !self.is_guarded() || self.guard.may_connect(&self.states())
    }

    /// A volume's cluster-wide identity. Both nodes derive the same value, because it depends only on the resource name and the two
    /// addresses in drbd.conf.
    fn shared_identity(&self, volume: u16) -> Option<SharedDiskInfo> {
        let connection = self.connection.as_ref()?;
        let mut ends = [connection.local, connection.peer];
        ends.sort_unstable();

        Some(SharedDiskInfo {
            name: format!("drbd {}/{volume} {} {}", self.name, ends[0], ends[1]),
            node_index: u16::from(connection.local != ends[0]),
            is_concurrent: connection.options.allow_two_primaries,
        })
    }

    /// A guarded device's I/O gate is open only while this node is primary.
    fn may_open_gate(&self, volume: &EngineVolume, revocations: &Revocations) -> bool {
        let is_primary =
            || self.state_machine.state(volume.number).is_some_and(|state| state.role == Role::Primary);
        !revocations.is_pending(volume.minor) && (!self.is_guarded() || is_primary())
    }

    fn has_gate_to_open(&self, revocations: &Revocations) -> bool {
        self.volumes
            .values()
            .any(|volume| !volume.volume_gate.is_open() && self.may_open_gate(volume, revocations))
    }

    pub fn is_primary(&self) -> bool {
        self.states().iter().any(|(_, state)| state.role == Role::Primary)
    }

    fn states(&self) -> Vec<(u16, ReplicaState)> {
        self.volumes.keys().filter_map(|&number| Some((number, self.state_machine.state(number)?))).collect()
    }
}

impl ReplicationEngine {
    /// Updates a resource's I/O gates after it got a connection or its options changed.
    pub fn apply_guard(&mut self, key: u32) {
        let Some(resource) = self.resources.get(key as usize) else { return };
        let primary = resource.is_primary();

        if resource.is_guarded()
            && resource.volumes.values().any(|v| v.options.fencing != Fencing::ResourceAndStonith)
        {
            tracing::info!(
                resource = %resource.name,
                "overriding `fencing` in drbd.conf, because the resource is a service or allows two primaries; if the peer is lost, \
                 I/O is suspended until the cluster has fenced it"
            );
        }

        if resource.is_guarded() && !primary {
            // The state from this node's last run may be stale.
            self.with_state_machine(key, replicator_peer::ReplicatedResource::force_demote);
        }

        self.update_io_gates(key);
    }

    /// Opens or closes a resource's I/O gates, and notifies their users.
    pub fn update_io_gates(&mut self, key: u32) {
        let Some(resource) = self.resources.get(key as usize) else { return };
        let guarded = resource.is_guarded();

        for volume in resource.volumes.values() {
            let open = resource.may_open_gate(volume, &self.revocations);

            // Without a connection, the device keeps its identity for initiators.
            let identity = resource.shared_identity(volume.number).or_else(|| volume.volume_gate.common());
            volume.read_path.set_guarded(guarded);

            let identity_changed = volume.volume_gate.set_cluster_identity(identity, guarded);
            let gate_changed = volume.volume_gate.set_open(open);
            let device = volume.device.name().to_owned();

            match (gate_changed, open) {
                (true, true) => self.cluster.report_event(ReplicaEvent::Opened { device }),
                (true, false) => self.cluster.report_event(ReplicaEvent::Closed { device }),
                (false, _) if identity_changed => self.cluster.report_event(ReplicaEvent::Changed { device }),
                (false, _) => {}
            }
        }

        if resource.has_gate_to_open(&self.revocations) {
            self.next_deadline = self.next_deadline.min(self.now + CLUSTER_POLL_INTERVAL);
        }
    }

    /// Passes an application request to the state machine. If the I/O gate has closed since it admitted the request, the request fails
    /// with `Fenced`, like all later requests. A "read-only" or medium error would not tell an initiator that the data is available on
    /// another path.
    pub fn submit_user_request(&mut self, key: u32, volume: u16, request: Request) {
        let Some(open) = self.volume(key, volume).filter(|volume| volume.volume_gate.is_open()) else {
            return self.ring.completions().push(request, Err(IoErrorKind::Fenced.into()));
        };
        if open.refuses_write(&request) {
            return self.ring.completions().push(request, Err(IoErrorKind::ReadOnly.into()));
        }

        open.read_path.on_request_start(&request);
        self.with_state_machine(key, |m, cx| m.submit(cx, volume, request));
    }

    /// Completes an application request, or holds it until its result may be reported.
    pub fn complete_user_request(&mut self, key: u32, request: Request, result: Result<(), IoError>) {
        let reply = match self.resources.get_mut(key as usize).filter(|r| r.is_guarded()) {
            Some(resource) => resource.guard.deliver_or_hold(request, result, self.cluster.has_lease()),
            None => Some((request, result)),
        };
        match reply {
            Some((request, result)) => self.ring.completions().push(request, result),
            None => self.next_deadline = self.now,
        }
    }

    /// Fails all held replies.
    pub fn fail_held_replies(&mut self, key: u32, reason: IoErrorKind) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        for (request, _) in resource.guard.take_held_replies() {
            self.ring.completions().push(request, Err(reason.into()));
        }
    }

    /// Applies a verdict of the cluster.
    pub fn apply_verdict(&mut self, key: u32, verdict: ClusterVerdict) {
        let Some(resource) = self.resources.get(key as usize) else { return };
        let is_guarded = resource.is_guarded();
        self.update_guard(key, |guard| guard.apply_verdict(verdict, is_guarded));
        self.next_deadline = self.now;

        while let Some(resource) = self.resources.get_mut(key as usize) {
            let states = resource.states();
            match resource.guard.step(&states) {
                Some(GuardStep::Disconnect(reason)) => self.disconnect_until_allowed(key, &reason),
                Some(GuardStep::Continue) => {
                    tracing::warn!(resource = %resource.name, "continuing without the peer, as decided by the cluster");
                    self.with_state_machine(key, replicator_peer::ReplicatedResource::mark_peer_fenced);
                }
                Some(GuardStep::Demote(reason)) => {
                    if states.iter().any(|(_, state)| state.role == Role::Primary) {
                        tracing::warn!(resource = %resource.name, %reason, "demoting temporarily");
                    }

                    self.fail_held_replies(key, IoErrorKind::Fenced);
                    self.with_state_machine(key, replicator_peer::ReplicatedResource::force_demote);
                    self.drain_outputs(key);
                }
                None => return,
            }
        }
    }

    /// Closes the connection or aborts the attempt. The next attempt waits for the cluster's permission.
    pub(crate) fn disconnect_until_allowed(&mut self, key: u32, reason: &str) {
        self.drive_handshake(key, |handshake, _, _| handshake.handle_disconnect());
        self.close_auth_handshakes(key);
        self.close_peer_link(key, reason, false);

        let now = self.now;
        let connection = self.resources.get_mut(key as usize).and_then(|r| r.connection.as_mut());
        if let Some(connection) = connection.filter(|c| c.listener.is_some()) {
            connection.stage = ConnectionStage::Waiting(now);
        }

        self.next_deadline = now;
        self.drain_outputs(key);
    }

    /// Prepares a forced promotion: marks the peer as fenced if the cluster knows that the peer's replica is not in use.
    pub fn accept_cluster_fencing(&mut self, key: u32) {
        if self.resources.get(key as usize).is_some_and(|r| r.is_guarded() && r.guard.is_peer_fenced()) {
            self.with_state_machine(key, replicator_peer::ReplicatedResource::mark_peer_fenced);
        }
    }

    /// Sets whether to promote a device as soon as that is allowed.
    pub fn set_deferred_promotion(&mut self, key: u32, volume: u16, wanted: bool) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let wanted = wanted && resource.is_guarded();
        resource.guard.set_repromote(volume, wanted);
        self.next_deadline = self.now;
    }

    /// Records what the cluster's configuration says about a resource that is about to connect. Does nothing if a connection is
    /// already configured, because the connect request then fails.
    pub fn prepare_connection(&mut self, name: &str, has_peer: bool, is_service: bool) {
        let Ok(key) = self.find(name) else { return };
        if self.resources.get(key as usize).is_some_and(|r| !r.has_net_config()) {
            self.update_guard(key, |guard| {
                guard.set_peer(has_peer);
                guard.is_service |= is_service;
            });
        }
    }

    /// See [`crate::Replicator::mark_as_service`].
    pub fn mark_as_service(&mut self, name: &str, has_peer: bool) -> ServiceFencing {
        let Ok(key) = self.find(name) else { return ServiceFencing::Off };
        let Some(resource) = self.resources.get(key as usize) else { return ServiceFencing::Off };
        let is_peer_primary = resource.states().iter().any(|(_, state)| state.peer == Role::Primary);

        // The peer is certain to follow the cluster's verdicts only after a reconnect. A reconnect is needed if the peer is primary,
        // or if the nodes connected before they were listed in cluster.conf.
        let reconnects = !resource.is_guarded()
            && resource.state_machine.is_connected()
            && (is_peer_primary || !resource.guard.has_peer);

        // Two primaries without fencing would diverge while they reconnect.
        let diverges = reconnects && resource.is_primary() && is_peer_primary;
        let is_guarded = self.update_guard(key, |guard| {
            guard.is_service = true;
            guard.has_peer |= has_peer && !diverges;
        });
        if !is_guarded {
            return ServiceFencing::Off;
        }
        if !reconnects {
            return ServiceFencing::On;
        }

        self.disconnect_until_allowed(key, "reconnecting to enable the fencing of a cluster service");
        self.apply_guard(key);
        ServiceFencing::Reconnecting
    }

    /// Changes a resource's guard and applies the result. Returns whether the resource is guarded.
    pub fn update_guard(&mut self, key: u32, change: impl FnOnce(&mut ResourceGuard)) -> bool {
        let Some(resource) = self.resources.get_mut(key as usize) else { return false };
        let was_guarded = resource.is_guarded();
        change(&mut resource.guard);

        let is_guarded = resource.is_guarded();
        if is_guarded != was_guarded {
            resource.configure();
            let is_new_policy = resource.guard.is_service || resource.guard.has_late_peer();
            let writes_alone =
                is_new_policy && resource.is_primary() && !resource.state_machine.is_connected();
            let connection = resource.states().first().map(|(_, state)| state.connection);

            if is_guarded && replicator_cluster::awaits_cluster_verdict(&resource.states()) {
                // I/O was suspended before the resource was guarded, so the cluster has not been asked yet.
                self.cluster.report_event(ReplicaEvent::PeerLost { resource: resource.name.clone() });
            }

            self.refresh_now();
            self.apply_guard(key);

            if let Some(connection) = connection.filter(|_| writes_alone) {
                // Applies the new policy as if the link had just failed, so that the peer learns that it has missed writes.
                self.with_state_machine(key, |machine, cx| machine.disconnected(cx, connection));
            }

            self.resources_to_poll.push(key);
        }

        is_guarded
    }

    /// Delivers held replies, opens I/O gates and promotes volumes, wherever this is now allowed. Returns the next deadline.
    pub fn poll_guard(&mut self, key: u32) -> Mono {
        let now = self.now;
        let has_lease = self.cluster.has_lease();
        let Some(resource) = self.resources.get_mut(key as usize) else { return Mono::NEVER };
        let mut ready = Vec::new();

        if has_lease {
            for (request, result) in resource.guard.take_held_replies() {
                self.ring.completions().push(request, result);
            }

            let states = resource.states();
            ready = resource.guard.promotable_volumes(&states);
        }

        let opens = resource.has_gate_to_open(&self.revocations);
        let is_pending = resource.guard.has_pending() || opens;

        if opens {
            self.update_io_gates(key);
        }

        for number in ready {
            self.with_state_machine(key, |m, cx| m.promote(cx, number, false));
        }

        if is_pending { now + CLUSTER_POLL_INTERVAL } else { Mono::NEVER }
    }

    /// Whether a resource is waiting for a verdict and all its volumes are UpToDate.
    pub fn awaits_cluster_verdict(&self, name: &str) -> bool {
        let found = self.find(name).ok().and_then(|key| self.resources.get(key as usize));
        found.is_some_and(|r| r.is_guarded() && replicator_cluster::awaits_cluster_verdict(&r.states()))
    }
}
