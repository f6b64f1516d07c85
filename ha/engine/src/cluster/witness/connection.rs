//! The witness server's side of a connection from a client.

use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use base::Mono;
use ha_cluster::witness::channel::{ChannelCipher, ChannelError, ClusterKeys, FrameBuffer, accept, first};
use ha_cluster::witness::{WitnessReply, WitnessRequest};
use reactor::SystemEntropy;

/// The timeout from the first packet to the first request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout between requests, and for the client to read a reply.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of bytes read from one connection before moving to the next.
const READ_BYTES_MAX: usize = 4096;

/// The server's state for one connection.
pub(super) struct ClientConnection {
    pub socket: TcpStream,
    pub from: IpAddr,
    /// The time at which the connection is closed unless a request arrives.
    pub deadline: Mono,
    /// Whether a request is in progress. Nothing is read until it has finished.
    pub busy: bool,
    /// Whether the client has authenticated by sending a request encrypted with this connection's keys.
    pub is_authenticated: bool,
    /// Whether the client's key has been accepted by a host that could not have missed its revocation.
    pub is_admitted: bool,
    frames: FrameBuffer,
    session: Option<(String, ChannelCipher)>,
    output: Vec<u8>,
}

/// The result of processing a connection.
pub(super) enum PollOutcome {
    /// The connection is waiting for I/O.
    Pending,
    /// A request for the named cluster has arrived.
    RequestReceived(String, WitnessRequest),
    /// The connection has ended, with the reason if that is worth logging.
    Closed(Option<ChannelError>),
}

impl ClientConnection {
    pub fn new(socket: TcpStream, from: IpAddr, now: Mono) -> io::Result<ClientConnection> {
        socket.set_nonblocking(true)?;
        socket.set_nodelay(true)?;

        let deadline = now + HANDSHAKE_TIMEOUT;
        let frames = FrameBuffer::default();
        let session = None;
        let output = Vec::new();

        Ok(ClientConnection {
            socket,
            from,
            deadline,
            busy: false,
            is_authenticated: false,
            is_admitted: false,
            frames,
            session,
            output,
        })
    }

    /// Whether the client has connected with a key that `keys` has for `cluster`.
    pub fn has_key(&self, cluster: &str, keys: &ClusterKeys) -> bool {
        let session = self.session.as_ref().filter(|(name, _)| name == cluster);
        session.zip(keys.get(cluster)).is_some_and(|((_, cipher), key)| cipher.is_accepted_by(key))
    }

    pub fn wants_to_read(&self) -> bool {
        !self.busy && self.output.is_empty()
    }

    pub fn wants_to_write(&self) -> bool {
        !self.output.is_empty()
    }

    /// Handles a readiness event on the socket.
    pub fn handle_readiness(&mut self, keys: &ClusterKeys) -> PollOutcome {
        if !self.flush() {
            return PollOutcome::Closed(None);
        }
        if !self.wants_to_read() {
            return PollOutcome::Pending;
        }

        let mut buffer = [0; READ_BYTES_MAX];
        match self.socket.read(&mut buffer) {
            Ok(0) => return PollOutcome::Closed(None),
            Ok(n) => self.frames.push_bytes(&buffer[..n]),
            Err(e) if matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(_) => return PollOutcome::Closed(None),
        }

        match self.read_request(keys) {
            Ok(None) => PollOutcome::Pending,
            Ok(Some((cluster, request))) => {
                self.busy = true;
                self.is_authenticated = true;
                self.deadline = Mono::NEVER;
                PollOutcome::RequestReceived(cluster, request)
            }
            Err(error) => {
                // The refusal frame is only a hint for administrators, so discard any part of it that cannot be sent immediately.
                self.output = error.refusal_frame().unwrap_or_default();
                self.flush();
                PollOutcome::Closed(Some(error))
            }
        }
    }

    fn read_request(&mut self, keys: &ClusterKeys) -> Result<Option<(String, WitnessRequest)>, ChannelError> {
        if self.session.is_none() {
            let Some(first) = first(&mut self.frames)? else { return Ok(None) };
            let (cluster, cipher, reply) = accept(&first, keys, &mut SystemEntropy)?;
            self.session = Some((cluster, cipher));
            self.output.extend(reply);
            self.flush();
        }

        let Some((cluster, cipher)) = &mut self.session else { return Ok(None) };
        if keys.get(cluster).is_some_and(|key| !cipher.is_accepted_by(key)) {
            return Err(ChannelError::WrongKey(cluster.clone()));
        }

        let Some(message) = cipher.open(&mut self.frames)? else { return Ok(None) };

        // A client must wait for the reply before it sends another request.
        let request = WitnessRequest::decode(&message)
            .filter(|_| self.frames.is_empty())
            .ok_or(ChannelError::Malformed)?;
        Ok(Some((cluster.clone(), request)))
    }

    pub fn send_reply(&mut self, now: Mono, reply: &WitnessReply) -> PollOutcome {
        let Some((_, cipher)) = &mut self.session else { return PollOutcome::Closed(None) };
        match cipher.seal(&reply.encode()) {
            Ok(frame) => self.output.extend(frame),
            Err(error) => return PollOutcome::Closed(Some(error)),
        }

        self.busy = false;
        self.deadline = now + IDLE_TIMEOUT;

        if self.flush() { PollOutcome::Pending } else { PollOutcome::Closed(None) }
    }

    /// Sends as much as the socket accepts. Returns false if the connection is broken.
    fn flush(&mut self) -> bool {
        while !self.output.is_empty() {
            match self.socket.write(&self.output) {
                Ok(0) => return false,
                Ok(n) => drop(self.output.drain(..n)),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return true,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return false,
            }
        }
        true
    }
}
