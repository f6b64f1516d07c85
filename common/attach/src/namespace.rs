//! Prevents the teardown of a mount namespace from waiting for an attached device that no daemon serves.
//!
//! The last process of a mount namespace unmounts its file systems as it exits. ext4 then writes to its device while it holds a
//! lock that `sync` needs. That write must fail if no daemon is left to serve it, or `sync` hangs on the whole host.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use runtime::service;

use crate::record::AttachmentRecord;
use crate::usage;

/// Ensures that, when this process exits, its FUSE connections close before its mount namespace is torn down.
///
/// When a process exits, the kernel defers two steps: closing the files of the process, and tearing down its namespace. The kernel
/// then runs these steps in reverse order. The process would therefore unmount first, and wait for a FUSE connection that only the
/// process itself keeps open. To prevent that, this function keeps the namespace's file open. If an open file holds the last reference
/// to the namespace, the kernel defers the unmounts once more, until all files are closed.
pub fn pin() -> io::Result<()> {
    static NAMESPACE: OnceLock<File> = OnceLock::new();
    let namespace = File::open("/proc/self/ns/mnt")?;
    NAMESPACE.get_or_init(|| namespace);
    Ok(())
}

/// Returns one process from every other mount namespace, or `None` if another process shares this namespace.
fn other_namespaces() -> Option<Vec<PathBuf>> {
    let own_namespace = fs::read_link("/proc/self/ns/mnt").ok()?;
    let own_pid = fs::read_link("/proc/self").ok()?;
    let mut seen = BTreeSet::new();
    let mut processes = Vec::new();

    for entry in fs::read_dir("/proc").ok()?.flatten() {
        let name = entry.file_name();
        let is_other = name.as_encoded_bytes().iter().all(u8::is_ascii_digit) && name != own_pid.as_os_str();

        // A process that has exited has no namespace.
        let Some(namespace) = is_other.then(|| fs::read_link(entry.path().join("ns/mnt")).ok()).flatten()
        else {
            continue;
        };

        if namespace == own_namespace {
            return None;
        }

        processes.extend(seen.insert(namespace).then(|| entry.path()));
    }

    Some(processes)
}

/// Returns the IDs of the attachments in `dir` that are mounted only in this process's namespace. Returns an empty list if another
/// process is still in that namespace.
pub fn orphaned(dir: &Path) -> Vec<String> {
    let Some(other_processes) = other_namespaces() else { return Vec::new() };
    let own_mounts = usage::own_mounts();
    let is_orphaned = |device: &Path| {
        let points = usage::mount_points(device);
        let numbers: Vec<_> =
            own_mounts.iter().filter(|mount| points.contains(&mount.at)).map(|mount| mount.number).collect();

        // A namespace whose mount table cannot be read may still use the device.
        let lacks_mount = |process: &PathBuf| {
            service::mounts::of_process(process)
                .is_ok_and(|all| all.iter().all(|mount| !numbers.contains(&mount.number)))
        };

        !numbers.is_empty() && other_processes.iter().all(lacks_mount)
    };

    // If the records are unreadable, keep every device. The next check tries again.
    let records = AttachmentRecord::load_valid(dir).unwrap_or_default().into_iter();
    records.filter(|record| record.path.as_deref().is_some_and(is_orphaned)).map(|record| record.id).collect()
}
