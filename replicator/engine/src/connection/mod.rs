//! A resource's connection: its attempts, its two sockets, and the packets on them.
//!
//! ```text
//!   StandAlone ─▶ Waiting ─▶ ResolvingPeer ─▶ Handshaking ─▶ Established
//!                    ▲────────────┴────────────────┴──────────────┘
//! ```
//!
//! The connection calls no other part of the resource. After each event, its owner takes the received packets from
//! [`Connection::next_packet`].

mod disconnect_cause;
mod encryption;
mod handshake;
mod link;
mod paths;
mod settings;
mod socket_events;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use base::invariant::{Checked, ensure};
pub(crate) use encryption::PeerResolution;
use replicator_core::peer::ReplicatedResource;
use replicator_core::peer::handshake::{Handshake, SocketId};
use replicator_formats::wire::{ConnectionState as State, ReplicaState};

use self::disconnect_cause::DisconnectCause;
use self::encryption::EncryptionState;
use self::link::EstablishedLink;
use self::paths::NetworkPaths;
use crate::api::ConnectionStatus;
use crate::dual_primary_grant::DualPrimaryGrant;
use crate::reply::RequestOutcome;
use crate::resource::{Context, SharedState};
use crate::waiters::AwaitedResult;

const ONLY_COPY_LOST: &str =
    "the peer's data is older than that of the lost disk, so this node does not connect until it has a disk";

/// How long to wait for the peer to connect, because it may have newer data. Most peers connect immediately.
pub(crate) const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of distinct failure reasons that are logged between two successful connections.
const LOGGED_REASONS_MAX: usize = 8;

/// Maximum number of pending incoming connections. The peer opens two connections per attempt, and two more may be left over from an
/// abandoned attempt.
const INCOMING_SOCKETS_MAX: usize = 4;

enum ConnectionStage {
    /// No attempt is made until a command requests one.
    StandAlone,
    /// The next attempt starts at this time.
    Waiting(Mono),
    /// An attempt has started and is waiting for the cluster to identify the peer.
    ResolvingPeer,
    Handshaking(Box<Handshake>),
    Established(EstablishedLink),
}

/// Passes the cluster's answer to [`Connection::on_peer_resolved`], on the engine's thread.
type ResolvedCallback = Arc<dyn Fn(PeerResolution) + Send + Sync>;

/// The state of a resource's connection. Its configuration is [`SharedState::net`].
pub(crate) struct Connection {
    stage: ConnectionStage,
    paths: NetworkPaths,
    encryption: EncryptionState,
    on_resolved: ResolvedCallback,
    /// Connections from the peer that arrived while no handshake was in progress.
    pending_incoming: Vec<SocketId>,
    /// The established sockets that may have packets. The next receive on each starts once it has none left.
    unread: VecDeque<SocketId>,
    /// Why the last attempt failed or the last connection ended.
    last_error: Option<DisconnectCause>,
    /// The failure reasons that have been logged, so that each appears only once.
    logged_errors: Vec<String>,
    /// When this node started waiting for a peer that has not connected yet.
    waiting_for_peer_since: Option<Mono>,
}

impl Connection {
    pub fn new(on_resolved: ResolvedCallback) -> Connection {
        Connection {
            stage: ConnectionStage::StandAlone,
            paths: NetworkPaths::default(),
            encryption: EncryptionState::default(),
            on_resolved,
            pending_incoming: Vec::new(),
            unread: VecDeque::new(),
            last_error: None,
            logged_errors: Vec::new(),
            waiting_for_peer_since: None,
        }
    }

    /// Stops listening, and forgets everything about earlier attempts.
    fn reset(&mut self, cx: &mut Context<'_>) {
        self.paths.reset(&mut cx.env.sockets);
        let paths = std::mem::take(&mut self.paths);
        *self = Connection { paths, ..Connection::new(Arc::clone(&self.on_resolved)) };
    }

    /// Whether the resource is connected or trying to connect.
    pub fn is_active(&self) -> bool {
        !matches!(self.stage, ConnectionStage::StandAlone)
    }

    pub fn is_established(&self) -> bool {
        self.link().is_some()
    }

    fn link(&self) -> Option<&EstablishedLink> {
        if let ConnectionStage::Established(link) = &self.stage { Some(link) } else { None }
    }

    /// The deadline for the peer's first connection. Until then, this node must not continue without the peer.
    pub fn awaits_peer_until(&self) -> Option<Mono> {
        let tries = !matches!(self.stage, ConnectionStage::StandAlone | ConnectionStage::Established(_));
        self.waiting_for_peer_since.filter(|_| tries).map(|since| since + FIRST_CONNECT_TIMEOUT)
    }

    /// Waits for the peer as if for its first connection, because its daemon is restarting.
    pub fn expect_peer(&mut self, now: Mono) {
        self.waiting_for_peer_since = Some(now);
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

    /// A volume's state as it is shown. While the volume is not connected, the connection state is this connection's.
    pub fn complete_state(&self, mut state: ReplicaState) -> ReplicaState {
        if state.connection < State::WFReportParams {
            // A volume that was added to a connected resource is not replicated until the peer has it too.
            state.connection = self.state().min(State::WFConnection);
        }

        state
    }

    /// Returns `None` if no connection is configured.
    pub fn status(&self, resource: &SharedState) -> Option<ConnectionStatus> {
        resource.net.as_ref().map(|net| ConnectionStatus {
            local: net.local.to_string(),
            peer: net.peer.to_string(),
            protocol: net.options.protocol.word().to_owned(),
            state: self.state(),
            last_error: self.last_error.as_ref().map(|reason| reason.text.clone()),
            disconnect_kind: self.last_error.as_ref().map(|reason| reason.kind),
            encryption: self.link().and_then(|link| link.cipher).map(|cipher| cipher.to_string()),
            congested: resource.machine.is_congested(),
            epochs: resource.machine.epochs(),
            dual_primary_grant_status: net.temporary_grant.as_ref().map(DualPrimaryGrant::view),
        })
    }

    pub fn check_invariants(&self, resource: &SharedState) -> Checked {
        if self.is_active() {
            resource.net()?;
        }
        ensure(self.unread.is_empty(), "every received packet is handled in its event")?;
        ensure(
            self.is_established() == resource.machine.is_connected(),
            "the state machine is connected exactly while the link is established",
        )
    }

    /// Disconnects, with the peer's consent if it is connected. `force` skips the consent.
    pub fn disconnect(&mut self, cx: &mut Context<'_>, force: bool) -> RequestOutcome {
        if force || !cx.resource.machine.is_connected() {
            self.close(cx);
            return RequestOutcome::success();
        }
        if cx.resource.waiters.is_awaited(AwaitedResult::Disconnected) {
            return RequestOutcome::Retry;
        }

        let receiver = cx.resource.waiters.add(AwaitedResult::Disconnected);
        cx.with_state_machine(ReplicatedResource::disconnect_gracefully);

        RequestOutcome::Deferred(receiver)
    }

    /// Closes the connection, aborts all attempts, and removes the configuration.
    pub fn close(&mut self, cx: &mut Context<'_>) {
        self.abort(cx, DisconnectCause::requested(), true);
        cx.with_state_machine(|m, cx| m.disconnected(cx, State::StandAlone));

        if let Some(net) = cx.resource.net.take() {
            cx.resource.guard.two_primaries = net.options.allow_two_primaries;
        }
        let pending = std::mem::take(&mut self.pending_incoming);
        self.reset(cx);
        for conn in pending {
            cx.env.sockets.close(conn);
        }

        // Persist before the reply, because the caller saves the configuration next.
        cx.persist_dual_primary_grant();
        cx.resource.waiters.reply_success(AwaitedResult::Disconnected);
    }

    /// Closes the connection or aborts the attempt. The next attempt waits for the cluster's permission.
    pub fn restart(&mut self, cx: &mut Context<'_>, reason: &str) {
        self.abort(cx, reason.into(), false);

        if self.paths.is_listening() {
            self.stage = ConnectionStage::Waiting(cx.env.now);
        }
        cx.env.wake_now();
    }

    fn abort(&mut self, cx: &mut Context<'_>, reason: DisconnectCause, stay_standalone: bool) {
        self.drive_handshake(cx, |handshake, _, _| handshake.handle_disconnect());
        encryption::close_auth_handshakes(cx);
        self.close_link(cx, reason, stay_standalone);
    }

    /// Runs the timers and returns the next deadline.
    pub fn run_timers(&mut self, cx: &mut Context<'_>) -> Mono {
        let now = cx.env.now;
        let Some(net) = &cx.resource.net else { return Mono::NEVER };
        let ping_int = net.ping_interval();
        let ping_timeout = net.ping_timeout();

        match &self.stage {
            ConnectionStage::StandAlone | ConnectionStage::ResolvingPeer => Mono::NEVER,
            ConnectionStage::Waiting(at) if *at <= now => {
                self.try_to_connect(cx);
                now + Duration::from_millis(20)
            }
            ConnectionStage::Waiting(at) => *at,
            ConnectionStage::Handshaking(handshake) => {
                let at = handshake.next_deadline();
                if at > now {
                    return at.min(self.expire_auth_handshakes(cx));
                }
                self.drive_handshake(cx, |handshake, now, entropy| handshake.handle_deadline(now, entropy));
                now + Duration::from_millis(1)
            }
            ConnectionStage::Established(link) => match link.ping_sent_at {
                Some(since) if now >= since + ping_timeout => {
                    self.handle_link_lost(
                        cx,
                        DisconnectCause::inconclusive("PingAck did not arrive in time."),
                    );
                    now + Duration::from_millis(1)
                }
                Some(since) => since + ping_timeout,
                None if now >= link.last_received_at + ping_int => {
                    self.ping(cx);
                    now + ping_timeout
                }
                None => link.last_received_at + ping_int,
            },
        }
    }

    /// Records why there is no connection. Each reason is logged only once between two successful connections.
    fn record_error(&mut self, resource: &SharedState, reason: impl Into<DisconnectCause>) {
        // A socket that is sending its last bytes can outlive the configuration.
        if resource.net.is_none() {
            return;
        }

        let reason = reason.into();
        if !self.logged_errors.contains(&reason.text) && self.logged_errors.len() < LOGGED_REASONS_MAX {
            tracing::warn!(resource = %resource.name, reason = %reason.text, "cannot connect to the peer");
            self.logged_errors.push(reason.text.clone());
        }
        self.last_error = Some(reason);
    }
}
