//! Formats, checks, mounts and grows a volume's file system.

use std::fs;

use rustix::io::Errno;
use tonic::Status;

use crate::CsiResult;
use crate::contents::{FileSystemKind, VolumeContents};
use crate::messages::MountVolume;
use crate::mounts::Mount;
use crate::programs::{file_error, run, run_slow};
use crate::sysfs::Disk;

/// e2fsck's exit codes up to this one mean that the file system is consistent now.
const E2FSCK_REPAIRED_MAX: i32 = 3;
/// No file has this attribute. Removing it changes nothing, but passes through the same checks as a write.
const PROBE_ATTRIBUTE: &str = "trusted.plinth.probe";
const REPAIR_ADVICE: &str = "take a snapshot, and repair the volume by hand or restore an earlier one";

fn wrong_type(fs_type: &str) -> Status {
    Status::failed_precondition(format!(
        "the volume contains a file system other than {fs_type}; correct the PersistentVolume's fsType"
    ))
}

/// Checks that a volume has the file system that a read-only mount expects.
pub fn expect_type(contents: &VolumeContents<'_>, fs_type: &str) -> CsiResult<()> {
    match contents.file_system().map_err(file_error(contents.device))? {
        Some(found) if found == FileSystemKind::named(fs_type) => Ok(()),
        Some(_) => Err(wrong_type(fs_type)),
        None => Err(Status::failed_precondition(
            "the volume has no file system, and cannot be formatted because it is read-only",
        )),
    }
}

/// Makes a volume ready for a writable mount: formats it if it is blank, and otherwise checks its file system.
pub fn prepare(
    contents: &VolumeContents<'_>,
    fs_type: &str,
    is_unallocated: impl FnOnce() -> bool,
) -> CsiResult<()> {
    let io_error = file_error(contents.device);
    let kind = FileSystemKind::named(fs_type);
    let is_interrupted = contents.has_marker().map_err(&io_error)?;

    match contents.file_system().map_err(&io_error)? {
        Some(found) if found != kind => Err(wrong_type(fs_type)),
        // Release 0.3 ignores the marker and may have stored data since, so a complete file system is never formatted again.
        Some(_) if is_interrupted => finish_format(contents, kind),
        Some(FileSystemKind::Ext) => check(&["e2fsck", "-p", contents.device], E2FSCK_REPAIRED_MAX),
        // XFS replays its log when it is mounted, and verifies metadata as it reads it.
        Some(FileSystemKind::Xfs) => Ok(()),
        None if is_interrupted || contents.is_blank(is_unallocated).map_err(&io_error)? => {
            format(contents, fs_type)
        }
        None => Err(Status::failed_precondition(format!(
            "the volume contains data but no {fs_type} superblock, so it will not be formatted; {REPAIR_ADVICE}"
        ))),
    }
}

fn format(contents: &VolumeContents<'_>, fs_type: &str) -> CsiResult<()> {
    let device = contents.device;
    let kind = FileSystemKind::named(fs_type);
    contents.write_marker().map_err(file_error(device))?;

    // A discard would erase the marker.
    let program = format!("mkfs.{fs_type}");
    let command: &[&str] = match kind {
        FileSystemKind::Ext => &[&program, "-q", "-F", "-E", "nodiscard", device],
        FileSystemKind::Xfs => &[&program, "-q", "-f", "-K", device],
    };

    tracing::info!(device, fs_type, "formatting a blank volume");
    let made = run_slow(command).and_then(|exit| exit.expect_success());
    if let Err(status) = made.and_then(|()| verify_new(device, kind)) {
        if let Err(error) = contents.erase_superblock() {
            tracing::warn!(device, %error, "cannot erase an incomplete file system");
        }
        return Err(status);
    }

    contents.erase_marker().map_err(file_error(device))
}

fn finish_format(contents: &VolumeContents<'_>, kind: FileSystemKind) -> CsiResult<()> {
    verify_new(contents.device, kind)?;
    contents.erase_marker().map_err(file_error(contents.device))
}

/// Checks everything, because an outage may have lost some of mkfs's unflushed writes.
fn verify_new(device: &str, kind: FileSystemKind) -> CsiResult<()> {
    match kind {
        FileSystemKind::Ext => check(&["e2fsck", "-f", "-p", device], E2FSCK_REPAIRED_MAX),
        FileSystemKind::Xfs => check(&["xfs_repair", "-n", device], 0),
    }
}

fn check(command: &[&str], code_max: i32) -> CsiResult<()> {
    let exit = run_slow(command)?;
    match exit.code() {
        Some(0) => Ok(()),
        Some(code) if code <= code_max => {
            tracing::warn!(report = %exit, "repaired a file system");
            Ok(())
        }
        _ => Err(Status::failed_precondition(format!(
            "the file system did not pass its check; if this persists, {REPAIR_ADVICE}: {exit}"
        ))),
    }
}

pub fn mount(device: &str, path: &str, volume: &MountVolume, read_only: bool) -> CsiResult<()> {
    let mut options = vec![match FileSystemKind::named(&volume.fs_type) {
        // By default, ext4 keeps writing after it has found corruption.
        FileSystemKind::Ext => "errors=remount-ro",
        // A clone has the UUID of its source.
        FileSystemKind::Xfs => "nouuid",
    }];
    options.extend(volume.mount_flags.iter().map(String::as_str));
    options.extend(read_only.then_some("ro"));

    run(&["mount", "-t", &volume.fs_type, "-o", &options.join(","), device, path])
}

pub fn grow(mount: &Mount) -> CsiResult<()> {
    match FileSystemKind::named(&mount.entry.kind) {
        FileSystemKind::Ext => run(&["resize2fs", &mount.disk()?.path()]),
        FileSystemKind::Xfs => run(&["xfs_growfs", &mount.entry.at.to_string_lossy()]),
    }
}

/// What is wrong with a mounted file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystemFault {
    /// It refuses all writes until it is mounted again.
    Aborted,
    /// It accepts writes, but needs a check.
    HasErrors,
}

impl FileSystemFault {
    /// Examines a writable mount. A read-only mount has no fault, because neither a check nor a new mount could change it.
    pub fn of(mount: &Mount, disk: &Disk) -> Option<FileSystemFault> {
        if mount.is_read_only {
            return None;
        }

        let probe = rustix::fs::removexattr(&mount.entry.at, PROBE_ATTRIBUTE);
        if matches!(probe, Err(Errno::ROFS | Errno::IO | Errno::UCLEAN | Errno::BADMSG)) {
            return Some(FileSystemFault::Aborted);
        }

        let errors = fs::read_to_string(format!("/sys/fs/ext4/{}/errors_count", disk.name()));
        errors.is_ok_and(|count| count.trim() != "0").then_some(FileSystemFault::HasErrors)
    }

    pub fn message(self) -> &'static str {
        match self {
            FileSystemFault::Aborted => {
                "the file system has stopped after an error; delete all pods that use it on this node, so that it is mounted again"
            }
            FileSystemFault::HasErrors => {
                "the file system has recorded errors; delete all pods that use it on this node, so that it is checked"
            }
        }
    }
}
