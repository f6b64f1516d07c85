//! A resource's connection: the handshake that establishes its two sockets, packet dispatch and keepalive pings.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use base::{Entropy, Mono};
use ha_stream::{Cipher, HandshakeParams};
use reactor::SystemEntropy;
use replicator_conf::HostAddress;
use replicator_conf::options::{self, NetOptions};
use replicator_peer::generation::ComparisonRules;
use replicator_peer::handshake::{
    Handshake, HandshakeAction, HandshakeConfig, HandshakeOutcome, NegotiatedSockets, ReconnectDecision,
    SocketId,
};
use replicator_peer::sync_decision::{ConnectRefusal, SplitBrainPolicies};
use replicator_peer::{ConnectionParameters, DisconnectReason};
use replicator_wire::auth::SharedSecret;
use replicator_wire::packet::{ConnectFlags, ProtocolSettings, ResyncController, SyncParam};
use replicator_wire::{
    AfterSb0pri, AfterSb1pri, AfterSb2pri, Algorithm, AlgorithmName, ConnectionState as State, DataPacket,
    FeatureOffer, MetaPacket, PlinthFeatures, Protocol, SocketKind, WireFormat,
};

use crate::admin_actions::AwaitedResult;
use crate::api::DisconnectKind;
use crate::cluster::ReplicaEvent;
use crate::disconnect_cause::DisconnectCause;
use crate::dual_primary_grant::DualPrimaryGrant;
use crate::engine::ReplicationEngine;
use crate::error_code;
use crate::framing::Packet;
use crate::paths::AlternatePaths;
use crate::requests::RequestRefusal;
use crate::resource::payload_bytes;
use crate::sockets::SocketPurpose;

const ONLY_COPY_LOST: &str =
    "the peer's data is older than that of the lost disk, so this node does not connect until it has a disk";
const PEER_WRITES_LOST: &str = "the peer is a primary whose mounts may be stale, because they depend on this node's disk, which failed with \
    unflushed writes; unmount them and run `drbdadm secondary` on the peer, then run `drbdadm connect` here";
const STALE_DISKLESS_PRIMARY: &str = "the peer is a diskless primary whose mounts may be stale, because this node may have been primary \
    since they were last connected; unmount them and run `drbdadm secondary` on the peer, then run `drbdadm connect` here";

/// How long to wait for the peer to connect, because it may have newer data. Most peers connect immediately.
pub(crate) const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a liveness check of the peer stays pending.
const LIVENESS_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// An established connection: both sockets and the negotiated parameters.
pub(crate) struct EstablishedLink {
    pub data: SocketId,
    pub meta: SocketId,
    pub sends: WireFormat,
    /// Whether the peer supports the automatic expiry of a temporary allowance for two primaries.
    pub peer_expires_grants: bool,
    /// The peer accepts reports about checksums.
    pub peer_has_integrity: bool,
    /// The cipher of both sockets.
    pub cipher: Option<Cipher>,
    /// When the pending liveness check started.
    pub liveness_check_since: Option<Mono>,
    /// When the last packet arrived on the meta socket.
    last_received_at: Mono,
    /// When the outstanding ping was sent.
    ping_sent_at: Option<Mono>,
}

/// The stage of a connection.
pub(crate) enum ConnectionStage {
    /// No attempt is made until a command requests one.
    StandAlone,
    /// The next attempt starts at this time.
    Waiting(Mono),
    /// An attempt has started and is waiting for the cluster to identify the peer.
    ResolvingPeer,
    Handshaking(Box<Handshake>),
    Established(EstablishedLink),
}

/// The configuration and state of a resource's connection.
pub(crate) struct PeerConnection {
    pub local: SocketAddr,
    pub peer: SocketAddr,
    /// Both addresses as written in drbd.conf.
    pub addresses: (HostAddress, HostAddress),
    pub options: NetOptions,
    /// Applies only to the next connection.
    pub discard_my_data: bool,
    /// The next connection is a dry run.
    pub tentative: bool,
    pub stage: ConnectionStage,
    pub listener: Option<SocketId>,
    pub alternate_listeners: Vec<SocketId>,
    pub alternate_paths: AlternatePaths,
    /// Whether drbd.conf or `connect` on this node allows two primaries permanently.
    pub allows_two_primaries: bool,
    /// A temporary allowance for two primaries, for a migration.
    pub temporary_grant: Option<DualPrimaryGrant>,
    /// Connections from the peer that arrived while no handshake was in progress.
    pub pending_incoming: Vec<SocketId>,
    /// Why the last attempt failed or the last connection ended.
    pub last_error: Option<DisconnectCause>,
    /// The failure reasons that have been logged, so that each appears only once.
    pub logged_errors: Vec<String>,
    /// The encryption parameters, if the peer is a node of the cluster.
    pub encryption_params: Option<HandshakeParams>,
    /// The serial number of the latest query to the cluster.
    pub query_serial: u32,
    /// The peer is a cluster node, but an administrator temporarily allows plain DRBD.
    pub allows_plain_drbd: bool,
    /// A peer that was allowed plain DRBD turned out to support encryption, so the next attempt is encrypted.
    pub peer_encrypts: bool,
    /// Outgoing encrypted connections that have failed since the last success.
    pub failed_auth_attempts: u32,
    /// When this node started waiting for a peer that has not connected yet.
    pub waiting_for_peer_since: Option<Mono>,
}

impl PeerConnection {
    pub fn new(
        addresses: (HostAddress, HostAddress),
        (local, peer): (SocketAddr, SocketAddr),
        options: NetOptions,
        discard_my_data: bool,
    ) -> PeerConnection {
        let stage = ConnectionStage::StandAlone;
        PeerConnection {
            local,
            peer,
            addresses,
            allows_two_primaries: options.allow_two_primaries,
            temporary_grant: None,
            options,
            discard_my_data,
            tentative: false,
            stage,
            listener: None,
            alternate_listeners: Vec::new(),
            alternate_paths: AlternatePaths::default(),
            pending_incoming: Vec::new(),
            last_error: None,
            logged_errors: Vec::new(),
            encryption_params: None,
            query_serial: 0,
            allows_plain_drbd: false,
            peer_encrypts: false,
            failed_auth_attempts: 0,
            waiting_for_peer_since: None,
        }
    }

    /// Starts connecting.
    pub fn start_connecting(&mut self, now: Mono) {
        self.stage = ConnectionStage::Waiting(now);
        self.waiting_for_peer_since = Some(now);
    }

    /// The deadline for the peer's first connection. Until then, this node must not continue without the peer.
    pub fn awaits_peer_until(&self) -> Option<Mono> {
        let tries = !matches!(self.stage, ConnectionStage::StandAlone | ConnectionStage::Established(_));
        self.waiting_for_peer_since.filter(|_| tries).map(|since| since + FIRST_CONNECT_TIMEOUT)
    }

    pub fn established_link(&self) -> Option<&EstablishedLink> {
        if let ConnectionStage::Established(link) = &self.stage { Some(link) } else { None }
    }

    /// The DRBD connection state for the current stage.
    pub fn state(&self) -> State {
        match self.stage {
            ConnectionStage::StandAlone => State::StandAlone,
            ConnectionStage::Waiting(_)
            | ConnectionStage::ResolvingPeer
            | ConnectionStage::Handshaking(_) => State::WFConnection,
            ConnectionStage::Established(_) => State::Connected,
        }
    }

    pub fn config(&self) -> Result<HandshakeConfig, RequestRefusal> {
        let net = &self.options;
        let invalid = |option: &str, reason: String| {
            RequestRefusal::new(error_code::INVALID_REQUEST, format!("{option}: {reason}"))
        };
        let secret = match (net.cram_hmac_alg.as_str(), net.shared_secret.as_str()) {
            ("", _) => None,
            (algorithm, secret) => {
                let shared_secret = SharedSecret::new(algorithm, secret);
                Some(shared_secret.map_err(|e| invalid("cram-hmac-alg", e.to_string()))?)
            }
        };

        let ping_timeout = self.ping_timeout();
        let check = Duration::from_millis(u64::from(net.socket_check_timeout_tenths) * 100);
        Ok(HandshakeConfig {
            offer: FeatureOffer::LOCAL,
            settings: self.settings()?,
            secret,
            ping_timeout,
            socket_check_timeout: if check.is_zero() { ping_timeout } else { check },
            connect_int: Duration::from_secs(net.connect_int_seconds.into()),
        })
    }

    pub fn protocol(&self) -> Protocol {
        protocol(&self.options)
    }

    /// The split-brain policies. The rules for comparing generations are negotiated in the handshake.
    pub fn policies(&self) -> SplitBrainPolicies {
        let (no_primary, one_primary, two_primaries) = policies(&self.options);
        SplitBrainPolicies {
            no_primary,
            one_primary,
            two_primaries,
            always: self.options.always_asbp,
            violently: self.options.rr_conflict == options::RrConflict::Violently,
            ..SplitBrainPolicies::default()
        }
    }

    /// Adopts options that the peer's administrator changed for both nodes.
    fn adopt_peer_settings(&mut self, now: Mono, settings: &ProtocolSettings) {
        let net = &mut self.options;
        net.protocol = match settings.protocol {
            Protocol::A => options::Protocol::A,
            Protocol::B => options::Protocol::B,
            Protocol::C => options::Protocol::C,
        };

        net.allow_two_primaries = settings.two_primaries;
        self.apply_peer_grant(now, settings);
    }

    pub fn settings(&self) -> Result<ProtocolSettings, RequestRefusal> {
        let net = &self.options;
        let (zero, one, two) = policies(net);
        Ok(ProtocolSettings {
            protocol: protocol(net),
            after_sb_0pri: zero,
            after_sb_1pri: one,
            after_sb_2pri: two,
            flags: ConnectFlags::NONE
                .with(ConnectFlags::DISCARD_MY_DATA, self.discard_my_data)
                .with(ConnectFlags::DRY_RUN, self.tentative)
                .with(ConnectFlags::LENT, self.temporary_grant.is_some()),
            two_primaries: net.allow_two_primaries,
            integrity: algorithm_name("data-integrity-alg", &net.data_integrity_alg)?,
        })
    }

    pub fn sync_param(&self) -> Result<SyncParam, RequestRefusal> {
        Ok(SyncParam {
            resync_rate: 250,
            verify: algorithm_name("verify-alg", &self.options.verify_alg)?,
            csums: algorithm_name("csums-alg", &self.options.csums_alg)?,
            controller: ResyncController {
                plan_ahead: 20,
                delay_target: 10,
                fill_target: 100,
                max_rate: 102_400,
            },
        })
    }

    /// The delay between attempts while the peer is reachable but refuses the connection. A lost connection is retried sooner.
    pub fn retry_delay(&self) -> Duration {
        Duration::from_secs(self.options.connect_int_seconds.into())
    }

    /// How long the connection is idle before the peer is pinged.
    pub fn ping_interval(&self) -> Duration {
        Duration::from_secs(self.options.ping_int_seconds.into())
    }

    /// How long the peer may take to answer a ping.
    pub fn ping_timeout(&self) -> Duration {
        Duration::from_millis(u64::from(self.options.ping_timeout_tenths) * 100)
    }
}

fn algorithm_name(option: &str, algorithm: &str) -> Result<AlgorithmName, RequestRefusal> {
    AlgorithmName::new(algorithm).ok_or_else(|| {
        RequestRefusal::new(
            error_code::INVALID_REQUEST,
            format!("{option} {algorithm}: the name is too long"),
        )
    })
}

fn protocol(net: &NetOptions) -> Protocol {
    match net.protocol {
        options::Protocol::A => Protocol::A,
        options::Protocol::B => Protocol::B,
        options::Protocol::C => Protocol::C,
    }
}

fn policies(net: &NetOptions) -> (AfterSb0pri, AfterSb1pri, AfterSb2pri) {
    (
        AfterSb0pri::from_word(net.after_sb_0pri.word()).unwrap_or(AfterSb0pri::Disconnect),
        AfterSb1pri::from_word(net.after_sb_1pri.word()).unwrap_or(AfterSb1pri::Disconnect),
        AfterSb2pri::from_word(net.after_sb_2pri.word()).unwrap_or(AfterSb2pri::Disconnect),
    )
}

impl ReplicationEngine {
    /// Whether a resource's peer connects from this address.
    pub fn is_peer_address(&self, resource: u32, ip: IpAddr) -> bool {
        let connection = self.resources.get(resource as usize).and_then(|r| r.connection.as_ref());
        connection.is_some_and(|c| c.peer.ip().to_canonical() == ip || c.alternate_paths.has_peer(ip))
    }

    /// Starts a connection attempt once every volume is ready for the handshake.
    pub fn try_to_connect(&mut self, key: u32) {
        let now = self.now;
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let may_connect = resource.may_connect();
        let Some(connection) = &mut resource.connection else { return };
        if !matches!(connection.stage, ConnectionStage::Waiting(at) if at <= now) {
            return;
        }

        if !may_connect {
            connection.last_error = Some("the cluster has not admitted the peer yet".into());
            connection.stage = ConnectionStage::Waiting(now + Duration::from_millis(200));
            return;
        }

        if !resource.state_machine.can_connect() {
            if resource.state_machine.lacks_only_copy() {
                connection.last_error = Some(ONLY_COPY_LOST.into());
            }

            connection.stage = ConnectionStage::Waiting(now + Duration::from_millis(20));
            return;
        }

        connection.stage = ConnectionStage::ResolvingPeer;
        self.request_encryption_mode(key);
    }

    /// Starts the handshake, now that it is known whether to encrypt.
    pub fn begin_peer_handshake(&mut self, key: u32) {
        let now = self.now;
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = &mut resource.connection else { return };
        let mut incoming = Vec::new();

        match connection.config() {
            Ok(config) => {
                incoming = std::mem::take(&mut connection.pending_incoming);
                connection.stage = ConnectionStage::Handshaking(Box::new(Handshake::new(now, config)));
            }
            Err(reason) => {
                tracing::error!(resource = %resource.name, error = %reason, "cannot start the handshake; going StandAlone");
                connection.stage = ConnectionStage::StandAlone;
            }
        }

        for conn in incoming {
            // The connection may have closed in the meantime.
            if self.socket(conn).is_some() {
                self.handle_incoming(key, conn);
            }
        }

        self.drive_handshake(key, |_, _, _| ());
    }

    /// Calls the resource's handshake, if there is one, and executes its actions.
    pub fn drive_handshake(&mut self, key: u32, call: impl FnOnce(&mut Handshake, Mono, &mut dyn Entropy)) {
        let now = self.now;
        if let Some(handshake) = self.handshake(key) {
            call(handshake, now, &mut SystemEntropy);
        }

        while let Some(action) = self.handshake(key).and_then(Handshake::poll_action) {
            self.run_handshake_action(key, action);
        }

        self.arm_handshake_recv(key);
        self.deliver_buffered_plaintext(key);

        if let Some(handshake) = self.handshake(key) {
            let due = handshake.next_deadline();
            self.next_deadline = self.next_deadline.min(due);
        }
    }

    pub fn is_handshake_active(&mut self, key: u32) -> bool {
        self.handshake(key).is_some()
    }

    fn handshake(&mut self, key: u32) -> Option<&mut Handshake> {
        let connection = self.resources.get_mut(key as usize)?.connection.as_mut()?;
        if let ConnectionStage::Handshaking(handshake) = &mut connection.stage {
            Some(handshake)
        } else {
            None
        }
    }

    pub fn handshake_recv_capacity(&mut self, key: u32, conn: SocketId) -> usize {
        self.handshake(key).map_or(0, |handshake| handshake.bytes_to_read(conn))
    }

    fn run_handshake_action(&mut self, key: u32, action: HandshakeAction) {
        match action {
            HandshakeAction::Connect => {
                if !self.dial_first_path(key) {
                    let now = self.now;
                    if let Some(handshake) = self.handshake(key) {
                        handshake.handle_connect_failed(now, &mut SystemEntropy);
                    }
                }
            }
            HandshakeAction::Send(conn, bytes) => {
                if let Some(socket) = self.socket(conn) {
                    socket.writer.queue_raw_bytes(&bytes);
                }

                self.transmit(conn);
                self.arm_recv(conn);
            }
            HandshakeAction::Close(conn) => self.close_when_sent(conn),
            HandshakeAction::Done(HandshakeOutcome::Connected(connected)) => {
                self.handle_link_up(key, &connected);
            }
            HandshakeAction::Done(HandshakeOutcome::Failed { reason, next }) => {
                self.handle_attempt_failed(key, reason, next);
            }
        }
    }

    pub fn handle_attempt_failed(
        &mut self,
        key: u32,
        reason: impl Into<DisconnectCause>,
        next: ReconnectDecision,
    ) {
        let now = self.now;
        self.record_connection_error(key, reason);
        self.close_auth_handshakes(key);

        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = &mut resource.connection else { return };
        connection.stage = match next {
            ReconnectDecision::Retry(after) => ConnectionStage::Waiting(now + after),
            ReconnectDecision::StandAlone => ConnectionStage::StandAlone,
        };

        self.next_deadline = now;
    }

    fn handle_link_up(&mut self, key: u32, connected: &NegotiatedSockets) {
        let now = self.now;
        let NegotiatedSockets { data, meta, negotiated, sends, receives, resolves_conflicts, peer } =
            connected;
        self.close_auth_handshakes(key);

        let encryption = self.socket(*data).and_then(|socket| socket.cipher.as_ref());
        let cipher = encryption.map(|state| state.cipher);
        let node = encryption.map(|state| state.peer.incarnation.node);
        let encryption_note =
            encryption.map_or(String::new(), |s| format!(", encrypted with {}, peer {}", s.cipher, s.peer));
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = &mut resource.connection else { return };

        connection.last_error = None;
        connection.logged_errors.clear();
        connection.failed_auth_attempts = 0;

        let both_have = |feature| negotiated.plinth.is_some_and(|offer| offer.features.has(feature));
        let expires_grants = both_have(PlinthFeatures::LENDS);
        let link = EstablishedLink {
            data: *data,
            meta: *meta,
            sends: *sends,
            peer_expires_grants: expires_grants,
            peer_has_integrity: both_have(PlinthFeatures::INTEGRITY),
            cipher,
            liveness_check_since: None,
            last_received_at: now,
            ping_sent_at: None,
        };

        connection.stage = ConnectionStage::Established(link);
        connection.waiting_for_peer_since = None;

        let algorithm = |name: &str| Algorithm::from_name(name);
        let survivor_has_all = peer.protocol == Protocol::C;
        let reports_outdated_reason = both_have(PlinthFeatures::KNOWS_WHY);

        let agreement = ConnectionParameters {
            dialect: *sends,
            has_copies: both_have(PlinthFeatures::COPIES),
            resolves_conflicts: *resolves_conflicts,
            protocol: peer.protocol,
            two_primaries: peer.two_primaries && connection.options.allow_two_primaries,
            policies: SplitBrainPolicies {
                rules: if negotiated.plinth.is_some() {
                    ComparisonRules::Plinth { survivor_has_all, reports_outdated_reason }
                } else {
                    ComparisonRules::Drbd
                },
                ..connection.policies()
            },
            discard_my_data: connection.discard_my_data,
            tentative: connection.tentative || peer.flags.has(ConnectFlags::DRY_RUN),
            csums: algorithm(&connection.options.csums_alg),
            verify: algorithm(&connection.options.verify_alg),
        };

        tracing::info!(
            "drbd {}: Handshake successful: Agreed network protocol version {}{encryption_note}",
            resource.name,
            negotiated.version
        );

        if connection.allows_plain_drbd {
            tracing::warn!(
                resource = %resource.name,
                "the connection to a cluster node is not encrypted; an administrator allows this until the peer can encrypt"
            );
        }

        let param = connection.sync_param();
        let peer_dropped_grant = connection.temporary_grant.is_some() && !peer.two_primaries;

        if let Some(peer) = node {
            self.cluster.report_event(ReplicaEvent::Encrypted { peer });
        }

        self.start_packet_mode(*data, SocketKind::Data, *receives);
        self.start_packet_mode(*meta, SocketKind::Meta, *receives);

        if let Ok(param) = param {
            self.send_data_packet(key, 0, &DataPacket::SyncParam(Box::new(param)), block::Bufs::new());
        }

        if peer_dropped_grant {
            self.end_dual_primary_grant(key, "the peer no longer allows two primaries");
        }

        self.with_state_machine(key, |machine, cx| machine.connected(cx, agreement));

        // Later packets from the peer may already be buffered.
        for conn in [*data, *meta] {
            self.decrypt_received(key, conn);
            self.arm_recv(conn);
        }
    }

    /// Handles a lost connection or a protocol error.
    pub fn handle_link_lost(&mut self, key: u32, reason: impl Into<DisconnectCause>) {
        self.close_peer_link(key, reason, false);
    }

    /// Closes both sockets. If `stay_standalone` is set, no new attempt is made until a command requests one.
    pub fn close_peer_link(&mut self, key: u32, reason: impl Into<DisconnectCause>, stay_standalone: bool) {
        let now = self.now;
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = &mut resource.connection else { return };
        let retry_delay = connection.retry_delay();
        let ConnectionStage::Established(link) = &connection.stage else { return };
        let data = link.data;

        let meta = link.meta;
        let reason = reason.into();
        tracing::info!("drbd {}: Connection closed: {}", resource.name, reason.text);
        connection.discard_my_data = false;
        connection.last_error = Some(reason);

        // Retry promptly after a loss. A peer that refuses is retried later.
        connection.stage = if stay_standalone {
            ConnectionStage::StandAlone
        } else {
            ConnectionStage::Waiting(now + retry_delay.min(Duration::from_millis(500)))
        };

        self.close(data);
        self.close(meta);

        let state = if stay_standalone { State::StandAlone } else { State::WFConnection };
        self.with_state_machine(key, |machine, cx| machine.disconnected(cx, state));
        self.next_deadline = now;

        if self.is_awaited(key, AwaitedResult::Disconnected) {
            // A disconnect was requested, so do not reconnect, whatever closed the connection.
            self.close_connection(key);
        }
    }

    fn is_tentative(&self, key: u32) -> bool {
        let resource = self.resources.get(key as usize);
        resource.and_then(|r| r.connection.as_ref()).is_some_and(|connection| connection.tentative)
    }

    /// Closes the connection at the state machine's request.
    pub fn close_for_reason(&mut self, key: u32, reason: &DisconnectReason) {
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
            DisconnectReason::Tentative if !self.is_tentative(key) => return,
            DisconnectReason::Tentative => ("dry run finished".into(), true),
        };
        self.close_peer_link(key, cause, stay_standalone);
    }

    /// Applies a change that the peer's administrator made for both nodes.
    fn apply_peer_change(&mut self, key: u32, change: impl FnOnce(&mut PeerConnection)) {
        if let Some(resource) = self.resources.get_mut(key as usize)
            && let Some(connection) = &mut resource.connection
        {
            change(connection);
            resource.configure();
        }
        self.update_negotiated_params(key);
    }

    /// Processes the packets received on a socket.
    pub fn process_packets(&mut self, key: u32, conn: SocketId) {
        loop {
            let pool = self.ring.pool().clone();
            let Some(socket) = self.socket(conn) else { return };
            let SocketPurpose::Established(reader) = &mut socket.usage else { return };
            match reader.next(&pool) {
                Ok(None) => return,
                Ok(Some((_, Packet::Data(DataPacket::ProtocolUpdate(settings), _)))) => {
                    let now = self.now;
                    self.apply_peer_change(key, |connection| connection.adopt_peer_settings(now, &settings));
                    self.update_io_gates(key);
                    self.persist_dual_primary_grant(key);
                    self.next_deadline = now;
                }
                Ok(Some((_, Packet::Data(DataPacket::SyncParam(param), _)))) => {
                    self.apply_peer_change(key, |connection| {
                        param.verify.as_str().clone_into(&mut connection.options.verify_alg);
                        param.csums.as_str().clone_into(&mut connection.options.csums_alg);
                    });
                }
                Ok(Some((volume, Packet::Data(DataPacket::IntegrityReport(_), payload)))) => {
                    self.handle_integrity_report(key, volume, &payload);
                }
                Ok(Some((volume, Packet::Data(packet, payload)))) => {
                    self.count(key, volume, |counters| counters.received_bytes += payload_bytes(&payload));
                    self.with_state_machine(key, |machine, cx| {
                        machine.received(cx, volume, &packet, payload);
                    });
                }
                Ok(Some((volume, Packet::Meta(packet)))) => self.on_meta_packet(key, volume, &packet),
                Err(reason) => {
                    tracing::error!(error = %reason, "invalid data received from the DRBD peer");
                    return self.handle_link_lost(key, reason.to_string());
                }
            }
        }
    }

    fn on_meta_packet(&mut self, key: u32, volume: u16, packet: &MetaPacket) {
        let now = self.now;
        if let Some(link) = self.established_link_mut(key) {
            link.last_received_at = now;
            link.ping_sent_at = None;
        }

        match packet {
            MetaPacket::Ping => self.send_meta_packet(key, 0, &MetaPacket::PingAck),
            packet => {
                self.with_state_machine(key, |machine, cx| machine.handle_meta_packet(cx, volume, packet));
            }
        }
    }

    pub fn established_link_mut(&mut self, key: u32) -> Option<&mut EstablishedLink> {
        let connection = self.resources.get_mut(key as usize)?.connection.as_mut()?;
        if let ConnectionStage::Established(link) = &mut connection.stage { Some(link) } else { None }
    }

    /// Sends a packet on the data socket.
    pub fn send_data_packet(&mut self, key: u32, volume: u16, packet: &DataPacket, payload: block::Bufs) {
        let Some(link) = self.established_link_mut(key) else { return };
        let conn = link.data;
        let format = link.sends;
        let Some(socket) = self.socket(conn) else { return };
        if let Err(reason) = socket.writer.queue_data_packet(&format, volume, packet, payload) {
            return self.handle_link_lost(key, reason.to_string());
        }

        self.unsent.push(conn);
    }

    /// Sends a packet on the meta socket.
    pub fn send_meta_packet(&mut self, key: u32, volume: u16, packet: &MetaPacket) {
        let Some(link) = self.established_link_mut(key) else { return };
        let conn = link.meta;
        let format = link.sends;
        let Some(socket) = self.socket(conn) else { return };
        if let Err(reason) = socket.writer.queue_meta_packet(&format, volume, packet) {
            return self.handle_link_lost(key, reason.to_string());
        }

        self.unsent.push(conn);
    }

    /// Starts or continues a liveness check, and returns whether the peer has responded since the check started. The check is needed
    /// because a host that lost power looks connected until a timeout expires.
    pub fn has_peer_responded(&mut self, key: u32) -> bool {
        let now = self.now;
        let Some(link) = self.established_link_mut(key) else { return true };
        if let Some(started) =
            link.liveness_check_since.filter(|started| now < *started + LIVENESS_CHECK_TIMEOUT)
        {
            let has_responded = link.last_received_at > started;
            link.liveness_check_since = link.liveness_check_since.filter(|_| !has_responded);
            return has_responded;
        }

        link.liveness_check_since = Some(now);
        self.ping(key);
        false
    }

    /// Pings the peer, unless a ping is outstanding.
    pub fn ping(&mut self, key: u32) {
        let now = self.now;
        if let Some(link) = self.established_link_mut(key).filter(|link| link.ping_sent_at.is_none()) {
            link.ping_sent_at = Some(now);
            self.with_state_machine(key, |machine, _| machine.ping());
            self.next_deadline = now;
        }
    }

    /// Runs a connection's timers and returns the next deadline.
    pub fn run_connection_timers(&mut self, key: u32) -> Mono {
        let now = self.now;
        let Some(connection) = self.resources.get_mut(key as usize).and_then(|r| r.connection.as_mut())
        else {
            return Mono::NEVER;
        };

        let ping_int = connection.ping_interval();
        let ping_timeout = connection.ping_timeout();

        match &mut connection.stage {
            ConnectionStage::StandAlone | ConnectionStage::ResolvingPeer => Mono::NEVER,
            ConnectionStage::Waiting(at) if *at <= now => {
                self.try_to_connect(key);
                now + Duration::from_millis(20)
            }
            ConnectionStage::Waiting(at) => *at,
            ConnectionStage::Handshaking(handshake) => {
                let at = handshake.next_deadline();
                if at > now {
                    return at.min(self.expire_auth_handshakes(key));
                }

                self.drive_handshake(key, |handshake, now, entropy| handshake.handle_deadline(now, entropy));
                now + Duration::from_millis(1)
            }
            ConnectionStage::Established(link) => match link.ping_sent_at {
                Some(since) if now >= since + ping_timeout => {
                    self.handle_link_lost(
                        key,
                        DisconnectCause::inconclusive("PingAck did not arrive in time."),
                    );
                    now + Duration::from_millis(1)
                }
                Some(since) => since + ping_timeout,
                None if now >= link.last_received_at + ping_int => {
                    self.ping(key);
                    now + ping_timeout
                }
                None => link.last_received_at + ping_int,
            },
        }
    }
}
