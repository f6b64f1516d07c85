//! Fuzzes GFS2's on-disk structures and the messages between its nodes.

use crate::FuzzTarget;

pub const BLOCKS: FuzzTarget = FuzzTarget {
    name: "gfs2",
    description: "each kind of block of a GFS2, and changes of those that are right",
    input_bytes_max: 512,
    run: gfs2_ondisk::fuzz,
};

pub const MOUNT: FuzzTarget = FuzzTarget {
    name: "gfs2-mount",
    description: "damaged GFS2 file systems, checked, repaired, or mounted and used",
    input_bytes_max: 128,
    run: gfs2_kit::fuzz,
};

pub const RANGES: FuzzTarget = FuzzTarget {
    name: "gfs2-ranges",
    description: "what another node tells of its locks of fcntl and flock",
    input_bytes_max: 256,
    // Digits represent small numbers, so that seeds can be text.
    run: |input| gfs2_node::fuzz(&input.iter().map(|byte| byte.wrapping_sub(b'0')).collect::<Vec<u8>>()),
};
