//! Finds the processes that have a file or device open.
//!
//! This module never accesses a file that another process has open, because that would block forever on a hung file system. It
//! uses what /proc reports about an open file (its inode, and the mount that it was opened through), which needs no file system
//! access.

use std::collections::HashMap;
use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use runtime::service;
use rustix::fs::{Mode, OFlags};

use crate::users::Process;

/// Identifies a file or device, however it was opened.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum FileIdentity {
    /// The file system's device number from the mount table, and the inode number.
    File(String, u64),
    /// The device's number.
    Device(u64),
}

/// Each mount's device number and file system type, by mount ID.
type Mounts = HashMap<u64, (String, String)>;

/// All files that other processes have open.
#[derive(Debug, Default)]
pub struct OpenFiles {
    except: Vec<u32>,
    /// The ID of a process that has each file open.
    open: HashMap<FileIdentity, u32>,
}

impl OpenFiles {
    /// Scans all processes except those in `except`.
    pub fn scan(except: &[u32]) -> OpenFiles {
        let mut users = OpenFiles { except: except.to_vec(), open: HashMap::new() };

        // Mount IDs are unique on the host. A process shows only the mounts below its root, and a kernel thread may show none.
        let mut table = Mounts::new();
        for process in Process::all().filter(|process| !except.contains(&process.0)) {
            let pid = process.0;
            let dir = process.live_thread().proc_directory();
            let mut has_read_mounts = false;

            for file in process.files() {
                // Sockets, pipes and similar files have no path.
                if !fs::read_link(&file).is_ok_and(|link| link.is_absolute()) {
                    continue;
                }

                let info = dir.join("fdinfo").join(file.file_name().unwrap_or_default());
                let mut found = identity(&file, &info, &table);
                if found.is_none() && !std::mem::replace(&mut has_read_mounts, true) {
                    table.extend(mounts(&dir));
                    found = identity(&file, &info, &table);
                }

                if let Some(identity) = found {
                    users.open.entry(identity).or_insert(pid);
                }
            }
        }

        users
    }

    /// Describes a process that has the file or device at `path` open.
    pub fn of(&self, path: &str) -> Option<String> {
        let identity = path_identity(path)?;
        self.open.get(&identity)?;

        // Scan again, because a new file may have reused the inode number of a file that was open during the first scan.
        let users = OpenFiles::scan(&self.except);
        let pid = users.open.get(&identity)?;
        Some(format!("process {}", Process(*pid)))
    }
}

fn path_identity(path: &str) -> Option<FileIdentity> {
    let file = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let self_proc_path = |dir: &str| PathBuf::from(format!("/proc/self/{dir}/{}", file.as_raw_fd()));
    let device = fs::metadata(path).ok().filter(|m| m.file_type().is_block_device());
    match device {
        Some(device) => Some(FileIdentity::Device(device.rdev())),
        None => identity(&self_proc_path("fd"), &self_proc_path("fdinfo"), &mounts(Path::new("/proc/self"))),
    }
}

fn identity(file: &Path, info: &Path, mounts: &Mounts) -> Option<FileIdentity> {
    let info = fs::read_to_string(info).ok()?;
    let number = |key: &str| info.lines().find_map(|l| l.strip_prefix(key)?.trim().parse::<u64>().ok());
    let (device, kind) = mounts.get(&number("mnt_id:")?)?;

    // These file systems contain device nodes, and have no server or disk that could hang.
    if matches!(kind.as_str(), "devtmpfs" | "tmpfs" | "ramfs") {
        let found = fs::metadata(file).ok()?;
        if found.file_type().is_block_device() {
            return Some(FileIdentity::Device(found.rdev()));
        }
    }

    Some(FileIdentity::File(device.clone(), number("ino:")?))
}

fn mounts(process: &Path) -> Mounts {
    let all = service::mounts::of_process(process).unwrap_or_default().into_iter();
    all.map(|mount| (mount.id, (format!("{}:{}", mount.number.0, mount.number.1), mount.kind))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_file_is_found_through_any_hard_link() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link, other] = ["file", "link", "other"].map(|n| dir.path().join(n).display().to_string());
        fs::write(&file, "x").unwrap();
        fs::write(&other, "x").unwrap();
        fs::hard_link(&file, &link).unwrap();

        let open = fs::File::open(&file).unwrap();
        let mut holder = std::process::Command::new("sleep").arg("60").stdin(open).spawn().unwrap();
        let pid = holder.id();
        let users = OpenFiles::scan(&[]);
        let found = [&file, &link, &other, &"/nosuch".to_owned()].map(|path| users.of(path));
        let without = OpenFiles::scan(&[pid, std::process::id()]).of(&file);

        holder.kill().unwrap();
        holder.wait().unwrap();

        let held = Some(format!("process {pid} (sleep)"));
        assert_eq!(found, [held.clone(), held, None, None]);
        assert_eq!((without, users.of(&file)), (None, None), "the file is no longer open");
    }
}
