//! Connections between hosts that share a cluster key. They reuse the witness's handshake and encrypted frames
//! (`ha_witness::channel`), which do not require either end to be a node. A message is JSON, split across as many frames as
//! needed and terminated by an empty frame.

use std::io::ErrorKind;
use std::net::SocketAddr;

use ha_witness::channel::{
    ChannelCipher, ChannelError, ClientHandshake, ClusterKeys, FrameBuffer, MESSAGE_BYTES_MAX, accept, first,
};
use reactor::SystemEntropy;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use crate::api::{Event, ExplainTopic};
use crate::history::TimeSeries;
use crate::report::HostReport;

/// The prefix of every message. It carries the version, and distinguishes the message from the witness protocol.
const MESSAGE_PREFIX: &[u8] = b"plinth web 1\n";
const BYTES_MAX: usize = 8 << 20;

/// A request to another host. Its reply is a `Result` with either the documented value or an error message.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerRequest {
    /// Returns a [`ReportReply`]. `clock_ms` and `mark` come from the previous reply.
    Report { called: String, clock_ms: Option<u64>, mark: Option<u64> },
    /// Returns a [`crate::api::Explanation`].
    Explain(ExplainTopic),
    /// Starts an online verify of a resource.
    Verify(String),
    /// Returns the number of bytes that differ, or `None` while the verify is running.
    Verified(String),
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportReply {
    pub report: HostReport,
    pub clock_ms: u64,
    /// The samples since the previous reply.
    pub traces: Vec<TimeSeries>,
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

    async fn write(&self, mut bytes: &[u8]) -> Result<(), String> {
        while !bytes.is_empty() {
            match self.stream.writable().await.and_then(|()| self.stream.try_write(bytes)) {
                Ok(written) => bytes = &bytes[written..],
                Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                Err(e) => return Err(e.to_string()),
            }
        }
        Ok(())
    }

    async fn read(
        &mut self,
        mut take: impl FnMut(&mut FrameBuffer) -> Result<Option<Vec<u8>>, ChannelError>,
    ) -> Result<Vec<u8>, String> {
        loop {
            if let Some(frame) = take(&mut self.frames).map_err(|fault| fault.to_string())? {
                return Ok(frame);
            }
            self.stream.readable().await.map_err(|e| e.to_string())?;
            let mut piece = [0; 8192];
            match self.stream.try_read(&mut piece) {
                Ok(0) => return Err("it has closed the connection".into()),
                Ok(count) => self.frames.put(&piece[..count]),
                Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                Err(e) => return Err(e.to_string()),
            }
        }
    }
}

/// An encrypted connection. It has no timeouts; callers must add them.
pub struct PeerChannel {
    socket: FramedSocket,
    sealed: ChannelCipher,
}

impl PeerChannel {
    pub async fn call(to: SocketAddr, cluster: &str, keys: &ClusterKeys) -> Result<PeerChannel, String> {
        let key = keys.get(cluster).ok_or_else(|| format!("this machine has no key of {cluster}"))?;
        let mut socket = FramedSocket::new(TcpStream::connect(to).await.map_err(|e| match e.kind() {
            ErrorKind::ConnectionRefused => "no plinthd with --web and the cluster's key listens".to_owned(),
            _ => e.to_string(),
        })?);
        let (greeting, hello) =
            ClientHandshake::begin(cluster, key, &mut SystemEntropy).map_err(|e| e.to_string())?;
        socket.write(&hello).await?;
        let sealed = greeting.finish(&socket.read(first).await?).map_err(|fault| match fault {
            ChannelError::UnknownCluster(_) => format!("it has no key of {cluster}"),
            fault => fault.to_string(),
        })?;
        Ok(PeerChannel { socket, sealed })
    }

    /// Accepts a connection, and returns the cluster whose key the caller used. The caller is authenticated only by its first
    /// message, because the greeting could be a replay.
    pub async fn answer(stream: TcpStream, keys: &ClusterKeys) -> Result<(PeerChannel, String), String> {
        let mut socket = FramedSocket::new(stream);
        let hello = socket.read(first).await?;
        match accept(&hello, keys, &mut SystemEntropy) {
            Ok((cluster, sealed, answer)) => {
                socket.write(&answer).await.map(|()| (PeerChannel { socket, sealed }, cluster))
            }
            Err(fault) => {
                socket.write(&fault.farewell().unwrap_or_default()).await.and(Err(fault.to_string()))
            }
        }
    }

    pub async fn send(&mut self, message: &impl Serialize) -> Result<(), String> {
        let mut bytes = MESSAGE_PREFIX.to_vec();
        serde_json::to_writer(&mut bytes, message).map_err(|e| e.to_string())?;
        let pieces = bytes.chunks(MESSAGE_BYTES_MAX).chain([&[][..]]);
        let frames: Result<Vec<Vec<u8>>, ChannelError> =
            pieces.map(|piece| self.sealed.seal(piece)).collect();
        self.socket.write(&frames.map_err(|fault| fault.to_string())?.concat()).await
    }

    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, String> {
        let mut bytes = Vec::new();
        loop {
            let piece = self.socket.read(|frames| self.sealed.open(frames)).await?;
            if piece.is_empty() {
                let json = bytes.strip_prefix(MESSAGE_PREFIX).ok_or("it speaks another version")?;
                return serde_json::from_slice(json).map_err(|e| format!("what it says makes no sense: {e}"));
            }
            bytes.extend(piece);
            if bytes.len() > BYTES_MAX {
                return Err(format!("it says more than {BYTES_MAX} bytes at once"));
            }
        }
    }
}
