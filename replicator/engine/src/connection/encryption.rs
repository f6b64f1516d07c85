//! Connections to a node of the same cluster, which are encrypted before their first packet ([`ha_stream`]).
//!
//! Before each attempt, the engine asks the cluster to identify the peer. The result applies to all connections of that attempt,
//! regardless of what arrives from the network. If the result requires encryption, nothing is read or sent in the clear, and a host
//! without the key cannot abort the attempt.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use base::invariant::{Checked, Violation, require};
use ha_stream::{HandshakeParams, HandshakeStep, SecureStreamError, StreamHandshake, is_encrypted};
use reactor::SystemEntropy;
use replicator_core::peer::handshake::{ReconnectDecision, SocketId};
use runtime::task;

use super::{Connection, ConnectionStage, INCOMING_SOCKETS_MAX};
use crate::cluster::{ClusterError, EncryptionMode};
use crate::resource::Context;
use crate::sockets::{AuthHandshake, PeerSocket, SocketCipher, SocketPurpose};

/// Delay before the first encrypted attempt with a peer that could not encrypt before.
const ENCRYPTION_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The error that this node reports if its peer encrypts but this node does not.
const PEER_ENCRYPTS_MESSAGE: &str = "the peer encrypts its connections because it considers both nodes part of one cluster; \
    this node needs the cluster key (/etc/cluster/key) and a cluster.conf that lists the peer";

/// What the cluster knows about a resource and its peer.
pub(crate) struct PeerResolution {
    query_serial: u32,
    mode: Result<EncryptionMode, ClusterError>,
    is_service: bool,
    alternate_paths: Vec<(IpAddr, IpAddr)>,
}

/// Whether and how the current attempt encrypts.
#[derive(Default)]
pub(super) struct EncryptionState {
    /// The encryption parameters, if the peer is a node of the cluster.
    params: Option<HandshakeParams>,
    /// The serial number of the latest query to the cluster.
    query_serial: Option<u32>,
    /// The peer is a cluster node, but an administrator temporarily allows plain DRBD.
    pub allows_plain_drbd: bool,
    /// A peer that was allowed plain DRBD turned out to support encryption, so the next attempt is encrypted.
    peer_encrypts: bool,
    /// Outgoing encrypted connections that have failed since the last success.
    pub failed_auth_attempts: u32,
}

impl EncryptionState {
    fn begin_attempt(&mut self, mode: EncryptionMode) {
        // The peer's claim to support encryption is valid for one attempt only, because it may have been forged.
        let encrypts = std::mem::take(&mut self.peer_encrypts);

        self.allows_plain_drbd = matches!(mode, EncryptionMode::PlainUntilPeerEncrypts(_)) && !encrypts;
        self.params = match mode {
            EncryptionMode::Unencrypted => None,
            EncryptionMode::PlainUntilPeerEncrypts(_) if !encrypts => None,
            EncryptionMode::PlainUntilPeerEncrypts(params) | EncryptionMode::Encrypted(params) => {
                Some(params)
            }
        };
    }

    /// Takes the cluster's answer after a failed connect. The cluster is asked again each time, because an attempt may last for
    /// days, and the cluster's configuration may change meanwhile. If the attempt must end, returns the reason and the delay
    /// before the next one.
    fn refresh(
        &mut self,
        mode: Result<EncryptionMode, ClusterError>,
        has_cluster_peer: bool,
        retry_delay: Duration,
    ) -> Option<(String, Duration)> {
        match (mode, &mut self.params) {
            (Ok(EncryptionMode::Unencrypted), None) if !has_cluster_peer => {}
            (Ok(EncryptionMode::PlainUntilPeerEncrypts(_)), None) if self.allows_plain_drbd => {}
            (Ok(EncryptionMode::Encrypted(new)), Some(params)) => *params = new,
            (Ok(EncryptionMode::PlainUntilPeerEncrypts(new)), Some(params))
                if self.failed_auth_attempts < 2 =>
            {
                *params = new;
            }
            (Ok(EncryptionMode::PlainUntilPeerEncrypts(_)), Some(_)) => {
                return Some(("the peer does not encrypt".to_owned(), retry_delay));
            }
            (Ok(_), _) => return Some(("the cluster configuration has changed".to_owned(), Duration::ZERO)),
            (Err(reason), _) => return Some((reason.to_string(), retry_delay)),
        }

        None
    }

    /// The current encryption parameters for the peer; `None` for plain DRBD.
    fn params(&self, cx: &Context<'_>) -> Option<HandshakeParams> {
        let mut params = self.params.clone()?;
        params.ended = cx.env.shared.cluster.ended(params.peer.0);

        Some(params)
    }
}

fn auth_handshakes<'c>(cx: &'c Context<'_>) -> impl Iterator<Item = (SocketId, &'c AuthHandshake)> {
    cx.env.sockets.of_resource(cx.resource.key()).filter_map(|(conn, socket)| match &socket.usage {
        SocketPurpose::Authenticating(auth) => Some((conn, &**auth)),
        _ => None,
    })
}

/// Closes all authentication handshakes at the end of an attempt.
pub(super) fn close_auth_handshakes(cx: &mut Context<'_>) {
    for conn in Vec::from_iter(auth_handshakes(cx).map(|(conn, _)| conn)) {
        cx.env.sockets.close(conn);
    }
}

fn begin_authentication(
    cx: &mut Context<'_>,
    conn: SocketId,
    stream_auth: StreamHandshake,
    is_outgoing: bool,
) -> Checked {
    let until = cx.env.now + cx.resource.net()?.ping_timeout() * 4;
    cx.env.wake_at(until);

    let socket = require(cx.env.sockets.get(conn), "only an open socket authenticates")?;
    socket.usage = SocketPurpose::Authenticating(Box::new(AuthHandshake { stream_auth, is_outgoing, until }));

    Ok(())
}

impl Connection {
    /// Asks the cluster to identify the peer. The query runs on another thread, because it may read files and resolve names.
    pub(super) fn resolve_peer(&mut self, cx: &mut Context<'_>) -> Checked {
        let net = cx.resource.net()?;
        let query_serial = *self.encryption.query_serial.insert(cx.env.sockets.next_serial());
        let cluster = Arc::clone(&cx.env.shared.cluster);
        let on_resolved = Arc::clone(&self.on_resolved);
        let name = cx.resource.name.clone();
        let (local, peer) = net.addresses.clone();

        let body = move || {
            on_resolved(PeerResolution {
                query_serial,
                mode: cluster.encryption_mode(&name, &local, &peer),
                is_service: cluster.is_service(&name),
                alternate_paths: cluster.alternate_paths(&local, &peer),
            });
        };
        if task::detach("replica-peer", body).is_err() && matches!(self.stage, ConnectionStage::ResolvingPeer)
        {
            self.stage = ConnectionStage::Waiting(cx.env.now + net.retry_delay());
        }

        Ok(())
    }

    /// Handles the cluster's answer, unless a later query or a disconnect has made it obsolete.
    pub fn on_peer_resolved(&mut self, cx: &mut Context<'_>, resolution: PeerResolution) -> Checked {
        if self.encryption.query_serial != Some(resolution.query_serial) {
            return Ok(());
        }

        let now = cx.env.now;
        let net = cx.resource.net()?;
        let (port, retry_delay) = (net.local.port(), net.retry_delay());
        let alternates = &resolution.alternate_paths;
        for (local, error) in
            self.paths.set_alternates(&mut cx.env.sockets, cx.resource.key(), port, alternates)
        {
            self.record_error(cx.resource, format!("cannot listen on {local}, port {port}: {error}"));
        }
        if resolution.is_service {
            cx.update_guard(|guard| guard.is_service = true);
        }

        let has_cluster_peer = cx.resource.guard.has_peer;
        match (&self.stage, resolution.mode) {
            (ConnectionStage::Handshaking(_), mode) => {
                if let Some((reason, delay)) = self.encryption.refresh(mode, has_cluster_peer, retry_delay) {
                    self.drive_handshake(cx, |handshake, _, _| handshake.handle_disconnect());
                    self.handle_attempt_failed(cx, reason, ReconnectDecision::Retry(delay));
                }
            }
            (ConnectionStage::ResolvingPeer, Err(reason)) => {
                self.stage = ConnectionStage::Waiting(now + retry_delay);
                self.record_error(cx.resource, reason.to_string());
            }
            (ConnectionStage::ResolvingPeer, Ok(mode)) if mode.is_cluster_peer() != has_cluster_peer => {
                // cluster.conf has added or removed the peer. Update the guard first, because it determines whether the nodes may
                // connect.
                self.stage = ConnectionStage::Waiting(now);
                cx.update_guard(|guard| guard.has_peer = mode.is_cluster_peer());
                cx.env.wake_at(now);
            }
            (ConnectionStage::ResolvingPeer, Ok(mode)) => {
                self.encryption.begin_attempt(mode);
                self.begin_handshake(cx)?;
            }
            _ => {}
        }

        Ok(())
    }

    /// Handles an incoming connection from the peer.
    pub(super) fn handle_incoming(&mut self, cx: &mut Context<'_>, conn: SocketId) -> Checked {
        if let Some(params) = self.encryption.params(cx) {
            let outgoing = auth_handshakes(cx).filter(|(_, auth)| auth.is_outgoing).count();
            let incoming = auth_handshakes(cx).count() - outgoing;
            // If both nodes connect at the same time, the connection from the lower node ID wins.
            if incoming >= INCOMING_SOCKETS_MAX
                || outgoing > 0 && params.local.incarnation.node < params.peer.0
            {
                cx.env.sockets.close(conn);
                return Ok(());
            }
            begin_authentication(cx, conn, StreamHandshake::listen(), false)?;
        } else {
            self.drive_handshake(cx, |handshake, now, _| handshake.handle_accepted(now, conn));
        }
        self.arm_recv(cx, conn);

        Ok(())
    }

    /// Handles an established outgoing connection.
    pub(super) fn handle_outgoing(&mut self, cx: &mut Context<'_>, conn: SocketId) -> Checked {
        if let Some(params) = self.encryption.params(cx) {
            let Some((stream_auth, first)) = StreamHandshake::initiate(&params, &mut SystemEntropy) else {
                self.handle_outgoing_failure(cx, conn);
                return Ok(());
            };
            begin_authentication(cx, conn, stream_auth, true)?;
            self.send_raw(cx, conn, &first);
        } else {
            self.drive_handshake(cx, |handshake, now, entropy| {
                handshake.handle_connected(now, entropy, conn);
            });
        }
        self.arm_recv(cx, conn);

        Ok(())
    }

    /// Closes authentication handshakes that have timed out, and returns the next deadline.
    pub(super) fn expire_auth_handshakes(&mut self, cx: &mut Context<'_>) -> Mono {
        let expired = auth_handshakes(cx).filter(|(_, auth)| auth.until <= cx.env.now).map(|(conn, _)| conn);
        for conn in Vec::from_iter(expired) {
            self.on_socket_closed(cx, conn);
        }

        auth_handshakes(cx).map(|(_, auth)| auth.until).min().unwrap_or(Mono::NEVER)
    }

    /// Processes bytes received during an authentication handshake.
    pub(super) fn on_auth_bytes(&mut self, cx: &mut Context<'_>, conn: SocketId, bytes: &[u8]) -> Checked {
        let Some(params) = self.encryption.params(cx) else {
            cx.env.sockets.close(conn);
            return Ok(());
        };
        let socket = require(cx.env.sockets.get(conn), "only an open socket authenticates")?;
        let SocketPurpose::Authenticating(auth) = &mut socket.usage else {
            return Err(Violation::new("only an authenticating socket receives authentication bytes"));
        };
        let is_outgoing = auth.is_outgoing;

        match auth.stream_auth.received(&params, &mut SystemEntropy, bytes) {
            HandshakeStep::NeedInput => {}
            HandshakeStep::Send(reply) => self.send_raw(cx, conn, &reply),
            HandshakeStep::Established(stream) => {
                socket.usage = SocketPurpose::Handshaking;
                socket.cipher = Some(SocketCipher::new(*stream));
                self.on_authenticated(cx, conn, is_outgoing);
            }
            HandshakeStep::Failed(error, last) => {
                // The socket no longer counts as a pending authentication.
                socket.usage = SocketPurpose::Handshaking;
                self.record_error(cx.resource, error.to_string());
                self.send_raw(cx, conn, &last);
                self.close_when_sent(cx, conn);

                if is_outgoing {
                    self.encryption.failed_auth_attempts += 1;
                    self.fail_handshake_connect(cx);
                }
            }
        }

        Ok(())
    }

    fn on_authenticated(&mut self, cx: &mut Context<'_>, conn: SocketId, is_outgoing: bool) {
        self.encryption.failed_auth_attempts = 0;
        if !self.is_handshaking() {
            return cx.env.sockets.close(conn);
        }

        self.drive_handshake(cx, |handshake, now, entropy| {
            if is_outgoing {
                handshake.handle_connected(now, entropy, conn);
            } else {
                handshake.handle_accepted(now, conn);
            }
        });
        self.decrypt_for_handshake(cx, conn);
    }

    /// Handles a peer that closed an outgoing connection or stayed silent instead of authenticating. The first failure is not
    /// reported, because it may be transient.
    pub(super) fn handle_auth_aborted(&mut self, cx: &mut Context<'_>, conn: SocketId) {
        if let Some(params) = self.encryption.params(cx) {
            self.encryption.failed_auth_attempts += 1;
            let message = SecureStreamError::ClosedWithoutReply(params.peer.1).to_string();

            // Any other recorded reason is more informative.
            if self.encryption.failed_auth_attempts > 1
                && self.logged_errors.iter().all(|logged| *logged == message)
            {
                self.record_error(cx.resource, message);
            }
        }

        self.handle_outgoing_failure(cx, conn);
    }

    /// Decrypts as much as the handshake currently accepts. Once the link is established, the rest is read as packets.
    pub(super) fn decrypt_for_handshake(&mut self, cx: &mut Context<'_>, conn: SocketId) {
        while let wanted @ 1.. = self.handshake_capacity(conn)
            && let Some(PeerSocket { cipher: Some(encryption), .. }) = cx.env.sockets.get(conn)
        {
            let mut plaintext = vec![0; wanted];
            match encryption.opener.read(&mut plaintext) {
                Ok(0) => return,
                Ok(count) => {
                    self.drive_handshake(cx, |h, now, entropy| {
                        h.handle_received(now, entropy, conn, &plaintext[..count]);
                    });
                }
                Err(error) => {
                    self.record_error(cx.resource, error.to_string());
                    return self.on_socket_closed(cx, conn);
                }
            }
        }
    }

    /// Returns whether the first bytes on a plain connection show that the peer is using encryption. If so, ends the attempt and
    /// records the reason. If plain connections were allowed only until the peer can encrypt, the next attempt is encrypted.
    pub(super) fn detect_encrypted_peer(&mut self, cx: &mut Context<'_>, first: &[u8]) -> Checked<bool> {
        if !is_encrypted(first) || self.encryption.params.is_some() || !self.is_handshaking() {
            return Ok(false);
        }
        self.drive_handshake(cx, |handshake, _, _| handshake.handle_disconnect());

        self.encryption.peer_encrypts = self.encryption.allows_plain_drbd;
        let (reason, retry_delay) = if self.encryption.allows_plain_drbd {
            ("the peer now encrypts; reconnecting with encryption", ENCRYPTION_RETRY_DELAY)
        } else {
            (PEER_ENCRYPTS_MESSAGE, cx.resource.net()?.retry_delay())
        };
        self.handle_attempt_failed(cx, reason, ReconnectDecision::Retry(retry_delay));

        Ok(true)
    }
}
