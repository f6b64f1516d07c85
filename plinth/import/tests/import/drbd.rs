//! Tests for importing drbd.conf with each kind of on-disk metadata.

use replicator_formats::ondisk::{LogStripes, MetadataLayout, MetadataLocation, Superblock, SuperblockFlags};

use crate::{TestHost, assert_contains, sample};

const BYTES: usize = 1 << 20;

/// Creates a disk, lets `edit` modify its superblock, runs the import and returns the output. Asserts that the import leaves the disk
/// unchanged.
fn import_with_superblock(host: &TestHost, edit: impl FnOnce(&mut [u8]), code: i32) -> String {
    let layout =
        MetadataLayout::new(MetadataLocation::Internal, BYTES as u64, LogStripes::default()).unwrap();
    let flags = SuperblockFlags::CONSISTENT
        .with(SuperblockFlags::WAS_UP_TO_DATE, true)
        .with(SuperblockFlags::LOG_CLEAN, true);
    let mut disk = vec![0; BYTES];
    let block = &mut disk[BYTES - 4096..];

    block.copy_from_slice(&Superblock { current: 0xabc0, flags, ..Superblock::default() }.encode(&layout));
    edit(block);

    let path = host.write_file("/srv/r0.img", &disk);
    let output = host.import(&[&sample("drbd.conf").replace("/srv/r0.img", &path)], code);
    assert!(std::fs::read(path).unwrap() == disk);
    output
}

#[test]
fn metadata_format_and_state_are_detected() {
    let host = TestHost::new();
    let clean = import_with_superblock(&host, |_| {}, 0);
    assert!(
        clean.contains("v08, Consistent, generation 000000000000ABC0") && !clean.contains("unclean"),
        "{clean}"
    );
    assert_contains(&host.text("/etc/drbd.conf"), &["SECRET-of-r0"]);
    assert_contains(&import_with_superblock(&host, |block| block[0x3f] = 0x6c, 0), &["is unclean"]);
    assert_contains(
        &import_with_superblock(&host, |block| block[0x3f] = 0x6d, 3),
        &["the metadata is in DRBD 9 format (v09)", "back it up with dump-md first"],
    );
    assert_contains(
        &import_with_superblock(&host, |block| block.fill(0), 3),
        &["no metadata found. If the disk has grown"],
    );

    host.write_file(
        "/proc/drbd",
        "version: 8.4.11\n43: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----\n",
    );

    let used = import_with_superblock(&host, |block| block[0x3f] = 0x6c, 0);
    assert!(used.contains("IN USE by the kernel") && !used.contains("unclean"), "{used}");
}

#[test]
fn three_node_resource_is_not_imported() {
    let three = sample("drbd.conf").replace("    on n2", "    on n3 { address 192.0.2.3:7789; }\n    on n2");
    assert_contains(&TestHost::new().import(&[&three], 3), &["it has 3 nodes"]);
}
