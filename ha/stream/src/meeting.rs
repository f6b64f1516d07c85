//! The handshake. Each message starts with an 8-byte header that is the same in all versions: `PLNS`, the version, the kind and
//! the body length. DRBD's first packet is at least as long, so after 8 bytes each end knows which protocol the other speaks.

use base::{Entropy, Life, NodeId};
use ha_link::ClusterKey;
use snow::HandshakeState;

use crate::card::{Card, REASON_BYTES_MAX, Words, readable};
use crate::fault::Fault;
use crate::keys::{CODE, Cipher, Keys};
use crate::records::{self, Opener, REFUSAL, Sealer, record_bytes};

const MAGIC: [u8; 4] = *b"PLNS";
/// The protocol version of this implementation.
pub(crate) const VERSION: u8 = 1;
const HEAD: usize = 8;
/// The maximum size of a message body.
const BODY_BYTES_MAX: usize = 2048;
/// The magic numbers that start DRBD packets in its different versions.
const DRBD: [&[u8]; 3] = [&[0x83, 0x74, 0x02, 0x67], &[0x83, 0x5a], &[0x86, 0x20, 0xec, 0x20]];

const CALL: u8 = 1;
const ANSWER: u8 = 2;
/// An unauthenticated message with a code that says why there will be no answer.
const REFUSED: u8 = 3;
const OTHER_KEY: u8 = 1;
const OTHER_VERSION: u8 = 2;
const NOT_IN_THE_CLEAR: u8 = 3;

/// Whether a connection that starts with these bytes is encrypted. A node that does not encrypt uses this to report the mismatch.
pub fn is_sealed(first: &[u8]) -> bool {
    first.starts_with(&MAGIC)
}

/// This end's handshake parameters, and the peer that it expects.
#[derive(Clone, Debug)]
pub struct Terms {
    /// The cluster's key.
    pub key: ClusterKey,
    /// This node's identity.
    pub own: Card,
    /// The expected peer's ID and name.
    pub peer: (NodeId, String),
    /// The peer's last incarnation that this node knows to have ended. It and all earlier ones are refused.
    pub ended: Option<Life>,
    /// The acceptable ciphers, in order of preference.
    pub ciphers: Vec<Cipher>,
}

impl Terms {
    fn name(&self) -> String {
        self.peer.1.clone()
    }

    fn say(&self, ciphers: Vec<Cipher>, refusal: Option<&Fault>) -> Vec<u8> {
        Words { card: self.own.clone(), ciphers, refusal: refusal.map(ToString::to_string) }.encode()
    }

    /// Checks that the peer is the expected node, in an incarnation that may still act.
    fn check(&self, theirs: &Words) -> Result<(), Fault> {
        if let Some(why) = &theirs.refusal {
            return Err(Fault::Refused(self.name(), why.clone()));
        }
        let life = &theirs.card.life;
        if (&life.cluster, life.node) != (&self.own.life.cluster, self.peer.0) {
            let wanted = format!("{} ({}/{})", self.peer.1, self.own.life.cluster, self.peer.0);
            return Err(Fault::OtherNode { found: theirs.card.to_string(), wanted });
        }
        match &self.ended {
            // A node that is in no cluster has no incarnation that could have ended.
            Some(ended) if life.incarnation.0 > 0 && life.is_within(ended) => {
                Err(Fault::Over { name: self.name(), life: life.clone().into(), ended: ended.clone().into() })
            }
            _ => Ok(()),
        }
    }
}

/// The result of feeding bytes to a handshake.
#[derive(Debug)]
pub enum Step {
    /// More input is needed.
    More,
    /// Send these bytes, then supply more input.
    Send(Vec<u8>),
    /// The stream is established.
    Met(Box<Met>),
    /// The handshake has failed. Send these bytes before closing the connection.
    Failed(Fault, Vec<u8>),
}

/// An established stream, and the peer's identity.
#[derive(Debug)]
pub struct Met {
    /// The identity that the peer presented.
    pub peer: Card,
    /// The negotiated cipher.
    pub cipher: Cipher,
    /// Encrypts outgoing data.
    pub sealer: Sealer,
    /// Decrypts incoming data. It may already hold some.
    pub opener: Opener,
}

enum Stage {
    /// Waiting for the peer's answer.
    Called(Box<HandshakeState>),
    /// Waiting for the peer's call.
    Listening,
    /// The peer has called, and must prove that the call was not a replay.
    Unproven(Box<Met>),
    Over,
}

/// The state machine for one end of the handshake.
pub struct Meeting {
    stage: Stage,
    bytes: Vec<u8>,
    wanted: usize,
}

impl std::fmt::Debug for Meeting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Meeting({} of {} bytes)", self.bytes.len(), self.wanted)
    }
}

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    // No body exceeds its limit.
    let len = u16::try_from(body.len()).unwrap_or(u16::MAX);
    [&MAGIC[..], &[VERSION, kind], &len.to_be_bytes(), body].concat()
}

fn noise(terms: &Terms, entropy: &mut dyn Entropy, begins: bool) -> Option<HandshakeState> {
    ha_link::handshake(&terms.key, entropy, &[&MAGIC[..], &[VERSION]].concat(), begins)
}

fn write(noise: &mut HandshakeState, words: &[u8]) -> Option<Vec<u8>> {
    let mut out = vec![0; BODY_BYTES_MAX];
    let len = noise.write_message(words, &mut out).ok()?;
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
fn met(mut noise: HandshakeState, peer: Card, cipher: Cipher, called: bool) -> Met {
    let (caller, answerer) = noise.dangerously_get_raw_split();
    let (own, theirs) = if called { (caller, answerer) } else { (answerer, caller) };
    let (sealer, opener) = (Sealer::new(Keys::new(cipher, &own)), Opener::new(Keys::new(cipher, &theirs)));
    Met { peer, cipher, sealer, opener }
}

impl Meeting {
    /// Starts a handshake as the initiator, and returns the first message to send. Returns `None` only if `entropy` has nothing
    /// to give.
    pub fn call(terms: &Terms, entropy: &mut dyn Entropy) -> Option<(Meeting, Vec<u8>)> {
        let mut noise = noise(terms, entropy, true)?;
        let body = write(&mut noise, &terms.say(terms.ciphers.clone(), None))?;
        let stage = Stage::Called(Box::new(noise));
        Some((Meeting { stage, bytes: Vec::new(), wanted: HEAD }, message(CALL, &body)))
    }

    /// Starts a handshake as the responder.
    pub fn listen() -> Meeting {
        Meeting { stage: Stage::Listening, bytes: Vec::new(), wanted: HEAD }
    }

    /// Returns the number of bytes to supply next. Any further bytes may not belong to the handshake.
    pub fn room(&self) -> usize {
        self.wanted.saturating_sub(self.bytes.len())
    }

    /// Supplies received bytes, at most [`Meeting::room`].
    pub fn received(&mut self, terms: &Terms, entropy: &mut dyn Entropy, bytes: &[u8]) -> Step {
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() < self.wanted {
            return Step::More;
        }
        let step = self.next(terms, entropy);
        if let Ok(Step::Send(_)) = &step {
            self.bytes.clear();
        } else if !matches!(step, Ok(Step::More)) {
            self.stage = Stage::Over;
            self.wanted = 0;
        }
        step.unwrap_or_else(|fault| Step::Failed(fault, Vec::new()))
    }

    fn next(&mut self, terms: &Terms, entropy: &mut dyn Entropy) -> Result<Step, Fault> {
        if matches!(self.stage, Stage::Unproven(_)) {
            return self.proof(terms);
        }
        let malformed = || Fault::Malformed(terms.name());
        let (head, body) = self.bytes.split_first_chunk::<HEAD>().ok_or_else(malformed)?;
        let &[m0, m1, m2, m3, version, kind, l0, l1] = head;
        if !is_sealed(head) {
            let refused = message(REFUSED, &[NOT_IN_THE_CLEAR]);
            let plain = DRBD.iter().any(|magic| head.starts_with(magic));
            return Ok(if plain {
                Step::Failed(Fault::Plain(terms.name()), refused)
            } else {
                Step::Failed(Fault::Foreign([m0, m1, m2, m3]), Vec::new())
            });
        }
        let len = usize::from(u16::from_be_bytes([l0, l1]));
        if len > BODY_BYTES_MAX {
            return Err(malformed());
        }
        if body.len() < len {
            self.wanted = HEAD + len;
            return Ok(Step::More);
        }
        match (std::mem::replace(&mut self.stage, Stage::Over), kind) {
            (_, REFUSED) => Err(match body.first() {
                Some(&OTHER_KEY) => Fault::OtherKey(terms.name()),
                Some(&OTHER_VERSION) => Fault::Version(terms.name(), version),
                _ => malformed(),
            }),
            _ if version != VERSION => {
                let fault = Fault::Version(terms.name(), version);
                Ok(Step::Failed(fault, message(REFUSED, &[OTHER_VERSION])))
            }
            (Stage::Called(noise), ANSWER) => answered(terms, *noise, body),
            (Stage::Listening, CALL) => {
                let (met, answer) = match called(terms, entropy, body)? {
                    Ok(met) => met,
                    Err(step) => return Ok(step),
                };
                self.stage = Stage::Unproven(Box::new(met));
                self.wanted = records::HEAD;
                Ok(Step::Send(answer))
            }
            _ => Err(malformed()),
        }
    }

    /// Verifies the initiator's first record.
    fn proof(&mut self, terms: &Terms) -> Result<Step, Fault> {
        let head = self.bytes.first_chunk().ok_or(Fault::Changed)?;
        let whole = records::HEAD + record_bytes(*head)? + CODE;
        if self.bytes.len() < whole {
            self.wanted = whole;
            return Ok(Step::More);
        }
        let Stage::Unproven(mut met) = std::mem::replace(&mut self.stage, Stage::Over) else {
            return Err(Fault::Changed);
        };
        met.opener.put(&self.bytes);
        match met.opener.prove()? {
            Some(why) => Err(Fault::Refused(terms.name(), readable(&why, REASON_BYTES_MAX))),
            None => Ok(Step::Met(met)),
        }
    }
}

/// Processes the answer to this end's call.
fn answered(terms: &Terms, mut noise: HandshakeState, body: &[u8]) -> Result<Step, Fault> {
    let malformed = || Fault::Malformed(terms.name());
    let words = read(&mut noise, body).ok_or_else(|| Fault::OtherKey(terms.name()))?;
    let words = Words::decode(&words).ok_or_else(malformed)?;
    if words.refusal.is_some() {
        return terms.check(&words).map(|()| Step::More);
    }
    let chosen = words.ciphers.first().copied().filter(|cipher| terms.ciphers.contains(cipher));
    let mut met = met(noise, words.card.clone(), chosen.ok_or_else(malformed)?, true);
    match terms.check(&words) {
        Ok(()) => Ok(Step::Met(Box::new(met))),
        Err(fault) => {
            let last = met.sealer.record(REFUSAL, fault.to_string().as_bytes()).unwrap_or_default();
            Ok(Step::Failed(fault, last))
        }
    }
}

type Called = Result<(Met, Vec<u8>), Step>;

/// Processes a peer's call, and returns this end's stream and the answer.
fn called(terms: &Terms, entropy: &mut dyn Entropy, body: &[u8]) -> Result<Called, Fault> {
    let malformed = || Fault::Malformed(terms.name());
    let mut noise = noise(terms, entropy, false).ok_or_else(malformed)?;
    // This verifies the key before any work with ephemeral keys.
    let Some(words) = read(&mut noise, body) else {
        let refused = message(REFUSED, &[OTHER_KEY]);
        return Ok(Err(Step::Failed(Fault::OtherKey(terms.name()), refused)));
    };
    let words = Words::decode(&words).ok_or_else(malformed)?;
    let cipher = words.ciphers.iter().copied().find(|cipher| terms.ciphers.contains(cipher));
    let cipher = terms.check(&words).and_then(|()| cipher.ok_or_else(|| Fault::Cipher(terms.name())));
    let said = terms.say(cipher.iter().copied().collect(), cipher.as_ref().err());
    let answer = message(ANSWER, &write(&mut noise, &said).ok_or_else(malformed)?);
    Ok(match cipher {
        Ok(cipher) => Ok((met(noise, words.card, cipher, false), answer)),
        Err(fault) => Err(Step::Failed(fault, answer)),
    })
}

/// Simulates an initiator that has the key and sends an arbitrary payload.
#[cfg(feature = "fuzzing")]
pub(crate) fn fuzz_words(called: &Terms, caller: &Terms, entropy: &mut dyn Entropy, words: &[u8]) {
    let words = &words[..words.len().min(BODY_BYTES_MAX / 2)];
    let Some(body) = noise(caller, entropy, true).and_then(|mut noise| write(&mut noise, words)) else {
        return;
    };
    let (mut meeting, call) = (Meeting::listen(), message(CALL, &body));
    let (head, body) = call.split_at(HEAD);
    assert!(matches!(meeting.received(called, entropy, head), Step::More));
    match meeting.received(called, entropy, body) {
        Step::Send(_) => assert!(Words::decode(words).is_some_and(|words| called.check(&words).is_ok())),
        Step::Failed(fault, _) => assert!(!fault.to_string().is_empty()),
        step => panic!("{step:?}"),
    }
}
