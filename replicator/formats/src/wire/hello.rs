//! The packets that precede version negotiation. All of them use header 80.

use crate::wire::version::PlinthOffer;
use crate::wire::wire_format::MAGIC_80;
use crate::wire::{Features, ProtocolVersion};

const INITIAL_META: u16 = 0xfff1;
const INITIAL_DATA: u16 = 0xfff2;
const FEATURES: u16 = 0xfffe;

/// The size of the header.
pub const HELLO_HEADER: usize = 8;
/// The size of FEATURES without its header.
const OFFER_BYTES: usize = 72;

/// The versions and features that a node supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeatureOffer {
    /// Its lowest version.
    pub min: u32,
    /// Its highest version.
    pub max: u32,
    /// Its features.
    pub features: Features,
    /// The Plinth extensions. DRBD sends none.
    pub plinth: Option<PlinthOffer>,
}

/// The version and features that both nodes support.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NegotiatedFeatures {
    /// The version.
    pub version: ProtocolVersion,
    /// The features.
    pub features: Features,
    /// The common extensions, if both nodes run Plinth.
    pub plinth: Option<PlinthOffer>,
}

impl FeatureOffer {
    /// This implementation's offer.
    pub const LOCAL: FeatureOffer = FeatureOffer {
        min: ProtocolVersion::MIN.get(),
        max: ProtocolVersion::MAX.get(),
        features: Features::ALL,
        plinth: Some(PlinthOffer::LOCAL),
    };

    /// What this offer and the peer's have in common. `None` if they share no version.
    pub fn negotiate(&self, peer: &FeatureOffer) -> Option<NegotiatedFeatures> {
        let version = ProtocolVersion::negotiate(peer.min, peer.max)?;
        let version = if version.get() > self.max { ProtocolVersion::new(self.max)? } else { version };
        if version.get() < self.min || version.get() < peer.min {
            return None;
        }

        let plinth = self.plinth.zip(peer.plinth).map(|(ours, theirs)| ours.negotiate(theirs));
        Some(NegotiatedFeatures { version, features: self.features & peer.features, plinth })
    }
}

/// A packet that precedes version negotiation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hello {
    /// The first packet on the data socket.
    InitialData,
    /// The first packet on the meta socket.
    InitialMeta,
    /// The sender's offer. It is sent on the data socket once both sockets exist.
    Features(FeatureOffer),
}

/// Why a peer's first packets are rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// The peer does not speak the DRBD protocol.
    #[error("invalid magic {0:#010x} in the first packet: expected 0x83740267")]
    Magic(u32),
    /// The packet is not allowed at this stage.
    #[error("unexpected packet type {0:#06x}: expected INITIAL_DATA, INITIAL_META or FEATURES")]
    Unknown(u16),
    /// The length is invalid for the packet.
    #[error("packet {code:#06x}: invalid length of {len} bytes, expected {expected}")]
    Length {
        /// The packet.
        code: u16,
        /// The length in its header.
        len: u16,
        /// The valid length.
        expected: usize,
    },
}

impl Hello {
    /// Decodes the packet at the start of `bytes`, and returns it with its size. `None` while it is incomplete.
    ///
    /// # Errors
    /// Returned as soon as the bytes cannot be the start of such a packet.
    pub fn decode(bytes: &[u8]) -> Result<Option<(Hello, usize)>, HelloError> {
        let Some((&[m0, m1, m2, m3, c0, c1, l0, l1], rest)) = bytes.split_first_chunk::<HELLO_HEADER>()
        else {
            return Ok(None);
        };

        let magic = u32::from_be_bytes([m0, m1, m2, m3]);
        if magic != MAGIC_80 {
            return Err(HelloError::Magic(magic));
        }

        let code = u16::from_be_bytes([c0, c1]);
        let len = u16::from_be_bytes([l0, l1]);
        let expected = match code {
            INITIAL_DATA | INITIAL_META => 0,
            FEATURES => OFFER_BYTES,
            other => return Err(HelloError::Unknown(other)),
        };
        if usize::from(len) != expected {
            return Err(HelloError::Length { code, len, expected });
        }

        let hello = match code {
            INITIAL_DATA => Hello::InitialData,
            INITIAL_META => Hello::InitialMeta,
            _ => match rest.first_chunk::<OFFER_BYTES>() {
                Some(offer) => Hello::Features(decode_offer(offer)),
                None => return Ok(None),
            },
        };

        Ok(Some((hello, HELLO_HEADER + expected)))
    }

    /// Encodes the packet.
    pub fn encode(&self) -> Vec<u8> {
        let (code, len) = match self {
            Hello::InitialData => (INITIAL_DATA, 0),
            Hello::InitialMeta => (INITIAL_META, 0),
            Hello::Features(_) => (FEATURES, OFFER_BYTES as u16),
        };

        let mut out = Vec::with_capacity(HELLO_HEADER + usize::from(len));
        out.extend_from_slice(&MAGIC_80.to_be_bytes());
        out.extend_from_slice(&code.to_be_bytes());
        out.extend_from_slice(&len.to_be_bytes());

        if let Hello::Features(offer) = self {
            out.extend([offer.min, offer.features.bits(), offer.max].iter().flat_map(|n| n.to_be_bytes()));
            out.resize(HELLO_HEADER + OFFER_BYTES - 16, 0);
            out.extend_from_slice(&offer.plinth.map_or([0; 16], PlinthOffer::encode));
        }
        out
    }
}

fn decode_offer(bytes: &[u8; OFFER_BYTES]) -> FeatureOffer {
    let word = |at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    let last = bytes.last_chunk::<16>().copied().unwrap_or_default();
    FeatureOffer {
        min: word(0),
        features: Features::from_bits(word(4)),
        max: word(8),
        plinth: PlinthOffer::decode(last),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STOCK: FeatureOffer = FeatureOffer { min: 86, max: 101, features: Features::ALL, plinth: None };

    #[test]
    fn initial_packets_match_drbd() {
        let data = [0x83, 0x74, 0x02, 0x67, 0xff, 0xf2, 0, 0];
        assert_eq!(Hello::InitialData.encode(), data);
        assert_eq!(Hello::decode(&data), Ok(Some((Hello::InitialData, 8))));

        let mut features = vec![0x83, 0x74, 0x02, 0x67, 0xff, 0xfe, 0, 0x48];
        features.extend([0, 0, 0, 0x56, 0, 0, 0, 0x0f, 0, 0, 0, 0x65]);
        features.resize(80, 0);
        assert_eq!(Hello::Features(STOCK).encode(), features);
        assert_eq!(Hello::decode(&features), Ok(Some((Hello::Features(STOCK), 80))));

        for n in 0..features.len() {
            assert_eq!(Hello::decode(&features[..n]), Ok(None), "{n} bytes");
        }
    }

    #[test]
    fn feature_offer_identifies_plinth_peer() {
        let ours = Hello::Features(FeatureOffer::LOCAL).encode();
        assert_eq!(Hello::decode(&ours), Ok(Some((Hello::Features(FeatureOffer::LOCAL), 80))));
        assert_eq!(
            FeatureOffer::LOCAL.negotiate(&FeatureOffer::LOCAL).unwrap().plinth,
            Some(PlinthOffer::LOCAL)
        );

        let stock = FeatureOffer::LOCAL.negotiate(&STOCK).unwrap();
        assert_eq!(
            (stock.version, stock.features, stock.plinth),
            (ProtocolVersion::MAX, Features::ALL, None)
        );
    }

    #[test]
    fn narrowed_version_range_limits_negotiation() {
        let old = FeatureOffer { max: 95, ..FeatureOffer::LOCAL };
        assert_eq!(old.negotiate(&STOCK).unwrap().version.get(), 95);
        assert_eq!(old.negotiate(&FeatureOffer { min: 96, ..STOCK }), None);

        let new = FeatureOffer { min: 100, ..FeatureOffer::LOCAL };
        assert_eq!(new.negotiate(&FeatureOffer { max: 99, ..STOCK }), None);
    }

    #[test]
    fn unexpected_initial_packets_are_rejected() {
        let refused = |bytes: [u8; 8]| Hello::decode(&bytes).unwrap_err().to_string();
        let text = refused(*b"GET / HT");
        assert_eq!(text, "invalid magic 0x47455420 in the first packet: expected 0x83740267");

        let text = refused([0x83, 0x74, 0x02, 0x67, 0, 0x0b, 0, 25]);
        assert_eq!(text, "unexpected packet type 0x000b: expected INITIAL_DATA, INITIAL_META or FEATURES");

        let text = refused([0x83, 0x74, 0x02, 0x67, 0xff, 0xfe, 0, 80]);
        assert_eq!(text, "packet 0xfffe: invalid length of 80 bytes, expected 72");
    }
}
