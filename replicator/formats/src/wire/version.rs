//! Protocol versions, what each added, and the feature bits that are negotiated separately.
//!
//! | version | additions |
//! |---|---|
//! | 87 | data-integrity-alg: its name in PROTOCOL, and digests before data |
//! | 88 | online verify; verify-alg in SYNC_PARAM |
//! | 89 | checksum-based resync; SYNC_PARAM89 replaces SYNC_PARAM |
//! | 90 | COMPRESSED_BITMAP; a verify may start at any sector |
//! | 92 | dry-run connect |
//! | 93 | DELAY_PROBE |
//! | 95 | header 95: requests of 128 KiB instead of 32; the resync controller in SYNC_PARAM89; all write flags |
//! | 96 | Ahead and Behind: OUT_OF_SYNC, RS_CANCEL; writes continue during the bitmap exchange |
//! | 100 | header 100: multiple volumes per connection; requests of 1 MiB; each write specifies its acknowledgement; RETRY_WRITE, PROTOCOL_UPDATE, connection-wide state changes |

use std::fmt;

use crate::wire::codes::flags;

/// A protocol version that `crate::wire` supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProtocolVersion(u32);

/// The first version whose PROTOCOL packet names a data integrity algorithm.
pub(crate) const INTEGRITY: u32 = 87;
/// The first version with SYNC_PARAM89.
pub(crate) const SYNC_PARAM89: u32 = 89;
/// The first version with header 95.
pub(crate) const BIG_HEADER: u32 = 95;
/// The first version with OUT_OF_SYNC.
pub(crate) const OUT_OF_SYNC: u32 = 96;
/// The first version with header 100 and with dedicated packets for the connection's state.
pub(crate) const VOLUMES: u32 = 100;

impl ProtocolVersion {
    /// The lowest supported version.
    pub const MIN: ProtocolVersion = ProtocolVersion(86);
    /// The highest supported version. It is the last of DRBD 8.4, and DRBD 9 supports it too.
    pub const MAX: ProtocolVersion = ProtocolVersion(101);

    /// The version `number`, if it is supported.
    pub const fn new(number: u32) -> Option<ProtocolVersion> {
        if number >= ProtocolVersion::MIN.0 && number <= ProtocolVersion::MAX.0 {
            Some(ProtocolVersion(number))
        } else {
            None
        }
    }

    /// Its number.
    pub const fn get(self) -> u32 {
        self.0
    }

    /// The highest version that is also in the peer's range, or `None` if the ranges do not overlap. A peer whose maximum is 0
    /// supports only its minimum.
    pub const fn negotiate(peer_min: u32, peer_max: u32) -> Option<ProtocolVersion> {
        let peer_max = if peer_max == 0 { peer_min } else { peer_max };
        if peer_min > ProtocolVersion::MAX.0 || peer_max < peer_min {
            return None;
        }

        ProtocolVersion::new(if peer_max < ProtocolVersion::MAX.0 {
            peer_max
        } else {
            ProtocolVersion::MAX.0
        })
    }
}

impl fmt::Display for ProtocolVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

flags! {
    /// Optional features, independent of the version. The nodes use those that both support.
    Features: u32 {
        /// Discards: TRIM.
        TRIM = 1;
        /// Resync that preserves holes: RS_THIN_REQ, RS_DEALLOCATED.
        THIN_RESYNC = 2;
        /// WSAME. It also adds the disk's queue limits to SIZES, and raises the discard limit from 4 to 128 MiB.
        WSAME = 4;
        /// ZEROES.
        WZEROES = 8;
    }
}

flags! {
    /// Plinth's extensions to DRBD's features. They are sent in bytes of the FEATURES packet that DRBD sets to zero and ignores (see
    /// [`PlinthOffer`]). The nodes use the extensions that both support. A bit that is allocated here must never be reused.
    PlinthFeatures: u64 {
        /// The node supports a temporary allow-two-primaries for a migration. It revokes the setting automatically, and understands
        /// `ConnectFlags::LENT` from its peer.
        LENDS = 1;
        /// The node reports why a disk is outdated and why blocks are marked. If the generations are equal, a disk that failed while
        /// its node was primary is resynced from the up-to-date disk, whichever node is primary now. Differences that a verify found
        /// are not resynced between two secondaries.
        KNOWS_WHY = 2;
        /// The node accepts INTEGRITY_REPORT.
        INTEGRITY = 4;
        /// The node accepts COPY.
        COPIES = 8;
    }
}

/// Plinth's offer in the last 16 bytes of FEATURES: the letters `PLTH`, a version, 2 zero bytes, and the features.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlinthOffer {
    /// The version of this extension. Higher versions only add to it.
    pub version: u16,
    /// The supported features.
    pub features: PlinthFeatures,
}

impl PlinthOffer {
    const MAGIC: [u8; 4] = *b"PLTH";

    /// This implementation's offer.
    pub const LOCAL: PlinthOffer = PlinthOffer { version: 1, features: PlinthFeatures::ALL };

    /// What both nodes support.
    #[must_use]
    pub fn negotiate(self, peer: PlinthOffer) -> PlinthOffer {
        PlinthOffer { version: self.version.min(peer.version), features: self.features & peer.features }
    }

    pub(crate) fn encode(self) -> [u8; 16] {
        let mut out = [0; 16];
        out[..4].copy_from_slice(&Self::MAGIC);
        out[4..6].copy_from_slice(&self.version.to_be_bytes());
        out[8..].copy_from_slice(&self.features.bits().to_be_bytes());
        out
    }

    pub(crate) fn decode(bytes: [u8; 16]) -> Option<PlinthOffer> {
        let [m0, m1, m2, m3, v0, v1, _, _, features @ ..] = bytes;
        let version = u16::from_be_bytes([v0, v1]);
        let is_plinth = [m0, m1, m2, m3] == Self::MAGIC && version > 0;
        is_plinth.then(|| PlinthOffer {
            version,
            features: PlinthFeatures::from_bits(u64::from_be_bytes(features)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn highest_common_version_is_negotiated() {
        let agree = |min, max| ProtocolVersion::negotiate(min, max).map(ProtocolVersion::get);
        assert_eq!(agree(86, 101), Some(101));
        assert_eq!(agree(86, 121), Some(101), "DRBD 9");
        assert_eq!(agree(80, 94), Some(94));
        assert_eq!(agree(90, 0), Some(90), "the peer supports only one version");

        for (min, max) in [(0, 0), (80, 85), (102, 120), (110, 90), (u32::MAX, u32::MAX), (u32::MAX, 0)] {
            assert_eq!(agree(min, max), None, "{min}-{max}");
        }
    }

    #[test]
    fn plinth_offer_round_trips_and_drbd_zeroes_decode_as_none() {
        let bytes = PlinthOffer::LOCAL.encode();
        assert_eq!(bytes, *b"PLTH\0\x01\0\0\0\0\0\0\0\0\0\x0f");
        assert_eq!(PlinthOffer::decode(bytes), Some(PlinthOffer::LOCAL));
        assert_eq!(PlinthOffer::decode([0; 16]), None);

        let newer = PlinthOffer { version: 3, features: PlinthFeatures::from_bits(0xff) };
        assert_eq!(PlinthOffer::LOCAL.negotiate(newer), PlinthOffer::LOCAL);
    }

    #[test]
    fn features_are_shown_by_name() {
        assert_eq!(format!("{:?}", Features::from_bits(0x45)), "TRIM|WSAME|0x40");
        assert_eq!(format!("{:?}", Features::NONE), "0x0");
        assert_eq!(Features::ALL.bits(), 0xf);
    }
}
