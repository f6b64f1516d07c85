//! Routes requests for state changes and their replies, which can concern one volume or the connection.

use std::collections::BTreeMap;

use block::Bufs;
use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{ConnectionState as Conn, DataPacket, DiskState, Role, StateChange};

use super::ReplicatedResource;
use crate::peer::api::{CallContext, DisconnectReason, EngineAction, VolumeEvent};
use crate::peer::negotiation::crossing::{Admission, Scope};
use crate::peer::negotiation::disconnect::{
    DisconnectEffect, DisconnectNegotiation, DisconnectTerms, Volumes,
};
use crate::peer::volume::ReplicatedVolume;

impl Volumes for BTreeMap<u16, ReplicatedVolume> {
    fn check(&self, terms: DisconnectTerms) -> Result<(), StateChangeReply> {
        self.values().try_for_each(|volume| terms.check(&volume.shared))
    }

    fn is_any_busy(&self) -> bool {
        self.values().any(|volume| volume.parts.negotiation.is_busy(&volume.shared))
    }

    fn is_any_diskless(&self) -> bool {
        self.values().any(|volume| volume.shared.state().disk < DiskState::Inconsistent)
    }
}

impl ReplicatedResource {
    /// Disconnects with the peer's consent. Emits [`VolumeEvent::DisconnectResult`] and, if the peer agrees, a disconnect with
    /// [`DisconnectReason::Requested`].
    pub fn disconnect_gracefully(&mut self, _: &mut CallContext<'_>) {
        if !self.is_connected() {
            return self.notify(0, VolumeEvent::DisconnectResult(Ok(())));
        }

        let effects = self.disconnect.request(self.volumes.all());
        self.apply_disconnect_effects(effects);
    }

    pub(super) fn scope_of_reply(&self, volume: u16) -> Scope {
        if self.disconnect.awaits_reply() && !self.peer().connection_changes {
            Scope::Connection
        } else {
            Scope::Volume(volume)
        }
    }

    pub(super) fn request_received(&mut self, cx: &mut CallContext<'_>, scope: Scope, change: StateChange) {
        let own_volumes =
            self.volumes.all().iter().filter(|(_, volume)| volume.parts.negotiation.awaits_consent());
        let own_disconnect = self.disconnect.awaits_reply().then_some(Scope::Connection);
        let unanswered = own_volumes.map(|(number, _)| Scope::Volume(*number)).chain(own_disconnect);
        let resolves_conflicts = self.link.as_ref().is_some_and(|link| link.parameters.resolves_conflicts);

        let admission = match scope {
            Scope::Connection if DisconnectNegotiation::is_cancellation(change) => Admission::Decide,
            _ => self.crossing.admit(scope, change, unanswered, resolves_conflicts),
        };

        match (admission, scope) {
            (Admission::Deferred, _) => {}
            (Admission::Refuse(reply), _) => self.actions.push_back(scope.reply(reply, self.peer())),
            (Admission::Decide, Scope::Volume(volume)) => {
                self.run(cx, volume, |parts, cx| parts.negotiation.request_received(cx, change));
            }
            (Admission::Decide, Scope::Connection) => {
                let effects = self.disconnect.request_received(self.volumes.all(), change);
                self.apply_disconnect_effects(effects);
            }
        }
    }

    pub(super) fn reply_received(&mut self, cx: &mut CallContext<'_>, scope: Scope, reply: StateChangeReply) {
        match scope {
            Scope::Volume(volume) => {
                _ = self.run(cx, volume, |parts, cx| parts.negotiation.reply_received(cx, reply));
            }
            Scope::Connection => {
                let effects = self.disconnect.reply_received(self.volumes.all(), reply);
                self.apply_disconnect_effects(effects);
            }
        }

        for (scope, change) in self.crossing.take() {
            self.request_received(cx, scope, change);
        }
    }

    fn send_connection_request(&mut self, change: StateChange) {
        let packet = if self.peer().connection_changes {
            DataPacket::ConnStChgReq(change)
        } else {
            DataPacket::StateChgReq(change)
        };

        self.actions.push_back(EngineAction::Data { volume: 0, packet, payload: Bufs::new() });
    }

    fn apply_disconnect_effects(&mut self, effects: Vec<DisconnectEffect>) {
        if let Some(link) = &mut self.link {
            link.is_disconnecting = self.disconnect.terms().is_some();
        }

        for effect in effects {
            match effect {
                DisconnectEffect::Request(change) => {
                    // The role says that this node will be back. DRBD would take it as a request for a promotion.
                    let role = (self.is_repromoting() && self.peer().role_history).then_some(Role::Primary);
                    self.send_connection_request(StateChange { role, ..change });
                }
                DisconnectEffect::Cancel => self.send_connection_request(StateChange {
                    connection: Some(Conn::Connected),
                    ..StateChange::default()
                }),
                DisconnectEffect::Reply(reply) => {
                    self.actions.push_back(Scope::Connection.reply(reply, self.peer()));
                }
                DisconnectEffect::Finish(result) => {
                    self.notify(0, VolumeEvent::DisconnectResult(result));
                    self.actions.extend(
                        result.is_ok().then_some(EngineAction::Disconnect(DisconnectReason::Requested)),
                    );
                }
                DisconnectEffect::PeerRestarting => self.notify(0, VolumeEvent::PeerRestarting),
                DisconnectEffect::UnrequestedReply => self
                    .protocol_error("received a reply to a connection state change that was not requested"),
            }
        }
    }
}
