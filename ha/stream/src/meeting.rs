//! The handshake. Each of its messages begins with 8 bytes that have the same form in all versions: `PLNS`, version, kind, and how much
//! follows. A DRBD's first packet has as many, so that either end knows after these what the other one speaks.

use base::{Entropy, Life, NodeId};
use ha_link::ClusterKey;
use snow::HandshakeState;

use crate::card::{Card, REASON_BYTES_MAX, Words, readable};
use crate::fault::Fault;
use crate::keys::{CODE, Cipher, Keys};
use crate::records::{self, Opener, REFUSAL, Sealer, record_bytes};

const MAGIC: [u8; 4] = *b"PLNS";
/// What is spoken here.
pub(crate) const VERSION: u8 = 1;
const HEAD: usize = 8;
/// Bytes that follow a head at most.
const BODY_BYTES_MAX: usize = 2048;
/// How packets of DRBD begin, by its versions.
const DRBD: [&[u8]; 3] = [&[0x83, 0x74, 0x02, 0x67], &[0x83, 0x5a], &[0x86, 0x20, 0xec, 0x20]];

const CALL: u8 = 1;
const ANSWER: u8 = 2;
/// Without any proof: a code that says why there will be no answer.
const REFUSED: u8 = 3;
const OTHER_KEY: u8 = 1;
const OTHER_VERSION: u8 = 2;
const NOT_IN_THE_CLEAR: u8 = 3;

/// Whether a connection that begins so is of somebody who encrypts: what a node says that does not.
pub fn is_sealed(first: &[u8]) -> bool {
    first.starts_with(&MAGIC)
}

/// What this end brings, and whom it wants to meet.
#[derive(Clone, Debug)]
pub struct Terms {
    /// The cluster's key.
    pub key: ClusterKey,
    /// This node.
    pub own: Card,
    /// The one that is meant, and its name.
    pub peer: (NodeId, String),
    /// The peer's last life that is over, as far as this node knows: it is refused, and so are all before.
    pub ended: Option<Life>,
    /// What records may be sealed with, the best first.
    pub ciphers: Vec<Cipher>,
}

impl Terms {
    fn name(&self) -> String {
        self.peer.1.clone()
    }

    fn say(&self, ciphers: Vec<Cipher>, refusal: Option<&Fault>) -> Vec<u8> {
        Words { card: self.own.clone(), ciphers, refusal: refusal.map(ToString::to_string) }.encode()
    }

    /// Whether that is the node which is meant, in a life that may still act.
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
            // Who is in no cluster has no life that could be over.
            Some(ended) if life.incarnation.0 > 0 && life.is_within(ended) => {
                Err(Fault::Over { name: self.name(), life: life.clone().into(), ended: ended.clone().into() })
            }
            _ => Ok(()),
        }
    }
}

/// What follows from some bytes.
#[derive(Debug)]
pub enum Step {
    /// More of them.
    More,
    /// These go out, and then more.
    Send(Vec<u8>),
    /// The stream is there.
    Met(Box<Met>),
    /// It will not be. These bytes go out before the connection is closed.
    Failed(Fault, Vec<u8>),
}

/// A stream, and who is at its other end.
#[derive(Debug)]
pub struct Met {
    /// What it says of itself.
    pub peer: Card,
    /// What both use.
    pub cipher: Cipher,
    /// For what is sent.
    pub sealer: Sealer,
    /// For what comes. It may have some already.
    pub opener: Opener,
}

enum Stage {
    /// The other end's answer is awaited.
    Called(Box<HandshakeState>),
    /// The other end calls.
    Listening,
    /// It called, and has to show that it is there now.
    Unproven(Box<Met>),
    Over,
}

/// See the module.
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
    // No body is longer than its limit.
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

/// The ends of a stream whose handshake is complete.
fn met(mut noise: HandshakeState, peer: Card, cipher: Cipher, called: bool) -> Met {
    let (caller, answerer) = noise.dangerously_get_raw_split();
    let (own, theirs) = if called { (caller, answerer) } else { (answerer, caller) };
    let (sealer, opener) = (Sealer::new(Keys::new(cipher, &own)), Opener::new(Keys::new(cipher, &theirs)));
    Met { peer, cipher, sealer, opener }
}

impl Meeting {
    /// This end connected: what it sends first. None only where `entropy` has nothing to give.
    pub fn call(terms: &Terms, entropy: &mut dyn Entropy) -> Option<(Meeting, Vec<u8>)> {
        let mut noise = noise(terms, entropy, true)?;
        let body = write(&mut noise, &terms.say(terms.ciphers.clone(), None))?;
        let stage = Stage::Called(Box::new(noise));
        Some((Meeting { stage, bytes: Vec::new(), wanted: HEAD }, message(CALL, &body)))
    }

    /// The other end connected.
    pub fn listen() -> Meeting {
        Meeting { stage: Stage::Listening, bytes: Vec::new(), wanted: HEAD }
    }

    /// How many bytes are wanted now: what follows them is for others.
    pub fn room(&self) -> usize {
        self.wanted.saturating_sub(self.bytes.len())
    }

    /// Bytes came, no more than [`Meeting::room`].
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

    /// The caller's first record.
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

/// The answer to a call came.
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

/// Somebody calls: what follows for this end, and the answer.
fn called(terms: &Terms, entropy: &mut dyn Entropy, body: &[u8]) -> Result<Called, Fault> {
    let malformed = || Fault::Malformed(terms.name());
    let mut noise = noise(terms, entropy, false).ok_or_else(malformed)?;
    // This shows the key, before any work with ephemeral keys.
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

/// Somebody with the key calls, and says whatever it likes.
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
