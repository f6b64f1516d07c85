//! Fuzzes the on-disk formats of LVM2 and device-mapper.

use crate::FuzzTarget;

pub const TARGET: FuzzTarget = FuzzTarget {
    name: "lvm",
    description: "the label, metadata areas and metadata text of an untrusted PV",
    input_bytes_max: 16 << 10,
    run: clvm_formats::metadata::fuzz,
};

pub const SNAPSHOT: FuzzTarget = FuzzTarget {
    name: "lvm-snapshot",
    description: "a snapshot store's header and exceptions",
    input_bytes_max: 16 << 10,
    run: clvm_core::snapshot::fuzz,
};

pub const THIN: FuzzTarget = FuzzTarget {
    name: "lvm-thin",
    description: "thin pool metadata with valid checksums",
    input_bytes_max: 512,
    run: clvm_core::thin::fuzz,
};

pub const WRITE_LOG: FuzzTarget = FuzzTarget {
    name: "write-log",
    description: "a pool's write log with valid checksums",
    input_bytes_max: 256,
    run: clvm_core::thin::fuzz_log,
};

pub const RAID: FuzzTarget = FuzzTarget {
    name: "lvm-raid",
    description: "the on-disk metadata of raid1 images",
    input_bytes_max: 256,
    run: clvm_core::map::fuzz,
};

pub const RECORD: FuzzTarget = FuzzTarget {
    name: "lvm-backup-record",
    description: "a node's record of the chunks that it has copied for a backup",
    input_bytes_max: 512,
    run: clvm_core::snapshot::clustered::fuzz,
};

pub const BACKUP: FuzzTarget = FuzzTarget {
    name: "backup",
    description: "a backup's description file and checksum file",
    input_bytes_max: 512,
    run: backup::fuzz,
};

pub const MIRROR_STREAM: FuzzTarget = FuzzTarget {
    name: "mirror-stream",
    description: "what a mirror or a restore receives",
    input_bytes_max: 1024,
    run: pool_api::mirror::fuzz,
};

pub const CHECKSUM_STORE: FuzzTarget = FuzzTarget {
    name: "checksum-store",
    description: "the checksum file of a replica or a pool",
    input_bytes_max: 512,
    run: checksums::fuzz,
};

pub const POOL_CATALOG: FuzzTarget = FuzzTarget {
    name: "pool-catalog",
    description: "the records of a storage pool's catalog",
    input_bytes_max: 1024,
    run: pool_catalog::fuzz,
};

pub const POOL_LABEL: FuzzTarget = FuzzTarget {
    name: "pool-label",
    description: "the labels of a storage pool's disks",
    input_bytes_max: 2048,
    run: pool_store::fuzz,
};
