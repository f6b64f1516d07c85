//! Positions on a device, and the attributes of a write.

use std::fmt;

use crate::wire::ProtocolVersion;
use crate::wire::codes::flags;

/// The size of a sector.
pub const SECTOR_BYTES: u32 = 512;
/// The size of the largest device: 1 PiB.
pub const SECTORS_MAX: u64 = 1 << 41;
/// The amount of data that one bitmap bit covers.
pub const BLOCK_BYTES: u32 = 4096;
/// The number of bits in the largest device's bitmap.
pub const BITS_MAX: u64 = SECTORS_MAX / (BLOCK_BYTES / SECTOR_BYTES) as u64;

/// An offset or a device size, in sectors of 512 bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sector(u64);

impl Sector {
    /// The first sector.
    pub const ZERO: Sector = Sector(0);

    /// Returns `None` if `sector` is beyond the largest device.
    pub const fn new(sector: u64) -> Option<Sector> {
        if sector <= SECTORS_MAX { Some(Sector(sector)) } else { None }
    }

    /// Its number.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Its offset in bytes.
    pub const fn byte(self) -> u64 {
        self.0 * SECTOR_BYTES as u64
    }
}

impl fmt::Display for Sector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A contiguous range of sectors within the largest device. It is empty for a flush without data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Extent {
    sector: Sector,
    bytes: u32,
}

impl Extent {
    /// An extent of `bytes` starting at `sector`. `None` if it is not whole sectors or exceeds the largest device.
    pub const fn new(sector: u64, bytes: u32) -> Option<Extent> {
        let sectors = (bytes / SECTOR_BYTES) as u64;
        if !bytes.is_multiple_of(SECTOR_BYTES) || sector > SECTORS_MAX || sectors > SECTORS_MAX - sector {
            return None;
        }

        Some(Extent { sector: Sector(sector), bytes })
    }

    /// Its first sector.
    pub const fn sector(self) -> Sector {
        self.sector
    }

    /// Its length in bytes.
    pub const fn bytes(self) -> u32 {
        self.bytes
    }

    /// The sector after its last one.
    pub const fn end(self) -> Sector {
        Sector(self.sector.0 + (self.bytes / SECTOR_BYTES) as u64)
    }
}

/// A sender's opaque ID for a request. The receiver returns it unchanged in its reply.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct BlockId(pub [u8; 8]);

impl BlockId {
    /// The ID that DRBD uses for resync and verify requests.
    pub const SYNCER: BlockId = BlockId([0xff; 8]);

    /// Creates an ID from a number of the sender's choice.
    pub const fn from_u64(number: u64) -> Self {
        BlockId(number.to_be_bytes())
    }

    /// The inverse of [`BlockId::from_u64`].
    pub const fn to_u64(self) -> u64 {
        u64::from_be_bytes(self.0)
    }
}

impl fmt::Debug for BlockId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BlockId({:016x})", self.to_u64())
    }
}

/// A sequence number that orders one device's writes and acknowledgements across both sockets. It wraps to 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Seq(pub u32);

impl Seq {
    /// The next number.
    #[must_use]
    pub const fn next(self) -> Seq {
        Seq(self.0.wrapping_add(1))
    }

    /// Whether this number comes after `other`. The two must be less than half the number range apart.
    pub const fn is_after(self, other: Seq) -> bool {
        self.0.wrapping_sub(other.0).cast_signed() > 0
    }
}

flags! {
    /// The flags of a write.
    DpFlags: u32 {
        /// A synchronous write, which a caller is waiting for. Plinth omits it only in a batched epoch.
        SYNC = 2;
        /// During a resync, the write may mark its blocks as in sync.
        MAY_SET_IN_SYNC = 4;
        /// The write must be durable before it is acknowledged.
        FUA = 16;
        /// All previously acknowledged writes must be durable before this one starts.
        FLUSH = 32;
        /// A discard. Combined with `ZEROES`, it means that the zeroed range may be deallocated.
        DISCARD = 64;
        /// Requests a RECV_ACK (protocol B).
        SEND_RECEIVE_ACK = 128;
        /// Requests a WRITE_ACK (protocol C).
        SEND_WRITE_ACK = 256;
        /// WRITE SAME: one sector, repeated.
        WSAME = 512;
        /// Write zeroes.
        ZEROES = 1024;
        /// In Plinth's resync data: a crash has left it in doubt whether some of it is corrupt.
        IN_DOUBT = 0x2000_0000;
        /// In Plinth's reply to a repair: the data matches the sender's checksum.
        VERIFIED = 0x4000_0000;
        /// In Plinth's reply to a repair: the sender's disk is not up to date.
        STALE = 0x8000_0000;
    }
}

impl DpFlags {
    /// The flags that a peer of `version` understands. Versions before 95 lack FUA and FLUSH, and order writes only by barriers.
    #[must_use]
    pub fn supported_in_version(self, version: ProtocolVersion) -> DpFlags {
        match version.get() {
            crate::wire::version::VOLUMES.. => self,
            crate::wire::version::BIG_HEADER.. => {
                DpFlags(self.0 & !(DpFlags::SEND_RECEIVE_ACK | DpFlags::SEND_WRITE_ACK).0)
            }
            _ => self & (DpFlags::SYNC | DpFlags::MAY_SET_IN_SYNC),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extent_must_be_sector_aligned_and_within_maximum_size() {
        let extent = Extent::new(80, 4096).unwrap();
        assert_eq!((extent.sector().get(), extent.end().get()), (80, 88));
        assert!(Extent::new(SECTORS_MAX, 0).is_some());
        assert!(Extent::new(SECTORS_MAX - 1, 512).is_some());

        for (sector, bytes) in [(0, 511), (0, 4097), (SECTORS_MAX, 512), (u64::MAX, 512), (u64::MAX, 0)] {
            assert_eq!(Extent::new(sector, bytes), None, "{sector} {bytes}");
        }
    }

    #[test]
    fn sequence_comparison_handles_wraparound() {
        let last = Seq(u32::MAX);
        assert_eq!(last.next(), Seq(0));
        assert!(last.next().is_after(last) && !last.is_after(last.next()) && !last.is_after(last));
    }

    #[test]
    fn write_flags_are_limited_to_those_of_the_version() {
        let old = ProtocolVersion::new(99).unwrap();
        let new = ProtocolVersion::MAX;
        let wanted = DpFlags::SYNC | DpFlags::SEND_WRITE_ACK;
        assert_eq!(wanted.supported_in_version(new), wanted);
        assert_eq!(wanted.supported_in_version(old), DpFlags::SYNC);

        let oldest = (wanted | DpFlags::FUA).supported_in_version(ProtocolVersion::MIN);
        assert_eq!(oldest, DpFlags::SYNC);
    }
}
