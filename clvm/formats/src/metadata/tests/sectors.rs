//! Labels and headers.

use proptest::prelude::*;

use crate::metadata::area::{AreaHeader, TextLocation};
use crate::metadata::label::{Area, Label, LabelExtension, METADATA_BYTES_MIN, PvLayout, PvLayoutError};
use crate::metadata::{Sector, Uuid, checksum};

fn area() -> impl Strategy<Value = Area> {
    (4..1u64 << 50, 3..1u64 << 40)
        .prop_map(|(offset, bytes)| Area { offset: offset * 512, bytes: bytes * 512 })
}

fn uuid() -> impl Strategy<Value = Uuid> {
    "[0-9a-zA-Z!#]{32}".prop_map(|text| text.parse().expect("32 letters"))
}

fn areas(max_areas: usize) -> impl Strategy<Value = Vec<Area>> {
    prop::collection::vec(area(), 0..=max_areas)
}

fn label() -> impl Strategy<Value = Label> {
    let extension = (1..3u32, any::<u32>(), areas(8));
    let extension =
        extension.prop_map(|(version, flags, bootloader)| LabelExtension { version, flags, bootloader });
    let parts = (0..4u64, uuid(), any::<u64>(), areas(8), areas(2), prop::option::of(extension));

    parts.prop_map(|(sector, uuid, device_bytes, data, metadata, extension)| Label {
        sector,
        uuid,
        device_bytes,
        data,
        metadata,
        extension,
    })
}

fn any_text_location() -> impl Strategy<Value = TextLocation> {
    (1..u64::MAX, 1..u64::MAX, any::<u32>()).prop_map(|(offset, bytes, checksum)| TextLocation {
        offset,
        bytes,
        checksum,
    })
}

proptest! {
    #[test]
    fn label_round_trips(label in label()) {
        prop_assert_eq!(Label::decode(&label.encode(), label.sector), Ok(label));
    }

    #[test]
    fn area_header_round_trips(
        area in area(),
        committed in prop::option::of(any_text_location()),
        precommitted in prop::option::of(any_text_location()),
        is_ignored in any::<bool>(),
    ) {
        let header = AreaHeader { committed, precommitted, is_ignored };
        prop_assert_eq!(AreaHeader::decode(&header.encode(&area), &area), Ok(header));
        // Decoded text locations must lie within the area, after its header.
        for parts in [committed, precommitted].into_iter().flatten().filter_map(|location| location.byte_ranges(&area).ok()) {
            prop_assert!(parts.iter().all(|part| part.start >= area.offset + 512 && part.end <= area.end()));
        }
    }

    /// Decodes labels with arbitrary field values and valid checksums.
    #[test]
    fn arbitrary_label_is_rejected_or_round_trips(fields in prop::collection::vec((0..500usize, any::<[u8; 8]>()), 0..30), at in 0..4u64) {
        let mut label: Sector = Label::plan(Uuid::NONE, 1 << 30, &PvLayout::default()).unwrap().encode();
        for (at, value) in fields {
            label[at..at + 8].copy_from_slice(&value);
        }
        label[..8].copy_from_slice(b"LABELONE");
        label[8..16].copy_from_slice(&at.to_le_bytes());
        label[24..32].copy_from_slice(b"LVM2 001");
        let sum = checksum(&label[20..]);
        label[16..20].copy_from_slice(&sum.to_le_bytes());
        if let Ok(read) = Label::decode(&label, at) {
            prop_assert_eq!(Label::decode(&read.encode(), at), Ok(read));
        }
    }

    #[test]
    fn planned_pv_layout_fits_device(
        device_bytes in any::<u64>(),
        metadata_bytes in 0..1u64 << 24,
        copies in 0..4usize,
        alignment in 0..5000u64,
        bootloader_bytes in 0..1u64 << 22,
    ) {
        let alignment = alignment * 512;
        let plan = PvLayout { metadata_bytes, copies, alignment, alignment_offset: 0, bootloader_bytes };
        match Label::plan(Uuid::NONE, device_bytes, &plan) {
            Ok(label) => {
                let data = label.data_area();
                prop_assert!((data.bytes > 0 || bootloader_bytes > 0) && data.end() <= device_bytes);
                let apart = |area: &Area| area.end() <= data.offset || area.offset >= data.end();
                prop_assert!(label.metadata.iter().all(|area| apart(area) && area.end() <= device_bytes));
                prop_assert_eq!(Label::decode(&label.encode(), 1), Ok(label));
            }
            Err(PvLayoutError::Alignment(_)) => prop_assert_eq!(alignment, 0),
            Err(PvLayoutError::AlignmentOffset(offset)) => prop_assert!(!offset.is_multiple_of(512)),
            Err(PvLayoutError::BootloaderSize) => prop_assert!(bootloader_bytes > 0),
            Err(PvLayoutError::Copies(_)) => prop_assert!(copies > 2),
            Err(PvLayoutError::MetadataSize(_)) => prop_assert!(metadata_bytes < METADATA_BYTES_MIN),
            Err(PvLayoutError::DeviceSize { actual, required }) => prop_assert!(actual <= required),
        }
    }
}

#[test]
fn invalid_alignment_offset_is_reported_with_its_value() {
    let plan = PvLayout { alignment_offset: 100, ..PvLayout::default() };
    assert_eq!(Label::plan(Uuid::NONE, 1 << 30, &plan), Err(PvLayoutError::AlignmentOffset(100)));
}
