//! A resource: its volumes, and the connection that they share.

mod events;
mod negotiation;
mod queries;
mod requests;
mod volume_set;

use std::collections::VecDeque;
use std::ops::Deref;
use std::time::Duration;

use base::invariant::Checked;
use replicator_formats::wire::{Algorithm, Protocol};
pub use volume_set::VolumeSet;

use crate::peer::api::{
    CallContext, DisconnectReason, EngineAction, PeerStaleness, VolumeConfig, VolumeEvent,
};
use crate::peer::capabilities::Capabilities;
use crate::peer::comparison;
use crate::peer::link::LinkState;
use crate::peer::negotiation::crossing::CrossingRequests;
use crate::peer::negotiation::disconnect::DisconnectNegotiation;
use crate::peer::shared::context::Context;
use crate::peer::sync_decision::SplitBrainPolicies;
use crate::peer::volume::{Parts, ReplicatedVolume, Router};

/// The state machine of one resource.
///
/// After each request or event, call [`ReplicatedResource::poll_output`] until it returns `None`.
#[derive(Default)]
pub struct ReplicatedResource {
    volumes: VolumeSet,
    link: Option<LinkState>,
    /// ko-count times timeout: how long the peer may leave all requests unanswered.
    request_timeout: Option<Duration>,
    actions: VecDeque<EngineAction>,
    disconnect: DisconnectNegotiation,
    crossing: CrossingRequests,
}

impl ReplicatedResource {
    /// Creates a resource without volumes.
    pub fn new() -> ReplicatedResource {
        ReplicatedResource::default()
    }

    /// Adds a diskless volume.
    pub fn add(&mut self, config: VolumeConfig) {
        self.volumes.all_mut().insert(config.number, ReplicatedVolume::new(config));
    }

    /// Announces a volume that was just added, so that its handshake starts as soon as a connected peer has it too.
    pub fn announce_volume(&mut self, cx: &mut CallContext<'_>, volume: u16) {
        self.run(cx, volume, |_, cx| comparison::announce_volume(cx));
    }

    /// Restores what [`crate::peer::VolumeEvent::StalenessChanged`] last reported for a volume that was just added.
    pub fn restore_staleness(&mut self, volume: u16, staleness: PeerStaleness) {
        if let Some(volume) = self.volumes.all_mut().get_mut(&volume) {
            volume.shared.disk.restore_staleness(staleness);
        }
    }

    /// Removes a diskless volume.
    pub fn remove(&mut self, volume: u16) {
        self.volumes.all_mut().remove(&volume);
    }

    /// Changes a volume's configuration. The size of the activity log takes effect at the next attach.
    pub fn configure(&mut self, config: VolumeConfig) {
        if let Some(volume) = self.volumes.all_mut().get_mut(&config.number) {
            volume.shared.config = config;
        }
    }

    /// Sets whether the connection's options allow two primaries and online verify.
    pub fn allow(&mut self, two_primaries: bool, verifies: bool) {
        for volume in self.volumes.all_mut().values_mut() {
            volume.shared.config.rules.two_primaries = two_primaries;
            volume.shared.config.rules.verifies = verifies;
        }
    }

    /// Sets how long a connected peer may leave all requests unanswered. `None` means no limit.
    pub fn set_peer_request_timeout(&mut self, timeout: Option<Duration>) {
        self.request_timeout = timeout;
    }

    /// Updates the connection's negotiated parameters after an option change that applies to both nodes.
    pub fn update_negotiated_params(
        &mut self,
        protocol: Protocol,
        two_primaries: bool,
        policies: SplitBrainPolicies,
        (csums, verify): (Option<Algorithm>, Option<Algorithm>),
    ) {
        if let Some(link) = &mut self.link {
            let parameters = &mut link.parameters;
            parameters.protocol = protocol;
            parameters.two_primaries = two_primaries;
            parameters.csums = csums;
            parameters.verify = verify;
            parameters.policies = SplitBrainPolicies { rules: parameters.policies.rules, ..policies };
        }
    }

    /// The next action for the engine.
    pub fn poll_output(&mut self) -> Option<EngineAction> {
        self.actions.pop_front()
    }

    fn peer(&self) -> &Capabilities {
        self.link.as_ref().map_or(&Capabilities::WITHOUT_PEER, |link| &link.capabilities)
    }

    fn notify(&mut self, volume: u16, event: VolumeEvent) {
        self.actions.push_back(EngineAction::Event { volume, event });
    }

    fn protocol_error(&mut self, reason: impl Into<String>) {
        self.actions.push_back(EngineAction::Disconnect(DisconnectReason::ProtocolViolation(reason.into())));
    }

    /// Routes an event to a volume. Returns `None` if the volume does not exist or has stopped.
    fn with_volume<T>(
        &mut self,
        cx: &mut CallContext<'_>,
        volume: u16,
        event: impl FnOnce(&mut Router<'_>) -> Checked<T>,
    ) -> Option<T> {
        self.volumes.route(cx, self.link.as_mut(), &mut self.actions, volume, event)
    }

    /// The same for an event that is one transition.
    fn run<T>(
        &mut self,
        cx: &mut CallContext<'_>,
        volume: u16,
        transition: impl FnOnce(&mut Parts, &mut Context<'_>) -> T,
    ) -> Option<T> {
        self.with_volume(cx, volume, |router| router.run(transition))
    }

    fn each_volume(&mut self, cx: &mut CallContext<'_>, mut event: impl FnMut(&mut Router<'_>) -> Checked) {
        self.volumes.route_to_all(cx, self.link.as_mut(), &mut self.actions, &mut event);
    }
}

impl Deref for ReplicatedResource {
    type Target = VolumeSet;

    fn deref(&self) -> &VolumeSet {
        &self.volumes
    }
}

impl Drop for ReplicatedResource {
    /// Abandons the queued requests. The thread is stopping, so their submitters are gone too.
    fn drop(&mut self) {
        for action in self.actions.drain(..) {
            if let EngineAction::Disk { request, .. }
            | EngineAction::CheckedDisk { request, .. }
            | EngineAction::Finish { request, .. } = action
            {
                request.abandon();
            }
        }
    }
}
