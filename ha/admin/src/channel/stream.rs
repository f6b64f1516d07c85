//! A blocking, encrypted connection. A message is split across as many frames as it needs, and ends with
//! an empty frame.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use ha_cluster::link::ClusterKey;
use ha_cluster::witness::channel::{
    self, ChannelCipher, ChannelError, ClientHandshake, ClusterKeys, FrameBuffer, MESSAGE_BYTES_MAX,
};
use reactor::SystemEntropy;
use serde::{Deserialize, Serialize};

/// The port on which the daemon listens.
pub const DAEMON_PORT: u16 = 5409;
/// The port of pcsd, on which its stand-in listens.
pub const PCSD_PORT: u16 = 2224;
/// The maximum size of a request or a reply.
pub(super) const BYTES_MAX: usize = 16 << 20;
/// The client's first message.
const VERSION: &[u8] = b"plinth admin 1";
/// How long the handshake may take in total.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a message may take to arrive. The server sends [`ServerMessage::Working`] much more often.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// What the server sends after a request.
#[derive(Serialize, Deserialize)]
pub(super) enum ServerMessage {
    /// The request is still running.
    Working,
    /// The next message is the reply.
    Done,
    /// The caller may not make this request. Nothing was done.
    NotPermitted,
    /// The request failed without a reply.
    Failed(String),
}

/// Why a connection failed.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// A system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The handshake or a frame is invalid.
    #[error(transparent)]
    Channel(#[from] ChannelError),
    /// The other end has closed the connection.
    #[error("the connection was closed")]
    Closed,
    /// The other end has been silent for too long.
    #[error("the host does not respond")]
    TimedOut,
}

struct FramedSocket {
    stream: TcpStream,
    frames: FrameBuffer,
}

impl FramedSocket {
    fn new(stream: TcpStream) -> io::Result<FramedSocket> {
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(MESSAGE_TIMEOUT))?;

        Ok(FramedSocket { stream, frames: FrameBuffer::default() })
    }

    /// Reads until `take` returns a frame. The deadline is absolute, so a slow sender cannot extend it.
    fn read(
        &mut self,
        deadline: Instant,
        mut take: impl FnMut(&mut FrameBuffer) -> Result<Option<Vec<u8>>, ChannelError>,
    ) -> Result<Vec<u8>, StreamError> {
        loop {
            if let Some(frame) = take(&mut self.frames)? {
                return Ok(frame);
            }

            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(StreamError::TimedOut);
            }

            self.stream.set_read_timeout(Some(remaining))?;
            let mut chunk = [0; MESSAGE_BYTES_MAX];
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(StreamError::Closed),
                Ok(count) => self.frames.push_bytes(&chunk[..count]),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// A connection whose other end is authenticated.
pub(super) struct SecureStream {
    socket: FramedSocket,
    cipher: ChannelCipher,
}

impl SecureStream {
    /// Authenticates with the credential `name`.
    pub fn connect(stream: TcpStream, name: &str, key: &ClusterKey) -> Result<SecureStream, StreamError> {
        let mut socket = FramedSocket::new(stream)?;
        let (handshake, hello) = ClientHandshake::initiate(name, key, &mut SystemEntropy)?;
        socket.stream.write_all(&hello)?;

        let cipher = handshake.finish(&socket.read(Instant::now() + HANDSHAKE_TIMEOUT, channel::first)?)?;
        let mut stream = SecureStream { socket, cipher };
        stream.send(VERSION)?;
        Ok(stream)
    }

    /// Authenticates a client, and returns the name of its credential. `keys` is called only once the client
    /// has sent something.
    pub fn accept(
        stream: TcpStream,
        keys: impl FnOnce() -> ClusterKeys,
    ) -> Result<(SecureStream, String), StreamError> {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        let mut socket = FramedSocket::new(stream)?;
        let hello = socket.read(deadline, channel::first)?;

        let (name, cipher, reply) = match channel::accept(&hello, &keys(), &mut SystemEntropy) {
            Ok(accepted) => accepted,
            Err(error) => {
                socket.stream.write_all(&error.refusal_frame().unwrap_or_default())?;
                return Err(error.into());
            }
        };
        socket.stream.write_all(&reply)?;

        let mut stream = SecureStream { socket, cipher };
        if stream.receive_by(deadline, VERSION.len())? != VERSION {
            return Err(ChannelError::UnknownProtocol.into());
        }
        Ok((stream, name))
    }

    pub fn send(&mut self, message: &[u8]) -> Result<(), StreamError> {
        for chunk in message.chunks(MESSAGE_BYTES_MAX).chain([&[][..]]) {
            self.socket.stream.write_all(&self.cipher.seal(chunk)?)?;
        }
        Ok(())
    }

    pub fn receive(&mut self, bytes_max: usize) -> Result<Vec<u8>, StreamError> {
        self.receive_by(Instant::now() + MESSAGE_TIMEOUT, bytes_max)
    }

    fn receive_by(&mut self, deadline: Instant, bytes_max: usize) -> Result<Vec<u8>, StreamError> {
        let mut message = Vec::new();
        loop {
            let chunk = self.socket.read(deadline, |frames| self.cipher.open(frames))?;
            if chunk.is_empty() {
                return Ok(message);
            }

            message.extend(chunk);
            if message.len() > bytes_max {
                return Err(ChannelError::TooLong(message.len(), bytes_max).into());
            }
        }
    }
}
