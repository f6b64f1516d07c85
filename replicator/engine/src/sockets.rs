//! Socket I/O on the ring, and each socket's owner and purpose.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::rc::Rc;

use block::RxBatch;
use reactor::{Event, Handle, ReactorContext, net};
use replicator_peer::handshake::SocketId;
use replicator_wire::{SocketKind, WireFormat};
use rustix::net::RecvFlags;
use rustix::net::sockopt::set_tcp_user_timeout;

use crate::connection::{ConnectionStage, PeerConnection};
use crate::disconnect_cause::DisconnectCause;
use crate::encryption::{AuthHandshake, SocketCipher};
use crate::engine::ReplicationEngine;
use crate::framing::{PacketReader, PacketWriter};
use crate::paths;
use crate::sealing::SealResult;

/// Maximum number of pending incoming connections. The peer opens two connections per attempt, and two more may be left over from an
/// abandoned attempt.
pub(crate) const INCOMING_SOCKETS_MAX: usize = 4;
/// The number of low bits in a token that hold the socket's index. The serial number is in the bits above them.
const SOCKET_INDEX_BITS: u32 = 24;

/// A socket's current purpose.
pub(crate) enum SocketPurpose {
    /// Accepts the peer's connections.
    Listening,
    Dialing,
    /// Both sides are proving that they are nodes of the same cluster.
    Authenticating(Box<AuthHandshake>),
    /// The DRBD handshake is in progress.
    Handshaking,
    /// Carries packets.
    Established(Box<PacketReader>),
}

/// A socket and its I/O state.
pub(crate) struct PeerSocket {
    serial: u32,
    /// The resource that it belongs to.
    pub resource: u32,
    pub usage: SocketPurpose,
    handle: Rc<Handle>,
    pub writer: PacketWriter,
    /// The encryption state, if the connection is encrypted.
    pub cipher: Option<Box<SocketCipher>>,
    is_reading: bool,
    is_sending: bool,
    /// Close the socket once everything has been sent.
    close_after_send: bool,
    is_closed: bool,
}

impl PeerSocket {
    /// Returns this socket's ID, given its `index` in the socket table.
    pub fn conn(&self, index: usize) -> SocketId {
        SocketId(u64::from(self.serial) << SOCKET_INDEX_BITS | index as u64)
    }
}

impl ReplicationEngine {
    pub fn listen(&mut self, resource: u32, address: SocketAddr) -> io::Result<SocketId> {
        let is_redundant = self.resources.get(resource as usize).is_some_and(|r| r.has_alternate_paths);
        let fd = if is_redundant {
            paths::listen_on_absent_address(address)?
        } else {
            net::listen(address, false)?
        };

        let conn = self.add_socket(resource, fd, SocketPurpose::Listening);
        let token = self.token(conn);
        let handle = self.handle(conn);
        handle.inspect(|handle| self.ring.accept(handle, token));
        Ok(conn)
    }

    fn connection_mut(&mut self, resource: u32) -> Option<&mut PeerConnection> {
        self.resources.get_mut(resource as usize)?.connection.as_mut()
    }

    /// Sets the other networks on which a resource listens and dials.
    pub fn set_alternate_paths(&mut self, key: u32, addresses: &[(IpAddr, IpAddr)]) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = &mut resource.connection else { return };
        if !connection.alternate_paths.replace(addresses)
            && connection.alternate_listeners.len() == addresses.len()
        {
            return;
        }

        resource.has_alternate_paths = !addresses.is_empty();
        let port = connection.local.port();
        for listener in std::mem::take(&mut connection.alternate_listeners) {
            self.close(listener);
        }

        for &(local, _) in addresses {
            match (self.listen(key, SocketAddr::new(local, port)), self.connection_mut(key)) {
                (Ok(listener), Some(connection)) => connection.alternate_listeners.push(listener),
                (Ok(listener), None) => self.close(listener),
                (Err(error), _) => self
                    .record_connection_error(key, format!("cannot listen on {local}, port {port}: {error}")),
            }
        }
    }

    /// Starts an outgoing connection. Returns false if no path can be dialed.
    pub fn dial_first_path(&mut self, resource: u32) -> bool {
        let Some(connection) = self.connection_mut(resource) else { return false };
        let PeerConnection { local, peer, .. } = *connection;

        connection.alternate_paths.begin_attempt();
        self.dial(resource, local, peer).is_ok() || self.dial_next_path(resource)
    }

    fn dial_next_path(&mut self, resource: u32) -> bool {
        while let Some(connection) = self.connection_mut(resource)
            && matches!(connection.stage, ConnectionStage::Handshaking(_))
            && let Some((local, peer)) = connection.alternate_paths.advance()
        {
            let peer = SocketAddr::new(peer, connection.peer.port());
            if self.dial(resource, SocketAddr::new(local, 0), peer).is_ok() {
                return true;
            }
        }
        false
    }

    fn dial(&mut self, resource: u32, local: SocketAddr, peer: SocketAddr) -> io::Result<SocketId> {
        // Bind to the configured address, on any port, because the peer identifies this node by its source address.
        let fd = net::client_socket(peer, Some(SocketAddr::new(local.ip(), 0)), None)?;
        if self.connection_mut(resource).is_some_and(|connection| !connection.alternate_paths.is_empty()) {
            set_tcp_user_timeout(&fd, paths::DIAL_TIMEOUT_MS)?;
        }

        let conn = self.add_socket(resource, fd, SocketPurpose::Dialing);
        let token = self.token(conn);
        let handle = self.handle(conn);
        handle.inspect(|handle| self.ring.connect(handle, token, peer));
        Ok(conn)
    }

    fn add_socket(&mut self, resource: u32, fd: OwnedFd, usage: SocketPurpose) -> SocketId {
        self.serial = self.serial.wrapping_add(1);
        let socket = PeerSocket {
            serial: self.serial,
            resource,
            usage,
            handle: Handle::new(&self.ring, fd),
            writer: PacketWriter::default(),
            cipher: None,
            is_reading: false,
            is_sending: false,
            close_after_send: false,
            is_closed: false,
        };

        let index = self.sockets.insert(socket);
        self.sockets[index].conn(index)
    }

    fn token(&self, conn: SocketId) -> u64 {
        ReactorContext::token(self.token_range, conn.0)
    }

    fn socket_index(&self, conn: SocketId) -> Option<usize> {
        let index = (conn.0 & ((1 << SOCKET_INDEX_BITS) - 1)) as usize;
        let serial = (conn.0 >> SOCKET_INDEX_BITS) as u32;
        self.sockets.get(index).filter(|s| s.serial == serial && !s.is_closed).map(|_| index)
    }

    pub fn socket(&mut self, conn: SocketId) -> Option<&mut PeerSocket> {
        self.socket_index(conn).and_then(|index| self.sockets.get_mut(index))
    }

    fn handle(&self, conn: SocketId) -> Option<Rc<Handle>> {
        self.socket_index(conn).and_then(|index| self.sockets.get(index)).map(|s| Rc::clone(&s.handle))
    }

    /// Switches a socket to carrying packets.
    pub fn start_packet_mode(&mut self, conn: SocketId, side: SocketKind, format: WireFormat) {
        if let Some(socket) = self.socket(conn) {
            socket.usage = SocketPurpose::Established(Box::new(PacketReader::new(side, format)));
        }
        self.arm_recv(conn);
    }

    pub fn socket_event(&mut self, event: Event) {
        let Some(token) = event.token() else { return };
        let conn = SocketId(token & ((1 << 56) - 1));

        match event {
            Event::Accepted { result, .. } => self.accepted(conn, result),
            Event::Connected { result, .. } => self.connected(conn, &result),
            Event::Received { batch, result, .. } => self.received(conn, batch, result),
            Event::Sent { batch, result, .. } => self.sent(conn, batch, &result),
            Event::Ready { .. } => self.ready(conn),
            Event::Woken => {}
        }
    }

    fn accepted(&mut self, listener: SocketId, result: io::Result<OwnedFd>) {
        let Some(socket) = self.socket(listener) else { return };
        let resource = socket.resource;
        let token = self.token(listener);
        let handle = self.handle(listener);

        handle.inspect(|handle| self.ring.accept(handle, token));
        let Ok(fd) = result else { return };
        let from = net::peer(&fd).ok().map(|address| address.ip().to_canonical());
        if !from.is_some_and(|ip| self.is_peer_address(resource, ip)) {
            let name = self.resources.get(resource as usize).map(|r| r.name.as_str());
            tracing::info!(
                resource = name, address = ?from,
                "closing a connection from an address that is not the peer's"
            );

            return;
        }

        if net::tune(&fd).is_err() {
            return;
        }

        let conn = self.add_socket(resource, fd, SocketPurpose::Handshaking);
        if self.start_attempt_on_accept(resource, conn) {
            return;
        }

        self.handle_incoming(resource, conn);
    }

    /// If the peer connects while no handshake is in progress, queues its connection and starts an attempt now. Returns whether
    /// it did so.
    fn start_attempt_on_accept(&mut self, resource: u32, conn: SocketId) -> bool {
        let now = self.now;
        let connection = self.resources.get_mut(resource as usize).and_then(|r| r.connection.as_mut());
        let is_before_handshake = |c: &&mut PeerConnection| {
            matches!(c.stage, ConnectionStage::Waiting(_) | ConnectionStage::ResolvingPeer)
        };
        let Some(connection) = connection.filter(is_before_handshake) else { return false };

        connection.pending_incoming.push(conn);
        let oldest = (connection.pending_incoming.len() > INCOMING_SOCKETS_MAX)
            .then(|| connection.pending_incoming.remove(0));

        if matches!(connection.stage, ConnectionStage::Waiting(_)) {
            connection.stage = ConnectionStage::Waiting(now);
            self.next_deadline = now;
        }

        if let Some(conn) = oldest {
            self.close(conn);
        }
        true
    }

    fn connected(&mut self, conn: SocketId, result: &io::Result<()>) {
        let Some(socket) = self.socket(conn) else { return };
        let resource = socket.resource;

        if result.is_ok() && set_tcp_user_timeout(&*socket.handle, 0).is_ok() {
            socket.usage = SocketPurpose::Handshaking;
            self.on_connected(resource, conn);
        } else if self.dial_next_path(resource) {
            self.close(conn);
        } else {
            self.handle_outgoing_failure(resource, conn);
        }
    }

    /// Starts a receive on each of a resource's handshake sockets that has none in flight.
    pub fn arm_handshake_recv(&mut self, resource: u32) {
        let is_in_handshake = |s: &PeerSocket| {
            s.resource == resource && matches!(s.usage, SocketPurpose::Handshaking) && !s.is_reading
        };
        let idle = self.sockets.iter().filter(|(_, s)| is_in_handshake(s));
        let idle: Vec<SocketId> = idle.map(|(index, s)| s.conn(index)).collect();

        for conn in idle {
            self.arm_recv(conn);
        }
    }

    /// Starts a receive on a socket, if its data is wanted.
    pub fn arm_recv(&mut self, conn: SocketId) {
        let Some(index) = self.socket_index(conn) else { return };
        let token = self.token(conn);
        let Some(socket) = self.sockets.get(index).filter(|s| !s.is_reading) else { return };
        let resource = socket.resource;
        let handle = Rc::clone(&socket.handle);

        let is_busy = |r: &crate::resource::EngineResource| r.state_machine.is_busy();
        let is_data_socket = match &socket.usage {
            SocketPurpose::Established(reader) => reader.socket() == SocketKind::Data,
            _ => false,
        };
        if is_data_socket && self.resources.get(resource as usize).is_some_and(is_busy) {
            // Backpressure: further data waits in the peer's memory.
            return self.paused_sockets.push(conn);
        }

        let is_in_handshake = matches!(socket.usage, SocketPurpose::Handshaking);
        let capacity = if is_in_handshake { self.handshake_recv_capacity(resource, conn) } else { 0 };
        let Some(socket) = self.sockets.get_mut(index) else { return };
        if let Some(encryption) = &mut socket.cipher {
            // Buffered data must be consumed first. This function is called again afterwards.
            let Some(batch) = encryption.opener.lend_buffer() else { return };
            self.ring.receive(&handle, token, batch);
            socket.is_reading = true;
            return;
        }

        match &mut socket.usage {
            SocketPurpose::Established(reader) => {
                let batch = reader.receive_buffers(self.ring.pool());
                self.ring.receive(&handle, token, batch);
            }
            SocketPurpose::Handshaking if capacity > 0 => {
                let batch = RxBatch { direct: None, staging: self.ring.pool().get(capacity) };
                self.ring.receive(&handle, token, batch);
            }
            SocketPurpose::Authenticating(auth) => {
                let staging = self.ring.pool().get(auth.expected_bytes());
                self.ring.receive(&handle, token, RxBatch { direct: None, staging });
            }
            // Only watch for the connection to close.
            SocketPurpose::Handshaking => self.ring.ready(&handle, token),
            SocketPurpose::Listening | SocketPurpose::Dialing => return,
        }

        socket.is_reading = true;
    }

    /// Handles data or end of file on a socket that is not being read.
    fn ready(&mut self, conn: SocketId) {
        let Some(socket) = self.socket(conn) else { return };
        socket.is_reading = false;

        let resource = socket.resource;
        if matches!(socket.usage, SocketPurpose::Established(_) | SocketPurpose::Authenticating(_)) {
            // The poll was submitted before the socket reached this stage.
            return self.arm_recv(conn);
        }

        let peek = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        let mut first = [0_u8; 8];
        let peeked = rustix::net::recv(&*socket.handle, &mut first, peek);
        if matches!(peeked, Ok((_, 0))) || peeked.is_err_and(|e| e != rustix::io::Errno::AGAIN) {
            return self.on_socket_closed(resource, conn);
        }
        if peeked.is_ok_and(|(_, count)| self.detect_encrypted_peer(resource, &first[..count])) {
            return;
        }

        // Data that the handshake does not want yet stays in the socket, which is checked again later.
        if self.handshake_recv_capacity(resource, conn) > 0 {
            self.arm_recv(conn);
        }
    }

    fn received(&mut self, conn: SocketId, batch: RxBatch, result: io::Result<usize>) {
        let Some(socket) = self.socket(conn) else { return };
        socket.is_reading = false;

        let resource = socket.resource;
        let count = result.unwrap_or(0);
        if let Some(encryption) = &mut socket.cipher {
            encryption.opener.return_buffer(batch, count);
            if count == 0 {
                return self.on_socket_closed(resource, conn);
            }

            self.decrypt_received(resource, conn);
            return self.arm_recv(conn);
        }

        match &mut socket.usage {
            SocketPurpose::Established(reader) => reader.on_received(batch, count),
            SocketPurpose::Authenticating(_) if count > 0 => {
                self.on_auth_bytes(resource, conn, &batch.staging[..count]);
                return self.arm_recv(conn);
            }
            _ if count > 0 => {
                let bytes = batch.staging[..count].to_vec();
                if self.detect_encrypted_peer(resource, &bytes) {
                    return;
                }

                self.drive_handshake(resource, |h, now, entropy| {
                    h.handle_received(now, entropy, conn, &bytes);
                });
                return self.arm_recv(conn);
            }
            _ => {}
        }

        if count == 0 {
            return self.on_socket_closed(resource, conn);
        }

        self.process_packets(resource, conn);
        self.arm_recv(conn);
    }

    /// Handles a connection that has ended.
    pub fn on_socket_closed(&mut self, resource: u32, conn: SocketId) {
        let Some(socket) = self.socket(conn) else { return };
        if let SocketPurpose::Authenticating(auth) = &socket.usage {
            let is_outgoing = auth.is_outgoing();
            return self.handle_auth_aborted(resource, conn, is_outgoing);
        }

        let is_established = matches!(socket.usage, SocketPurpose::Established(_));
        self.close(conn);

        if is_established {
            return self.handle_link_lost(resource, DisconnectCause::inconclusive("the connection ended"));
        }

        self.drive_handshake(resource, |handshake, now, entropy| handshake.handle_closed(now, entropy, conn));
    }

    /// Sends queued data.
    pub fn transmit(&mut self, conn: SocketId) {
        let token = self.token(conn);
        let Some(index) = self.socket_index(conn) else { return };

        self.offload_sealing(conn);
        let Some(socket) = self.sockets.get_mut(index).filter(|s| !s.is_sending) else { return };
        let next = match &mut socket.cipher {
            Some(encryption) => encryption.sealer.next_batch(&mut socket.writer),
            None => Ok(socket.writer.next_batch()),
        };
        let is_sealing = socket.cipher.as_ref().is_some_and(|encryption| !encryption.sealer.is_idle());

        match next {
            Ok(Some(batch)) => {
                socket.is_sending = true;
                self.ring.send(&socket.handle, token, batch);
                self.offload_sealing(conn);
            }
            Ok(None) if socket.close_after_send && !is_sealing => self.close(conn),
            Ok(None) => {}
            Err(_) => {
                let resource = socket.resource;
                self.on_socket_closed(resource, conn);
            }
        }
    }

    fn offload_sealing(&mut self, conn: SocketId) {
        let Some(index) = self.socket_index(conn) else { return };
        let PeerSocket { cipher: Some(encryption), writer, .. } = &mut self.sockets[index] else { return };

        encryption.sealer.offload(writer, self.ring.pool(), || {
            let me = self.me.clone();
            move |result| me.post_unbounded(move |engine| engine.on_sealed(conn, result))
        });
    }

    fn on_sealed(&mut self, conn: SocketId, result: SealResult) {
        let Some(index) = self.socket_index(conn) else { return };
        let socket = &mut self.sockets[index];
        let resource = socket.resource;

        if let (Ok(job), Some(encryption)) = (result, &mut socket.cipher) {
            encryption.sealer.on_sealed(job, self.ring.pool());
            self.unsent.push(conn);
        } else {
            self.refresh_now();
            self.on_socket_closed(resource, conn);
        }
    }

    fn sent(&mut self, conn: SocketId, mut batch: block::TxBatch, result: &io::Result<usize>) {
        let token = self.token(conn);
        let Some(index) = self.socket_index(conn) else { return };
        let Some(socket) = self.sockets.get_mut(index) else { return };
        socket.is_sending = false;

        let &Ok(count) = result else {
            let resource = socket.resource;
            return self.on_socket_closed(resource, conn);
        };

        let is_partial = count < batch.total;
        if is_partial {
            batch.advance(count);
            socket.is_sending = true;
            return self.ring.send(&socket.handle, token, batch);
        }

        socket.writer.sent(batch);
        self.transmit(conn);
    }

    /// Closes a connection once everything has been sent.
    pub fn close_when_sent(&mut self, conn: SocketId) {
        if let Some(socket) = self.socket(conn) {
            socket.close_after_send = true;
        }
        self.transmit(conn);
    }

    /// Closes a connection immediately. Its operations in the kernel end on their own.
    pub fn close(&mut self, conn: SocketId) {
        let Some(index) = self.socket_index(conn) else { return };
        if let Some(mut socket) = self.sockets.try_remove(index) {
            socket.is_closed = true;
            match socket.usage {
                SocketPurpose::Dialing => self.ring.cancel(&socket.handle),
                SocketPurpose::Listening => {
                    // Stop listening now, because the address may be reused before the kernel has released the socket.
                    net::shutdown(&*socket.handle);
                    self.ring.cancel(&socket.handle);
                }
                _ => net::abort_connection(&*socket.handle),
            }
        }
    }
}
