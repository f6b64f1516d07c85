//! Connections between hosts that share a cluster key. They reuse the witness's handshake and encrypted frames
//! (`ha_cluster::witness::channel`), which do not require either end to be a node. A message is JSON, split across as many frames as
//! needed and terminated by an empty frame.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use ha_cluster::witness::channel::{
    ChannelCipher, ChannelError, ClientHandshake, ClusterKeys, FrameBuffer, MESSAGE_BYTES_MAX, accept, first,
};
use reactor::SystemEntropy;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use crate::api::{Event, ExplainTopic};
use crate::history::{FrameRequest, TimeSeries};
use crate::report::HostReport;

/// The prefix of every message. It carries the version, and distinguishes the message from the witness protocol.
const MESSAGE_PREFIX: &[u8] = b"plinth web 1\n";
const BYTES_MAX: usize = 8 << 20;

/// A request to another host. The reply is a [`PeerReply`] that contains the value described for each variant.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerRequest {
    /// Returns a [`ReportReply`]. `clock_ms` and `mark` come from the previous reply.
    Report {
        #[serde(rename = "called")]
        host_name: String,
        clock_ms: Option<u64>,
        mark: Option<u64>,
    },
    /// Returns a [`crate::api::Explanation`].
    Explain(ExplainTopic),
    /// Starts an online verify of a resource.
    Verify(String),
    /// Returns the number of bytes that differ, or `None` while the verify is running.
    Verified(String),
    /// Returns the host's jobs of the REST API.
    Jobs,
}

/// A request that nodes send each other in the background. Unlike a [`PeerRequest`], it does not count as a viewer.
#[derive(Serialize, Deserialize)]
pub enum SyncRequest {
    /// Carries a node's users and sessions. See [`crate::previous_release`].
    #[serde(rename = "exchange")]
    Exchange(serde_json::Value),
    /// Returns a [`crate::history::FrameBatch`].
    #[serde(rename = "frames_v1")]
    Frames(FrameRequest),
}

/// The reply to a [`PeerRequest`] or a [`SyncRequest`].
pub type PeerReply<T> = Result<T, PeerRefusal>;

/// The error message that a host sends when it rejects a request.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(transparent)]
#[error("{0}")]
pub struct PeerRefusal(String);

impl From<anyhow::Error> for PeerRefusal {
    fn from(error: anyhow::Error) -> PeerRefusal {
        PeerRefusal(format!("{error:#}"))
    }
}

/// The reason why a connection to another host failed.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Channel(#[from] ChannelError),
    #[error("this node has no key for cluster {cluster}")]
    NoLocalKey { cluster: String },
    #[error("the peer has no key for cluster {cluster}")]
    NoRemoteKey { cluster: String },
    #[error(
        "connection refused; start plinthd there, and turn its web UI on with `plinth config set web 8443`"
    )]
    NotListening,
    #[error("the peer closed the connection")]
    Closed,
    #[error("the peer uses an unsupported protocol version")]
    UnsupportedVersion,
    #[error(transparent)]
    Encode(serde_json::Error),
    #[error("invalid message from the peer: {0}")]
    Decode(serde_json::Error),
    #[error("the peer's message exceeds {BYTES_MAX} bytes")]
    MessageTooLarge,
    #[error("no reply within {} s", .0.as_secs())]
    TimedOut(Duration),
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportReply {
    pub report: HostReport,
    pub clock_ms: u64,
    /// The samples since the previous reply.
    pub traces: Vec<TimeSeries>,
    /// The version of the host's timeline, which the requester sends back in its next request.
    pub mark: u64,
    /// `None` if the events have not changed since the previous reply.
    pub events: Option<Vec<Event>>,
}

struct FramedSocket {
    stream: TcpStream,
    frames: FrameBuffer,
}

impl FramedSocket {
    fn new(stream: TcpStream) -> FramedSocket {
        // Ignore a failure, which only makes replies slower.
        let _ = stream.set_nodelay(true);
        FramedSocket { stream, frames: FrameBuffer::default() }
    }

    async fn write(&self, mut bytes: &[u8]) -> Result<(), PeerError> {
        while !bytes.is_empty() {
            match self.stream.writable().await.and_then(|()| self.stream.try_write(bytes)) {
                Ok(written) => bytes = &bytes[written..],
                Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(())
    }

    async fn read(
        &mut self,
        mut take: impl FnMut(&mut FrameBuffer) -> Result<Option<Vec<u8>>, ChannelError>,
    ) -> Result<Vec<u8>, PeerError> {
        loop {
            if let Some(frame) = take(&mut self.frames)? {
                return Ok(frame);
            }

            self.stream.readable().await?;
            let mut chunk = [0; 8192];
            match self.stream.try_read(&mut chunk) {
                Ok(0) => return Err(PeerError::Closed),
                Ok(count) => self.frames.push_bytes(&chunk[..count]),
                Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                Err(e) => return Err(e.into()),
            }
        }
    }
}

/// An encrypted connection. It has no timeouts; callers must add them.
pub struct PeerChannel {
    socket: FramedSocket,
    pub cipher: ChannelCipher,
}

impl PeerChannel {
    pub async fn connect(
        to: SocketAddr,
        cluster: &str,
        keys: &ClusterKeys,
    ) -> Result<PeerChannel, PeerError> {
        let key = keys.get(cluster).ok_or_else(|| PeerError::NoLocalKey { cluster: cluster.to_owned() })?;
        let mut socket = FramedSocket::new(TcpStream::connect(to).await.map_err(|e| match e.kind() {
            ErrorKind::ConnectionRefused => PeerError::NotListening,
            _ => e.into(),
        })?);

        let (handshake, hello) = ClientHandshake::initiate(cluster, key, &mut SystemEntropy)?;
        socket.write(&hello).await?;

        let cipher = handshake.finish(&socket.read(first).await?).map_err(|error| match error {
            ChannelError::UnknownCluster(_) => PeerError::NoRemoteKey { cluster: cluster.to_owned() },
            error => error.into(),
        })?;

        Ok(PeerChannel { socket, cipher })
    }

    /// Accepts a connection, and returns the cluster whose key the caller used. The handshake could be a replay, so the caller is not
    /// authenticated until its first message has been received.
    pub async fn accept(stream: TcpStream, keys: &ClusterKeys) -> Result<(PeerChannel, String), PeerError> {
        let mut socket = FramedSocket::new(stream);
        let hello = socket.read(first).await?;
        match accept(&hello, keys, &mut SystemEntropy) {
            Ok((cluster, cipher, reply)) => {
                socket.write(&reply).await.map(|()| (PeerChannel { socket, cipher }, cluster))
            }
            Err(error) => {
                socket.write(&error.refusal_frame().unwrap_or_default()).await.and(Err(error.into()))
            }
        }
    }

    pub async fn send(&mut self, message: &impl Serialize) -> Result<(), PeerError> {
        let mut bytes = MESSAGE_PREFIX.to_vec();
        serde_json::to_writer(&mut bytes, message).map_err(PeerError::Encode)?;

        let chunks = bytes.chunks(MESSAGE_BYTES_MAX).chain([&[][..]]);
        let frames: Result<Vec<Vec<u8>>, ChannelError> =
            chunks.map(|chunk| self.cipher.seal(chunk)).collect();
        self.socket.write(&frames?.concat()).await
    }

    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, PeerError> {
        let mut bytes = Vec::new();
        loop {
            let chunk = self.socket.read(|frames| self.cipher.open(frames)).await?;
            if chunk.is_empty() {
                let json = bytes.strip_prefix(MESSAGE_PREFIX).ok_or(PeerError::UnsupportedVersion)?;
                return serde_json::from_slice(json).map_err(PeerError::Decode);
            }

            bytes.extend(chunk);
            if bytes.len() > BYTES_MAX {
                return Err(PeerError::MessageTooLarge);
            }
        }
    }
}
