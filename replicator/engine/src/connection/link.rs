//! An established connection: its start and end, its packets, and keepalive pings.

use std::time::Duration;

use base::Mono;
use base::invariant::Checked;
use block::Bufs;
use ha_stream::Cipher;
use replicator_core::peer::generation::ComparisonRules;
use replicator_core::peer::handshake::{NegotiatedSockets, SocketId};
use replicator_core::peer::sync_decision::{ConnectRefusal, SplitBrainPolicies};
use replicator_core::peer::{ConnectionParameters, DisconnectReason};
use replicator_formats::wire::packet::ConnectFlags;
use replicator_formats::wire::{
    Algorithm, ConnectionState as State, DataPacket, MetaPacket, PlinthFeatures, Protocol, SocketKind,
    WireFormat,
};

use super::disconnect_cause::DisconnectCause;
use super::{Connection, ConnectionStage, ONLY_COPY_LOST, encryption};
use crate::api::DisconnectKind;
use crate::cluster::ReplicaEvent;
use crate::net_config::NetConfig;
use crate::resource::Context;
use crate::sockets::{Packet, ReceiveError};
use crate::violations;
use crate::waiters::AwaitedResult;

const PEER_WRITES_LOST: &str = "the peer is a primary whose mounts may be stale, because they depend on this node's disk, which failed with \
    unflushed writes; unmount them and run `drbdadm secondary` on the peer, then run `drbdadm connect` here";
const STALE_DISKLESS_PRIMARY: &str = "the peer is a diskless primary whose mounts may be stale, because this node may have been primary \
    since they were last connected; unmount them and run `drbdadm secondary` on the peer, then run `drbdadm connect` here";

/// How long a liveness check of the peer stays pending.
const LIVENESS_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// An established connection: both sockets and the negotiated parameters.
pub(super) struct EstablishedLink {
    data: SocketId,
    meta: SocketId,
    sends: WireFormat,
    /// Whether the peer supports the automatic expiry of a temporary allowance for two primaries.
    pub peer_expires_grants: bool,
    /// The peer accepts reports about checksums.
    peer_has_integrity: bool,
    /// The cipher of both sockets.
    pub cipher: Option<Cipher>,
    /// When the pending liveness check started.
    liveness_check_since: Option<Mono>,
    /// When the last packet arrived on the meta socket.
    pub last_received_at: Mono,
    /// When the outstanding ping was sent.
    pub ping_sent_at: Option<Mono>,
}

fn both_have(connected: &NegotiatedSockets, feature: PlinthFeatures) -> bool {
    connected.negotiated.plinth.is_some_and(|offer| offer.features.has(feature))
}

/// What the state machine needs to know about a new connection.
fn parameters(net: &NetConfig, connected: &NegotiatedSockets) -> ConnectionParameters {
    let peer = &connected.peer;
    let rules = match connected.negotiated.plinth {
        Some(_) => ComparisonRules::Plinth {
            survivor_has_all: peer.protocol == Protocol::C,
            reports_outdated_reason: both_have(connected, PlinthFeatures::KNOWS_WHY),
        },
        None => ComparisonRules::Drbd,
    };

    ConnectionParameters {
        dialect: connected.sends,
        has_copies: both_have(connected, PlinthFeatures::COPIES),
        resolves_conflicts: connected.resolves_conflicts,
        protocol: peer.protocol,
        two_primaries: peer.two_primaries && net.options.allow_two_primaries,
        policies: SplitBrainPolicies { rules, ..net.policies() },
        discard_my_data: net.discard_my_data,
        tentative: net.tentative || peer.flags.has(ConnectFlags::DRY_RUN),
        csums: Algorithm::from_name(&net.options.csums_alg),
        verify: Algorithm::from_name(&net.options.verify_alg),
    }
}

impl Connection {
    pub(super) fn handle_link_up(&mut self, cx: &mut Context<'_>, connected: &NegotiatedSockets) -> Checked {
        let &NegotiatedSockets { data, meta, sends, receives, .. } = connected;
        encryption::close_auth_handshakes(cx);

        let net = cx.resource.net()?;
        let encryption = cx.env.sockets.get(data).and_then(|socket| socket.cipher.as_ref());
        let node = encryption.map(|state| state.peer.incarnation.node);
        self.last_error = None;
        self.logged_errors.clear();
        self.encryption.failed_auth_attempts = 0;
        self.waiting_for_peer_since = None;
        self.stage = ConnectionStage::Established(EstablishedLink {
            data,
            meta,
            sends,
            peer_expires_grants: both_have(connected, PlinthFeatures::LENDS),
            peer_has_integrity: both_have(connected, PlinthFeatures::INTEGRITY),
            cipher: encryption.map(|state| state.cipher),
            liveness_check_since: None,
            last_received_at: cx.env.now,
            ping_sent_at: None,
        });

        tracing::info!(
            "drbd {}: Handshake successful: Agreed network protocol version {}{}",
            cx.resource.name,
            connected.negotiated.version,
            encryption.map_or(String::new(), |s| format!(", encrypted with {}, peer {}", s.cipher, s.peer))
        );
        if self.encryption.allows_plain_drbd {
            tracing::warn!(
                resource = %cx.resource.name,
                "the connection to a cluster node is not encrypted; an administrator allows this until the peer can encrypt"
            );
        }
        if let Some(peer) = node {
            cx.env.report_event(ReplicaEvent::Encrypted { peer });
        }

        let agreement = parameters(net, connected);
        let param = net.sync_param();
        let peer_dropped_grant = net.temporary_grant.is_some() && !connected.peer.two_primaries;
        for (conn, side) in [(data, SocketKind::Data), (meta, SocketKind::Meta)] {
            if let Some(socket) = cx.env.sockets.get(conn) {
                socket.start_packet_mode(side, receives);
            }
            self.arm_recv(cx, conn);
        }

        // The options go first, because the state machine's first packets and its checks depend on them.
        if let Ok(param) = param {
            self.send_data(cx, 0, &DataPacket::SyncParam(Box::new(param)), Bufs::new());
        }
        if peer_dropped_grant {
            self.end_dual_primary_grant(cx, "the peer no longer allows two primaries")?;
        }
        cx.with_state_machine(|machine, cx| machine.connected(cx, agreement));

        // Later packets from the peer may already be buffered.
        self.unread.extend([data, meta]);

        Ok(())
    }

    /// Handles a lost connection or a protocol error.
    pub fn handle_link_lost(&mut self, cx: &mut Context<'_>, reason: impl Into<DisconnectCause>) {
        self.close_link(cx, reason, false);
    }

    /// Closes both sockets, if the link is established. With `stay_standalone`, no new attempt is made until a command requests one.
    pub fn close_link(
        &mut self,
        cx: &mut Context<'_>,
        reason: impl Into<DisconnectCause>,
        stay_standalone: bool,
    ) {
        let (Some(&EstablishedLink { data, meta, .. }), Some(net)) = (self.link(), &mut cx.resource.net)
        else {
            return;
        };

        let reason = reason.into();
        tracing::info!("drbd {}: Connection closed: {}", cx.resource.name, reason.text);
        net.discard_my_data = false;
        self.last_error = Some(reason);

        // Retry promptly after a loss. A peer that refuses is retried later.
        self.stage = if stay_standalone {
            ConnectionStage::StandAlone
        } else {
            ConnectionStage::Waiting(cx.env.now + net.retry_delay().min(Duration::from_millis(500)))
        };
        cx.env.sockets.close(data);
        cx.env.sockets.close(meta);

        let state = if stay_standalone { State::StandAlone } else { State::WFConnection };
        cx.with_state_machine(|machine, cx| machine.disconnected(cx, state));
        cx.env.wake_now();

        if cx.resource.waiters.is_awaited(AwaitedResult::Disconnected) {
            // A disconnect was requested, so do not reconnect, whatever closed the connection.
            self.close(cx);
        }
    }

    /// Closes the connection at the state machine's request.
    pub fn close_for_reason(&mut self, cx: &mut Context<'_>, reason: &DisconnectReason) {
        let (cause, stay_standalone) = match reason {
            DisconnectReason::Refused(refusal @ ConnectRefusal::SplitBrain) => {
                (DisconnectCause { kind: DisconnectKind::SplitBrain, text: refusal.to_string() }, true)
            }
            DisconnectReason::Refused(refusal) => (refusal.to_string().into(), true),
            DisconnectReason::PeerDiskTooSmall(message) => (message.as_str().into(), true),
            DisconnectReason::TwoPrimaries => ("Multiple primaries not allowed by config".into(), true),
            DisconnectReason::StaleDisklessPrimary => (STALE_DISKLESS_PRIMARY.into(), true),
            DisconnectReason::PeerWritesLost => (PEER_WRITES_LOST.into(), true),
            DisconnectReason::OnlyCopyLost => (ONLY_COPY_LOST.into(), false),
            DisconnectReason::AttachedBesideDisklessPeer => {
                ("reconnecting, because this node has attached a disk and the peer has none".into(), false)
            }
            DisconnectReason::ProtocolViolation(message) => (message.as_str().into(), false),
            DisconnectReason::Congested => {
                ("writes exceed the link's bandwidth (on-congestion disconnect)".into(), true)
            }
            DisconnectReason::Requested => (DisconnectCause::requested(), true),
            // The node that requested the dry run closes the connection.
            DisconnectReason::Tentative if !cx.resource.net.as_ref().is_some_and(|net| net.tentative) => {
                return;
            }
            DisconnectReason::Tentative => ("dry run finished".into(), true),
        };
        self.close_link(cx, cause, stay_standalone);
    }

    /// The next received packet for the state machine or the checksums, with its volume. The connection handles its own packets on
    /// the way. Handle each packet before taking the next one, because it may close the link.
    pub fn next_packet(&mut self, cx: &mut Context<'_>) -> Option<(u16, Packet)> {
        loop {
            let conn = *self.unread.front()?;
            let (volume, packet) = match cx.env.sockets.read_packet(conn) {
                Ok(Some(received)) => received,
                end => {
                    self.unread.pop_front();
                    self.finish_reading(cx, conn, end.err());
                    continue;
                }
            };

            if let (Packet::Meta(_), ConnectionStage::Established(link)) = (&packet, &mut self.stage) {
                link.last_received_at = cx.env.now;
                link.ping_sent_at = None;
            }

            match packet {
                Packet::Data(DataPacket::ProtocolUpdate(settings), _) => {
                    violations::report(self.adopt_peer_settings(cx, &settings));
                }
                Packet::Data(DataPacket::SyncParam(param), _) => {
                    violations::report(super::settings::adopt_peer_digests(cx.resource, &param));
                }
                Packet::Meta(MetaPacket::Ping) => self.send_meta(cx, 0, &MetaPacket::PingAck),
                packet => return Some((volume, packet)),
            }
        }
    }

    fn finish_reading(&mut self, cx: &mut Context<'_>, conn: SocketId, error: Option<ReceiveError>) {
        match error {
            None => self.arm_recv(cx, conn),
            Some(ReceiveError::Framing(reason)) => {
                tracing::error!(error = %reason, "invalid data received from the DRBD peer");
                self.handle_link_lost(cx, reason.to_string());
            }
            Some(ReceiveError::Decryption(reason)) => self.handle_link_lost(cx, reason.to_string()),
        }
    }

    /// Sends a packet on the data socket. A packet for a link that has closed since is dropped.
    pub fn send_data(&mut self, cx: &mut Context<'_>, volume: u16, packet: &DataPacket, payload: Bufs) {
        if let Some(link) = self.link()
            && let Err(reason) =
                cx.env.sockets.queue_data_packet(link.data, &link.sends, volume, packet, payload)
        {
            self.handle_link_lost(cx, reason.to_string());
        }
    }

    /// The same for the meta socket.
    pub fn send_meta(&mut self, cx: &mut Context<'_>, volume: u16, packet: &MetaPacket) {
        if let Some(link) = self.link()
            && let Err(reason) = cx.env.sockets.queue_meta_packet(link.meta, &link.sends, volume, packet)
        {
            self.handle_link_lost(cx, reason.to_string());
        }
    }

    /// Whether a peer is connected that accepts reports about checksums.
    pub fn peer_has_integrity(&self) -> bool {
        self.link().is_some_and(|link| link.peer_has_integrity)
    }

    /// Starts or continues a liveness check, and returns whether the peer has responded since the check started. The check is needed
    /// because a host that lost power looks connected until a timeout expires.
    pub fn has_peer_responded(&mut self, cx: &mut Context<'_>) -> bool {
        let now = cx.env.now;
        let ConnectionStage::Established(link) = &mut self.stage else { return true };

        if let Some(started) =
            link.liveness_check_since.filter(|started| now < *started + LIVENESS_CHECK_TIMEOUT)
        {
            let has_responded = link.last_received_at > started;
            link.liveness_check_since = link.liveness_check_since.filter(|_| !has_responded);
            return has_responded;
        }

        link.liveness_check_since = Some(now);
        self.ping(cx);

        false
    }

    /// Pings the peer, unless a ping is outstanding.
    pub fn ping(&mut self, cx: &mut Context<'_>) {
        if let ConnectionStage::Established(link) = &mut self.stage
            && link.ping_sent_at.is_none()
        {
            link.ping_sent_at = Some(cx.env.now);
            cx.with_state_machine(|machine, _| machine.ping());
            cx.env.wake_now();
        }
    }
}
