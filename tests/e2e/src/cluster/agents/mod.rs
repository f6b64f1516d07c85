//! Resource agents on machines: ours by themselves, and ours and Debian's under the manager.

mod addresses;
mod built_in;
mod managed;
mod mounts;
mod stock;

use super::Case;

pub const CASES: &[Case] = &[
    (
        "agents: an address moves, is announced, resets its connections, and goes with its lease",
        addresses::all,
    ),
    ("agents: a file system is stopped once its device is free, whoever used it", mounts::all),
    ("agents: volume groups and their file systems move; a missing disk is named", built_in::all),
    ("agents: Debian's resource-agents run under our manager, with our tools", stock::all),
];
