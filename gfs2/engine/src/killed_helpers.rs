//! Ends the FUSE connections of helpers that were killed together with an earlier daemon.
//!
//! A [helper](crate::invalidator) normally aborts its connection when the daemon dies. If it is killed too while one of its threads
//! waits for a page, that thread cannot exit and keeps the connection open. The mount's users could then never be killed.

use std::fs;
use std::path::Path;

use gfs2_api::DeviceNumber;
use linux::fuse;

use crate::helper_protocol::COMMAND;
use crate::syscall_inspect::field;

fn parse_command_line(line: &str) -> Option<DeviceNumber> {
    let mut words = line.split('\0').skip(1);
    words.next().filter(|command| *command == COMMAND)?;

    let major = words.next()?.parse().ok()?;
    let minor = words.next()?.parse().ok()?;
    Some((major, minor))
}

/// The mount that a process keeps alive, if it is a helper whose main thread has exited. The remaining thread holds the superblock, so
/// the number cannot have been reused.
fn held_mount(process: &Path) -> Option<DeviceNumber> {
    let status = fs::read_to_string(process.join("status")).ok()?;
    let has_exited = field(&status, "State:")?.starts_with('Z');
    // Any user can choose a command line.
    let is_root = field(&status, "Uid:")?.split_whitespace().all(|uid| uid == "0");
    if !has_exited || !is_root {
        return None;
    }

    let mut threads = fs::read_dir(process.join("task")).ok()?.flatten();
    threads.find_map(|thread| parse_command_line(&fs::read_to_string(thread.path().join("cmdline")).ok()?))
}

/// Lets killed helpers exit, and makes the requests of their mounts fail.
pub fn release_killed_helpers() {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();

    for device in processes.filter_map(|process| held_mount(&process.path())) {
        match fuse::abort(device) {
            Ok(()) => tracing::info!(?device, "GFS2: ended the FUSE connection of a killed helper"),
            Err(error) => {
                tracing::warn!(?device, %error, "GFS2: cannot end the FUSE connection of a killed helper");
            }
        }
    }
}
