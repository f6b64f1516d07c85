//! The link's cryptography: the authentication code that proves the cluster key, the Noise handshake, and datagram encryption.
//!
//! The handshake is `NNpsk0` (The Noise Protocol Framework, revision 34, section 9). Both ends prove that they have the cluster
//! key, and the keys of a past association cannot be derived from that key. The prologue contains the cluster, the nodes and the
//! token. Noise normally takes randomness from the system. Here it gets bytes drawn from [`Entropy`] beforehand, so that
//! simulations are reproducible.

use std::time::Duration;

use base::{Entropy, Incarnation, NodeId};
use snow::params::{CipherChoice, DHChoice, HashChoice, NoiseParams};
use snow::resolvers::{CryptoResolver, DefaultResolver};
use snow::types::{Cipher, Dh, Hash, Random};
use snow::{Builder, HandshakeState, StatelessTransportState};
use subtle::ConstantTimeEq;

use crate::link::wire::{
    self, DATAGRAM_BYTES_MAX, HELLO_BYTES, NOISE_MESSAGE_BYTES, SEALED_HEADER_BYTES, TAG_BYTES,
};
use crate::link::{ClusterKey, Timers};

const PATTERN: &str = "Noise_NNpsk0_25519_ChaChaPoly_BLAKE2s";
const LABEL: &[u8] = b"plinth link 1";

/// The random bytes for one ephemeral key.
#[derive(Clone)]
struct EphemeralSeed(Option<[u8; 32]>);

impl Random for EphemeralSeed {
    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), snow::Error> {
        let seed = self.0.take().ok_or(snow::Error::Rng)?;
        out.copy_from_slice(seed.get(..out.len()).ok_or(snow::Error::Rng)?);
        Ok(())
    }
}

impl CryptoResolver for EphemeralSeed {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(self.clone()))
    }
    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        DefaultResolver.resolve_dh(choice)
    }
    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        DefaultResolver.resolve_hash(choice)
    }
    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        DefaultResolver.resolve_cipher(choice)
    }
}

/// Creates one end of a handshake in which both ends prove that they have `key`. `is_initiator` selects the initiator. Both ends
/// must use the same `prologue`. Returns `None` only if the Noise library rejects the parameters.
pub fn handshake(
    key: &ClusterKey,
    entropy: &mut dyn Entropy,
    prologue: &[u8],
    is_initiator: bool,
) -> Option<HandshakeState> {
    let mut seed = [0; 32];
    entropy.fill(&mut seed);

    let params: NoiseParams = PATTERN.parse().ok()?;
    let builder = Builder::with_resolver(params, Box::new(EphemeralSeed(Some(seed))));
    let builder = builder.prologue(prologue).and_then(|b| b.psk(0, &key.current)).ok()?;
    if is_initiator { builder.build_initiator() } else { builder.build_responder() }.ok()
}

/// The payload that each end sends in the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    /// The key index that datagrams to the sender must carry.
    pub index: u32,
    pub incarnation: Incarnation,
    /// The sender's configured timers, in whole milliseconds.
    pub timers: Timers,
}

impl Hello {
    fn bytes(self) -> [u8; HELLO_BYTES] {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX).to_le_bytes();
        let Timers { keepalive, warntime, deadtime } = self.timers;
        let mut b = [0; HELLO_BYTES];
        b[..4].copy_from_slice(&self.index.to_le_bytes());
        b[4..12].copy_from_slice(&self.incarnation.0.to_le_bytes());

        for (to, time) in b[12..].chunks_exact_mut(4).zip([keepalive, warntime, deadtime]) {
            to.copy_from_slice(&ms(time));
        }
        b
    }

    fn parse(b: &[u8; HELLO_BYTES]) -> Self {
        let number =
            |at: usize, len: usize| b[at..at + len].iter().rev().fold(0, |n, b| n << 8 | u64::from(*b));
        let ms = |at| Duration::from_millis(number(at, 4));
        Hello {
            index: u32::from_le_bytes([b[0], b[1], b[2], b[3]]),
            incarnation: Incarnation(number(4, 8)),
            timers: Timers { keepalive: ms(12), warntime: ms(16), deadtime: ms(20) },
        }
    }
}

/// The context that a handshake is bound to. It must be identical at both ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandshakeContext {
    /// The initiator.
    pub from: NodeId,
    /// The responder.
    pub to: NodeId,
    /// The association that is being created or rekeyed.
    pub association: u64,
    /// 0 for the first keys, and incremented for each rekey.
    pub generation: u64,
}

/// The cluster key and the key derived from it.
pub(crate) struct ClusterSecret {
    key: ClusterKey,
    cluster: String,
    /// One for each accepted key, starting with the current one.
    hmac_keys: Vec<[u8; 32]>,
    hash: Box<dyn Hash>,
}

impl std::fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterSecret(***)")
    }
}

impl ClusterSecret {
    pub fn new(key: ClusterKey, cluster: String) -> Self {
        let mut hash =
            DefaultResolver.resolve_hash(&HashChoice::Blake2s).expect("snow is built with BLAKE2s");
        let derive = |key: ClusterKey| {
            let mut hmac_key = [0; 32];
            hash.hmac(&key.current, &[LABEL, b" code ", cluster.as_bytes()].concat(), &mut hmac_key);
            hmac_key
        };

        let hmac_keys = key.accepted().map(derive).collect();
        ClusterSecret { key, cluster, hmac_keys, hash }
    }

    pub fn set_key(&mut self, key: ClusterKey) {
        *self = ClusterSecret::new(key, std::mem::take(&mut self.cluster));
    }

    fn auth_code_with(&mut self, key_index: usize, covered: &[u8]) -> [u8; TAG_BYTES] {
        let mut out = [0; 32];
        self.hash.hmac(&self.hmac_keys[key_index], covered, &mut out);
        std::array::from_fn(|i| out[i])
    }

    /// Computes the authentication code of a handshake datagram.
    pub fn auth_code(&mut self, covered: &[u8]) -> [u8; TAG_BYTES] {
        self.auth_code_with(0, covered)
    }

    /// Whether `code` proves that the sender of `covered` has an accepted key.
    pub fn verify_auth_code(&mut self, covered: &[u8], code: &[u8; TAG_BYTES]) -> bool {
        (0..self.hmac_keys.len()).any(|index| self.auth_code_with(index, covered).ct_eq(code).into())
    }

    fn build(
        &self,
        key: &ClusterKey,
        entropy: &mut dyn Entropy,
        context: HandshakeContext,
        is_initiator: bool,
    ) -> Option<HandshakeState> {
        let mut prologue = LABEL.to_vec();
        prologue.extend(context.from.0.to_le_bytes());
        prologue.extend(context.to.0.to_le_bytes());
        prologue.extend(context.association.to_le_bytes());
        prologue.extend(context.generation.to_le_bytes());
        prologue.extend(self.cluster.as_bytes());

        handshake(key, entropy, &prologue, is_initiator)
    }

    /// Builds the first handshake message.
    pub fn initiate(
        &self,
        entropy: &mut dyn Entropy,
        context: HandshakeContext,
        local_hello: Hello,
    ) -> Option<(PendingHandshake, [u8; NOISE_MESSAGE_BYTES])> {
        let mut noise = self.build(&self.key, entropy, context, true)?;
        let mut message = [0; NOISE_MESSAGE_BYTES];
        let n = noise.write_message(&local_hello.bytes(), &mut message).ok()?;
        (n == NOISE_MESSAGE_BYTES)
            .then_some((PendingHandshake { noise, local_index: local_hello.index }, message))
    }

    /// Processes the first handshake message and builds the second.
    pub fn accept(
        &self,
        entropy: &mut dyn Entropy,
        context: HandshakeContext,
        local_hello: Hello,
        first: &[u8; NOISE_MESSAGE_BYTES],
    ) -> Option<(SessionKeys, Hello, [u8; NOISE_MESSAGE_BYTES])> {
        let mut peer_hello = [0; HELLO_BYTES];
        let mut noise = self.key.accepted().find_map(|key| {
            let mut noise = self.build(&key, entropy, context, false)?;
            (noise.read_message(first, &mut peer_hello).ok()? == HELLO_BYTES).then_some(noise)
        })?;

        let peer_hello = Hello::parse(&peer_hello);
        let mut message = [0; NOISE_MESSAGE_BYTES];
        noise.write_message(&local_hello.bytes(), &mut message).ok().filter(|n| *n == NOISE_MESSAGE_BYTES)?;

        let noise = noise.into_stateless_transport_mode().ok()?;
        Some((
            SessionKeys { noise, local_index: local_hello.index, peer_index: peer_hello.index },
            peer_hello,
            message,
        ))
    }
}

/// A handshake that waits for its second message.
pub(crate) struct PendingHandshake {
    noise: HandshakeState,
    /// The key index that this end offered.
    pub local_index: u32,
}

impl std::fmt::Debug for PendingHandshake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PendingHandshake(***)")
    }
}

impl PendingHandshake {
    /// Completes the handshake with the second message.
    pub fn finish(mut self, second: &[u8; NOISE_MESSAGE_BYTES]) -> Option<(SessionKeys, Hello)> {
        let mut peer_hello = [0; HELLO_BYTES];
        self.noise.read_message(second, &mut peer_hello).ok().filter(|n| *n == HELLO_BYTES)?;

        let peer_hello = Hello::parse(&peer_hello);
        let noise = self.noise.into_stateless_transport_mode().ok()?;
        Some((SessionKeys { noise, local_index: self.local_index, peer_index: peer_hello.index }, peer_hello))
    }
}

/// The session keys for both directions.
pub(crate) struct SessionKeys {
    noise: StatelessTransportState,
    /// The key index that the peer's datagrams carry.
    pub local_index: u32,
    peer_index: u32,
}

impl std::fmt::Debug for SessionKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SessionKeys(***)")
    }
}

impl SessionKeys {
    /// Encrypts `body` into a datagram. `number` must never repeat for the same keys.
    pub fn seal(&self, number: u64, body: &[u8]) -> Option<Vec<u8>> {
        let head = wire::encrypted_header(self.peer_index, number);
        let mut datagram = vec![0; SEALED_HEADER_BYTES + body.len() + TAG_BYTES];
        datagram[..SEALED_HEADER_BYTES].copy_from_slice(&head);
        self.noise
            .write_message_with_additional_data(number, &head, body, &mut datagram[SEALED_HEADER_BYTES..])
            .ok()?;

        Some(datagram)
    }

    /// Decrypts a datagram and returns its body, if it is authentic.
    pub fn open<'a>(
        &self,
        number: u64,
        head: &[u8],
        ciphertext: &[u8],
        out: &'a mut [u8; DATAGRAM_BYTES_MAX],
    ) -> Option<&'a [u8]> {
        let n = self.noise.read_message_with_additional_data(number, head, ciphertext, out).ok()?;
        out.get(..n)
    }
}
