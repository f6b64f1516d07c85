//! The witness channel: framing over a stream, and authentication with the cluster key. This module is sans-IO.
//!
//! ```text
//!   client                                     server
//!     ── "PLW1", cluster name, Noise 1 ────────▶   looks up that cluster's key
//!     ◀────────────── Noise 2 ─────────────────    (or one byte: the reason for refusal)
//!     ─────────────── request ─────────────────▶   encrypted from here on, with the new session keys
//!     ◀─────────────── reply ───────────────────
//! ```
//!
//! The handshake is `Noise_NNpsk0` (ha/cluster/src/link). Its first message proves that the sender had the key, but may be a replay, so
//! the server does nothing but reply to it. The server accepts a request only if it is encrypted with the new session keys, which
//! rules out recorded requests. A frame is a 2-byte big-endian length followed by that many bytes.

use std::collections::BTreeMap;

use base::Entropy;
use snow::{HandshakeState, TransportState};

use crate::link::{ClusterKey, handshake};

/// The first bytes of every connection, which identify the protocol and its version.
const MAGIC: &[u8; 4] = b"PLW1";
const PROLOGUE: &[u8] = b"plinth witness 1 ";
/// The size of a Noise handshake message: an ephemeral key and a tag.
const NOISE_MESSAGE_BYTES: usize = 48;
/// The size of an encrypted frame's authentication tag.
const TAG_BYTES: usize = 16;
/// The maximum length of a cluster name.
pub const NAME_BYTES_MAX: usize = 15;
/// The maximum size of the first frame.
const FIRST_FRAME_BYTES_MAX: usize = MAGIC.len() + NAME_BYTES_MAX + NOISE_MESSAGE_BYTES;
/// The maximum size of a request or reply.
pub const MESSAGE_BYTES_MAX: usize = 8 * 1024;

/// Cluster keys by cluster name.
pub type ClusterKeys = BTreeMap<String, ClusterKey>;

/// Why one end closes the connection.
#[expect(missing_docs, reason = "each variant's error message documents it")]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChannelError {
    #[error("frame of {0} bytes exceeds the limit of {1}")]
    TooLong(usize, usize),
    #[error("the peer uses an unsupported protocol or version")]
    UnknownProtocol,
    #[error("the peer requested cluster {0}, for which this host has no key")]
    UnknownCluster(String),
    #[error("the peer has a different key for cluster {0}")]
    WrongKey(String),
    #[error("a frame failed authentication or was replayed")]
    AuthenticationFailed,
    #[error("malformed message")]
    Malformed,
    #[error("the connection was refused for an unknown reason")]
    Refused,
}

impl ChannelError {
    /// Returns the code that is sent to the peer. It is unauthenticated, so it may only be used for an error message.
    fn code(&self) -> Option<u8> {
        match self {
            ChannelError::UnknownProtocol => Some(1),
            ChannelError::UnknownCluster(_) => Some(2),
            ChannelError::WrongKey(_) => Some(3),
            _ => None,
        }
    }

    fn from_refusal_code(code: u8, cluster: &str) -> ChannelError {
        match code {
            1 => ChannelError::UnknownProtocol,
            2 => ChannelError::UnknownCluster(cluster.to_owned()),
            3 => ChannelError::WrongKey(cluster.to_owned()),
            _ => ChannelError::Refused,
        }
    }

    /// Returns the last frame to send before closing the connection because of this error.
    pub fn refusal_frame(&self) -> Option<Vec<u8>> {
        self.code().map(|code| frame(&[code]))
    }
}

/// Prefixes `body` with its length. The body must not exceed the message size limit.
fn frame(body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(body.len()).unwrap_or(u16::MAX);
    [&length.to_be_bytes(), body].concat()
}

/// Buffers received bytes and splits them into frames.
#[derive(Debug, Default)]
pub struct FrameBuffer(Vec<u8>);

impl FrameBuffer {
    /// Appends received bytes.
    pub fn push_bytes(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Whether the buffer is empty, so that it holds not even part of a frame.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the next complete frame. An oversized frame is an error as soon as its length is known.
    pub fn next(&mut self, max: usize) -> Result<Option<Vec<u8>>, ChannelError> {
        let Some((length, rest)) = self.0.split_first_chunk::<2>() else { return Ok(None) };
        let length = usize::from(u16::from_be_bytes(*length));
        if length > max {
            return Err(ChannelError::TooLong(length, max));
        }

        let Some(body) = rest.get(..length).map(<[u8]>::to_vec) else { return Ok(None) };
        self.0.drain(..2 + length);
        Ok(Some(body))
    }
}

/// The session keys of one connection.
pub struct ChannelCipher {
    noise: TransportState,
    /// The key of the handshake.
    key: ClusterKey,
}

impl std::fmt::Debug for ChannelCipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ChannelCipher(***)")
    }
}

impl ChannelCipher {
    fn new(noise: HandshakeState, key: ClusterKey) -> Result<ChannelCipher, ChannelError> {
        Ok(ChannelCipher {
            noise: noise.into_transport_mode().map_err(|_| ChannelError::AuthenticationFailed)?,
            key,
        })
    }

    /// Whether a host that now has `key` would still accept this connection's handshake.
    pub fn is_accepted_by(&self, key: &ClusterKey) -> bool {
        key.accepts(&self.key)
    }

    /// Encrypts `message` into a frame.
    pub fn seal(&mut self, message: &[u8]) -> Result<Vec<u8>, ChannelError> {
        if message.len() > MESSAGE_BYTES_MAX {
            return Err(ChannelError::TooLong(message.len(), MESSAGE_BYTES_MAX));
        }

        let mut sealed = vec![0; message.len() + TAG_BYTES];
        let n =
            self.noise.write_message(message, &mut sealed).map_err(|_| ChannelError::AuthenticationFailed)?;
        Ok(frame(&sealed[..n]))
    }

    /// Decrypts the next frame, if it is complete.
    pub fn open(&mut self, frames: &mut FrameBuffer) -> Result<Option<Vec<u8>>, ChannelError> {
        let Some(sealed) = frames.next(MESSAGE_BYTES_MAX + TAG_BYTES)? else { return Ok(None) };
        let mut message = vec![0; sealed.len()];
        let n =
            self.noise.read_message(&sealed, &mut message).map_err(|_| ChannelError::AuthenticationFailed)?;

        message.truncate(n);
        Ok(Some(message))
    }
}

fn prologue(cluster: &str) -> Vec<u8> {
    [PROLOGUE, cluster.as_bytes()].concat()
}

/// The client's handshake state until the server has replied.
pub struct ClientHandshake {
    noise: HandshakeState,
    key: ClusterKey,
    cluster: String,
}

impl ClientHandshake {
    /// Starts a handshake, and returns the first frame.
    pub fn initiate(
        cluster: &str,
        key: &ClusterKey,
        entropy: &mut dyn Entropy,
    ) -> Result<(ClientHandshake, Vec<u8>), ChannelError> {
        if cluster.len() > NAME_BYTES_MAX {
            return Err(ChannelError::TooLong(cluster.len(), NAME_BYTES_MAX));
        }

        let mut noise =
            handshake(key, entropy, &prologue(cluster), true).ok_or(ChannelError::AuthenticationFailed)?;
        let mut first = [0; NOISE_MESSAGE_BYTES];
        let n = noise.write_message(&[], &mut first).map_err(|_| ChannelError::AuthenticationFailed)?;
        let body = [MAGIC, cluster.as_bytes(), &first[..n]].concat();

        Ok((ClientHandshake { noise, key: key.clone(), cluster: cluster.to_owned() }, frame(&body)))
    }

    /// Completes the handshake with the server's reply.
    pub fn finish(mut self, reply: &[u8]) -> Result<ChannelCipher, ChannelError> {
        if let [code] = reply {
            return Err(ChannelError::from_refusal_code(*code, &self.cluster));
        }

        let payload_len = self
            .noise
            .read_message(reply, &mut [0; NOISE_MESSAGE_BYTES])
            .map_err(|_| ChannelError::AuthenticationFailed)?;
        if payload_len == 0 { ChannelCipher::new(self.noise, self.key) } else { Err(ChannelError::Malformed) }
    }
}

/// Processes an unauthenticated client's first frame on the server. Returns the cluster's name, the session keys and the reply.
pub fn accept(
    first: &[u8],
    keys: &ClusterKeys,
    entropy: &mut dyn Entropy,
) -> Result<(String, ChannelCipher, Vec<u8>), ChannelError> {
    let body = first.strip_prefix(MAGIC).ok_or(ChannelError::UnknownProtocol)?;
    let at = body.len().checked_sub(NOISE_MESSAGE_BYTES).ok_or(ChannelError::UnknownProtocol)?;
    let (name, first) = body.split_at(at);
    let name = std::str::from_utf8(name).map_err(|_| ChannelError::UnknownProtocol)?;
    let key = keys.get(name).ok_or_else(|| ChannelError::UnknownCluster(name.to_owned()))?;

    // This verifies the key before any work with ephemeral keys.
    let verified = key.accepted().find_map(|key| {
        let mut noise = handshake(&key, entropy, &prologue(name), false)?;
        noise.read_message(first, &mut [0; NOISE_MESSAGE_BYTES]).is_ok().then_some((noise, key))
    });

    let (mut noise, key) = verified.ok_or_else(|| ChannelError::WrongKey(name.to_owned()))?;
    let mut second = [0; NOISE_MESSAGE_BYTES];
    let n = noise.write_message(&[], &mut second).map_err(|_| ChannelError::AuthenticationFailed)?;
    Ok((name.to_owned(), ChannelCipher::new(noise, key)?, frame(&second[..n])))
}

/// Returns a connection's first frame, if it is complete.
pub fn first(frames: &mut FrameBuffer) -> Result<Option<Vec<u8>>, ChannelError> {
    frames.next(FIRST_FRAME_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use base::random::SeededRandom;

    use super::*;

    fn keys() -> ClusterKeys {
        BTreeMap::from([("one".into(), ClusterKey::new([1; 32])), ("two".into(), ClusterKey::new([2; 32]))])
    }

    fn body(frame: &[u8]) -> Vec<u8> {
        let mut frames = FrameBuffer::default();
        frames.push_bytes(frame);
        frames.next(MESSAGE_BYTES_MAX).unwrap().unwrap()
    }

    /// Runs a handshake between a server and a client of `cluster` with `key`. Returns both ends and the first frame as it was
    /// sent.
    fn run_handshake(
        cluster: &str,
        key: u8,
        seed: u64,
    ) -> Result<(ChannelCipher, ChannelCipher, Vec<u8>), ChannelError> {
        let mut random = SeededRandom::new(seed);
        let (client_handshake, first) =
            ClientHandshake::initiate(cluster, &ClusterKey::new([key; 32]), &mut random)?;
        let (name, server, second) = accept(&body(&first), &keys(), &mut random)?;

        assert_eq!(name, cluster);
        Ok((client_handshake.finish(&body(&second))?, server, first))
    }

    fn open_frame(end: &mut ChannelCipher, frame: &[u8]) -> Result<Option<Vec<u8>>, ChannelError> {
        let mut frames = FrameBuffer::default();
        frames.push_bytes(frame);
        end.open(&mut frames)
    }

    #[test]
    fn messages_pass_in_both_directions_once_and_in_order() {
        let (mut client, mut server, _) = run_handshake("two", 2, 1).unwrap();
        let a = client.seal(b"ask").unwrap();
        let b = client.seal(b"again").unwrap();
        assert_eq!(open_frame(&mut server, &a), Ok(Some(b"ask".to_vec())));
        assert_eq!(
            open_frame(&mut server, &a),
            Err(ChannelError::AuthenticationFailed),
            "a replayed frame is rejected"
        );
        assert_eq!(open_frame(&mut server, &b), Ok(Some(b"again".to_vec())));

        let reply = server.seal(b"answer").unwrap();
        assert_eq!(open_frame(&mut client, &reply), Ok(Some(b"answer".to_vec())));
        assert!(client.seal(&[0; MESSAGE_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn unknown_cluster_or_wrong_key_is_reported_to_the_client() {
        assert_eq!(run_handshake("one", 2, 1).unwrap_err(), ChannelError::WrongKey("one".into()));
        assert_eq!(run_handshake("three", 2, 1).unwrap_err(), ChannelError::UnknownCluster("three".into()));

        let client_error = |error: ChannelError| {
            let (client_handshake, _) =
                ClientHandshake::initiate("one", &ClusterKey::new([1; 32]), &mut SeededRandom::new(3))
                    .unwrap();
            client_handshake.finish(&body(&error.refusal_frame().unwrap())).unwrap_err()
        };

        assert_eq!(client_error(ChannelError::WrongKey("one".into())), ChannelError::WrongKey("one".into()));
        assert_eq!(client_error(ChannelError::UnknownProtocol), ChannelError::UnknownProtocol);
        assert_eq!(ChannelError::AuthenticationFailed.refusal_frame(), None);
    }

    #[test]
    fn replayed_connection_cannot_make_requests() {
        let (mut client, _, first) = run_handshake("one", 1, 1).unwrap();
        let request = client.seal(b"fence").unwrap();
        let (_, mut server, _) = accept(&body(&first), &keys(), &mut SeededRandom::new(2)).unwrap();
        assert_eq!(open_frame(&mut server, &request), Err(ChannelError::AuthenticationFailed));
    }

    #[test]
    fn frames_are_reassembled_and_limited_in_size() {
        let mut frames = FrameBuffer::default();
        for byte in [frame(b"ab"), frame(b""), frame(b"c")].concat() {
            frames.push_bytes(&[byte]);
        }

        let mut next = || frames.next(2).unwrap();
        assert_eq!(
            (next(), next(), next(), next()),
            (Some(b"ab".into()), Some(vec![]), Some(b"c".into()), None)
        );

        frames.push_bytes(&[0, 3]);
        assert_eq!(frames.next(2), Err(ChannelError::TooLong(3, 2)));
    }

    #[test]
    fn random_first_frames_are_rejected() {
        let mut random = SeededRandom::new(9);
        for length in 0..FIRST_FRAME_BYTES_MAX {
            let mut bytes = vec![0; length];
            random.fill(&mut bytes);
            assert!(accept(&bytes, &keys(), &mut random).is_err());

            bytes.splice(.., [MAGIC.as_slice(), b"one", &[7; NOISE_MESSAGE_BYTES]].concat());
            assert!(accept(&bytes, &keys(), &mut random).is_err());
        }
    }
}
