//! The encrypted identity that each end sends in the handshake, as tag-length-value fields. Unknown tags are skipped.

use base::NodeIncarnation;

use crate::VERSION;
use crate::keys::Cipher;

/// The node's incarnation, such as `mycluster/4/12/17`.
const TAG_INCARNATION: u8 = 1;
/// The node's name in cluster.conf.
const TAG_NAME: u8 = 2;
/// The initiator lists its supported ciphers in order of preference. The responder replies with the cipher that it chose.
const TAG_CIPHERS: u8 = 3;
/// The highest version that the sender supports. A later version uses it to detect a downgrade attack.
const TAG_HIGHEST_VERSION: u8 = 4;
/// The reason why the sender refuses the handshake.
const TAG_REFUSAL: u8 = 5;
/// The maximum length of a node's name.
const NAME_BYTES_MAX: usize = 255;
/// The maximum length of the reason for a refusal.
pub(crate) const REASON_BYTES_MAX: usize = 500;

/// A node's identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The node's cluster, ID and incarnation. The incarnation number is 0 if the node is not currently in a cluster.
    pub incarnation: NodeIncarnation,
    /// The node's name in cluster.conf.
    pub name: String,
}

impl std::fmt::Display for NodeIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", self.name, self.incarnation)
    }
}

/// The payload of one handshake message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HandshakePayload {
    pub node_identity: NodeIdentity,
    pub ciphers: Vec<Cipher>,
    pub refusal: Option<String>,
}

/// Converts at most `bytes_max` untrusted bytes to text, and replaces control characters so that the text is safe to log.
pub(crate) fn sanitize_text(bytes: &[u8], bytes_max: usize) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(bytes_max)]);
    text.chars().map(|c| if c.is_control() { '?' } else { c }).collect()
}

impl HandshakePayload {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut put = |tag: u8, value: &[u8]| {
            // Every value has a limit far below 64 KiB.
            let len = u16::try_from(value.len()).unwrap_or(u16::MAX);
            out.push(tag);
            out.extend(len.to_be_bytes());
            out.extend(&value[..usize::from(len)]);
        };

        put(TAG_INCARNATION, self.node_identity.incarnation.to_string().as_bytes());
        let name = self.node_identity.name.as_bytes();
        put(TAG_NAME, &name[..name.len().min(NAME_BYTES_MAX)]);
        put(TAG_CIPHERS, &self.ciphers.iter().map(|cipher| cipher.code()).collect::<Vec<u8>>());
        put(TAG_HIGHEST_VERSION, &[VERSION]);

        if let Some(refusal) = &self.refusal {
            put(TAG_REFUSAL, &refusal.as_bytes()[..refusal.len().min(REASON_BYTES_MAX)]);
        }
        out
    }

    pub fn decode(mut bytes: &[u8]) -> Option<HandshakePayload> {
        let mut incarnation = None;
        let mut name = String::new();
        let mut ciphers = Vec::new();
        let mut refusal = None;

        while !bytes.is_empty() {
            let (&[tag, l0, l1], rest) = bytes.split_first_chunk()?;
            let (value, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes([l0, l1])))?;
            bytes = rest;

            match tag {
                TAG_INCARNATION => {
                    incarnation = Some(std::str::from_utf8(value).ok()?.parse::<NodeIncarnation>().ok()?);
                }
                TAG_NAME => name = sanitize_text(value, NAME_BYTES_MAX),
                TAG_CIPHERS => ciphers = value.iter().filter_map(|code| Cipher::from_code(*code)).collect(),
                TAG_REFUSAL => refusal = Some(sanitize_text(value, REASON_BYTES_MAX)),
                _ => {}
            }
        }

        Some(HandshakePayload {
            node_identity: NodeIdentity { incarnation: incarnation?, name },
            ciphers,
            refusal,
        })
    }
}
