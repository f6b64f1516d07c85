//! The fuzz target (tests/fuzz) for disks with arbitrary contents.

use std::sync::Arc;

use crate::metadata::area::{AreaHeader, TextLocation};
use crate::metadata::assemble::{AssembledGroups, targets};
use crate::metadata::commit::{MetadataCommit, MetadataWrite, text_for};
use crate::metadata::label::{Area, Label};
use crate::metadata::scan::{DeviceScan, FoundPv};
use crate::metadata::text::{Section, TextFormat, matches_grammar};
use crate::metadata::{SECTOR_BYTES, Uuid, VolumeGroup, checksum};

/// The number of lines on which the fast parser is compared with the grammar.
const LINES_MAX: usize = 200;
const AREA: Area = Area { offset: 4096, bytes: 64 * SECTOR_BYTES };

/// Parses `input` as a text, as the text in a metadata area with valid checksums, and as a whole disk.
///
/// # Panics
/// A parsed value changed when it was written and read again.
pub fn fuzz(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    for start in [0].into_iter().chain(text.match_indices('\n').map(|(at, _)| at + 1)).take(LINES_MAX) {
        assert!(matches_grammar(&text[start..]), "the fast path and the grammar disagree at {start}");
    }

    if let Ok(tree) = Section::parse(&text) {
        let printed = tree.print();
        assert_eq!(Section::parse(&printed).map(|again| again.print()), Ok(printed), "a tree changed");
    }

    if let Ok((group, creation_info)) = VolumeGroup::parse(&text) {
        let printed = group.print(&creation_info, TextFormat::Disk);
        let again = VolumeGroup::parse(&printed)
            .map(|(group, creation_info)| group.print(&creation_info, TextFormat::Disk));
        assert_eq!(again, Ok(printed), "a group changed");
    }

    scan(input);
    let mut disk = checksummed_pv(input);
    let found = vec![scan(&disk)];
    let assembled = AssembledGroups::of(&found);
    let Some(first) = assembled.groups.first() else { return };
    let mut next = first.group.clone();

    next.seqno = next.seqno.wrapping_add(1);

    // Normalize the order with a round trip, because hidden LVs are written last.
    let Ok((next, _)) = VolumeGroup::parse(&next.print(&first.creation_info, TextFormat::Disk)) else {
        return;
    };

    let targets = targets(&next, &found);
    let Ok(mut commit) = MetadataCommit::new(&text_for(&next, &first.creation_info, &targets), targets)
    else {
        return;
    };

    for _ in 0..3 {
        for MetadataWrite { offset, bytes, .. } in commit.next_step() {
            let at = offset as usize;
            disk[at..at + bytes.len()].copy_from_slice(&bytes);
        }
    }

    let again = AssembledGroups::of(&[scan(&disk)]);
    assert_eq!(again.groups.first().map(|group| &group.group), Some(&next), "the commit did not take effect");
}

fn scan(disk: &[u8]) -> Option<FoundPv> {
    let mut scan = DeviceScan::default();
    while let Some(wanted) = scan.next_range() {
        scan.read(disk.get(wanted.start as usize..wanted.end as usize));
    }

    scan.finish().ok()
}

/// Builds a PV with valid checksums. The first input byte selects the text's offset.
fn checksummed_pv(input: &[u8]) -> Vec<u8> {
    let mut disk = vec![0; AREA.end() as usize];
    let (sector, text) =
        input.split_first().map_or((1, input), |(first, text)| (1 + u64::from(first % 63), text));
    let text: Arc<[u8]> = text.iter().copied().take(16_000).chain([0]).collect();
    let location =
        TextLocation { offset: sector * SECTOR_BYTES, bytes: text.len() as u64, checksum: checksum(&text) };
    let Ok(parts) = location.byte_ranges(&AREA) else { return disk };

    let mut rest = &text[..];
    for part in parts {
        let (now, later) = rest.split_at((part.end - part.start) as usize);
        disk[part.start as usize..part.end as usize].copy_from_slice(now);
        rest = later;
    }

    // Use the UUID of a PV in the text, if it has any.
    let uuid = VolumeGroup::parse(&String::from_utf8_lossy(&text[..text.len() - 1]));
    let uuid = uuid.ok().and_then(|(group, _)| group.pvs.first().map(|pv| pv.uuid)).unwrap_or(Uuid::NONE);
    let label = Label {
        sector: 1,
        uuid,
        device_bytes: 1 << 30,
        data: vec![Area { offset: 1 << 20, bytes: 0 }],
        metadata: vec![AREA],
        extension: None,
    };

    disk[512..1024].copy_from_slice(&label.encode());
    let header = AreaHeader { committed: Some(location), ..AreaHeader::default() };
    disk[4096..4608].copy_from_slice(&header.encode(&AREA));
    disk
}
