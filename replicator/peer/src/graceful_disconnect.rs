//! Graceful disconnect. The peer is notified first, and a node that will miss later writes marks its data as outdated. Shutting
//! down a node therefore causes neither suspended I/O nor fencing.

use replicator_wire::state::StateChangeReply;
use replicator_wire::{ConnectionState as Conn, DataPacket, DiskState, MetaPacket, Role, StateChange};

use crate::api::{CallContext, DisconnectReason, EngineAction, VolumeEvent};
use crate::resource::ReplicatedResource;

/// The agreed terms of a disconnect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DisconnectTerms {
    /// This node's data is outdated afterwards.
    pub outdates_local: bool,
    /// The peer's data is outdated afterwards.
    pub outdates_peer: bool,
}

impl DisconnectTerms {
    fn from_change(change: StateChange) -> DisconnectTerms {
        DisconnectTerms {
            outdates_local: change.disk == Some(DiskState::Outdated),
            outdates_peer: change.peer_disk == Some(DiskState::Outdated),
        }
    }

    fn to_change(self) -> StateChange {
        StateChange {
            connection: Some(Conn::Disconnecting),
            disk: self.outdates_local.then_some(DiskState::Outdated),
            peer_disk: self.outdates_peer.then_some(DiskState::Outdated),
            ..StateChange::default()
        }
    }
}

impl ReplicatedResource {
    /// Disconnects with the peer's consent. Emits [`VolumeEvent::DisconnectResult`] and, if the peer agrees, a disconnect with
    /// [`DisconnectReason::Requested`].
    pub fn disconnect_gracefully(&mut self, _: &mut CallContext<'_>) {
        if !self.is_connected() {
            return self.emit_disconnect_result(Ok(()));
        }
        if self.is_state_change_pending() {
            return self.emit_disconnect_result(Err(StateChangeReply::IN_TRANSIENT_STATE));
        }
        let no_outdate = DisconnectTerms::default();
        let terms = match self.check_disconnect_allowed(no_outdate) {
            Ok(()) => no_outdate,
            // A primary with a fencing policy must be sure that the peer will not continue with stale data.
            Err(StateChangeReply::PRIMARY_NOP) => DisconnectTerms { outdates_peer: true, ..no_outdate },
            Err(reply) => return self.emit_disconnect_result(Err(reply)),
        };
        self.send_disconnect_request(terms);
    }

    fn send_disconnect_request(&mut self, terms: DisconnectTerms) {
        if let Err(reply) = self.check_disconnect_allowed(terms) {
            return self.emit_disconnect_result(Err(reply));
        }
        self.requested_disconnect = Some(terms);
        // If no reply arrives, this node cannot tell whether the peer agreed or never received the request. Until the reply arrives,
        // record only the term that outdates this node's own data.
        self.commit_disconnect(DisconnectTerms { outdates_peer: false, ..terms });
        // Omit the role for a DRBD peer, which would take it as a promotion request.
        let role = (self.is_repromoting() && !self.uses_drbd_rules()).then_some(Role::Primary);
        self.send_conn_state_request(StateChange { role, ..terms.to_change() });
    }

    /// Sends a connection state change request. Before protocol version 100, the request and its reply use the packets for a
    /// volume's state change.
    fn send_conn_state_request(&mut self, change: StateChange) {
        let packet =
            if self.has_conn_state_packets() { DataPacket::ConnStChgReq } else { DataPacket::StateChgReq };
        self.push_action(EngineAction::Data {
            volume: 0,
            packet: packet(change),
            payload: block::Bufs::new(),
        });
    }

    fn send_conn_state_reply(&mut self, reply: StateChangeReply) {
        let packet = if self.has_conn_state_packets() {
            MetaPacket::ConnStChgReply
        } else {
            MetaPacket::StateChgReply
        };
        self.push_action(EngineAction::Meta { volume: 0, packet: packet(reply) });
    }

    /// Whether a volume state change request from an old peer is really about disconnecting.
    pub(crate) fn is_legacy_disconnect(&self, change: &StateChange) -> bool {
        let is_disconnect =
            matches!(change.connection, Some(Conn::TearDown | Conn::Disconnecting | Conn::Connected));
        is_disconnect && !self.has_conn_state_packets()
    }

    /// Whether a volume state change reply from an old peer is really about disconnecting.
    pub(crate) fn awaits_disconnect_reply(&self) -> bool {
        (self.requested_disconnect.is_some() || self.is_cancelling_disconnect)
            && !self.has_conn_state_packets()
    }

    /// Cancels a disconnect that the peer has granted but that is no longer possible.
    fn send_cancellation(&mut self) {
        self.clear_disconnect_terms();
        self.is_cancelling_disconnect = true;
        let change = StateChange { connection: Some(Conn::Connected), ..StateChange::default() };
        self.send_conn_state_request(change);
    }

    fn emit_disconnect_result(&mut self, reply: Result<(), StateChangeReply>) {
        self.push_action(EngineAction::Event { volume: 0, event: VolumeEvent::DisconnectResult(reply) });
    }

    /// Handles the peer's reply to a disconnect request.
    pub(crate) fn handle_disconnect_reply(&mut self, reply: StateChangeReply) {
        if std::mem::take(&mut self.is_cancelling_disconnect) {
            return;
        }
        let Some(terms) = self.requested_disconnect.take() else {
            let reason = "received a reply to a connection state change that was not requested".to_owned();
            return self.push_action(EngineAction::Disconnect(DisconnectReason::ProtocolViolation(reason)));
        };
        if reply.is_granted() {
            let outdating_peer = DisconnectTerms { outdates_peer: true, ..terms };
            // Check again, because the state may have changed in the meantime.
            return match self.check_disconnect_allowed(terms) {
                Ok(()) => {
                    self.commit_disconnect(terms);
                    self.emit_disconnect_result(Ok(()));
                    self.push_action(EngineAction::Disconnect(DisconnectReason::Requested));
                }
                Err(StateChangeReply::PRIMARY_NOP)
                    if self.check_disconnect_allowed(outdating_peer).is_ok() =>
                {
                    self.send_disconnect_request(outdating_peer);
                }
                Err(reply) => {
                    self.send_cancellation();
                    self.emit_disconnect_result(Err(reply));
                }
            };
        }
        self.clear_disconnect_terms();
        let requires_outdate =
            matches!(reply, StateChangeReply::PRIMARY_NOP | StateChangeReply::FAILED_BY_PEER);
        if requires_outdate && terms == DisconnectTerms::default() {
            // The peer is a primary that must be sure that this node will not continue with stale data.
            return self.send_disconnect_request(DisconnectTerms { outdates_local: true, ..terms });
        }
        let cannot_outdate = requires_outdate
            || matches!(reply, StateChangeReply::IS_DISKLESS | StateChangeReply::LOWER_THAN_OUTDATED);
        if cannot_outdate && self.has_diskless_volume() {
            // As in DRBD, a diskless node leaves without consent, and the primary fences it like any lost peer.
            self.emit_disconnect_result(Ok(()));
            return self.push_action(EngineAction::Disconnect(DisconnectReason::Requested));
        }
        self.emit_disconnect_result(Err(reply));
    }

    /// Handles the peer's disconnect request.
    pub(crate) fn handle_disconnect_request(&mut self, change: StateChange) {
        let change = change.mirrored();
        if change.connection == Some(Conn::Connected) {
            self.clear_disconnect_terms();
            return self.send_conn_state_reply(StateChangeReply::GRANTED);
        }
        let terms = DisconnectTerms::from_change(change);
        let is_disconnect = matches!(change.connection, Some(Conn::TearDown | Conn::Disconnecting));
        let reply = match is_disconnect {
            true if self.has_volume_state_change() => Err(StateChangeReply::IN_TRANSIENT_STATE),
            true => self.check_disconnect_allowed(terms),
            false => Err(StateChangeReply::NOT_SUPPORTED),
        };
        if reply.is_ok() {
            self.commit_disconnect(terms);
            if change.peer == Some(Role::Primary) {
                self.push_action(EngineAction::Event { volume: 0, event: VolumeEvent::PeerRestarting });
            }
        }
        self.send_conn_state_reply(reply.err().unwrap_or(StateChangeReply::GRANTED));
    }
}
