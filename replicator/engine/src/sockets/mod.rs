//! Socket I/O on the ring, and each socket's owner and purpose.

mod framing;
mod sealing;

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;

use base::Mono;
use block::{Bufs, RxBatch, TxBatch};
pub(crate) use framing::Packet;
use ha_stream::{Cipher, EstablishedStream, NodeIdentity, Opener, SecureStreamError, StreamHandshake};
use reactor::{Event, Handle, ReactorContext, Ring, net};
use replicator_core::peer::handshake::SocketId;
use replicator_formats::wire::{DataPacket, MetaPacket, SocketKind, WireFormat};
use rustix::net::RecvFlags;
use rustix::net::sockopt::set_tcp_user_timeout;
pub(crate) use sealing::SealResult;
use slab::Slab;

use self::framing::{PacketReader, PacketWriter, StreamError};
use self::sealing::SendCipher;

/// The number of low bits in a token that hold the socket's index. The serial number is in the bits above them.
const SOCKET_INDEX_BITS: u32 = 24;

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

/// A connection in its authentication handshake.
pub(crate) struct AuthHandshake {
    pub stream_auth: StreamHandshake,
    /// This node initiated the connection.
    pub is_outgoing: bool,
    pub until: Mono,
}

/// The encryption state of an authenticated connection.
pub(crate) struct SocketCipher {
    sealer: SendCipher,
    pub opener: Opener,
    pub cipher: Cipher,
    pub peer: NodeIdentity,
}

impl SocketCipher {
    pub fn new(EstablishedStream { peer, cipher, sealer, opener }: EstablishedStream) -> Box<SocketCipher> {
        Box::new(SocketCipher { sealer: SendCipher::new(sealer), opener, cipher, peer })
    }
}

/// A socket and its I/O state.
pub(crate) struct PeerSocket {
    serial: u32,
    /// The resource that it belongs to.
    pub resource: u32,
    pub usage: SocketPurpose,
    handle: Rc<Handle>,
    writer: PacketWriter,
    /// The encryption state, if the connection is encrypted.
    pub cipher: Option<Box<SocketCipher>>,
    is_reading: bool,
    is_sending: bool,
    /// Close the socket once everything has been sent.
    close_after_send: bool,
}

impl PeerSocket {
    /// Returns this socket's ID, given its `index` in the socket table.
    fn id(&self, index: usize) -> SocketId {
        SocketId(u64::from(self.serial) << SOCKET_INDEX_BITS | index as u64)
    }

    /// Switches the socket to carrying packets.
    pub fn start_packet_mode(&mut self, side: SocketKind, format: WireFormat) {
        self.usage = SocketPurpose::Established(Box::new(PacketReader::new(side, format)));
    }

    /// Lifts the time limit of an outgoing connection that has been established.
    pub fn clear_dial_timeout(&self) -> io::Result<()> {
        Ok(set_tcp_user_timeout(&*self.handle, 0)?)
    }

    /// Notes that the receive or poll that [`SocketTable::arm_recv`] started has completed.
    pub fn end_recv(&mut self) {
        self.is_reading = false;
    }

    /// Copies the first unread bytes without consuming them. Returns their number, which is 0 at the end of the stream.
    pub fn peek(&self, buffer: &mut [u8]) -> rustix::io::Result<usize> {
        rustix::net::recv(&*self.handle, buffer, RecvFlags::PEEK | RecvFlags::DONTWAIT)
            .map(|(_, count)| count)
    }
}

/// A socket can no longer send. Its owner must close it.
#[derive(Clone, Copy)]
pub(crate) struct SendFailed;

/// Why a socket yields no further packet.
pub(crate) enum ReceiveError {
    Framing(StreamError),
    Decryption(SecureStreamError),
}

/// Passes the result of a sealing thread to [`SocketTable::on_sealed`], on the engine's thread.
type SealedCallback = Arc<dyn Fn(SocketId, SealResult) + Send + Sync>;

/// The sockets of all resources of an engine.
///
/// An operation on the ring can complete after its socket was closed. Every method therefore ignores the ID of a closed socket.
pub(crate) struct SocketTable {
    ring: Rc<Ring>,
    token_range: u8,
    on_sealed: SealedCallback,
    sockets: Slab<PeerSocket>,
    serial: u32,
    /// Sockets with something to send.
    unsent: Vec<SocketId>,
    /// Sockets that are not read while their resource is busy.
    paused: Vec<SocketId>,
}

fn find(sockets: &mut Slab<PeerSocket>, conn: SocketId) -> Option<&mut PeerSocket> {
    sockets.get_mut(index_of(conn)).filter(|socket| socket.serial == (conn.0 >> SOCKET_INDEX_BITS) as u32)
}

fn index_of(conn: SocketId) -> usize {
    (conn.0 & ((1 << SOCKET_INDEX_BITS) - 1)) as usize
}

/// The socket that an event of the ring concerns.
pub(crate) fn socket_of(event: &Event) -> Option<SocketId> {
    event.token().map(|token| SocketId(token & ((1 << 56) - 1)))
}

impl SocketTable {
    pub fn new(ring: Rc<Ring>, token_range: u8, on_sealed: SealedCallback) -> SocketTable {
        let (unsent, paused) = (Vec::new(), Vec::new());
        SocketTable { ring, token_range, on_sealed, sockets: Slab::new(), serial: 0, unsent, paused }
    }

    /// A number that tells a late result from a current one.
    pub fn next_serial(&mut self) -> u32 {
        self.serial = self.serial.wrapping_add(1);
        self.serial
    }

    pub fn get(&mut self, conn: SocketId) -> Option<&mut PeerSocket> {
        find(&mut self.sockets, conn)
    }

    pub fn of_resource(&self, resource: u32) -> impl Iterator<Item = (SocketId, &PeerSocket)> {
        let own = self.sockets.iter().filter(move |(_, socket)| socket.resource == resource);
        own.map(|(index, socket)| (socket.id(index), socket))
    }

    fn token(&self, conn: SocketId) -> u64 {
        ReactorContext::token(self.token_range, conn.0)
    }

    pub fn add(&mut self, resource: u32, fd: OwnedFd, usage: SocketPurpose) -> SocketId {
        let socket = PeerSocket {
            serial: self.next_serial(),
            resource,
            usage,
            handle: Handle::new(&self.ring, fd),
            writer: PacketWriter::default(),
            cipher: None,
            is_reading: false,
            is_sending: false,
            close_after_send: false,
        };
        let index = self.sockets.insert(socket);

        self.sockets[index].id(index)
    }

    /// Waits for a listener's next connection.
    pub fn accept(&mut self, listener: SocketId) {
        let token = self.token(listener);
        if let Some(socket) = find(&mut self.sockets, listener) {
            self.ring.accept(&socket.handle, token);
        }
    }

    /// Adds a socket, and starts to connect it.
    pub fn dial(&mut self, resource: u32, fd: OwnedFd, peer: SocketAddr) {
        let conn = self.add(resource, fd, SocketPurpose::Dialing);
        self.ring.connect(&self.sockets[index_of(conn)].handle, self.token(conn), peer);
    }

    /// Starts a receive on a socket, if its data is wanted. `is_busy` tells whether the resource refuses further data packets, and
    /// `handshake_capacity` how many bytes the handshake accepts.
    pub fn arm_recv(
        &mut self,
        conn: SocketId,
        is_busy: impl FnOnce() -> bool,
        handshake_capacity: impl FnOnce() -> usize,
    ) {
        let token = self.token(conn);
        let Some(socket) = find(&mut self.sockets, conn).filter(|socket| !socket.is_reading) else { return };
        let pool = self.ring.pool();

        if matches!(&socket.usage, SocketPurpose::Established(reader) if reader.socket() == SocketKind::Data)
            && is_busy()
        {
            // Backpressure: further data waits in the peer's memory.
            return self.paused.push(conn);
        }

        let staged = |bytes| RxBatch { direct: None, staging: pool.get(bytes) };
        let batch = match (&mut socket.cipher, &mut socket.usage) {
            (Some(encryption), _) => {
                // Buffered data must be consumed first. This function is called again afterwards.
                let Some(batch) = encryption.opener.lend_buffer() else { return };
                Some(batch)
            }
            (None, SocketPurpose::Established(reader)) => Some(reader.receive_buffers(pool)),
            (None, SocketPurpose::Handshaking) => {
                Some(handshake_capacity()).filter(|bytes| *bytes > 0).map(staged)
            }
            (None, SocketPurpose::Authenticating(auth)) => Some(staged(auth.stream_auth.bytes_needed())),
            (None, SocketPurpose::Listening | SocketPurpose::Dialing) => return,
        };

        match batch {
            Some(batch) => self.ring.receive(&socket.handle, token, batch),
            // Only watch for the connection to close.
            None => self.ring.ready(&socket.handle, token),
        }
        socket.is_reading = true;
    }

    pub fn take_paused(&mut self) -> Vec<SocketId> {
        std::mem::take(&mut self.paused)
    }

    /// The next packet that an established socket has received, with its volume. Decrypts only as much as that takes.
    pub fn read_packet(&mut self, conn: SocketId) -> Result<Option<(u16, Packet)>, ReceiveError> {
        let Some(PeerSocket { usage: SocketPurpose::Established(reader), cipher, .. }) =
            find(&mut self.sockets, conn)
        else {
            return Ok(None);
        };
        let pool = self.ring.pool();

        loop {
            let packet = reader.next(pool).map_err(ReceiveError::Framing)?;
            let (None, Some(encryption)) = (&packet, &mut *cipher) else { return Ok(packet) };

            // Payloads go directly into their final buffer.
            let mut batch = reader.receive_buffers(pool);
            let read = match &mut batch.direct {
                Some(direct) => encryption.opener.read(direct),
                None => encryption.opener.read(&mut batch.staging),
            };
            reader.on_received(batch, read.as_ref().map_or(0, |count| *count));

            if read.map_err(ReceiveError::Decryption)? == 0 {
                return Ok(None);
            }
        }
    }

    /// Queues bytes of a handshake. The caller transmits them.
    pub fn queue_raw_bytes(&mut self, conn: SocketId, bytes: &[u8]) {
        if let Some(socket) = self.get(conn) {
            socket.writer.queue_raw_bytes(bytes);
        }
    }

    /// Queues a packet until the end of the loop iteration.
    pub fn queue_data_packet(
        &mut self,
        conn: SocketId,
        format: &WireFormat,
        volume: u16,
        packet: &DataPacket,
        payload: Bufs,
    ) -> Result<(), StreamError> {
        if let Some(socket) = self.get(conn) {
            socket.writer.queue_data_packet(format, volume, packet, payload)?;
            self.unsent.push(conn);
        }

        Ok(())
    }

    /// Queues a packet until the end of the loop iteration.
    pub fn queue_meta_packet(
        &mut self,
        conn: SocketId,
        format: &WireFormat,
        volume: u16,
        packet: &MetaPacket,
    ) -> Result<(), StreamError> {
        if let Some(socket) = self.get(conn) {
            socket.writer.queue_meta_packet(format, volume, packet)?;
            self.unsent.push(conn);
        }

        Ok(())
    }

    pub fn pop_unsent(&mut self) -> Option<SocketId> {
        self.unsent.pop()
    }

    /// Sends queued data.
    pub fn transmit(&mut self, conn: SocketId) -> Result<(), SendFailed> {
        let token = self.token(conn);
        let Some(socket) = find(&mut self.sockets, conn) else { return Ok(()) };
        let offload_sealing = |socket: &mut PeerSocket| {
            if let Some(encryption) = &mut socket.cipher {
                encryption.sealer.offload(&mut socket.writer, self.ring.pool(), || {
                    let on_sealed = Arc::clone(&self.on_sealed);
                    move |result| on_sealed(conn, result)
                });
            }
        };

        // Offload even during a send, so that the next batch is encrypted meanwhile.
        offload_sealing(socket);
        if socket.is_sending {
            return Ok(());
        }

        let next = match &mut socket.cipher {
            Some(encryption) => encryption.sealer.next_batch(&mut socket.writer).map_err(|_| SendFailed)?,
            None => socket.writer.next_batch(),
        };
        let is_sealing = socket.cipher.as_ref().is_some_and(|encryption| !encryption.sealer.is_idle());

        match next {
            Some(batch) => {
                socket.is_sending = true;
                self.ring.send(&socket.handle, token, batch);
                offload_sealing(socket);
            }
            None if socket.close_after_send && !is_sealing => self.close(conn),
            None => {}
        }

        Ok(())
    }

    pub fn on_sealed(&mut self, conn: SocketId, result: SealResult) -> Result<(), SendFailed> {
        let Some(socket) = find(&mut self.sockets, conn) else { return Ok(()) };
        let (Ok(job), Some(encryption)) = (result, &mut socket.cipher) else { return Err(SendFailed) };

        encryption.sealer.on_sealed(job, self.ring.pool());
        self.unsent.push(conn);

        Ok(())
    }

    pub fn on_sent(
        &mut self,
        conn: SocketId,
        mut batch: TxBatch,
        result: &io::Result<usize>,
    ) -> Result<(), SendFailed> {
        let token = self.token(conn);
        let Some(socket) = find(&mut self.sockets, conn) else { return Ok(()) };
        socket.is_sending = false;
        let &Ok(count) = result else { return Err(SendFailed) };

        if count < batch.total {
            batch.advance(count);
            socket.is_sending = true;
            self.ring.send(&socket.handle, token, batch);
            return Ok(());
        }

        socket.writer.sent(batch);
        self.transmit(conn)
    }

    /// Makes [`SocketTable::transmit`] close a connection once everything has been sent.
    pub fn close_after_send(&mut self, conn: SocketId) {
        if let Some(socket) = self.get(conn) {
            socket.close_after_send = true;
        }
    }

    /// Closes a connection immediately. Its operations in the kernel end on their own.
    pub fn close(&mut self, conn: SocketId) {
        if self.get(conn).is_none() {
            return;
        }

        let socket = self.sockets.remove(index_of(conn));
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
