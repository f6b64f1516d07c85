//! Finds the block devices on which the daemon itself has files open, such as the image of a LUN.
//!
//! A thread that waits for such a file cannot be killed, and the daemon cannot exit until the device has answered. The daemon therefore
//! serves these devices until it has closed the files. If it is killed, the holder process fails their requests.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::usage;

/// What a process has open. Listing it involves no I/O.
#[derive(Default)]
pub struct OpenFiles {
    /// The IDs of the mounts on which it has files open for reading. That excludes its log.
    mounts: BTreeSet<u64>,
    /// The device nodes, such as a partition that is a LUN or a physical volume.
    devices: BTreeSet<PathBuf>,
}

impl OpenFiles {
    /// Lists the files of the process with the directory `process` in /proc, even if its main thread has exited.
    pub fn of(process: &Path) -> OpenFiles {
        // Threads exit and descriptors are closed during the listing.
        let entries =
            |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let mount_of = |file: PathBuf| readable_file_mount(&fs::read_to_string(file).ok()?);
        let device_of = |link: PathBuf| fs::read_link(link).ok().filter(|path| path.starts_with("/dev"));
        let of_thread = |thread: PathBuf| OpenFiles {
            mounts: entries(thread.join("fdinfo")).filter_map(mount_of).collect(),
            devices: entries(thread.join("fd")).filter_map(device_of).collect(),
        };

        entries(process.join("task"))
            .map(of_thread)
            .find(|files| !files.mounts.is_empty())
            .unwrap_or_default()
    }

    /// Whether one of the files is `device` or one of its partitions, or is on them.
    pub fn is_any_on(&self, device: &Path) -> bool {
        if usage::device_nodes(device).any(|node| self.devices.contains(&node)) {
            return true;
        }

        let points = usage::mount_points(device);
        !points.is_empty()
            && usage::own_mounts()
                .iter()
                .any(|mount| points.contains(&mount.at) && self.mounts.contains(&mount.id))
    }
}

/// Returns the mount ID from the text of a file in /proc/PID/fdinfo, unless the descriptor is write-only.
fn readable_file_mount(info: &str) -> Option<u64> {
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let flags = i32::from_str_radix(field("flags:")?, 8).ok()?;
    field("mnt_id:")?.parse().ok().filter(|_| flags & libc::O_ACCMODE != libc::O_WRONLY)
}

/// Whether the main thread of a process has exited. The process keeps its descriptors until all of its threads have.
pub fn is_exiting(process: &Path) -> bool {
    fs::read_to_string(process.join("stat"))
        .is_ok_and(|stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('Z')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_file_does_not_count() {
        let info = |flags| format!("pos:\t0\nflags:\t{flags}\nmnt_id:\t27\nino:\t5\n");
        assert_eq!(
            ["02100002", "0100000", "0102001"].map(|flags| readable_file_mount(&info(flags))),
            [Some(27), Some(27), None]
        );
    }
}
