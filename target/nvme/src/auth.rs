//! The controller's side of DH-HMAC-CHAP (NVMe Base 2.0, 8.13.5), one-way and with the NULL group.
//!
//! ```text
//!   Negotiate ─▶ Challenge ─▶ Reply ─▶ Success1, or Failure1
//! ```
//!
//! A Diffie-Hellman exchange would hinder the guessing of a weak secret, and yield a key for TLS. Secrets have at least 256 bits.

use base::Entropy;
use nvme::{Hash, Key};
use subtle::ConstantTimeEq;

use crate::controller::ControllerIdentity;
use crate::entry::{Page, le16};

const COMMON: u8 = 0;
const DH_HMAC_CHAP: u8 = 1;
const NULL_GROUP: u8 = 0;
const DESCRIPTOR_BYTES: usize = 64;
/// A descriptor has space for this many hash functions, and then for as many groups.
const IDS_MAX: usize = 30;

/// Why an authentication has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    #[error("its secret is wrong")]
    WrongSecret,
    #[error(
        "it requires a secret of the controller, which is not supported; connect without --dhchap-ctrl-secret"
    )]
    Mutual,
    #[error("it does not offer DH-HMAC-CHAP")]
    Protocol,
    #[error("it requires TLS, which is not supported")]
    SecureChannel,
    #[error("it offers neither SHA-256, SHA-384 nor SHA-512")]
    Hash,
    #[error("it does not offer the NULL group for Diffie-Hellman, which is the only supported one")]
    Group,
    #[error("its message is malformed")]
    Payload,
    #[error("its message is out of sequence")]
    Sequence,
}

impl Failure {
    fn explanation(self) -> u8 {
        match self {
            Failure::WrongSecret | Failure::Mutual => 1,
            Failure::Protocol => 2,
            Failure::SecureChannel => 3,
            Failure::Hash => 4,
            Failure::Group => 5,
            Failure::Payload => 6,
            Failure::Sequence => 7,
        }
    }
}

#[derive(Clone)]
struct Challenge {
    hash: Hash,
    sequence: u32,
    value: Vec<u8>,
}

#[derive(Default)]
enum Stage {
    #[default]
    Idle,
    /// The host has not fetched the challenge yet.
    Negotiated(Challenge),
    Challenged(Challenge),
    /// The host has not fetched the verdict yet.
    Decided(Result<(Hash, Key), Failure>),
}

/// One queue's transactions.
#[derive(Default)]
pub(crate) struct Authentication {
    transaction: u16,
    stage: Stage,
}

/// A message for the host.
pub(crate) struct Message {
    pub bytes: Vec<u8>,
    /// Set if it ends the transaction: the secret that the host has proved.
    pub verdict: Option<Result<Key, Failure>>,
}

/// Chooses the host's first usable hash function.
fn negotiate(message: &[u8]) -> Result<Hash, Failure> {
    let [_, _, _, _, _, _, channel, count, ref descriptors @ ..] = *message else {
        return Err(Failure::Payload);
    };
    if channel != 0 {
        return Err(Failure::SecureChannel);
    }

    let mut descriptors = descriptors.chunks_exact(DESCRIPTOR_BYTES).take(count.into());
    let offer = descriptors.find(|offer| offer[0] == DH_HMAC_CHAP).ok_or(Failure::Protocol)?;
    let ids = |at: usize, count: u8| &offer[at..at + usize::from(count).min(IDS_MAX)];

    let hash = ids(4, offer[2]).iter().copied().find_map(Hash::from_id).ok_or(Failure::Hash)?;
    if ids(4 + IDS_MAX, offer[3]).contains(&NULL_GROUP) { Ok(hash) } else { Err(Failure::Group) }
}

impl Authentication {
    /// Handles the data of Authentication Send.
    pub fn accept(
        &mut self,
        message: &[u8],
        who: &ControllerIdentity,
        secrets: &[Key],
        entropy: &mut dyn Entropy,
    ) {
        self.stage = match (message, std::mem::take(&mut self.stage)) {
            ([COMMON, 0x00, ..], _) => {
                self.transaction = le16(message, 4);
                negotiate(message).map_or_else(
                    |failure| Stage::Decided(Err(failure)),
                    |hash| {
                        let mut value = vec![0; hash.bytes()];
                        entropy.fill(&mut value);
                        Stage::Negotiated(Challenge {
                            hash,
                            sequence: (entropy.next_u64() as u32).max(1),
                            value,
                        })
                    },
                )
            }
            ([DH_HMAC_CHAP, 0x02, ..], Stage::Challenged(challenge)) => Stage::Decided(
                self.verify(message, &challenge, who, secrets).map(|key| (challenge.hash, key)),
            ),
            // Success2 and Failure2 need no answer.
            ([DH_HMAC_CHAP, 0x04, ..], Stage::Idle) | ([COMMON, 0xf0, ..], _) => Stage::Idle,
            _ => Stage::Decided(Err(Failure::Sequence)),
        };
    }

    fn verify(
        &self,
        reply: &[u8],
        Challenge { hash, sequence, value }: &Challenge,
        who: &ControllerIdentity,
        secrets: &[Key],
    ) -> Result<Key, Failure> {
        let response = reply.get(16..16 + hash.bytes()).ok_or(Failure::Payload)?;
        if (le16(reply, 4), usize::from(reply[6]), le16(reply, 10)) != (self.transaction, hash.bytes(), 0) {
            return Err(Failure::Payload);
        }

        let signed: [&[u8]; 7] = [
            value,
            &sequence.to_le_bytes(),
            &self.transaction.to_le_bytes(),
            b"\0HostHost",
            who.host.as_bytes(),
            b"\0",
            who.subsystem.as_bytes(),
        ];
        let is_proved =
            |secret: &&Key| bool::from(hash.hmac(&secret.for_host(&who.host), &signed).ct_eq(response));
        let secret = secrets.iter().find(is_proved).ok_or(Failure::WrongSecret)?;

        if reply[8] == 0 { Ok(secret.clone()) } else { Err(Failure::Mutual) }
    }

    /// The data for Authentication Receive.
    pub fn next_message(&mut self) -> Message {
        let mut page = Page::new(16);
        page.set(4, self.transaction.to_le_bytes());

        let decision = match std::mem::take(&mut self.stage) {
            Stage::Negotiated(challenge) => {
                let Challenge { hash, sequence, ref value } = challenge;
                page.set(0, [DH_HMAC_CHAP, 0x01])
                    .set(6, [hash.bytes() as u8, 0, hash as u8, NULL_GROUP])
                    .set(12, sequence.to_le_bytes());

                let bytes = [&page.0[..], value].concat();
                self.stage = Stage::Challenged(challenge);
                return Message { bytes, verdict: None };
            }
            Stage::Decided(decision) => decision,
            Stage::Idle | Stage::Challenged(_) => Err(Failure::Sequence),
        };

        match &decision {
            Ok((hash, _)) => page.set(0, [DH_HMAC_CHAP, 0x03]).set(6, [hash.bytes() as u8]),
            Err(failure) => page.set(0, [COMMON, 0xf1]).set(6, [1, failure.explanation()]),
        };
        Message { bytes: page.0, verdict: Some(decision.map(|(_, secret)| secret)) }
    }
}
