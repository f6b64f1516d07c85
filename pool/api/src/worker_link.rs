//! The connection between a pool's node and a process that imports or moves a volume. It is the standard input of that process.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;

use pool_catalog::PoolError;
use pool_catalog::imports::Import;
use pool_catalog::stream::Blob;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::mirror::{frame, read_frame};

/// The arguments of the process. It receives a [`WorkerTask`] first, and prints a [`PoolResult`](pool_catalog::PoolResult).
pub const WORKER_ARGUMENTS: [&str; 2] = ["volume", "worker"];

/// What the process does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields name the task")]
pub enum WorkerTask {
    ImportV1 { pool: String, volume: String, import: Box<Import> },
    MoveV1 { pool: String, volume: String, ticket: u64 },
}

/// Asks the process of a live import for bytes of its source.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SourceRead {
    /// What the answer repeats.
    pub id: u64,
    /// The first byte.
    pub offset: u64,
    /// The number of bytes.
    pub len: u32,
}

/// What the process sends.
#[derive(Debug, Serialize, Deserialize)]
pub enum WorkerReport {
    /// The answer to a [`SourceRead`], without data if the source cannot read it.
    Data(u64, Option<Blob>),
    /// A position, and where the work ends.
    Progress(u64, u64),
    /// It cannot continue now, and tries again within a few seconds.
    Waiting(PoolError),
}

/// Sends a message.
pub fn send(mut link: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    link.write_all(&frame(message)?)
}

/// Waits for a message.
pub fn receive<T: DeserializeOwned>(mut link: &UnixStream) -> io::Result<T> {
    postcard::from_bytes(&read_frame(&mut link)?).map_err(io::Error::other)
}
