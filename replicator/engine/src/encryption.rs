//! Connections to a node of the same cluster, which are encrypted before their first packet ([`ha_stream`]).
//!
//! Before each attempt, the engine asks the cluster to identify the peer. The result applies to all connections of that attempt,
//! regardless of what arrives from the network. If the result requires encryption, nothing is read or sent in the clear, and a host
//! without the key cannot abort the attempt.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use ha_stream::{
    Cipher, EstablishedStream, HandshakeParams, HandshakeStep, NodeIdentity, Opener, SecureStreamError,
    StreamHandshake, is_encrypted,
};
use reactor::SystemEntropy;
use replicator_peer::handshake::{ReconnectDecision, SocketId};

use crate::cluster::{ClusterError, EncryptionMode};
use crate::connection::ConnectionStage;
use crate::disconnect_cause::DisconnectCause;
use crate::engine::ReplicationEngine;
use crate::sealing::SendCipher;
use crate::sockets::{INCOMING_SOCKETS_MAX, PeerSocket, SocketPurpose};

/// Delay before the first encrypted attempt with a peer that could not encrypt before.
const ENCRYPTION_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of distinct failure reasons that are logged between two successful connections.
const LOGGED_REASONS_MAX: usize = 8;
/// The error that this node reports if its peer encrypts but this node does not.
const PEER_ENCRYPTS_MESSAGE: &str = "the peer encrypts its connections because it considers both nodes part of one cluster; \
    this node needs the cluster key (/etc/cluster/key) and a cluster.conf that lists the peer";

/// A connection in its authentication handshake.
pub(crate) struct AuthHandshake {
    stream_auth: StreamHandshake,
    /// This node initiated the connection.
    is_outgoing: bool,
    until: Mono,
}

impl AuthHandshake {
    /// The number of bytes expected next.
    pub fn expected_bytes(&self) -> usize {
        self.stream_auth.bytes_needed()
    }

    /// Whether this node initiated the connection.
    pub fn is_outgoing(&self) -> bool {
        self.is_outgoing
    }
}

/// The encryption state of an authenticated connection.
pub(crate) struct SocketCipher {
    pub sealer: SendCipher,
    pub opener: Opener,
    pub cipher: Cipher,
    pub peer: NodeIdentity,
}

impl ReplicationEngine {
    /// Asks the cluster to identify the peer. The query runs on another thread, because it may read files and resolve names.
    pub fn request_encryption_mode(&mut self, key: u32) {
        let now = self.now;
        self.serial = self.serial.wrapping_add(1);

        let number = self.serial;
        let cluster = Arc::clone(&self.cluster);
        let me = self.me.clone();
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = &mut resource.connection else { return };
        let name = resource.name.clone();

        let addresses = connection.addresses.clone();
        connection.query_serial = number;

        let body = move || {
            let found = cluster.encryption_mode(&name, &addresses.0, &addresses.1);
            let is_service = cluster.is_service(&name);
            let paths = cluster.alternate_paths(&addresses.0, &addresses.1);
            me.post_unbounded(move |engine: &mut ReplicationEngine| {
                engine.refresh_now();
                engine.handle_encryption_mode(key, number, found, is_service, &paths);
            });
        };

        let spawned = task::detach("replica-peer", body);
        if spawned.is_err() && matches!(connection.stage, ConnectionStage::ResolvingPeer) {
            connection.stage = ConnectionStage::Waiting(now + connection.retry_delay());
        }
    }

    fn handle_encryption_mode(
        &mut self,
        key: u32,
        number: u32,
        found: Result<EncryptionMode, ClusterError>,
        is_service: bool,
        paths: &[(IpAddr, IpAddr)],
    ) {
        let now = self.now;
        let connection = self.resources.get(key as usize).and_then(|r| r.connection.as_ref());
        if connection.is_none_or(|c| c.query_serial != number) {
            return;
        }

        self.set_alternate_paths(key, paths);
        if is_service {
            self.update_guard(key, |guard| guard.is_service = true);
        }
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = resource.connection.as_mut().filter(|c| c.query_serial == number) else {
            return;
        };
        match (&connection.stage, found) {
            (ConnectionStage::Handshaking(_), found) => self.refresh_encryption_mode(key, found),
            (ConnectionStage::ResolvingPeer, Err(reason)) => {
                connection.stage = ConnectionStage::Waiting(now + connection.retry_delay());
                self.record_connection_error(key, reason.to_string());
            }
            (ConnectionStage::ResolvingPeer, Ok(mode))
                if mode.is_cluster_peer() != resource.guard.has_peer =>
            {
                // cluster.conf has added or removed the peer. Update the guard first, because it determines whether the nodes may
                // connect.
                connection.stage = ConnectionStage::Waiting(now);
                self.update_guard(key, |guard| guard.has_peer = mode.is_cluster_peer());
                self.next_deadline = now;
            }
            (ConnectionStage::ResolvingPeer, Ok(mode)) => {
                // The peer's claim to support encryption is valid for one attempt only, because it may have been forged.
                let encrypts = std::mem::take(&mut connection.peer_encrypts);
                connection.allows_plain_drbd =
                    matches!(mode, EncryptionMode::PlainUntilPeerEncrypts(_)) && !encrypts;

                connection.encryption_params = match mode {
                    EncryptionMode::Unencrypted => None,
                    EncryptionMode::PlainUntilPeerEncrypts(_) if !encrypts => None,
                    EncryptionMode::PlainUntilPeerEncrypts(params) | EncryptionMode::Encrypted(params) => {
                        Some(params)
                    }
                };

                self.begin_peer_handshake(key);
            }
            _ => {}
        }
    }

    /// Handles the cluster's answer after a failed connect. The cluster is asked again each time, because an attempt may last for
    /// days, and the cluster's configuration may change meanwhile.
    fn refresh_encryption_mode(&mut self, key: u32, found: Result<EncryptionMode, ClusterError>) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = &mut resource.connection else { return };
        let retry_delay = connection.retry_delay();
        let (reason, retry_delay) = match (found, &mut connection.encryption_params) {
            (Ok(EncryptionMode::Unencrypted), None) if !resource.guard.has_peer => return,
            (Ok(EncryptionMode::PlainUntilPeerEncrypts(_)), None) if connection.allows_plain_drbd => return,
            (Ok(EncryptionMode::Encrypted(new)), Some(params)) => return *params = new,
            (Ok(EncryptionMode::PlainUntilPeerEncrypts(new)), Some(params))
                if connection.failed_auth_attempts < 2 =>
            {
                return *params = new;
            }
            (Ok(EncryptionMode::PlainUntilPeerEncrypts(_)), Some(_)) => {
                ("the peer does not encrypt".to_owned(), retry_delay)
            }
            (Ok(_), _) => ("the cluster configuration has changed".to_owned(), Duration::ZERO),
            (Err(reason), _) => (reason.to_string(), retry_delay),
        };

        self.drive_handshake(key, |handshake, _, _| handshake.handle_disconnect());
        self.handle_attempt_failed(key, reason, ReconnectDecision::Retry(retry_delay));
    }

    /// The current encryption parameters for the peer; `None` for plain DRBD.
    fn encryption_params(&self, key: u32) -> Option<HandshakeParams> {
        let mut params = self.resources.get(key as usize)?.connection.as_ref()?.encryption_params.clone()?;
        params.ended = self.cluster.ended(params.peer.0);
        Some(params)
    }

    /// Handles an incoming connection from the peer.
    pub fn handle_incoming(&mut self, key: u32, conn: SocketId) {
        let Some(params) = self.encryption_params(key) else {
            self.drive_handshake(key, |handshake, now, _| handshake.handle_accepted(now, conn));
            return self.arm_recv(conn);
        };

        let outgoing = self.pending_auth_handshakes(key).filter(|(_, auth)| auth.is_outgoing).count();
        let incoming = self.pending_auth_handshakes(key).count() - outgoing;

        // If both nodes connect at the same time, the connection from the lower node ID wins.
        if incoming >= INCOMING_SOCKETS_MAX || outgoing > 0 && params.local.incarnation.node < params.peer.0 {
            return self.close(conn);
        }

        self.begin_authentication(key, conn, StreamHandshake::listen(), false);
        self.arm_recv(conn);
    }

    /// Handles an established outgoing connection.
    pub fn on_connected(&mut self, key: u32, conn: SocketId) {
        match self.encryption_params(key) {
            None => {
                self.drive_handshake(key, |handshake, now, entropy| {
                    handshake.handle_connected(now, entropy, conn);
                });
            }
            Some(params) => {
                let Some((stream_handshake, first)) = StreamHandshake::initiate(&params, &mut SystemEntropy)
                else {
                    return self.handle_outgoing_failure(key, conn);
                };

                self.begin_authentication(key, conn, stream_handshake, true);
                self.send_raw(conn, &first);
            }
        }
        self.arm_recv(conn);
    }

    /// Handles an outgoing connection that failed or is unusable.
    pub fn handle_outgoing_failure(&mut self, key: u32, conn: SocketId) {
        self.close(conn);
        self.fail_handshake_connect(key);
    }

    fn fail_handshake_connect(&mut self, key: u32) {
        self.drive_handshake(key, |handshake, now, entropy| handshake.handle_connect_failed(now, entropy));
        if self.is_handshake_active(key) {
            self.request_encryption_mode(key);
        }
    }

    fn begin_authentication(
        &mut self,
        key: u32,
        conn: SocketId,
        stream_handshake: StreamHandshake,
        is_outgoing: bool,
    ) {
        let connection = self.resources.get(key as usize).and_then(|r| r.connection.as_ref());
        let until = self.now + connection.map_or_else(Default::default, |c| c.ping_timeout() * 4);
        self.next_deadline = self.next_deadline.min(until);

        if let Some(socket) = self.socket(conn) {
            socket.usage = SocketPurpose::Authenticating(Box::new(AuthHandshake {
                stream_auth: stream_handshake,
                is_outgoing,
                until,
            }));
        }
    }

    fn send_raw(&mut self, conn: SocketId, bytes: &[u8]) {
        if let Some(socket) = self.socket(conn) {
            socket.writer.queue_raw_bytes(bytes);
        }
        self.transmit(conn);
    }

    fn pending_auth_handshakes(&self, key: u32) -> impl Iterator<Item = (SocketId, &AuthHandshake)> {
        self.sockets.iter().filter_map(move |(index, socket)| match &socket.usage {
            SocketPurpose::Authenticating(auth) if socket.resource == key => {
                Some((socket.conn(index), &**auth))
            }
            _ => None,
        })
    }

    /// Closes authentication handshakes that have timed out, and returns the next deadline.
    pub fn expire_auth_handshakes(&mut self, key: u32) -> Mono {
        let now = self.now;
        let expired =
            self.pending_auth_handshakes(key).filter(|(_, auth)| auth.until <= now).map(|(conn, _)| conn);
        for conn in expired.collect::<Vec<_>>() {
            self.on_socket_closed(key, conn);
        }

        self.pending_auth_handshakes(key).map(|(_, auth)| auth.until).min().unwrap_or(Mono::NEVER)
    }

    /// Closes all authentication handshakes at the end of an attempt.
    pub fn close_auth_handshakes(&mut self, key: u32) {
        let all: Vec<SocketId> = self.pending_auth_handshakes(key).map(|(conn, _)| conn).collect();
        for conn in all {
            self.close(conn);
        }
    }

    /// Processes bytes received during an authentication handshake.
    pub fn on_auth_bytes(&mut self, key: u32, conn: SocketId, bytes: &[u8]) {
        let Some(params) = self.encryption_params(key) else { return self.close(conn) };
        let Some(PeerSocket { usage: SocketPurpose::Authenticating(auth), .. }) = self.socket(conn) else {
            return;
        };

        let is_outgoing = auth.is_outgoing;
        match auth.stream_auth.received(&params, &mut SystemEntropy, bytes) {
            HandshakeStep::NeedInput => {}
            HandshakeStep::Send(reply) => self.send_raw(conn, &reply),
            HandshakeStep::Established(stream) => self.on_authenticated(key, conn, *stream, is_outgoing),
            HandshakeStep::Failed(error, last) => {
                self.record_connection_error(key, error.to_string());
                if let Some(socket) = self.socket(conn) {
                    // The socket no longer counts as a pending authentication.
                    socket.usage = SocketPurpose::Handshaking;
                }

                self.send_raw(conn, &last);
                self.close_when_sent(conn);

                if is_outgoing {
                    let connection = self.resources.get_mut(key as usize).and_then(|r| r.connection.as_mut());
                    if let Some(c) = connection {
                        c.failed_auth_attempts += 1;
                    }

                    self.fail_handshake_connect(key);
                }
            }
        }
    }

    fn on_authenticated(&mut self, key: u32, conn: SocketId, stream: EstablishedStream, is_outgoing: bool) {
        if let Some(connection) = self.resources.get_mut(key as usize).and_then(|r| r.connection.as_mut()) {
            connection.failed_auth_attempts = 0;
        }

        let EstablishedStream { peer, cipher, sealer, opener } = stream;
        if let Some(socket) = self.socket(conn) {
            socket.usage = SocketPurpose::Handshaking;
            socket.cipher =
                Some(Box::new(SocketCipher { sealer: SendCipher::new(sealer), opener, cipher, peer }));
        }

        if !self.is_handshake_active(key) {
            return self.close(conn);
        }

        self.drive_handshake(key, |handshake, now, entropy| {
            if is_outgoing {
                handshake.handle_connected(now, entropy, conn);
            } else {
                handshake.handle_accepted(now, conn);
            }
        });

        self.decrypt_received(key, conn);
    }

    /// Handles a peer that closed the connection or stayed silent instead of authenticating. The first failure is not reported,
    /// because it may be transient.
    pub fn handle_auth_aborted(&mut self, key: u32, conn: SocketId, is_outgoing: bool) {
        if !is_outgoing {
            return self.close(conn);
        }

        let params = self.encryption_params(key);
        let connection = self.resources.get_mut(key as usize).and_then(|r| r.connection.as_mut());
        if let (Some(connection), Some(params)) = (connection, params) {
            connection.failed_auth_attempts += 1;
            let message = SecureStreamError::ClosedWithoutReply(params.peer.1.clone()).to_string();

            // Any other recorded reason is more informative.
            if connection.failed_auth_attempts > 1
                && connection.logged_errors.iter().all(|logged| *logged == message)
            {
                self.record_connection_error(key, message);
            }
        }

        self.handle_outgoing_failure(key, conn);
    }

    /// Decrypts received data, and passes on as much as the handshake or the packet reader currently accepts.
    pub fn decrypt_received(&mut self, key: u32, conn: SocketId) {
        loop {
            let wanted = self.handshake_recv_capacity(key, conn);
            let pool = self.ring.pool().clone();
            let Some(PeerSocket { usage, cipher: Some(encryption), .. }) = self.socket(conn) else { return };
            let mut plaintext = vec![0; wanted];

            let read = if let SocketPurpose::Established(reader) = usage {
                let mut batch = reader.receive_buffers(&pool);

                // Payloads go directly into their final buffer.
                let read = match &mut batch.direct {
                    Some(direct) => encryption.opener.read(direct),
                    None => encryption.opener.read(&mut batch.staging),
                };

                reader.on_received(batch, read.as_ref().map_or(0, |count| *count));
                read
            } else {
                encryption.opener.read(&mut plaintext)
            };

            match read {
                Ok(0) => return,
                Ok(_) if wanted == 0 => self.process_packets(key, conn),
                Ok(count) => {
                    let plaintext = &plaintext[..count];
                    self.drive_handshake(key, |h, now, entropy| {
                        h.handle_received(now, entropy, conn, plaintext);
                    });
                }
                Err(error)
                    if matches!(
                        self.socket(conn),
                        Some(PeerSocket { usage: SocketPurpose::Established(_), .. })
                    ) =>
                {
                    return self.handle_link_lost(key, error.to_string());
                }
                Err(error) => {
                    self.record_connection_error(key, error.to_string());
                    return self.on_socket_closed(key, conn);
                }
            }
        }
    }

    /// Delivers data that was buffered on encrypted connections because the handshake was not ready to read it.
    pub fn deliver_buffered_plaintext(&mut self, key: u32) {
        let is_in_handshake = |s: &PeerSocket| {
            s.resource == key && s.cipher.is_some() && matches!(s.usage, SocketPurpose::Handshaking)
        };
        let all = self.sockets.iter().filter(|(_, s)| is_in_handshake(s)).map(|(index, s)| s.conn(index));
        for conn in all.collect::<Vec<_>>() {
            if self.handshake_recv_capacity(key, conn) > 0 {
                self.decrypt_received(key, conn);
                self.arm_recv(conn);
            }
        }
    }

    /// Returns whether the first bytes on a plain connection show that the peer is using encryption. If so, ends the attempt and
    /// records the reason. If plain connections were allowed only until the peer can encrypt, the next attempt is encrypted.
    pub fn detect_encrypted_peer(&mut self, key: u32, first: &[u8]) -> bool {
        if !is_encrypted(first) || self.encryption_params(key).is_some() || !self.is_handshake_active(key) {
            return false;
        }

        self.drive_handshake(key, |handshake, _, _| handshake.handle_disconnect());
        let connection = self.resources.get_mut(key as usize).and_then(|r| r.connection.as_mut());
        let Some(connection) = connection else { return true };
        connection.peer_encrypts = connection.allows_plain_drbd;

        let (reason, retry_delay) = if connection.allows_plain_drbd {
            ("the peer now encrypts; reconnecting with encryption", ENCRYPTION_RETRY_DELAY)
        } else {
            (PEER_ENCRYPTS_MESSAGE, connection.retry_delay())
        };

        self.handle_attempt_failed(key, reason, ReconnectDecision::Retry(retry_delay));
        true
    }

    /// Records why there is no connection. Each reason is logged only once between two successful connections.
    pub fn record_connection_error(&mut self, key: u32, reason: impl Into<DisconnectCause>) {
        let reason = reason.into();
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = &mut resource.connection else { return };
        if !connection.logged_errors.contains(&reason.text)
            && connection.logged_errors.len() < LOGGED_REASONS_MAX
        {
            tracing::warn!(resource = %resource.name, reason = %reason.text, "cannot connect to the peer");
            connection.logged_errors.push(reason.text.clone());
        }

        connection.last_error = Some(reason);
    }
}
