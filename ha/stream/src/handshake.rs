//! The handshake. Each message starts with an 8-byte header that is the same in all versions: `PLNS`, the version, the kind and the
//! body length. DRBD's first packet also has at least 8 bytes, so 8 bytes are enough to identify the peer's protocol.

use base::{Entropy, NodeId, NodeIncarnation};
use ha_cluster::link::ClusterKey;
use snow::HandshakeState;

use crate::VERSION;
use crate::error::SecureStreamError;
use crate::identity::{HandshakePayload, NodeIdentity, REASON_BYTES_MAX, sanitize_text};
use crate::keys::{AUTH_TAG_BYTES, Cipher, DirectionKeys};
use crate::records::{self, Opener, REFUSAL, Sealer, record_bytes};

const MAGIC: [u8; 4] = *b"PLNS";
const HEADER_BYTES: usize = 8;
/// The maximum size of a message body.
const BODY_BYTES_MAX: usize = 2048;
/// The magic numbers that start DRBD packets in its different versions.
const DRBD_MAGICS: [&[u8]; 3] = [&[0x83, 0x74, 0x02, 0x67], &[0x83, 0x5a], &[0x86, 0x20, 0xec, 0x20]];

const KIND_INITIATION: u8 = 1;
const KIND_RESPONSE: u8 = 2;
/// An unauthenticated message with a code that says why the handshake was refused.
const KIND_REFUSED: u8 = 3;
const REFUSED_WRONG_KEY: u8 = 1;
const REFUSED_VERSION: u8 = 2;
const REFUSED_PLAINTEXT: u8 = 3;

/// Whether a connection that starts with these bytes is encrypted. A node that does not encrypt uses this to report the mismatch.
pub fn is_encrypted(first: &[u8]) -> bool {
    first.starts_with(&MAGIC)
}

/// This end's handshake parameters, and the peer that it expects.
#[derive(Clone, Debug)]
pub struct HandshakeParams {
    /// The cluster's key.
    pub key: ClusterKey,
    /// This node's identity.
    pub local: NodeIdentity,
    /// The expected peer's ID and name.
    pub peer: (NodeId, String),
    /// The peer's last incarnation that this node knows to have ended. That incarnation and all earlier ones are refused.
    pub ended: Option<NodeIncarnation>,
    /// The acceptable ciphers, in order of preference.
    pub ciphers: Vec<Cipher>,
}

impl HandshakeParams {
    fn peer_name(&self) -> String {
        self.peer.1.clone()
    }

    fn encode_payload(&self, ciphers: Vec<Cipher>, refusal: Option<&SecureStreamError>) -> Vec<u8> {
        HandshakePayload {
            node_identity: self.local.clone(),
            ciphers,
            refusal: refusal.map(ToString::to_string),
        }
        .encode()
    }

    /// Checks that the peer is the expected node, and that its incarnation is not known to have ended.
    fn check(&self, remote: &HandshakePayload) -> Result<(), SecureStreamError> {
        if let Some(reason) = &remote.refusal {
            return Err(SecureStreamError::Refused(self.peer_name(), reason.clone()));
        }

        let claimed = &remote.node_identity.incarnation;
        if (&claimed.cluster, claimed.node) != (&self.local.incarnation.cluster, self.peer.0) {
            let expected = format!("{} ({}/{})", self.peer.1, self.local.incarnation.cluster, self.peer.0);
            return Err(SecureStreamError::OtherNode { found: remote.node_identity.to_string(), expected });
        }

        match &self.ended {
            // A node that is in no cluster has no incarnation that could have ended.
            Some(ended) if claimed.incarnation.0 > 0 && claimed.is_covered_by(ended) => {
                Err(SecureStreamError::IncarnationEnded {
                    name: self.peer_name(),
                    incarnation: claimed.clone().into(),
                    ended: ended.clone().into(),
                })
            }
            _ => Ok(()),
        }
    }
}

/// The result of feeding bytes to a handshake.
#[derive(Debug)]
pub enum HandshakeStep {
    /// More input is needed.
    NeedInput,
    /// Send these bytes, then supply more input.
    Send(Vec<u8>),
    /// The stream is established.
    Established(Box<EstablishedStream>),
    /// The handshake has failed. Send these bytes before closing the connection.
    Failed(SecureStreamError, Vec<u8>),
}

/// An established stream, and the peer's identity.
#[derive(Debug)]
pub struct EstablishedStream {
    /// The identity that the peer presented.
    pub peer: NodeIdentity,
    /// The negotiated cipher.
    pub cipher: Cipher,
    /// Encrypts outgoing data.
    pub sealer: Sealer,
    /// Decrypts incoming data. It may already hold received data.
    pub opener: Opener,
}

enum HandshakeStage {
    /// Waiting for the peer's response.
    AwaitingResponse(Box<HandshakeState>),
    /// Waiting for the peer's initiation.
    Listening,
    /// The peer has sent an initiation, and must prove that it was not a replay.
    Unproven(Box<EstablishedStream>),
    Finished,
}

/// The state machine for one end of the handshake.
pub struct StreamHandshake {
    stage: HandshakeStage,
    bytes: Vec<u8>,
    expected_len: usize,
}

impl std::fmt::Debug for StreamHandshake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StreamHandshake({} of {} bytes)", self.bytes.len(), self.expected_len)
    }
}

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    // A body has at most `BODY_BYTES_MAX` bytes, so its length always fits.
    let len = u16::try_from(body.len()).unwrap_or(u16::MAX);
    [&MAGIC[..], &[VERSION, kind], &len.to_be_bytes(), body].concat()
}

fn noise(key: &ClusterKey, entropy: &mut dyn Entropy, is_initiator: bool) -> Option<HandshakeState> {
    ha_cluster::link::handshake(key, entropy, &[&MAGIC[..], &[VERSION]].concat(), is_initiator)
}

fn write(noise: &mut HandshakeState, payload: &[u8]) -> Option<Vec<u8>> {
    let mut out = vec![0; BODY_BYTES_MAX];
    let len = noise.write_message(payload, &mut out).ok()?;
    out.truncate(len);
    Some(out)
}

fn read(noise: &mut HandshakeState, body: &[u8]) -> Option<Vec<u8>> {
    let mut out = vec![0; BODY_BYTES_MAX];
    let len = noise.read_message(body, &mut out).ok()?;
    out.truncate(len);
    Some(out)
}

/// Builds both directions of a stream from a completed handshake.
fn establish(
    mut noise: HandshakeState,
    peer: NodeIdentity,
    cipher: Cipher,
    is_initiator: bool,
) -> EstablishedStream {
    let (initiator_key, responder_key) = noise.dangerously_get_raw_split();
    let (send_key, receive_key) =
        if is_initiator { (initiator_key, responder_key) } else { (responder_key, initiator_key) };
    let sealer = Sealer::new(DirectionKeys::new(cipher, &send_key));
    let opener = Opener::new(DirectionKeys::new(cipher, &receive_key));

    EstablishedStream { peer, cipher, sealer, opener }
}

impl StreamHandshake {
    /// Starts a handshake as the initiator, and returns the first message to send. Returns `None` only if the Noise handshake
    /// cannot be set up.
    pub fn initiate(
        params: &HandshakeParams,
        entropy: &mut dyn Entropy,
    ) -> Option<(StreamHandshake, Vec<u8>)> {
        let mut noise = noise(&params.key, entropy, true)?;
        let body = write(&mut noise, &params.encode_payload(params.ciphers.clone(), None))?;
        let stage = HandshakeStage::AwaitingResponse(Box::new(noise));
        Some((
            StreamHandshake { stage, bytes: Vec::new(), expected_len: HEADER_BYTES },
            message(KIND_INITIATION, &body),
        ))
    }

    /// Starts a handshake as the responder.
    pub fn listen() -> StreamHandshake {
        StreamHandshake { stage: HandshakeStage::Listening, bytes: Vec::new(), expected_len: HEADER_BYTES }
    }

    /// Returns the number of bytes to supply next. Bytes beyond that number might not be part of the handshake.
    pub fn bytes_needed(&self) -> usize {
        self.expected_len.saturating_sub(self.bytes.len())
    }

    /// Supplies received bytes, at most [`StreamHandshake::bytes_needed`].
    pub fn received(
        &mut self,
        params: &HandshakeParams,
        entropy: &mut dyn Entropy,
        bytes: &[u8],
    ) -> HandshakeStep {
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() < self.expected_len {
            return HandshakeStep::NeedInput;
        }

        let step = self.advance(params, entropy);
        if let Ok(HandshakeStep::Send(_)) = &step {
            self.bytes.clear();
        } else if !matches!(step, Ok(HandshakeStep::NeedInput)) {
            self.stage = HandshakeStage::Finished;
            self.expected_len = 0;
        }

        step.unwrap_or_else(|error| HandshakeStep::Failed(error, Vec::new()))
    }

    fn advance(
        &mut self,
        params: &HandshakeParams,
        entropy: &mut dyn Entropy,
    ) -> Result<HandshakeStep, SecureStreamError> {
        if matches!(self.stage, HandshakeStage::Unproven(_)) {
            return self.verify_initiator(params);
        }

        let malformed = || SecureStreamError::Malformed(params.peer_name());
        let (head, body) = self.bytes.split_first_chunk::<HEADER_BYTES>().ok_or_else(malformed)?;
        let &[m0, m1, m2, m3, version, kind, l0, l1] = head;

        if !is_encrypted(head) {
            let refused = message(KIND_REFUSED, &[REFUSED_PLAINTEXT]);
            let plain = DRBD_MAGICS.iter().any(|magic| head.starts_with(magic));
            return Ok(if plain {
                HandshakeStep::Failed(SecureStreamError::PeerUnencrypted(params.peer_name()), refused)
            } else {
                HandshakeStep::Failed(SecureStreamError::UnknownProtocol([m0, m1, m2, m3]), Vec::new())
            });
        }

        let len = usize::from(u16::from_be_bytes([l0, l1]));
        if len > BODY_BYTES_MAX {
            return Err(malformed());
        }

        if body.len() < len {
            self.expected_len = HEADER_BYTES + len;
            return Ok(HandshakeStep::NeedInput);
        }

        match (std::mem::replace(&mut self.stage, HandshakeStage::Finished), kind) {
            (_, KIND_REFUSED) => Err(match body.first() {
                Some(&REFUSED_WRONG_KEY) => SecureStreamError::KeyMismatch(params.peer_name()),
                Some(&REFUSED_VERSION) => SecureStreamError::Version(params.peer_name(), version),
                _ => malformed(),
            }),
            _ if version != VERSION => {
                let error = SecureStreamError::Version(params.peer_name(), version);
                Ok(HandshakeStep::Failed(error, message(KIND_REFUSED, &[REFUSED_VERSION])))
            }
            (HandshakeStage::AwaitingResponse(noise), KIND_RESPONSE) => handle_response(params, *noise, body),
            (HandshakeStage::Listening, KIND_INITIATION) => {
                let (stream, response) = match handle_initiation(params, entropy, body)? {
                    Ok(stream) => stream,
                    Err(step) => return Ok(step),
                };

                self.stage = HandshakeStage::Unproven(Box::new(stream));
                self.expected_len = records::HEADER_BYTES;
                Ok(HandshakeStep::Send(response))
            }
            _ => Err(malformed()),
        }
    }

    /// Verifies the initiator's first record.
    fn verify_initiator(&mut self, params: &HandshakeParams) -> Result<HandshakeStep, SecureStreamError> {
        let head = self.bytes.first_chunk().ok_or(SecureStreamError::Changed)?;
        let record_len = records::HEADER_BYTES + record_bytes(*head)? + AUTH_TAG_BYTES;
        if self.bytes.len() < record_len {
            self.expected_len = record_len;
            return Ok(HandshakeStep::NeedInput);
        }

        let HandshakeStage::Unproven(mut stream) =
            std::mem::replace(&mut self.stage, HandshakeStage::Finished)
        else {
            return Err(SecureStreamError::Changed);
        };

        stream.opener.push_bytes(&self.bytes);
        match stream.opener.verify_first_record()? {
            Some(reason) => {
                Err(SecureStreamError::Refused(params.peer_name(), sanitize_text(&reason, REASON_BYTES_MAX)))
            }
            None => Ok(HandshakeStep::Established(stream)),
        }
    }
}

/// Processes the response to this end's initiation.
fn handle_response(
    params: &HandshakeParams,
    mut noise: HandshakeState,
    body: &[u8],
) -> Result<HandshakeStep, SecureStreamError> {
    let malformed = || SecureStreamError::Malformed(params.peer_name());
    let payload = read(&mut noise, body).ok_or_else(|| SecureStreamError::KeyMismatch(params.peer_name()))?;
    let payload = HandshakePayload::decode(&payload).ok_or_else(malformed)?;
    if payload.refusal.is_some() {
        return params.check(&payload).map(|()| HandshakeStep::NeedInput);
    }

    let chosen = payload.ciphers.first().copied().filter(|cipher| params.ciphers.contains(cipher));
    let mut stream = establish(noise, payload.node_identity.clone(), chosen.ok_or_else(malformed)?, true);

    match params.check(&payload) {
        Ok(()) => Ok(HandshakeStep::Established(Box::new(stream))),
        Err(error) => {
            let refusal = stream.sealer.record(REFUSAL, error.to_string().as_bytes()).unwrap_or_default();
            Ok(HandshakeStep::Failed(error, refusal))
        }
    }
}

type AcceptResult = Result<(EstablishedStream, Vec<u8>), HandshakeStep>;

/// Processes a peer's initiation, and returns this end's stream and the response.
fn handle_initiation(
    params: &HandshakeParams,
    entropy: &mut dyn Entropy,
    body: &[u8],
) -> Result<AcceptResult, SecureStreamError> {
    let malformed = || SecureStreamError::Malformed(params.peer_name());

    // This verifies the key before any work with ephemeral keys.
    let verified = params.key.accepted().find_map(|key| {
        let mut noise = noise(&key, entropy, false)?;
        Some((read(&mut noise, body)?, noise))
    });
    let Some((payload, mut noise)) = verified else {
        let refused = message(KIND_REFUSED, &[REFUSED_WRONG_KEY]);
        return Ok(Err(HandshakeStep::Failed(SecureStreamError::KeyMismatch(params.peer_name()), refused)));
    };

    let payload = HandshakePayload::decode(&payload).ok_or_else(malformed)?;
    let cipher = payload.ciphers.iter().copied().find(|cipher| params.ciphers.contains(cipher));
    let cipher = params
        .check(&payload)
        .and_then(|()| cipher.ok_or_else(|| SecureStreamError::Cipher(params.peer_name())));
    let own_payload = params.encode_payload(cipher.iter().copied().collect(), cipher.as_ref().err());
    let response = message(KIND_RESPONSE, &write(&mut noise, &own_payload).ok_or_else(malformed)?);

    Ok(match cipher {
        Ok(cipher) => Ok((establish(noise, payload.node_identity, cipher, false), response)),
        Err(error) => Err(HandshakeStep::Failed(error, response)),
    })
}

/// Simulates an initiator that has the key and sends an arbitrary payload.
#[cfg(feature = "fuzzing")]
pub(crate) fn fuzz_handshake_payload(
    responder: &HandshakeParams,
    initiator: &HandshakeParams,
    entropy: &mut dyn Entropy,
    payload: &[u8],
) {
    let payload = &payload[..payload.len().min(BODY_BYTES_MAX / 2)];
    let Some(body) = noise(&initiator.key, entropy, true).and_then(|mut noise| write(&mut noise, payload))
    else {
        return;
    };

    let mut handshake = StreamHandshake::listen();
    let initiation = message(KIND_INITIATION, &body);
    let (head, body) = initiation.split_at(HEADER_BYTES);
    assert!(matches!(handshake.received(responder, entropy, head), HandshakeStep::NeedInput));

    match handshake.received(responder, entropy, body) {
        HandshakeStep::Send(_) => {
            assert!(
                HandshakePayload::decode(payload).is_some_and(|payload| responder.check(&payload).is_ok())
            );
        }
        HandshakeStep::Failed(error, _) => assert!(!error.to_string().is_empty()),
        step => panic!("{step:?}"),
    }
}
