//! `mount.gfs2`, the helper that mount(8) calls.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use base::shell_command;
use base::text::escape_unprintable;
use gfs2_engine::api::{self, DeviceNumber, MountProgress, MountRequest};
use linux::fuse;
use runtime::control::ControlClient;
use rustix::fs::CWD;
use rustix::mount::MoveMountFlags;
use tool::{ExitError, LONG_REQUEST_TIMEOUT, ParsedArgs, Terminal};

use super::mount_point::Gfs2MountPoint;
use super::options::ParsedMountOptions;
use super::{remount, utab};
use crate::cli_common;

/// The exit code of mount(8) for a usage error.
pub const USAGE: i32 = 1;
/// The exit code of mount(8) for a failed mount.
const FAILED: i32 = 32;
/// The kernel's readahead in KiB, which equals the size of one FUSE request.
const READ_AHEAD: &str = "1024";
/// How many seconds the mount may wait before the command prints the reason.
const WAIT_REPORT_SECONDS: u32 = 3;

const HELP: &str = "Usage: mount.gfs2 DEVICE DIRECTORY [-fnrsvw] [-o OPTION,...]

Mount a GFS2 file system. plinthd must be running. DEVICE is a file, a block device, or a device listed by `plinth devices`.

  lockproto=lock_dlm|lock_nolock, locktable=CLUSTER:NAME   Override the values in the superblock
  hostdata=jid=N          Use journal N
  spectator               Mount read-only, without a journal
  localflocks             Keep fcntl and flock locks local to this node
  localdirflocks          Keep only flock locks on directories local to this node
  acl                     Enable POSIX ACLs
  suiddir                 Give new files the owner of their directory
  quota=off|account|on    Quota mode; see also quota_quantum=SECONDS (default: 60)
  commit=SECONDS          Maximum time that changes stay only in memory (default: 5)
  statfs_quantum=SECONDS  Maximum time until df on other nodes reflects changes (default: 30)
  cache_mb=N              Cache up to N MiB of metadata, and glocks in proportion (default: 256)
  minor=N                 Use device number 0:N; NFS file handles need the same number on all nodes
  discard                 Discard freed blocks on the device
  pagecache               In a cluster, cache files that are opened read-only; a read can then return zeros
                          while another node changes the file's size
  context=LABEL           SELinux context; also fscontext, defcontext, rootcontext
  ro, noatime, strictatime, nodiratime, nodev, nosuid, noexec, nosymfollow, sync, dirsync, remount
";

pub fn failed(message: impl Into<String>) -> ExitError {
    ExitError::new(FAILED, message)
}

pub fn mount(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(parsed) =
        ParsedArgs::read(&cli_common::with_short_options(args), &cli_common::without_json("hVfnrsvwo:t:"), t)
    else {
        return USAGE;
    };

    if parsed.has('h') || parsed.has('V') {
        t.print(&if parsed.has('h') { HELP.to_owned() } else { cli_common::version("mount.gfs2") });
        return 0;
    }

    let result = match &parsed.operands[..] {
        [device, at] => mount_at(&parsed, device, at, t),
        _ => Err(ExitError::new(USAGE, HELP.lines().next().unwrap_or_default())),
    };

    t.finish("mount.gfs2", result.map(|()| 0))
}

fn has_selinux() -> bool {
    std::fs::read_to_string("/proc/filesystems")
        .is_ok_and(|all| all.split_whitespace().any(|name| name == "selinuxfs"))
        && std::fs::read("/proc/self/attr/current").is_ok_and(|label| label.contains(&b':'))
}

/// Finds a mount point that shows the root directory of the file system with device number `number`. `path` is preferred.
fn existing_mount_point(number: DeviceNumber, path: &Path) -> Option<Gfs2MountPoint> {
    let all = crate::mounts::all().ok()?;
    let is_visible =
        |entry: &&crate::mounts::MountEntry| all.iter().rfind(|top| top.at == entry.at) == Some(*entry);
    let points = || {
        all.iter().filter(|entry| entry.number == number && entry.root == Path::new("/")).filter(is_visible)
    };

    points().find(|entry| entry.at == path).or(points().next()).cloned().map(Gfs2MountPoint)
}

fn record_mount(parsed: &ParsedArgs, device: &str, (source, path): (&Path, &Path), t: &mut Terminal<'_>) {
    if let Err(e) = utab::update_entry(&t.root, path, Some(source)) {
        t.print_stderr(&format!(
            "mount.gfs2: warning: cannot update /run/mount/utab: {e}; `{}` may return before all data is written\n", shell_command!("umount {}", path.display())));
    }
    if parsed.has('v') {
        t.print(&format!("mount.gfs2: {} mounted on {}.\n", escape_unprintable(device), path.display()));
    }
}

/// The name under which the daemon finds `device`. A path is made absolute, because the daemon has another working directory.
/// The name of a remote disk is unchanged, unless a file has that name.
fn source_of(device: &str) -> io::Result<PathBuf> {
    if remote::is_name(device) && !Path::new(device).exists() {
        return Ok(PathBuf::from(device));
    }

    let path = std::path::absolute(device)?;
    Ok(gfs2_engine::autoclear_backing_file(&path).unwrap_or(path))
}

fn mount_at(parsed: &ParsedArgs, device: &str, at: &str, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let text = parsed.options.iter().filter_map(|(letter, value)| match letter {
        'o' => Some(value.as_str()),
        'r' => Some("ro"),
        'w' => Some("rw"),
        _ => None,
    });

    let text = text.collect::<Vec<_>>().join(",");
    let mut options = ParsedMountOptions::read(&text, MountRequest::default(), parsed.has('s'))
        .map_err(cli_common::exit_with(USAGE))?;

    if !has_selinux() {
        options.warnings.extend(
            options.request.selinux.keys().map(|name| format!("{name} has no effect: SELinux is disabled")),
        );
    }

    for warning in options.warnings.iter() {
        t.print_stderr(&format!("mount.gfs2: warning: {warning}\n"));
    }

    if parsed.has('f') {
        return Ok(());
    }

    if options.is_remount {
        return Gfs2MountPoint::of(at)
            .and_then(|(entry, _)| remount::remount(&text, &entry, t))
            .map_err(|error| failed(error.message));
    }

    let path = std::fs::canonicalize(at).map_err(|e| failed(format!("mount point {at}: {e}")))?;
    match std::fs::metadata(&path) {
        Ok(metadata) if metadata.is_dir() => {}
        Ok(_) => return Err(failed(format!("mount point {at} is not a directory"))),
        Err(e) => {
            return Err(failed(format!(
                "mount point {at}: {e}; unmount the file system that is mounted there first"
            )));
        }
    }

    let source = source_of(device).map_err(|e| failed(format!("{device}: {e}")))?;
    let flags = options.kernel_options(has_selinux());
    let attributes = options.attributes();
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();

    let request = MountRequest {
        device: source.display().to_string(),
        path: path.display().to_string(),
        pid_namespace: gfs2_engine::api::pid_namespace(),
        ..options.request
    };

    let hand_over = |socket: &Path, name: &str| {
        let mount =
            || fuse::mount_as((name, Some("gfs2")), 0o40_000, &flags, attributes).map_err(io::Error::other);
        let mounted =
            options.minor.map_or_else(mount, |minor| super::device_number::mount_with(minor, mount))?;
        let number = mounted.device()?;

        gfs2_engine::handover::send(socket, &mounted.fuse, number)?;
        Ok((mounted, number, PathBuf::from(name)))
    };

    let mut details = FailureDetails::default();
    let result = request_mount(&request, t, hand_over, &mut details);
    if let Some(first) = details
        .existing_mount
        .and_then(|number| existing_mount_point(number, &path))
        .filter(|_| result.is_err())
    {
        remount::bind(&text, &first, &path, t)
            .map_err(|error| failed(format!("{}: {}", escape_unprintable(device), error.message)))?;
        record_mount(parsed, device, (&first.source, &path), t);
        return Ok(());
    }

    let (mounted, number, source) = result.map_err(|e| {
        failed(if details.names_device {
            format!("{e:#}")
        } else {
            format!("{}: {e:#}", escape_unprintable(device))
        })
    })?;

    // Close this descriptor, so that the FUSE connection ends if the daemon dies.
    let fuse::DetachedMount { fuse, root } = mounted;
    drop(fuse);

    let attached = rustix::fs::fstat(&root).and_then(|_| {
        rustix::mount::move_mount(&root, "", CWD, &path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
    });
    attached.map_err(|e| {
        failed(format!("cannot attach {} to mount point {at}: {e}", escape_unprintable(device)))
    })?;

    // If sysfs is read-only, reads just use smaller requests.
    let _ = std::fs::write(format!("/sys/class/bdi/{}:{}/read_ahead_kb", number.0, number.1), READ_AHEAD);
    record_mount(parsed, device, (&source, &path), t);
    Ok(())
}

/// What the daemon reports before a mount fails.
#[derive(Default)]
struct FailureDetails {
    /// The device is already mounted, with this number.
    existing_mount: Option<DeviceNumber>,
    /// Opening the device failed, so the daemon's message already names it.
    names_device: bool,
}

/// Asks the daemon to mount the device, and prints the reason if the daemon has to wait.
fn request_mount<T>(
    request: &MountRequest,
    t: &mut Terminal<'_>,
    hand_over: impl Fn(&Path, &str) -> io::Result<T>,
    details: &mut FailureDetails,
) -> anyhow::Result<T> {
    // Even a read-only mount replays journals.
    if !request.spectator {
        replicator_api::guard::check_writable(&t.root, &request.device)?;
    }

    let mut client = ControlClient::connect(&t.root).map_err(|e| anyhow!("{e}"))?;
    let mut waits = 0;
    let mut handover = None;

    let progress = |step| match serde_json::from_value(step) {
        Ok(MountProgress::Ready { socket, device }) => handover = Some(hand_over(&socket, &device)),
        Ok(MountProgress::AlreadyMounted(number)) => details.existing_mount = Some(number),
        Ok(MountProgress::CannotOpen(path)) => details.names_device = path == request.device,
        Ok(MountProgress::Waiting(Some(reason))) => {
            waits += 1;
            if waits == WAIT_REPORT_SECONDS {
                t.print_stderr(&format!("mount.gfs2: waiting for {reason}\n"));
            }
        }
        _ => {}
    };

    let mounted = client.request_with::<api::Mount>(request, LONG_REQUEST_TIMEOUT, progress);
    let handover = handover.transpose().map_err(|e| anyhow!("{e}"))?;
    mounted.map_err(|e| anyhow!("{e}"))?;

    handover.context("the node daemon did not request the FUSE connection")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_are_made_absolute() {
        for name in ["rbd:pool/image", "nbd://server/export", "/dev/vg/lv"] {
            assert_eq!(source_of(name).unwrap().to_str(), Some(name));
        }
        for path in ["image", "./rbd:pool/image"] {
            assert!(source_of(path).unwrap().is_absolute(), "{path}");
        }
    }
}
