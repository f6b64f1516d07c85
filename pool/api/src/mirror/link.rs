//! The connection between two sites, version 1.
//!
//! ```text
//!   ─▶ "PLINTHMR", version, key ID, Noise NNpsk0      ◀─ result, Noise      ◀─▶ records: length, ciphertext
//! ```
//!
//! The mirror's key authenticates both ends, and ephemeral keys encrypt the records. A message ends with its first short record.

use std::io::{self, Read, Write};

use base::Entropy;
use base::text::escape_unprintable;
use ha_cluster::link::ClusterKey;
use pool_catalog::mirrors::key_bytes;
use pool_catalog::stream::{TransferReply, TransferRequest, invalid};
use pool_catalog::{ErrorKind, PoolError, PoolResult, Secret};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use snow::{HandshakeState, TransportState};

use crate::mirror::MESSAGE_BYTES_MAX;
use crate::mirror::endpoint::Endpoint;

const GREETING: [u8; 9] = *b"PLINTHMR\x01";
/// Follows each message. Without it, release 0.4 would neither verify nor repair a copy.
const REVISION: u8 = 1;
const NOISE_BYTES: usize = 48;
const TAG_BYTES: usize = 16;
const RECORD_BYTES_MAX: usize = u16::MAX as usize - TAG_BYTES;
/// The number of batches in transit. Their replies are small enough for any socket buffer.
const WINDOW: usize = 32;
const ERROR_CHARS_MAX: usize = 500;
const ACCEPTED: u8 = 0;
const UNKNOWN_KEY: u8 = 1;
const UNKNOWN_VERSION: u8 = 2;

/// Selects a mirror without revealing its key.
pub type KeyId = [u8; 32];

/// The ID of a key for the destination `pool`.
pub fn key_id(key: &Secret, pool: &str) -> KeyId {
    Sha256::digest(format!("plinth mirror key ID\0{}\0{pool}", key.0.to_lowercase())).into()
}

fn lost(error: &io::Error) -> PoolError {
    ErrorKind::Unavailable.error(match error.kind() {
        io::ErrorKind::UnexpectedEof => "the other site closed the connection".to_owned(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
            "the connection to the other site timed out".to_owned()
        }
        _ => format!("the connection to the other site failed: {error}"),
    })
}

fn forged(error: impl std::fmt::Display) -> PoolError {
    ErrorKind::Unavailable
        .error(format!("the other end lacks the key, or the data was altered in transit: {error}"))
}

fn read_array<const N: usize>(stream: &mut impl Read) -> PoolResult<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).map(|()| bytes).map_err(|e| lost(&e))
}

fn write(stream: &mut impl Write, bytes: &[u8]) -> PoolResult {
    stream.write_all(bytes).map_err(|e| lost(&e))
}

fn handshake(
    key: &Secret,
    id: &KeyId,
    entropy: &mut dyn Entropy,
    is_initiator: bool,
) -> PoolResult<HandshakeState> {
    ha_cluster::link::handshake(
        &ClusterKey::new(key_bytes(key)?),
        entropy,
        &[&GREETING[..], id].concat(),
        is_initiator,
    )
    .ok_or_else(|| ErrorKind::Storage.error("cannot start the handshake"))
}

fn write_handshake(stream: &mut impl Write, prefix: &[u8], noise: &mut HandshakeState) -> PoolResult {
    let mut message = [0; NOISE_BYTES];
    noise.write_message(&[], &mut message).map_err(forged)?;
    write(stream, &[prefix, &message].concat())
}

/// An authenticated and encrypted connection.
pub struct Link<S> {
    /// The underlying stream.
    pub stream: S,
    keys: TransportState,
}

impl<S: Read + Write> Link<S> {
    /// Connects to the mirror of `pool` that has `key`.
    pub fn connect(
        mut stream: S,
        pool: &str,
        key: &Secret,
        entropy: &mut dyn Entropy,
    ) -> PoolResult<Link<S>> {
        let id = key_id(key, pool);
        let mut noise = handshake(key, &id, entropy, true)?;
        write_handshake(&mut stream, &[&GREETING[..], &id].concat(), &mut noise)?;

        // A refusal is not authenticated, and also occurs during a failover, so the caller may try again.
        match read_array(&mut stream)? {
            [ACCEPTED] => {
                noise.read_message(&read_array::<NOISE_BYTES>(&mut stream)?, &mut []).map_err(forged)?
            }
            [UNKNOWN_KEY] => {
                return Err(ErrorKind::Unavailable
                    .error(format!("the other site serves no pool {pool} with a mirror that has this key")));
            }
            _ => {
                return Err(ErrorKind::Unavailable
                    .error("the other end does not speak this version of the mirror protocol"));
            }
        };

        Ok(Link { stream, keys: noise.into_transport_mode().map_err(forged)? })
    }

    /// Accepts a connection for the mirror that `find` returns with its key. Only the first request proves that it is not a replay.
    pub fn accept<T>(
        mut stream: S,
        entropy: &mut dyn Entropy,
        find: impl FnOnce(&KeyId) -> Option<(T, Secret)>,
    ) -> PoolResult<(Link<S>, T)> {
        if read_array(&mut stream)? != GREETING {
            write(&mut stream, &[UNKNOWN_VERSION])?;
            return Err(ErrorKind::Invalid.error("unknown protocol or version"));
        }

        let id = read_array(&mut stream)?;
        let message = read_array::<NOISE_BYTES>(&mut stream)?;
        let Some((mirror, key)) = find(&id) else {
            write(&mut stream, &[UNKNOWN_KEY])?;
            return Err(ErrorKind::Login.error("unknown key or pool"));
        };

        let mut noise = handshake(&key, &id, entropy, false)?;
        noise.read_message(&message, &mut []).map_err(forged)?;
        write_handshake(&mut stream, &[ACCEPTED], &mut noise)?;

        Ok((Link { stream, keys: noise.into_transport_mode().map_err(forged)? }, mirror))
    }

    /// Sends a message.
    pub fn write_message(&mut self, message: &impl Serialize) -> PoolResult {
        let bytes = postcard::to_stdvec(&(message, REVISION)).map_err(invalid)?;
        let full = bytes.chunks_exact(RECORD_BYTES_MAX);
        let mut record = Vec::new();

        for part in full.clone().chain([full.remainder()]) {
            record.resize(2 + part.len() + TAG_BYTES, 0);
            let len = self.keys.write_message(part, &mut record[2..]).map_err(forged)?;
            record[..2].copy_from_slice(&(len as u16).to_be_bytes());
            write(&mut self.stream, &record)?;
        }
        Ok(())
    }

    /// Waits for a message.
    pub fn read_message<T: DeserializeOwned>(&mut self) -> PoolResult<T> {
        let mut bytes = Vec::new();
        while bytes.len() < MESSAGE_BYTES_MAX {
            let len = u16::from_be_bytes(read_array(&mut self.stream)?).into();
            let mut record = vec![0; len];
            let mut part = vec![0; len];
            self.stream.read_exact(&mut record).map_err(|e| lost(&e))?;

            let len = self.keys.read_message(&record, &mut part).map_err(forged)?;
            bytes.extend_from_slice(&part[..len]);

            if len < RECORD_BYTES_MAX {
                return postcard::take_from_bytes(&bytes)
                    .map(|(message, _revision)| message)
                    .map_err(invalid);
            }
        }

        Err(invalid("a message is too large"))
    }
}

impl<S: Read + Write> Endpoint for Link<S> {
    fn window(&self) -> usize {
        WINDOW
    }

    fn send(&mut self, request: TransferRequest) -> PoolResult {
        self.write_message(&request)
    }

    fn receive(&mut self) -> PoolResult<TransferReply> {
        self.read_message::<PoolResult<_>>()?.map_err(|PoolError { kind, message }| {
            kind.error(format!("at the other site: {:.ERROR_CHARS_MAX$}", escape_unprintable(&message)))
        })
    }
}
