//! A metadata area: a one-sector header, followed by a ring buffer of metadata texts.
//!
//! ```text
//!   0          512                                                    size
//!   | header | ... | committed text | next text ...  (wraps around to 512)
//! ```
//!
//! The header points to the committed text and, during a commit, to the precommitted text. The header is one sector, so it is written
//! atomically. A new text starts at the first sector after the committed text, so both texts exist until the header changes. Both fit
//! if neither is larger than [`text_bytes_max`].

use std::ops::Range;

use thiserror::Error;

use crate::metadata::bytes::{array_at, put_bytes, u32_at, u64_at};
use crate::metadata::crc::checksum;
use crate::metadata::label::Area;
use crate::metadata::{SECTOR_BYTES, Sector};

const MAGIC: &[u8; 16] = b" LVM2 x[5A%r0N*>";
const VERSION: u32 = 1;
const SLOTS_AT: usize = 40;
const SLOT_BYTES: usize = 24;
/// A flag in the committed text's slot: this area is ignored (`--metadataignore`).
const FLAG_IGNORED: u32 = 1;
/// The maximum size of a text, even in a larger area. It is enough for about 200,000 LVs.
pub const TEXT_BYTES_MAX: u64 = 64 << 20;

/// The location and checksum of a text, including its trailing NUL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TextLocation {
    /// The offset from the start of the area.
    pub offset: u64,
    /// The length.
    pub bytes: u64,
    /// The checksum of the whole text.
    pub checksum: u32,
}

/// The header of a metadata area.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AreaHeader {
    /// The current text.
    pub committed: Option<TextLocation>,
    /// The text of a commit in progress.
    pub precommitted: Option<TextLocation>,
    /// The area is ignored.
    pub is_ignored: bool,
}

/// Why an area or a text cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum AreaError {
    /// The sector is not the header of a metadata area.
    #[error("metadata area header lacks the LVM2 magic number")]
    Magic,
    /// A header field has the wrong value.
    #[error("metadata area header has {field} {actual:#x}, expected {expected:#x}")]
    Header {
        /// The name of the field.
        field: &'static str,
        /// The actual value.
        actual: u64,
        /// The expected value.
        expected: u64,
    },
    /// The text's location is outside the ring buffer.
    #[error("metadata text of {} bytes at offset {} is outside the ring buffer ({ring} bytes at offset {SECTOR_BYTES})", location.bytes, location.offset)]
    Outside {
        /// The location from the header.
        location: TextLocation,
        /// The size of the ring buffer.
        ring: u64,
    },
    /// The text was overwritten or only partly written.
    #[error("metadata text at offset {} has checksum {actual:#x}, expected {:#x}", location.offset, location.checksum)]
    Text {
        /// The location and checksum from the header.
        location: TextLocation,
        /// The checksum of the data on disk.
        actual: u32,
    },
}

/// Returns the maximum size of a text in an area of `area_bytes`. The limit ensures that two consecutive texts never overlap.
pub fn text_bytes_max(area_bytes: u64) -> u64 {
    let half = area_bytes.saturating_sub(SECTOR_BYTES) / 2;
    half.saturating_sub(SECTOR_BYTES).min(TEXT_BYTES_MAX)
}

impl AreaHeader {
    /// Decodes and validates the header of `area`.
    pub fn decode(bytes: &Sector, area: &Area) -> Result<AreaHeader, AreaError> {
        if array_at(bytes, 4) != *MAGIC {
            return Err(AreaError::Magic);
        }

        for (field, actual, expected) in [
            ("checksum", u64::from(u32_at(bytes, 0)), u64::from(checksum(&bytes[4..]))),
            ("version", u32_at(bytes, 20).into(), VERSION.into()),
            ("start", u64_at(bytes, 24), area.offset),
            ("size", u64_at(bytes, 32), area.bytes),
        ] {
            if actual != expected {
                return Err(AreaError::Header { field, actual, expected });
            }
        }

        let is_ignored = u32_at(bytes, SLOTS_AT + 20) & FLAG_IGNORED != 0;
        Ok(AreaHeader { committed: slot(bytes, 0), precommitted: slot(bytes, 1), is_ignored })
    }

    /// Encodes this header for `area`.
    pub fn encode(&self, area: &Area) -> Sector {
        let mut bytes = [0; SECTOR_BYTES as usize];
        put_bytes(&mut bytes, 4, MAGIC);
        put_bytes(&mut bytes, 20, &VERSION.to_le_bytes());
        put_bytes(&mut bytes, 24, &area.offset.to_le_bytes());
        put_bytes(&mut bytes, 32, &area.bytes.to_le_bytes());

        for (number, location) in [self.committed, self.precommitted].into_iter().enumerate() {
            if let Some(location) = location {
                let at =
                    put_bytes(&mut bytes, SLOTS_AT + number * SLOT_BYTES, &location.offset.to_le_bytes());
                let at = put_bytes(&mut bytes, at, &location.bytes.to_le_bytes());
                put_bytes(&mut bytes, at, &location.checksum.to_le_bytes());
            }
        }

        put_bytes(&mut bytes, SLOTS_AT + 20, &(if self.is_ignored { FLAG_IGNORED } else { 0 }).to_le_bytes());
        let sum = checksum(&bytes[4..]);
        put_bytes(&mut bytes, 0, &sum.to_le_bytes());
        bytes
    }
}

fn slot(bytes: &Sector, number: usize) -> Option<TextLocation> {
    let at = SLOTS_AT + number * SLOT_BYTES;
    let location = TextLocation {
        offset: u64_at(bytes, at),
        bytes: u64_at(bytes, at + 8),
        checksum: u32_at(bytes, at + 16),
    };

    (location.offset != 0 && location.bytes != 0).then_some(location)
}

impl TextLocation {
    /// Returns the text's byte ranges on the device. The second range is empty unless the text wraps around to the start of the
    /// ring.
    pub fn byte_ranges(&self, area: &Area) -> Result<[Range<u64>; 2], AreaError> {
        let ring = area.bytes.saturating_sub(SECTOR_BYTES);
        let is_in_data_area = (SECTOR_BYTES..area.bytes).contains(&self.offset);
        if !is_in_data_area || self.bytes > ring.min(TEXT_BYTES_MAX) {
            return Err(AreaError::Outside { location: *self, ring });
        }

        let first = self.bytes.min(area.bytes - self.offset);
        let start = area.offset + self.offset;
        let wrap_start = area.offset + SECTOR_BYTES;
        Ok([start..start + first, wrap_start..wrap_start + (self.bytes - first)])
    }

    /// Verifies `bytes` against the length and checksum, and returns the text without its NUL.
    pub fn check<'b>(&self, bytes: &'b [u8]) -> Result<&'b [u8], AreaError> {
        let actual = checksum(bytes);
        if actual != self.checksum || bytes.len() as u64 != self.bytes {
            return Err(AreaError::Text { location: *self, actual });
        }

        Ok(bytes.strip_suffix(&[0]).unwrap_or(bytes))
    }

    /// Places a new text in `area` after the text at `before`, so that the old text stays intact.
    pub(crate) fn after(
        before: Option<TextLocation>,
        area: &Area,
        (bytes, checksum): (u64, u32),
    ) -> TextLocation {
        let offset = before.map_or(SECTOR_BYTES, |before| {
            let end = before.offset + before.bytes;
            let end = if end > area.bytes { end - area.bytes + SECTOR_BYTES } else { end };
            let next = end.next_multiple_of(SECTOR_BYTES);
            if next >= area.bytes { SECTOR_BYTES } else { next }
        });
        TextLocation { offset, bytes, checksum }
    }

    /// Whether two texts share a sector.
    pub(crate) fn shares_sector_with(&self, other: &TextLocation, area: &Area) -> bool {
        let sectors = |location: &TextLocation| {
            let parts = location.byte_ranges(area).unwrap_or([0..u64::MAX, 0..0]);
            parts.map(|part| part.start / SECTOR_BYTES..part.end.div_ceil(SECTOR_BYTES))
        };

        let own_sectors = sectors(self);
        let other_sectors = sectors(other);
        let is_common = |a: &Range<u64>, b: &Range<u64>| a.start.max(b.start) < a.end.min(b.end);
        own_sectors.iter().any(|part| other_sectors.iter().any(|other| is_common(part, other)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AREA: Area = Area { offset: 4096, bytes: 1_044_480 };

    #[test]
    fn header_checksum_matches_lvm2() {
        let location = TextLocation { offset: 8704, bytes: 2187, checksum: 0xaa03_05f6 };
        let header = AreaHeader { committed: Some(location), ..AreaHeader::default() };
        let bytes = header.encode(&AREA);
        assert_eq!(u32_at(&bytes, 0), 0x568f_19d4, "checksum differs from pvck's for the same fields");
        assert_eq!(AreaHeader::decode(&bytes, &AREA), Ok(header));

        let elsewhere = Area { offset: 8192, ..AREA };
        let error = AreaHeader::decode(&bytes, &elsewhere).unwrap_err();
        assert_eq!(error.to_string(), "metadata area header has start 0x1000, expected 0x2000");
        assert!(AreaHeader::decode(&[0; 512], &AREA).is_err());
    }

    #[test]
    fn zeroed_header_has_no_magic() {
        assert_eq!(AreaHeader::decode(&[0; 512], &AREA), Err(AreaError::Magic));
    }

    #[test]
    fn consecutive_texts_wrap_around_without_overlap() {
        let area = Area { offset: 4096, bytes: 16 * 512 };
        let max_bytes = text_bytes_max(area.bytes);
        assert_eq!(max_bytes, 15 * 512 / 2 - 512);

        let mut before = None;
        let mut wraps = 0;

        for len in (0..500).map(|i| 1 + i * 37 % max_bytes) {
            let location = TextLocation::after(before, &area, (len, 0));
            let parts = location.byte_ranges(&area).unwrap();
            assert_eq!(parts.iter().map(|p| p.end - p.start).sum::<u64>(), len);
            assert!(parts.iter().all(|p| p.start >= 4608 && p.end <= 4096 + 16 * 512));

            wraps += u32::from(!parts[1].is_empty());
            assert!(
                !before.is_some_and(|b: TextLocation| b.shares_sector_with(&location, &area)),
                "{before:?} {location:?}"
            );

            before = Some(location);
        }

        assert!(wraps > 20, "only {wraps} texts wrapped around");
    }

    #[test]
    fn text_locations_outside_ring_buffer_are_rejected() {
        for (offset, bytes) in [(511, 10), (1_044_480, 1), (512, 1_043_969), (u64::MAX, 5), (512, u64::MAX)] {
            let location = TextLocation { offset, bytes, checksum: 0 };
            assert!(
                matches!(location.byte_ranges(&AREA), Err(AreaError::Outside { .. })),
                "{offset} {bytes}"
            );
        }

        let text = b"abc\0";
        let location = TextLocation::after(None, &AREA, (4, checksum(text)));
        assert_eq!(location.check(text), Ok(&b"abc"[..]));
        assert!(
            location
                .check(b"abd\0")
                .unwrap_err()
                .to_string()
                .starts_with("metadata text at offset 512 has checksum")
        );
    }
}
