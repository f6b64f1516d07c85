//! The witness client: a blocking connection with a timeout on every operation.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use ha_api::local::addresses_of;
use ha_cluster::link::ClusterKey;
use ha_cluster::witness::channel::{
    ChannelCipher, ChannelError, ClientHandshake, FrameBuffer, MESSAGE_BYTES_MAX,
};
use ha_cluster::witness::{WitnessReply, WitnessRequest};
use reactor::SystemEntropy;

use super::PORT;

const READ_BUFFER_BYTES: usize = 4096;

/// Why a request to a server failed.
#[derive(Debug, thiserror::Error)]
pub enum WitnessClientError {
    /// The host name or port is invalid or does not resolve.
    #[error("{0}: {1}")]
    Name(String, String),
    /// The connection could not be established.
    #[error(
        "cannot connect to {0}: {1}; check that plinthd is running there with this cluster's key, and that TCP port {2} is open"
    )]
    Unreachable(String, #[source] io::Error, u16),
    /// The server has no key for the cluster, or a different one.
    #[error("{0}")]
    Key(String),
    /// An established connection failed.
    #[error("connection to {0} failed: {1}")]
    ConnectionLost(String, String),
    /// The operation timed out.
    #[error("{0} did not answer in time")]
    TimedOut(String),
}

/// A connection to a server that has the cluster's key.
pub struct WitnessClient {
    socket: TcpStream,
    frames: FrameBuffer,
    cipher: ChannelCipher,
    name: String,
}

/// Returns the time remaining until the deadline.
fn time_remaining(deadline: Instant, name: &str) -> Result<Duration, WitnessClientError> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    if remaining.is_zero() { Err(WitnessClientError::TimedOut(name.to_owned())) } else { Ok(remaining) }
}

fn connect(server: &str, deadline: Instant) -> Result<TcpStream, WitnessClientError> {
    let invalid_address =
        || WitnessClientError::Name(server.to_owned(), "expected HOST, HOST:PORT or [IPV6]:PORT".into());
    let (host, port) = ha_conf::server(server).ok_or_else(invalid_address)?;
    let port = port.unwrap_or(PORT);

    // Give the resolver only half of the time, so that the cached address can still be tried if it hangs.
    let addresses = addresses_of(host, port, time_remaining(deadline, server)? / 2);
    let addresses =
        addresses.map_err(|error| WitnessClientError::Name(server.to_owned(), error.to_string()))?;
    let mut last_error = io::Error::other("the name has no address");

    for (n, address) in addresses.iter().enumerate() {
        // Divide the remaining time among the addresses.
        let attempt_timeout =
            time_remaining(deadline, server)? / u32::try_from(addresses.len() - n).unwrap_or(1);
        match TcpStream::connect_timeout(address, attempt_timeout) {
            Ok(socket) => return Ok(socket),
            Err(e) => last_error = e,
        }
    }

    Err(WitnessClientError::Unreachable(server.to_owned(), last_error, port))
}

impl WitnessClient {
    /// Connects, and verifies that both ends have the key.
    pub fn open(
        server: &str,
        cluster: &str,
        key: &ClusterKey,
        timeout: Duration,
    ) -> Result<WitnessClient, WitnessClientError> {
        let deadline = Instant::now() + timeout;
        let mut socket = connect(server, deadline)?;
        let io_error = |e: io::Error| connection_error(server, &e);
        socket.set_nodelay(true).map_err(io_error)?;

        let handshake_error = |error: ChannelError| handshake_error(server, cluster, &error);
        let (handshake, first_message) =
            ClientHandshake::initiate(cluster, key, &mut SystemEntropy).map_err(handshake_error)?;
        socket.set_write_timeout(Some(time_remaining(deadline, server)?)).map_err(io_error)?;
        socket.write_all(&first_message).map_err(io_error)?;

        let mut frames = FrameBuffer::default();
        let reply = receive(&mut socket, &mut frames, deadline, server, |f| f.next(MESSAGE_BYTES_MAX))?;
        let cipher = handshake.finish(&reply).map_err(handshake_error)?;
        Ok(WitnessClient { socket, frames, cipher, name: server.to_owned() })
    }

    /// Like [`Self::open`], but tries a server's `alternatives` too. Returns the first error if all fail.
    pub fn open_any(
        server: &str,
        alternatives: &[String],
        cluster: &str,
        key: &ClusterKey,
        timeout: Duration,
    ) -> Result<WitnessClient, WitnessClientError> {
        let timeout = timeout / (alternatives.len() as u32 + 1);
        let open = |address: &str| WitnessClient::open(address, cluster, key, timeout);

        open(server).or_else(|error| alternatives.iter().find_map(|address| open(address).ok()).ok_or(error))
    }

    /// The address that this client is connected to.
    pub fn server(&self) -> &str {
        &self.name
    }

    /// Sends a request and waits for the reply. After an error, the connection is unusable.
    pub fn request(
        &mut self,
        request: &WitnessRequest,
        timeout: Duration,
    ) -> Result<WitnessReply, WitnessClientError> {
        let deadline = Instant::now() + timeout;
        let name = self.name.clone();
        let connection_lost =
            |error: ChannelError| WitnessClientError::ConnectionLost(name.clone(), error.to_string());
        let frame = self.cipher.seal(&request.encode()).map_err(connection_lost)?;

        self.socket
            .set_write_timeout(Some(time_remaining(deadline, &name)?))
            .map_err(|e| connection_error(&name, &e))?;
        self.socket.write_all(&frame).map_err(|e| connection_error(&name, &e))?;

        let cipher = &mut self.cipher;
        let reply = receive(&mut self.socket, &mut self.frames, deadline, &name, |f| cipher.open(f))?;
        WitnessReply::decode(&reply).ok_or_else(|| connection_lost(ChannelError::Malformed))
    }
}

fn is_timeout(e: &io::Error) -> bool {
    matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

fn connection_error(name: &str, e: &io::Error) -> WitnessClientError {
    if is_timeout(e) {
        WitnessClientError::TimedOut(name.to_owned())
    } else {
        WitnessClientError::ConnectionLost(name.to_owned(), e.to_string())
    }
}

/// Reads from the socket until `next` extracts a complete message.
fn receive(
    socket: &mut TcpStream,
    frames: &mut FrameBuffer,
    deadline: Instant,
    name: &str,
    mut next: impl FnMut(&mut FrameBuffer) -> Result<Option<Vec<u8>>, ChannelError>,
) -> Result<Vec<u8>, WitnessClientError> {
    let mut buffer = [0; READ_BUFFER_BYTES];
    loop {
        if let Some(message) =
            next(frames).map_err(|f| WitnessClientError::ConnectionLost(name.to_owned(), f.to_string()))?
        {
            return Ok(message);
        }

        socket
            .set_read_timeout(Some(time_remaining(deadline, name)?))
            .map_err(|e| connection_error(name, &e))?;

        match socket.read(&mut buffer) {
            Ok(0) => {
                return Err(WitnessClientError::ConnectionLost(
                    name.to_owned(),
                    "closed by the server".into(),
                ));
            }
            Ok(n) => frames.push_bytes(&buffer[..n]),
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(connection_error(name, &e)),
        }
    }
}

/// Converts a handshake error to a message that states the problem and the remedy.
fn handshake_error(server: &str, cluster: &str, error: &ChannelError) -> WitnessClientError {
    let remedy = format!(
        "copy /etc/cluster/key from this node to /etc/cluster/keys/{cluster} on that host, and run `plinth reload` there"
    );
    WitnessClientError::Key(match error {
        ChannelError::UnknownCluster(_) => format!("{server} has no key for cluster {cluster}: {remedy}"),
        ChannelError::WrongKey(_) => format!("{server} has a different key for cluster {cluster}: {remedy}"),
        ChannelError::UnknownProtocol => {
            format!("{server} runs an incompatible version of plinthd")
        }
        ChannelError::AuthenticationFailed => {
            format!("{server} did not prove that it has the key of cluster {cluster}")
        }
        other => format!("{server}: {other}"),
    })
}
