use block::SparseBytes;
use gfs2_core::fs::{BlockingMount, FsOptions, Timestamp};
use gfs2_formats::check::check;
use gfs2_formats::journal::{JournalLocation, SystemFiles};
use gfs2_formats::make::{MkfsOptions, MkfsPlan};
use gfs2_formats::ondisk::dirents::Dirent;
use gfs2_formats::ondisk::log::LogHeader;
use gfs2_formats::ondisk::resource_group::Group;
use gfs2_formats::ondisk::xattr::Attribute;
use gfs2_formats::ondisk::{Dinode, Disk, Field, HEADER_BYTES, Leaf, MetaType, Overlay};

use crate::fill;

const BLOCK: u64 = 1024;

/// Fields that the user is free to choose, and fields that are only search hints.
const UNCHECKED_FIELDS: [&str; 26] = [
    "di_mode",
    "di_size",
    "di_uid",
    "di_gid",
    "di_atime",
    "di_mtime",
    "di_ctime",
    "di_atime_nsec",
    "di_mtime_nsec",
    "di_ctime_nsec",
    "di_goal_meta",
    "di_goal_data",
    "di_flags",
    "di_generation",
    "lf_inode",
    "lf_dist",
    "lf_nsec",
    "lf_sec",
    "rg_flags",
    "rg_igeneration",
    "de_rahead",
    "ea_data_len",
    "ea_name_len",
    "ea_type",
    "di_major",
    "di_minor",
];

/// Builds a file system that contains every kind of object, then corrupts each header and each field of its metadata. The checker must
/// detect each change.
#[test]
fn every_corrupted_field_is_detected() {
    let mut disk = (24 << 20, SparseBytes::default());
    let options = MkfsOptions { block_bytes: BLOCK as u32, ..MkfsOptions::default() };
    MkfsPlan::new(disk.0, options).unwrap().write(&mut disk, &mut |_| ()).unwrap();
    let (mut mount, _) = BlockingMount::open(disk, FsOptions::default(), Timestamp(9, 9)).unwrap();
    fill(&mut mount, b"all", 2000).unwrap();
    let system = mount.file_system().system().clone();
    let mut disk = mount.close().unwrap();
    assert_eq!(check(&mut disk).unwrap().faults, []);

    let parts: [(MetaType, usize, &[Field]); 9] = [
        (MetaType::Group, 0, Group::FIELDS),
        (MetaType::Bitmap, 0, &[]),
        (MetaType::Dinode, 0, Dinode::FIELDS),
        (MetaType::Indirect, 0, &[]),
        (MetaType::Leaf, 0, Leaf::FIELDS),
        (MetaType::Leaf, Leaf::BYTES, Dirent::FIELDS),
        (MetaType::Table, 0, &[]),
        (MetaType::Attributes, HEADER_BYTES, Attribute::FIELDS),
        (MetaType::AttributeData, 0, &[]),
    ];
    let header = [("mh_magic", 0), ("mh_type", 4), ("mh_format", 16)];
    let header = header.map(|(name, at)| Field { name, at, bytes: 4 });
    let mut tried = 0;
    let mut missed = Vec::new();
    for (kind, start, fields) in parts {
        // Start after the journal, which holds older copies of the blocks.
        let from = system.groups[0].end();
        let is_match = |disk: &mut dyn Disk, at: u64| {
            let mut block = [0; BLOCK as usize];
            disk.read(at * BLOCK, &mut block).unwrap();

            // Require a non-empty record.
            MetaType::of(&block) == Some(kind)
                && (start == 0 || block[start..].iter().take(16).any(|byte| *byte != 0))
        };

        let blocks: Vec<u64> = (from..system.blocks).filter(|at| is_match(&mut disk, *at)).collect();
        assert!(!blocks.is_empty(), "{kind:?}");

        for (number, field) in header.iter().filter(|_| start == 0).chain(fields).enumerate() {
            if UNCHECKED_FIELDS.contains(&field.name) {
                continue;
            }

            // Freed blocks keep their old contents, so try several blocks until one is in use.
            let is_detected = (0..8).any(|attempt| {
                let at = blocks[(number * 7 + attempt * 13) % blocks.len()];
                let offset = at * BLOCK + (start + field.at + field.bytes - 1) as u64;
                let mut changed = Overlay::new(&mut disk);
                let mut byte = [0];

                changed.read(offset, &mut byte).unwrap();
                changed.write(offset, &[byte[0] ^ 0x41]).unwrap();
                tried += 1;

                !check(&mut changed).is_ok_and(|report| report.is_clean())
            });

            if !is_detected {
                missed.push((kind, field.name));
            }
        }
    }
    assert_eq!(missed, []);
    assert!(tried > 40, "{tried} changes");
}

/// Faults that fsck.gfs2 from gfs2-utils 3.5.0 misses, other than those in single fields.
#[test]
fn checker_detects_faults_that_fsck_gfs2_misses() {
    let mut disk = (24 << 20, SparseBytes::default());
    MkfsPlan::new(disk.0, MkfsOptions::default()).unwrap().write(&mut disk, &mut |_| ()).unwrap();

    let (mut mount, _) = BlockingMount::open(disk, FsOptions::default(), Timestamp(9, 9)).unwrap();
    fill(&mut mount, b"all", 300).unwrap();

    let mut disk = mount.close().unwrap();
    let system = SystemFiles::find(&mut disk).unwrap();
    let journal = JournalLocation::open(&mut disk, system.geometry, system.journals[0].addr).unwrap();
    let head = journal.head(&mut disk, system.geometry).unwrap();

    let mut faults_after_write = |at: u64, bytes: &[u8]| {
        let mut changed = Overlay::new(&mut disk);
        changed.write(at, bytes).unwrap();

        let report = check(&mut changed).unwrap();
        let mut fields: Vec<_> = report.faults.into_iter().map(|fault| fault.field).collect();
        fields.dedup();

        (fields, report.dirty)
    };

    let mut dirty = vec![0; 4096];
    LogHeader { flags: 2, ..head }.write_with_checksums(&mut dirty);
    assert_eq!(faults_after_write(head.addr * 4096, &dirty), (vec!["lh_flags"], vec![0]));

    // The previous log header shows that the journal needs replay.
    assert_eq!(faults_after_write(head.addr * 4096, &[0xa5; 4096]), (vec!["lh_flags"], vec![0]));
    let next = system.inum.addr * 4096 + Dinode::BYTES as u64;
    assert_eq!(faults_after_write(next, &3u64.to_be_bytes()), (vec!["the next inode number"], vec![]));
}
