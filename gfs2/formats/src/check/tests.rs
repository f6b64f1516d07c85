use block::SparseBytes;

use crate::check::check;
use crate::journal::{JournalLocation, SystemFiles};
use crate::make::{MkfsOptions, MkfsPlan};
use crate::ondisk::dirents::Dirent;
use crate::ondisk::log::LogHeader;
use crate::ondisk::resource_group::{Group, Index};
use crate::ondisk::{Dinode, Disk, Field, Inum, Overlay, StatfsChange, Superblock};

#[test]
fn new_file_systems_pass_check() {
    for (block_bytes, journals) in [(512, 3), (1024, 2), (4096, 1), (4096, 30)] {
        let mut disk = (400 << 20, SparseBytes::default());
        let plan =
            MkfsPlan::new(disk.0, MkfsOptions { block_bytes, journals, ..MkfsOptions::default() }).unwrap();
        plan.write(&mut disk, &mut |_| ()).unwrap();

        let report = check(&mut disk).unwrap();
        assert_eq!(report.faults, [], "block size {block_bytes}, {journals} journals");
        assert_eq!((report.omitted_faults, report.dirty.len(), report.unlinked.len()), (0, 0, 0));
        assert_eq!(report.inodes, u64::from(journals) * 4 + 8);
    }
}

/// The fields of an on-disk structure to corrupt. `unchecked` lists those for which any value is valid.
struct CorruptionTarget {
    at: u64,
    fields: &'static [Field],
    unchecked: &'static [&'static str],
}

/// The checker covers every field of a new file system: changing a field produces a fault, unless the user is free to choose its
/// value.
#[test]
fn every_corrupted_field_is_detected() {
    let options =
        MkfsOptions { lock_protocol: "lock_dlm".into(), lock_table: "c:f".into(), ..MkfsOptions::default() };
    let mut disk = (20 << 20, SparseBytes::default());
    let plan = MkfsPlan::new(disk.0, options).unwrap();

    plan.write(&mut disk, &mut |_| ()).unwrap();
    let system = SystemFiles::find(&mut disk).unwrap();
    let unchecked_fields = &[
        "di_mode",
        "di_uid",
        "di_gid",
        "di_atime",
        "di_mtime",
        "di_ctime",
        "di_atime_nsec",
        "di_mtime_nsec",
        "di_ctime_nsec",
    ];

    let journal = JournalLocation::open(&mut disk, system.geometry, system.journals[0].addr).unwrap();
    let group = system.groups[1].addr * 4096;
    let inode = |inum: Inum| CorruptionTarget {
        at: inum.addr * 4096,
        fields: Dinode::FIELDS,
        unchecked: unchecked_fields,
    };

    let inside = |inum: Inum, fields| CorruptionTarget {
        at: inum.addr * 4096 + Dinode::BYTES as u64,
        fields,
        unchecked: &[],
    };

    let targets = [
        CorruptionTarget { at: 65536, fields: Superblock::FIELDS, unchecked: &["sb_uuid", "sb_locktable"] },
        CorruptionTarget { at: group, fields: Group::FIELDS, unchecked: &[] },
        CorruptionTarget { at: journal.blocks[7] * 4096, fields: LogHeader::FIELDS, unchecked: &[] },
        inode(system.superblock.root),
        inode(system.superblock.master),
        inode(system.journals[0]),
        inode(system.rindex),
        inode(system.quota),
        inside(system.rindex, Index::FIELDS),
        inside(system.statfs, StatfsChange::FIELDS),
        inside(system.superblock.root, &Dirent::FIELDS[..5]),
    ];

    let mut missed = Vec::new();
    for CorruptionTarget { at, fields, unchecked } in targets {
        for field in fields.iter().filter(|field| !unchecked.contains(&field.name)) {
            let mut changed = Overlay::new(&mut disk);
            let offset = at + field.at as u64 + field.bytes as u64 - 1;
            let mut byte = [0];
            changed.read(offset, &mut byte).unwrap();

            // Flip one bit that is normally clear and one that is often set.
            for bit in [0x40, 2] {
                // Any value is valid for user-settable flags and allocation goals.
                if (field.name, bit) == ("di_flags", 0x40) || field.name.starts_with("di_goal") {
                    continue;
                }

                changed.write(offset, &[byte[0] ^ bit]).unwrap();
                if check(&mut changed).is_ok_and(|report| report.is_clean()) {
                    missed.push((at, field.name, bit));
                }
            }
        }
    }

    assert_eq!(missed, []);
}
