//! The PV label: one sector that identifies the PV and locates its areas.
//!
//! ```text
//!   0  LABELONE, sector, checksum of the rest, offset of the PV header, "LVM2 001"
//!  32  UUID, size of the device, data areas, 0, metadata areas, 0
//!      version and flags of the extension, bootloader areas, 0
//! ```

use thiserror::Error;

use crate::metadata::bytes::{array_at, put_bytes, u32_at, u64_at};
use crate::metadata::crc::checksum;
use crate::metadata::uuid::{Uuid, UuidError};
use crate::metadata::{SECTOR_BYTES, Sector};

/// The number of sectors at the start of a device that may hold the label.
pub const LABEL_SECTORS_MAX: u64 = 4;
/// The maximum number of metadata areas on a PV.
pub const METADATA_AREAS_MAX: usize = 2;
/// The maximum number of data areas, and of bootloader areas, on a PV.
pub const DATA_AREAS_MAX: usize = 8;
/// The minimum size of a new metadata area.
pub const METADATA_BYTES_MIN: u64 = 32 << 10;
/// The offset of the first metadata area.
const AREAS_AT: u64 = 4096;
/// An extension flag: the PV belongs to a VG.
const FLAG_PV_USED: u32 = 1;
const LABEL_ID: &[u8; 8] = b"LABELONE";
const LABEL_TYPE: &[u8; 8] = b"LVM2 001";
const CHECKSUM_AT: usize = 16;
const HEADER_BYTES: usize = 32;
const EXTENSION_VERSION: u32 = 2;

/// A byte range of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Area {
    /// The start.
    pub offset: u64,
    /// The size. A data area of size 0 extends to the end of the device.
    pub bytes: u64,
}

impl Area {
    /// Returns the end offset.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.bytes)
    }
}

/// The label of a PV.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    /// The sector that holds the label.
    pub sector: u64,
    /// The PV's UUID.
    pub uuid: Uuid,
    /// The size of the device when the label was written.
    pub device_bytes: u64,
    /// The data areas, which hold the extents.
    pub data: Vec<Area>,
    /// The metadata areas.
    pub metadata: Vec<Area>,
    /// The header extension. Labels written before lvm2 2.02.99 have none.
    pub extension: Option<LabelExtension>,
}

/// The fields that later versions of lvm2 added to the label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelExtension {
    /// The extension's version, 1 or 2.
    pub version: u32,
    /// The flags; see [`Label::is_used`]. Unknown flags are preserved.
    pub flags: u32,
    /// The areas reserved for a bootloader.
    pub bootloader: Vec<Area>,
}

/// The layout of a new PV, from the options of `pvcreate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PvLayout {
    /// `--metadatasize`: the minimum size of each metadata area.
    pub metadata_bytes: u64,
    /// `--metadatacopies`: the number of metadata areas. The first is at the start of the device, and the second at the end.
    pub copies: usize,
    /// `--dataalignment`
    pub alignment: u64,
    /// `--dataalignmentoffset`
    pub alignment_offset: u64,
    /// `--bootloaderareasize`
    pub bootloader_bytes: u64,
}

impl Default for PvLayout {
    /// Extents start at 1 MiB, and the space before them is used for metadata.
    fn default() -> PvLayout {
        let alignment = 1 << 20;
        let bootloader_bytes = 0;
        PvLayout {
            metadata_bytes: alignment - AREAS_AT,
            copies: 1,
            alignment,
            alignment_offset: 0,
            bootloader_bytes,
        }
    }
}

/// Why a PV cannot be laid out.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PvLayoutError {
    /// The device has no space left for data.
    #[error(
        "a device of {actual} bytes is too small: {required} bytes are needed in addition to the data area"
    )]
    DeviceSize {
        /// The size of the device.
        actual: u64,
        /// The size that the other areas need.
        required: u64,
    },
    /// The bootloader area ends beyond the device.
    #[error("Bootloader area with data-aligned start must not exceed device size")]
    BootloaderSize,
    /// The metadata area is too small for a VG.
    #[error("a metadata area of {0} bytes is too small: the minimum is {METADATA_BYTES_MIN}")]
    MetadataSize(u64),
    /// Too many metadata areas: only one at the start and one at the end are possible.
    #[error("too many metadata areas ({0}): the maximum is {METADATA_AREAS_MAX}")]
    Copies(usize),
    /// The alignment is zero, or not a whole number of sectors.
    #[error("invalid alignment of {0} bytes: expected a positive multiple of {SECTOR_BYTES}")]
    Alignment(u64),
    /// The alignment offset is not a whole number of sectors.
    #[error("invalid alignment offset of {0} bytes: expected a multiple of {SECTOR_BYTES}")]
    AlignmentOffset(u64),
}

/// Why a device has no valid label.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LabelError {
    /// No sector looks like a label.
    #[error("no LVM2 label in the first {LABEL_SECTORS_MAX} sectors")]
    NotFound,
    /// The label was written for another sector, or is torn or corrupt.
    #[error("the label in sector {sector} has {field} {actual:#x}, expected {expected:#x}")]
    Mismatch {
        /// The sector that holds the label.
        sector: u64,
        /// The name of the field.
        field: &'static str,
        /// The actual value.
        actual: u64,
        /// The expected value.
        expected: u64,
    },
    /// The PV's UUID is invalid.
    #[error("the label in sector {sector} has an invalid PV UUID: {error}")]
    Uuid {
        /// The sector that holds the label.
        sector: u64,
        /// What is wrong with the UUID.
        error: UuidError,
    },
    /// A list of areas is unterminated or too long.
    #[error("the label in sector {sector} has more than {max} {area_kind} areas")]
    Areas {
        /// The sector that holds the label.
        sector: u64,
        /// The kind of area.
        area_kind: &'static str,
        /// The maximum number.
        max: usize,
    },
    /// A metadata area has an invalid offset or size.
    #[error(
        "the label in sector {sector} has an invalid metadata area of {} bytes at offset {}; it must start on a sector boundary after \
         the label sectors and span at least 3 sectors",
        area.bytes, area.offset
    )]
    Misplaced {
        /// The sector that holds the label.
        sector: u64,
        /// The invalid area.
        area: Area,
    },
}

impl Label {
    /// Lays out the label of a new PV.
    ///
    /// # Errors
    /// The device is too small, or the layout is invalid.
    pub fn plan(uuid: Uuid, device_bytes: u64, layout: &PvLayout) -> Result<Label, PvLayoutError> {
        let PvLayout { metadata_bytes, copies, alignment, alignment_offset, bootloader_bytes } = *layout;
        if alignment == 0 || !alignment.is_multiple_of(SECTOR_BYTES) {
            return Err(PvLayoutError::Alignment(alignment));
        }
        if !alignment_offset.is_multiple_of(SECTOR_BYTES) {
            return Err(PvLayoutError::AlignmentOffset(alignment_offset));
        }
        if copies > METADATA_AREAS_MAX {
            return Err(PvLayoutError::Copies(copies));
        }
        if copies > 0 && metadata_bytes < METADATA_BYTES_MIN {
            return Err(PvLayoutError::MetadataSize(metadata_bytes));
        }

        let device_bytes = device_bytes - device_bytes % SECTOR_BYTES;
        let too_small =
            |min_bytes: u64| PvLayoutError::DeviceSize { actual: device_bytes, required: min_bytes };
        let first = if copies > 0 { metadata_bytes } else { 0 };
        let aligned = |bytes: u64| bytes.checked_next_multiple_of(alignment).ok_or(too_small(bytes));
        let metadata_end = aligned(AREAS_AT.saturating_add(first))?.saturating_add(alignment_offset);
        let start = metadata_end.saturating_add(aligned(bootloader_bytes)?);

        let mut metadata = Vec::new();
        if copies > 0 {
            metadata.push(Area { offset: AREAS_AT, bytes: metadata_end - AREAS_AT });
        }

        let mut end = device_bytes;
        if copies > 1 {
            end = device_bytes.saturating_sub(metadata_bytes);
            end -= end % alignment;
            metadata.push(Area { offset: end, bytes: device_bytes - end });
        }

        if bootloader_bytes > 0 && start > device_bytes {
            return Err(PvLayoutError::BootloaderSize);
        }

        // A PV may consist of nothing but a bootloader area.
        if start > end || start == end && bootloader_bytes == 0 {
            return Err(too_small(start.saturating_add(device_bytes - end)));
        }

        let bootloader = Area { offset: metadata_end, bytes: start - metadata_end };
        let bootloader = if bootloader.bytes > 0 { vec![bootloader] } else { Vec::new() };
        let extension = Some(LabelExtension { version: EXTENSION_VERSION, flags: 0, bootloader });
        let data = vec![Area { offset: start, bytes: 0 }];

        Ok(Label { sector: 1, uuid, device_bytes, data, metadata, extension })
    }

    /// Returns this label for a new device size. A second metadata area moves to the new end.
    ///
    /// # Errors
    /// No space would be left for data.
    pub fn resized(&self, device_bytes: u64) -> Result<Label, PvLayoutError> {
        let mut label = Label { device_bytes, ..self.clone() };
        let start = self.data_area().offset;
        let last = label.metadata.iter_mut().find(|area| area.offset > start);
        if let Some(area) = last.filter(|area| area.end() != device_bytes) {
            let offset = device_bytes.saturating_sub(area.bytes);
            let offset = offset - offset % PvLayout::default().alignment;
            if offset <= start {
                return Err(PvLayoutError::DeviceSize {
                    actual: device_bytes,
                    required: start.saturating_add(area.bytes),
                });
            }

            *area = Area { offset, bytes: device_bytes - offset };
        }

        Ok(label)
    }

    /// Returns the space for extents, which ends at the second metadata area or at the end of the device.
    pub fn data_area(&self) -> Area {
        let offset = self.data.first().map_or(0, |area| area.offset);
        let after = self.metadata.iter().map(|area| area.offset).filter(|&start| start > offset).min();
        Area { offset, bytes: after.unwrap_or(self.device_bytes).saturating_sub(offset) }
    }

    /// Looks for the label in the first sectors of a device.
    ///
    /// # Errors
    /// There is no valid label. If several are corrupt, the error describes the first.
    pub fn find(start: &[u8]) -> Result<Label, LabelError> {
        let mut first_error = LabelError::NotFound;
        let sectors = start.as_chunks::<{ SECTOR_BYTES as usize }>().0;
        for (number, sector) in (0..LABEL_SECTORS_MAX).zip(sectors) {
            match Label::decode(sector, number) {
                Err(error) if first_error == LabelError::NotFound => first_error = error,
                Err(_) => {}
                found => return found,
            }
        }

        Err(first_error)
    }

    /// Decodes the label in sector `number`.
    pub fn decode(bytes: &Sector, number: u64) -> Result<Label, LabelError> {
        if array_at(bytes, 0) != *LABEL_ID || array_at(bytes, 24) != *LABEL_TYPE {
            return Err(LabelError::NotFound);
        }

        let fields = [
            ("checksum", u32_at(bytes, CHECKSUM_AT).into(), checksum(&bytes[CHECKSUM_AT + 4..]).into()),
            ("sector", u64_at(bytes, 8), number),
        ];
        for (field, actual, expected) in fields {
            if actual != expected {
                return Err(LabelError::Mismatch { sector: number, field, actual, expected });
            }
        }

        let at = u32_at(bytes, 20) as usize;
        if !(HEADER_BYTES..SECTOR_BYTES as usize).contains(&at) {
            let actual = at as u64;
            let expected = HEADER_BYTES as u64;
            return Err(LabelError::Mismatch { sector: number, field: "header offset", actual, expected });
        }

        let uuid = Uuid::from_bytes(array_at(bytes, at))
            .map_err(|error| LabelError::Uuid { sector: number, error })?;
        let mut lists = AreaListReader { bytes, sector: number, at: at + 40 };
        let data = lists.next("data", DATA_AREAS_MAX)?;
        let metadata = lists.next("metadata", METADATA_AREAS_MAX)?;
        if let Some(&area) = metadata.iter().find(|area| !is_plausible_metadata_area(area)) {
            return Err(LabelError::Misplaced { sector: number, area });
        }

        let extension = match u32_at(bytes, lists.at) {
            0 => None,
            version => {
                let flags = u32_at(bytes, lists.at + 4);
                lists.at += 8;
                Some(LabelExtension { version, flags, bootloader: lists.next("bootloader", DATA_AREAS_MAX)? })
            }
        };

        let device_bytes = u64_at(bytes, at + 32);
        Ok(Label { sector: number, uuid, device_bytes, data, metadata, extension })
    }

    /// Encodes the label. Areas beyond the limits are omitted.
    pub fn encode(&self) -> Sector {
        let mut bytes = [0; SECTOR_BYTES as usize];
        put_bytes(&mut bytes, 0, LABEL_ID);
        put_bytes(&mut bytes, 8, &self.sector.to_le_bytes());
        put_bytes(&mut bytes, 20, &(HEADER_BYTES as u32).to_le_bytes());
        put_bytes(&mut bytes, 24, LABEL_TYPE);

        let at = put_bytes(&mut bytes, HEADER_BYTES, self.uuid.as_bytes());
        let at = put_bytes(&mut bytes, at, &self.device_bytes.to_le_bytes());
        let at = write_area_list(&mut bytes, at, &self.data, DATA_AREAS_MAX);
        let at = write_area_list(&mut bytes, at, &self.metadata, METADATA_AREAS_MAX);

        if let Some(extension) = &self.extension {
            let at = put_bytes(&mut bytes, at, &extension.version.to_le_bytes());
            let at = put_bytes(&mut bytes, at, &extension.flags.to_le_bytes());
            write_area_list(&mut bytes, at, &extension.bootloader, DATA_AREAS_MAX);
        }

        let sum = checksum(&bytes[CHECKSUM_AT + 4..]);
        put_bytes(&mut bytes, CHECKSUM_AT, &sum.to_le_bytes());
        bytes
    }

    /// Whether the PV belongs to a VG, even if its metadata cannot be found. Returns `None` if the label is too old to have this
    /// flag.
    pub fn is_used(&self) -> Option<bool> {
        self.extension
            .as_ref()
            .filter(|e| e.version >= EXTENSION_VERSION)
            .map(|e| e.flags & FLAG_PV_USED != 0)
    }

    /// Returns this label with its in-use flag set to `is_used`.
    #[must_use]
    pub fn used(mut self, is_used: bool) -> Label {
        let extension =
            self.extension.get_or_insert(LabelExtension { version: 0, flags: 0, bootloader: Vec::new() });
        extension.version = EXTENSION_VERSION;
        extension.flags =
            if is_used { extension.flags | FLAG_PV_USED } else { extension.flags & !FLAG_PV_USED };
        self
    }
}

/// Whether a metadata area is plausible. The smallest useful one has a header and two sectors of text.
fn is_plausible_metadata_area(area: &Area) -> bool {
    let is_aligned = area.offset.is_multiple_of(SECTOR_BYTES) && area.bytes.is_multiple_of(SECTOR_BYTES);
    let is_after = area.offset >= LABEL_SECTORS_MAX * SECTOR_BYTES;
    is_aligned && is_after && area.bytes >= 3 * SECTOR_BYTES && area.offset.checked_add(area.bytes).is_some()
}

struct AreaListReader<'b> {
    bytes: &'b Sector,
    sector: u64,
    at: usize,
}

impl AreaListReader<'_> {
    /// Reads a zero-terminated list of areas.
    fn next(&mut self, area_kind: &'static str, max_areas: usize) -> Result<Vec<Area>, LabelError> {
        let mut areas = Vec::new();
        loop {
            let area = Area { offset: u64_at(self.bytes, self.at), bytes: u64_at(self.bytes, self.at + 8) };
            self.at += 16;

            if area.offset == 0 {
                return Ok(areas);
            }
            if areas.len() == max_areas {
                return Err(LabelError::Areas { sector: self.sector, area_kind, max: max_areas });
            }

            areas.push(area);
        }
    }
}

/// Writes a list of areas, and returns the offset after its terminator.
fn write_area_list(bytes: &mut Sector, at: usize, areas: &[Area], max_areas: usize) -> usize {
    let end = areas.iter().take(max_areas).fold(at, |at, area| {
        let at = put_bytes(bytes, at, &area.offset.to_le_bytes());
        put_bytes(bytes, at, &area.bytes.to_le_bytes())
    });
    end + 16
}

const _: () = {
    let lists = 2 * (DATA_AREAS_MAX + 1) + METADATA_AREAS_MAX + 1;
    assert!(HEADER_BYTES + 40 + 16 * lists + 8 <= SECTOR_BYTES as usize);
};

#[cfg(test)]
mod tests {
    use super::*;

    fn label() -> Label {
        Label {
            sector: 1,
            uuid: "J8K5mT-egUr-RVZN-STmp-IFRd-7BPk-d36jGd".parse().unwrap(),
            device_bytes: 16 << 20,
            data: vec![Area { offset: 1 << 20, bytes: 0 }],
            metadata: vec![Area { offset: 4096, bytes: 1_044_480 }],
            extension: Some(LabelExtension { version: 2, flags: 1, bootloader: Vec::new() }),
        }
    }

    fn with_checksum(mut bytes: Sector) -> Sector {
        let sum = checksum(&bytes[20..]);
        put_bytes(&mut bytes, CHECKSUM_AT, &sum.to_le_bytes());
        bytes
    }

    #[test]
    fn label_checksum_matches_lvm2() {
        let bytes = label().encode();
        assert_eq!(
            u32_at(&bytes, CHECKSUM_AT),
            0x4e81_d465,
            "checksum differs from pvck's for the same fields"
        );

        let mut start = vec![0; 2048];
        start[512..1024].copy_from_slice(&bytes);
        assert_eq!(Label::find(&start), Ok(label()));
        assert_eq!(Label::find(&start[..1000]), Err(LabelError::NotFound));
    }

    #[test]
    fn invalid_label_errors_name_the_field() {
        let good = label().encode();
        let error_after = |at: usize, value: &[u8]| {
            let mut bytes = good;
            put_bytes(&mut bytes, at, value);
            Label::decode(&with_checksum(bytes), 1).unwrap_err().to_string()
        };

        assert_eq!(error_after(8, &[2]), "the label in sector 1 has sector 0x2, expected 0x1");
        assert_eq!(
            error_after(20, &[0xff, 0xff]),
            "the label in sector 1 has header offset 0xffff, expected 0x20"
        );
        assert!(error_after(32, &[0]).contains("an invalid PV UUID"));
        assert!(error_after(104, &[1]).contains("an invalid metadata area of 1044480 bytes at offset 4097"));
        assert!(error_after(112, &[0; 8]).contains("an invalid metadata area of 0 bytes"));
        assert!(error_after(72, &[1; 400]).contains("more than 8 data areas"));

        let mut torn = good;
        torn[100] ^= 1;
        assert!(Label::decode(&torn, 1).unwrap_err().to_string().contains("has checksum"));
    }

    #[test]
    fn used_flag_can_be_set_and_cleared() {
        let free = label().used(false);
        assert_eq!((label().is_used(), free.is_used()), (Some(true), Some(false)));

        let old = Label { extension: None, ..label() };
        assert_eq!(old.is_used(), None);
        assert_eq!(old.used(true), label());
    }
}
