//! Finds the block devices on which the daemon itself has files open, such as the image of a LUN.
//!
//! A thread that waits for such a file cannot be killed, and the daemon cannot exit until the device has answered. The daemon therefore
//! serves these devices until it has closed the files. If it is killed, the holder process fails their requests.

use std::fs;
use std::path::{Path, PathBuf};

use crate::usage;

/// The paths of the files that a process has open. Reading them involves no I/O.
pub struct OpenFiles(Vec<PathBuf>);

impl OpenFiles {
    /// Lists the files of the process with the directory `process` in /proc, even if its main thread has exited.
    pub fn of(process: &Path) -> OpenFiles {
        // Threads exit and descriptors are closed during the listing.
        let entries =
            |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let files = |thread: PathBuf| {
            entries(thread.join("fd")).filter_map(|fd| fs::read_link(fd).ok()).collect::<Vec<_>>()
        };
        OpenFiles(
            entries(process.join("task")).map(files).find(|files| !files.is_empty()).unwrap_or_default(),
        )
    }

    /// Whether one of the files is on `device` or on one of its partitions.
    pub fn is_any_on(&self, device: &Path) -> bool {
        usage::mount_points(device).iter().any(|point| self.0.iter().any(|file| file.starts_with(point)))
    }
}

/// Whether the main thread of a process has exited. The process keeps its descriptors until all of its threads have.
pub fn is_exiting(process: &Path) -> bool {
    fs::read_to_string(process.join("stat"))
        .is_ok_and(|stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('Z')))
}
