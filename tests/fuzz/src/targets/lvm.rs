//! Fuzzes the on-disk formats of LVM2 and device-mapper.

use crate::FuzzTarget;

pub const TARGET: FuzzTarget = FuzzTarget {
    name: "lvm",
    description: "label, metadata areas and texts of a disk that anybody could have written",
    input_bytes_max: 16 << 10,
    run: clvm_metadata::fuzz,
};

pub const SNAPSHOT: FuzzTarget = FuzzTarget {
    name: "lvm-snapshot",
    description: "the store of a snapshot, its header and its exceptions",
    input_bytes_max: 16 << 10,
    run: clvm_snapshot::fuzz,
};

pub const THIN: FuzzTarget = FuzzTarget {
    name: "lvm-thin",
    description: "metadata of a thin pool, with checksums that are right",
    input_bytes_max: 512,
    run: clvm_thin::fuzz,
};

pub const RAID: FuzzTarget = FuzzTarget {
    name: "lvm-raid",
    description: "what the images of a raid1 say of themselves",
    input_bytes_max: 256,
    run: clvm_map::fuzz,
};

pub const RECORD: FuzzTarget = FuzzTarget {
    name: "lvm-record",
    description: "what a node says of the chunks that it has kept for a backup",
    input_bytes_max: 512,
    run: clvm_snapshot::clustered::fuzz,
};

pub const BACKUP: FuzzTarget = FuzzTarget {
    name: "backup",
    description: "the description of a backup, and its checksum's file",
    input_bytes_max: 512,
    run: clvm_backup::fuzz,
};
