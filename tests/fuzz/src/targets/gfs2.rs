//! Fuzzes GFS2's on-disk structures and the messages between its nodes.

use crate::FuzzTarget;

pub const BLOCKS: FuzzTarget = FuzzTarget {
    name: "gfs2",
    description: "every type of GFS2 block, and modifications of valid blocks",
    input_bytes_max: 512,
    run: gfs2_formats::ondisk::fuzz,
};

pub const MOUNT: FuzzTarget = FuzzTarget {
    name: "gfs2-mount",
    description: "checking, repairing, mounting and using corrupt GFS2 file systems",
    input_bytes_max: 128,
    run: gfs2_kit::fuzz,
};

pub const RANGES: FuzzTarget = FuzzTarget {
    name: "gfs2-file-locks",
    description: "another node's messages about its fcntl and flock locks",
    input_bytes_max: 256,
    // Map the ASCII digits to the bytes 0 to 9, so that seed files can be plain text.
    run: |input| {
        gfs2_core::node::fuzz(&input.iter().map(|byte| byte.wrapping_sub(b'0')).collect::<Vec<u8>>());
    },
};

pub const METADATA_FILE: FuzzTarget = FuzzTarget {
    name: "gfs2-savemeta",
    description: "the files that gfs2_edit restoremeta reads",
    input_bytes_max: 1024,
    run: gfs2_cli::fuzz_metadata_file,
};
