//! Parsers for the parameter data that devices return, other than vital product data.

use crate::scsi::big_endian::{be16, be32, be64, length_prefixed, text, u8_at};

/// Standard INQUIRY data (SPC-4 6.6.2).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inquiry {
    /// PERIPHERAL QUALIFIER: 0 if a logical unit is present.
    pub qualifier: u8,
    /// PERIPHERAL DEVICE TYPE: 0 is a disk.
    pub device_type: u8,
    /// VERSION: 6 is SPC-4.
    pub version: u8,
    /// Whether the LUN supports target port groups (TPGS is not 0).
    pub port_groups: bool,
    /// T10 VENDOR IDENTIFICATION, without padding.
    pub vendor: String,
    /// PRODUCT IDENTIFICATION, without padding.
    pub product: String,
    /// PRODUCT REVISION LEVEL, without padding.
    pub revision: String,
}

/// Parses standard INQUIRY data. Returns `None` if it is too short to identify the device.
pub fn inquiry(b: &[u8]) -> Option<Inquiry> {
    let field = |from: usize, to: usize| text(b.get(from..to.min(b.len())).unwrap_or(&[]));
    Some(Inquiry {
        qualifier: u8_at(b, 0)? >> 5,
        device_type: b[0] & 0x1f,
        version: u8_at(b, 2)?,
        port_groups: u8_at(b, 5)? & 0x30 != 0,
        vendor: field(8, 16),
        product: field(16, 32),
        revision: field(32, 36),
    })
}

/// A LUN's capacity (SBC-3 5.15, 5.16).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// The number of logical blocks.
    pub blocks: u64,
    /// The logical block size in bytes.
    pub block_bytes: u32,
    /// The base-2 logarithm of the number of logical blocks per physical block.
    pub physical_exponent: u8,
    /// Whether the LUN is thinly provisioned (LBPME).
    pub provisioned: bool,
    /// Whether unmapped blocks read as zeroes (LBPRZ).
    pub unmapped_zeroes: bool,
}

/// Parses READ CAPACITY(10) data into the block count and block size. The count is `None` if the LUN is too large for this
/// command.
pub fn capacity10(b: &[u8]) -> Option<(Option<u64>, u32)> {
    let last = be32(b, 0)?;
    Some(((last != u32::MAX).then_some(u64::from(last) + 1), be32(b, 4)?))
}

/// Reads READ CAPACITY(16) data.
pub fn capacity16(b: &[u8]) -> Option<Capacity> {
    Some(Capacity {
        blocks: be64(b, 0)?.checked_add(1)?,
        block_bytes: be32(b, 8)?,
        physical_exponent: u8_at(b, 13).unwrap_or(0) & 0x0f,
        provisioned: u8_at(b, 14).unwrap_or(0) & 0x80 != 0,
        unmapped_zeroes: u8_at(b, 14).unwrap_or(0) & 0x40 != 0,
    })
}

/// The relevant fields of the mode parameter header and the caching page (SPC-4 7.5.5, SBC-3 6.5.5).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ModeParameters {
    /// WP: the LUN is write-protected.
    pub write_protected: bool,
    /// DPOFUA: the LUN supports FUA.
    pub fua: bool,
    /// WCE, or `None` if the caching page is missing.
    pub write_cache: Option<bool>,
}

/// Parses the caching page from MODE SENSE(6) data, or from MODE SENSE(10) data if `is_mode_sense10` is set.
pub fn modes(b: &[u8], is_mode_sense10: bool) -> Option<ModeParameters> {
    let b = if is_mode_sense10 { length_prefixed(b, 0, 2)? } else { length_prefixed(b, 0, 1)? };
    let (specific, descriptors, header) = if is_mode_sense10 {
        (u8_at(b, 3)?, usize::from(be16(b, 6)?), 8)
    } else {
        (u8_at(b, 2)?, usize::from(u8_at(b, 3)?), 4)
    };

    let mut modes = ModeParameters {
        write_protected: specific & 0x80 != 0,
        fua: specific & 0x10 != 0,
        write_cache: None,
    };

    let mut rest = b.get(header + descriptors..).unwrap_or(&[]);
    while let [code, ..] = *rest {
        // With SPF, the page has a subpage code and a two-byte length.
        let len = if code & 0x40 != 0 {
            be16(rest, 2).map(|n| 4 + usize::from(n))
        } else {
            u8_at(rest, 1).map(|n| 2 + usize::from(n))
        };

        let Some(len) = len else { break };
        if code & 0x7f == 0x08 {
            modes.write_cache = u8_at(rest, 2).map(|f| f & 0x04 != 0);
        }

        rest = rest.get(len..).unwrap_or(&[]);
    }

    Some(modes)
}

/// Parses REPORT LUNS data into the LUN fields, and the size that the complete list needs (SPC-4 6.33).
pub fn luns(b: &[u8]) -> Option<(Vec<u64>, usize)> {
    // The length covers only the list, not the 8-byte header.
    let needed_bytes = (be32(b, 0)? as usize).saturating_add(8);
    let list = b.get(8..needed_bytes.min(b.len())).unwrap_or(&[]);
    Some((list.chunks_exact(8).filter_map(|c| be64(c, 0)).collect(), needed_bytes))
}

/// A target port group (SPC-4 6.37).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortGroup {
    /// TARGET PORT GROUP.
    pub id: u16,
    /// ASYMMETRIC ACCESS STATE: 0 active/optimized, 1 active/non-optimized, 2 standby, 3 unavailable, 4 logical block
    /// dependent, Eh offline, Fh transitioning.
    pub state: u8,
}

/// Reads REPORT TARGET PORT GROUPS data in the length-only header format.
pub fn port_groups(b: &[u8]) -> Vec<PortGroup> {
    let mut found = Vec::new();
    let mut rest = length_prefixed(b, 0, 4).and_then(|b| b.get(4..)).unwrap_or(&[]);
    while let (Some(id), Some(state), Some(ports)) = (be16(rest, 2), u8_at(rest, 0), u8_at(rest, 7)) {
        found.push(PortGroup { id, state: state & 0x0f });
        rest = rest.get(8 + 4 * usize::from(ports)..).unwrap_or(&[]);
    }
    found
}

/// A range of blocks with the same provisioning status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockStatus {
    /// First block.
    pub lba: u64,
    /// The number of blocks.
    pub blocks: u32,
    /// Whether the blocks contain data, or may contain data.
    pub mapped: bool,
}

/// Reads GET LBA STATUS data (SBC-3 5.6.2).
pub fn block_statuses(b: &[u8]) -> Vec<BlockStatus> {
    let list = length_prefixed(b, 0, 4).and_then(|b| b.get(8..)).unwrap_or(&[]);
    let parse_descriptor = |d: &[u8]| {
        // 0 is mapped or unknown. 1 (deallocated) and 2 (anchored) hold no data.
        Some(BlockStatus {
            lba: be64(d, 0)?,
            blocks: be32(d, 8)?,
            mapped: !matches!(u8_at(d, 12)? & 0x0f, 1 | 2),
        })
    };

    list.chunks_exact(16).filter_map(parse_descriptor).collect()
}

/// Parses READ KEYS data into the keys, and the size that the complete list needs (SPC-4 6.15.2).
pub fn parse_read_keys(b: &[u8]) -> Option<(Vec<u64>, usize)> {
    let needed_bytes = (be32(b, 4)? as usize).saturating_add(8);
    let list = b.get(8..needed_bytes.min(b.len())).unwrap_or(&[]);
    Some((list.chunks_exact(8).filter_map(|c| be64(c, 0)).collect(), needed_bytes))
}

/// A persistent reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reservation {
    /// The holder's key, or 0 for an all-registrants reservation.
    pub key: u64,
    /// TYPE.
    pub kind: u8,
}

/// Parses READ RESERVATION data (SPC-4 6.15.3). Returns `Some(None)` if there is no reservation, and `None` if the data is too
/// short.
#[allow(clippy::option_option)]
pub fn reservation(b: &[u8]) -> Option<Option<Reservation>> {
    if be32(b, 4)? == 0 {
        return Some(None);
    }
    Some(Some(Reservation { key: be64(b, 8)?, kind: u8_at(b, 21)? & 0x0f }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_keys_and_read_reservation_data_are_parsed() {
        let mut b = vec![0, 0, 0, 9, 0, 0, 0, 16, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, 0];
        assert_eq!(parse_read_keys(&b), Some((vec![1, 256], 24)));

        b[7] = 24;
        assert_eq!(parse_read_keys(&b), Some((vec![1, 256], 32)), "the key list is truncated");
        assert_eq!(parse_read_keys(&b[..7]), None);

        b[21] = 0x05;
        assert_eq!(reservation(&b), Some(Some(Reservation { key: 1, kind: 5 })));
        assert_eq!((reservation(&[0; 8]), reservation(&b[..20])), (Some(None), None));
    }
}
