//! Parsers for vital product data pages (SPC-4 7.8, SBC-3 6.6). A field beyond the end of a page reads as zero, because arrays
//! that implement older standards send shorter pages.

use std::time::Duration;

use crate::scsi::big_endian::{be16, be32, be64, length_prefixed, text, u8_at};

/// Returns the parameter data of page `code`, or `None` if `b` is another page. Some devices return a page that was not requested.
fn page(b: &[u8], code: u8) -> Option<&[u8]> {
    if u8_at(b, 1)? != code {
        return None;
    }
    length_prefixed(b, 2, 2)?.get(4..)
}

/// Returns the pages that the LUN supports (00h).
pub fn supported_pages(b: &[u8]) -> Vec<u8> {
    page(b, 0x00).map(<[u8]>::to_vec).unwrap_or_default()
}

/// The unit serial number (80h), without its padding.
pub fn serial(b: &[u8]) -> String {
    page(b, 0x80).map(text).unwrap_or_default()
}

/// The code of Plinth's vendor-specific cache continuity page.
pub const CONTINUITY_PAGE: u8 = 0xe7;
/// The allocation length for that page.
pub const CONTINUITY_BYTES: u16 = 64;

/// A Plinth target's statement that a LUN has lost no completed write, flushed or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheContinuity {
    /// The target's wall clock, since 1970.
    pub clock: Duration,
    /// The LUN has lost no write that was sent within this time before the reply.
    pub intact_for: Duration,
}

/// Parses the cache continuity page. Returns `None` for another vendor's page with the same code, or for an unknown version.
pub fn cache_continuity(b: &[u8]) -> Option<CacheContinuity> {
    let fields = page(b, CONTINUITY_PAGE)?.strip_prefix(b"PLINTH\0\x01")?;
    let micros = |at| be64(fields, at).map(Duration::from_micros);

    Some(CacheContinuity { clock: micros(0)?, intact_for: micros(8)? })
}

/// The identification page (83h).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identification {
    /// The LUN's best designator in the format of udev's `scsi_id`, or empty if there is none.
    pub designator: String,
    /// Whether the designator is a hash of this LUN's unique SCSI ID, which makes it unique even without an IEEE company ID
    /// ([`crate::scsi::designator`]).
    pub is_name_derived: bool,
    /// The target port group of the port that answered.
    pub port_group: Option<u16>,
}

/// Returns a designator's rank (higher is better) and its text, following the order and format of `scsi_id`.
fn name(code_set: u8, kind: u8, value: &[u8], vendor: &str, product: &str) -> Option<(u8, String)> {
    let rank = match (kind, value.first()? >> 4) {
        (3, 6) => 7,
        (3, 5) => 6,
        (3, 2) => 5,
        (3, 3) => 4,
        (2, _) => 3,
        (1, _) => 2,
        (0, _) => 1,
        _ => return None,
    };

    let body = match code_set {
        2 | 3 => text(value),
        _ => base::hex::encode(value),
    };
    if body.is_empty() {
        return None;
    }

    // A vendor-specific name is only unique together with vendor and product (SPC-4 7.8.6.3).
    let body = if kind == 0 { format!("{vendor:8}{product:16}{body}") } else { body };
    Some((rank, format!("{kind}{}", underscored(&body))))
}

/// Replaces each run of spaces with one underscore, as udev does.
pub(crate) fn underscored(s: &str) -> String {
    let mut out = String::with_capacity(s.len());
    for word in s.split_ascii_whitespace() {
        if !out.is_empty() {
            out.push('_');
        }
        out.push_str(word);
    }

    out
}

/// Returns the name of a LUN that has a serial number but no designator, in the format of `scsi_id`.
pub fn name_by_serial(vendor: &str, product: &str, serial: &str) -> String {
    if serial.is_empty() {
        String::new()
    } else {
        format!("S{}", underscored(&format!("{vendor:8}{product:16}{serial}")))
    }
}

/// Reads the identification page (SPC-4 7.8.6).
pub fn identification(b: &[u8], vendor: &str, product: &str) -> Identification {
    let mut found = Identification::default();
    let mut best = 0;
    let mut naa: &[u8] = &[];
    let mut t10: &[u8] = &[];
    let mut rest = page(b, 0x83).unwrap_or(&[]);

    while let [set, kind, _, len, tail @ ..] = rest {
        let len = usize::from(*len);
        let Some(value) = tail.get(..len) else { break };

        match (kind >> 4 & 3, kind & 0x0f) {
            (0, kind) => {
                match kind {
                    1 => t10 = value,
                    3 => naa = value,
                    _ => {}
                }
                if let Some((rank, name)) =
                    name(set & 0x0f, kind, value, vendor, product).filter(|n| n.0 > best)
                {
                    best = rank;
                    found.designator = name;
                }
            }
            (1, 5) => found.port_group = be16(value, 2),
            _ => {}
        }

        rest = &tail[len..];
    }

    found.is_name_derived = crate::scsi::designator::is_name_derived(naa, t10);
    found
}

/// Block limits (B0h), in blocks; 0 is "not reported".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct BlockLimits {
    pub transfer_max: u32,
    pub transfer_optimal: u32,
    pub unmap_max: u32,
    pub unmap_descriptors_max: u32,
    pub unmap_granularity: u32,
    pub write_same_max: u64,
}

/// Reads the block limits (SBC-3 6.6.4).
pub fn block_limits(b: &[u8]) -> BlockLimits {
    let Some(p) = page(b, 0xb0) else { return BlockLimits::default() };
    let word = |at| be32(p, at).unwrap_or(0);
    BlockLimits {
        transfer_max: word(4),
        transfer_optimal: word(8),
        unmap_max: word(16),
        unmap_descriptors_max: word(20),
        unmap_granularity: word(24),
        write_same_max: be64(p, 32).unwrap_or(0),
    }
}

/// Whether the medium rotates (B1h, SBC-3 6.6.2). A LUN that does not report it counts as non-rotating, because assuming
/// otherwise gains nothing.
pub fn rotational(b: &[u8]) -> bool {
    page(b, 0xb1).and_then(|p| be16(p, 0)).is_some_and(|rate| rate > 1)
}

/// Logical block provisioning (B2h).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Provisioning {
    /// Whether UNMAP is supported (LBPU).
    pub unmap: bool,
    /// Whether WRITE SAME(16) with UNMAP is supported (LBPWS).
    pub write_same: bool,
}

/// Reads the provisioning page (SBC-3 6.6.6).
pub fn provisioning(b: &[u8]) -> Provisioning {
    let flags = page(b, 0xb2).and_then(|p| u8_at(p, 1)).unwrap_or(0);
    Provisioning { unmap: flags & 0x80 != 0, write_same: flags & 0x40 != 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page83(designators: &[(u8, u8, &[u8])]) -> Vec<u8> {
        let mut b = vec![0, 0x83, 0, 0];
        for (set, kind, value) in designators {
            b.extend_from_slice(&[*set, *kind, 0, value.len() as u8]);
            b.extend_from_slice(value);
        }

        b[3] = (b.len() - 4) as u8;
        b
    }

    #[test]
    fn designator_names_match_udev() {
        let name = |d: &[(u8, u8, &[u8])]| identification(&page83(d), "QEMU", "QEMU HARDDISK").designator;
        let t10 = (2, 1, &b"IET     00010001\0\0\0\0"[..]);
        let naa = (1, 3, &[0x60, 1, 0x40, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1][..]);
        assert_eq!(name(&[t10]), "1IET_00010001");
        assert_eq!(name(&[t10, naa]), "360014005000000000000000000000001");
        assert_eq!(name(&[(1, 2, &[0xac; 8]), t10]), "2acacacacacacacac");
        assert_eq!(name(&[(2, 0, b"drive-scsi0")]), "0QEMU_QEMU_HARDDISK_drive-scsi0");

        // Designators of the port and the target do not identify the LUN.
        assert_eq!(name(&[(1, 0x93, &[0x51; 8]), (3, 0xa8, b"iqn.2026-01.test:t\0")]), "");
        assert_eq!(name_by_serial("VENDOR", "MODEL A", "12 34"), "SVENDOR_MODEL_A_12_34");
        assert_eq!(name_by_serial("VENDOR", "MODEL A", ""), "");
    }

    #[test]
    fn continuity_page_needs_its_signature_version_and_all_fields() {
        let page = |signature: &[u8]| {
            [&[0, CONTINUITY_PAGE, 0, 24], signature, &7u64.to_be_bytes(), &5u64.to_be_bytes()].concat()
        };
        let valid = page(b"PLINTH\0\x01");
        let expected =
            CacheContinuity { clock: Duration::from_micros(7), intact_for: Duration::from_micros(5) };

        assert_eq!(cache_continuity(&valid), Some(expected));
        assert_eq!(cache_continuity(&valid[..27]), None);
        assert_eq!(cache_continuity(&page(b"PLINTH\0\x02")), None);
        assert_eq!(cache_continuity(&page(b"VENDOR\0\x01")), None);
    }

    #[test]
    fn truncated_or_overlong_designator_is_ignored() {
        let mut b = page83(&[(1, 3, &[0x51; 8]), (1, 3, &[0x61; 16])]);
        for n in 0..b.len() {
            identification(&b[..n], "", "");
        }

        b[4 + 12 + 3] = 200;
        assert_eq!(identification(&b, "", "").designator, format!("3{}", "51".repeat(8)));

        // Some devices return a different page than the one requested.
        assert_eq!(serial(&b), "");
    }
}
