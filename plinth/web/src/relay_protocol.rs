//! The messages between the daemon and the HTTP process, and their framing.

use std::io;
use std::net::IpAddr;

use axum::http::HeaderMap;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;

use crate::tls::TlsIdentity;

const QUEUED_MESSAGES_MAX: usize = 64;

pub type Headers = Vec<(String, Vec<u8>)>;

#[derive(Serialize, Deserialize)]
pub struct RelayedRequest {
    pub id: u64,
    pub from: IpAddr,
    pub method: String,
    pub uri: String,
    pub headers: Headers,
    pub body: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
pub struct RelayedResponse {
    pub status: u16,
    pub headers: Headers,
    pub body: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
pub enum DaemonMessage {
    /// The certificate for new connections, or `None` for plain HTTP. No connection is accepted before the first of these messages.
    Identity(Option<TlsIdentity>),
    /// The response to the request with this ID.
    Response(u64, RelayedResponse),
}

pub fn flatten(headers: &HeaderMap) -> Headers {
    headers.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect()
}

async fn write_messages<T: Serialize>(
    mut socket: OwnedWriteHalf,
    mut queue: mpsc::Receiver<T>,
) -> io::Result<()> {
    while let Some(message) = queue.recv().await {
        let bytes = postcard::to_stdvec(&message).map_err(io::Error::other)?;
        socket.write_u32(bytes.len().try_into().map_err(io::Error::other)?).await?;
        socket.write_all(&bytes).await?;
    }
    Ok(())
}

/// Returns the socket's input, and a queue for its output. After a failed write, the other end reads the end of the stream.
pub fn split<T: Serialize + Send + 'static>(
    socket: std::os::unix::net::UnixStream,
) -> io::Result<(OwnedReadHalf, mpsc::Sender<T>)> {
    socket.set_nonblocking(true)?;
    let (input, output) = UnixStream::from_std(socket)?.into_split();
    let (sender, queue) = mpsc::channel(QUEUED_MESSAGES_MAX);
    tokio::spawn(write_messages(output, queue));

    Ok((input, sender))
}

pub async fn receive<T: DeserializeOwned>(socket: &mut OwnedReadHalf, bytes_max: u32) -> io::Result<T> {
    let len =
        Some(socket.read_u32().await?).filter(|len| *len <= bytes_max).ok_or(io::ErrorKind::InvalidData)?;
    let mut bytes = vec![0; len as usize];
    socket.read_exact(&mut bytes).await?;

    postcard::from_bytes(&bytes).map_err(io::Error::other)
}
