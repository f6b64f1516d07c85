//! Connections between machines that have one cluster's key: the handshake and the sealed frames are those of the witness
//! (`ha_witness::channel`), which needs no node at either end. A message is JSON in as many frames as it takes, and an empty frame.

use std::io::ErrorKind;
use std::net::SocketAddr;

use ha_witness::channel::{Fault, Frames, Greeting, Keys, MESSAGE_BYTES_MAX, Sealed, accept, first};
use reactor::SystemEntropy;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use crate::api::{Event, Topic};
use crate::history::Trace;
use crate::report::Report;

/// What each message begins with: its version, and that it is none for a witness.
const HEAD: &[u8] = b"plinth web 1\n";
const BYTES_MAX: usize = 8 << 20;

/// Each is answered by a `Result` of what is named, or of a reason.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Question {
    /// [`Told`]. `clock_ms` and `mark` are those of the last one.
    Report { called: String, clock_ms: Option<u64>, mark: Option<u64> },
    /// [`crate::api::Explanation`]
    Explain(Topic),
    /// Begins to compare the disks of a resource.
    Verify(String),
    /// The bytes in which they differ; none while they are compared.
    Verified(String),
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Told {
    pub report: Report,
    pub clock_ms: u64,
    /// Samples since the last time.
    pub traces: Vec<Trace>,
    pub mark: u64,
    /// None: the same as the last time.
    pub events: Option<Vec<Event>>,
}

struct Socket {
    stream: TcpStream,
    frames: Frames,
}

impl Socket {
    fn new(stream: TcpStream) -> Socket {
        // Without it, answers are only slower.
        let _ = stream.set_nodelay(true);
        Socket { stream, frames: Frames::default() }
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
        mut take: impl FnMut(&mut Frames) -> Result<Option<Vec<u8>>, Fault>,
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

/// It has no time limit of its own.
pub struct Channel {
    socket: Socket,
    sealed: Sealed,
}

impl Channel {
    pub async fn call(to: SocketAddr, cluster: &str, keys: &Keys) -> Result<Channel, String> {
        let key = keys.get(cluster).ok_or_else(|| format!("this machine has no key of {cluster}"))?;
        let mut socket = Socket::new(TcpStream::connect(to).await.map_err(|e| match e.kind() {
            ErrorKind::ConnectionRefused => "no plinthd with --web and the cluster's key listens".to_owned(),
            _ => e.to_string(),
        })?);
        let (greeting, hello) =
            Greeting::begin(cluster, key, &mut SystemEntropy).map_err(|e| e.to_string())?;
        socket.write(&hello).await?;
        let sealed = greeting.finish(&socket.read(first).await?).map_err(|fault| match fault {
            Fault::UnknownCluster(_) => format!("it has no key of {cluster}"),
            fault => fault.to_string(),
        })?;
        Ok(Channel { socket, sealed })
    }

    /// Also gives the cluster whose key the caller has. That counts from its first message on: the greeting may be a recording.
    pub async fn answer(stream: TcpStream, keys: &Keys) -> Result<(Channel, String), String> {
        let mut socket = Socket::new(stream);
        let hello = socket.read(first).await?;
        match accept(&hello, keys, &mut SystemEntropy) {
            Ok((cluster, sealed, answer)) => {
                socket.write(&answer).await.map(|()| (Channel { socket, sealed }, cluster))
            }
            Err(fault) => {
                socket.write(&fault.farewell().unwrap_or_default()).await.and(Err(fault.to_string()))
            }
        }
    }

    pub async fn send(&mut self, message: &impl Serialize) -> Result<(), String> {
        let mut bytes = HEAD.to_vec();
        serde_json::to_writer(&mut bytes, message).map_err(|e| e.to_string())?;
        let pieces = bytes.chunks(MESSAGE_BYTES_MAX).chain([&[][..]]);
        let frames: Result<Vec<Vec<u8>>, Fault> = pieces.map(|piece| self.sealed.seal(piece)).collect();
        self.socket.write(&frames.map_err(|fault| fault.to_string())?.concat()).await
    }

    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, String> {
        let mut bytes = Vec::new();
        loop {
            let piece = self.socket.read(|frames| self.sealed.open(frames)).await?;
            if piece.is_empty() {
                let json = bytes.strip_prefix(HEAD).ok_or("it speaks another version")?;
                return serde_json::from_slice(json).map_err(|e| format!("what it says makes no sense: {e}"));
            }
            bytes.extend(piece);
            if bytes.len() > BYTES_MAX {
                return Err(format!("it says more than {BYTES_MAX} bytes at once"));
            }
        }
    }
}
