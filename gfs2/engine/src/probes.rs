//! The health of mounts: stalled requests, withdrawals, replaced devices, and mounts that no daemon serves.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::text::escape_unprintable;
use base::{Root, shell_command};
use gfs2_api::{DeviceNumber, MountRequest};
use runtime::health::{self, FailureScope, Probe, ProbeSubject};
use runtime::service;
use runtime::service::mounts::MountEntry;

const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// util-linux's list of mounts, in which mount.gfs2 records each mount point.
pub const UTAB: &str = "/run/mount/utab";
/// The file system type of Plinth's mounts in the kernel's mount table.
pub const MOUNT_TYPE: &str = "fuse.gfs2";

/// Returns whether the name of a mount's device still refers to the device that was opened.
pub type DeviceCheck = Box<dyn Fn() -> bool + Send + Sync>;

pub struct MountProbes {
    /// Watches the mount's thread and state.
    pub mount: Probe,
    /// Watches requests to the device.
    pub disk: Probe,
    /// Watches requests that wait for a glock. A stall is reported but triggers no action, because the cause is usually on another
    /// node.
    pub glocks: Probe,
}

impl MountProbes {
    pub fn new(options: &MountRequest) -> MountProbes {
        let path = escape_unprintable(&options.path);
        let device = escape_unprintable(&options.device);
        let probe = |name, scope, remedy| {
            Probe::new(ProbeSubject { name, scope, stall_timeout: STALL_TIMEOUT, remedy })
                .about(health::StorageId::Device(options.device.clone()))
        };

        let scope = || FailureScope::Device(options.path.clone());
        MountProbes {
            mount: probe(subject(options), scope(), "restart the daemon with `plinth restart`".into()),
            disk: probe(
                format!("the device {device} of the GFS2 at {path}"),
                scope(),
                format!(
                    "repair the device (`plinth devices`), or force the unmount with `{}`",
                    shell_command!("umount -f {}", options.path)
                ),
            ),
            glocks: probe(
                format!("the lock manager of the GFS2 at {path}"),
                FailureScope::Report,
                format!(
                    "run `{}` and `plinth dlm explain` to see who holds the glock",
                    shell_command!("gfs2_tool lockdump {}", options.path)
                ),
            ),
        }
    }
}

/// The name of a mount in messages.
pub fn subject(options: &MountRequest) -> String {
    format!("the GFS2 at {}", escape_unprintable(&options.path))
}

fn remount_advice(device: &str, path: &str) -> String {
    format!(
        "run `{}`, then `{}` with the same options",
        shell_command!("umount {}", path),
        shell_command!("mount -t gfs2 {} {}", device, path)
    )
}

/// The failure of a withdrawn mount.
pub fn withdrawn(options: &MountRequest, reason: &str) -> String {
    format!("the mount is withdrawn: {reason}; {}", remount_advice(&options.device, &options.path))
}

/// The failure of a mount whose [`DeviceCheck`] fails.
pub fn device_replaced_message(options: &MountRequest) -> String {
    let advice = remount_advice(&options.device, &options.path);
    format!(
        "{} was removed or replaced after it was mounted; copy the files that you need, {advice}",
        escape_unprintable(&options.device)
    )
}

/// Identifies a block device by its number and its `diskseq`, which changes with the medium. Identifies a file by its device and
/// inode numbers.
fn identity(path: &Path) -> Option<(u64, u64)> {
    let metadata = std::fs::metadata(path).ok()?;
    if !metadata.file_type().is_block_device() {
        return Some((metadata.dev(), metadata.ino()));
    }

    let major = rustix::fs::major(metadata.rdev());
    let minor = rustix::fs::minor(metadata.rdev());
    let sequence = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/diskseq"));
    Some((metadata.rdev(), sequence.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)))
}

/// Returns the [`DeviceCheck`] for a file or a kernel block device.
pub fn check_path(path: &str) -> DeviceCheck {
    let path = PathBuf::from(path);
    let opened = identity(&path);
    Box::new(move || identity(&path) == opened)
}

/// Escapes a path for utab.
pub fn utab_escaped(path: &Path) -> Vec<u8> {
    let escape = |byte: &u8| {
        if b" \t\n\\".contains(byte) { format!("\\{byte:03o}").into_bytes() } else { vec![*byte] }
    };
    path.as_os_str().as_encoded_bytes().iter().flat_map(escape).collect()
}

/// The GFS2 mounts that `utab` lists but whose device number is not in `served`, including their bind mounts.
fn unserved(utab: &[u8], mut entries: Vec<MountEntry>, served: &[DeviceNumber]) -> Vec<MountEntry> {
    entries.retain(|entry| entry.kind == MOUNT_TYPE && !served.contains(&entry.number));
    let is_in_utab = |entry: &&MountEntry| {
        let target = [b"TARGET=", &utab_escaped(&entry.at)[..]].concat();
        utab.split(|byte| b" \n".contains(byte)).any(|word| word == target)
    };

    let recorded_numbers: Vec<DeviceNumber> =
        entries.iter().filter(is_in_utab).map(|entry| entry.number).collect();
    entries.retain(|entry| recorded_numbers.contains(&entry.number));
    entries
}

/// Returns a device and a message for each dead mount. A mount is dead if an earlier daemon served it, or if its FUSE connection was
/// aborted. If an error prevents the check, returns a message without a device. Does not access the mounts themselves.
pub fn dead_mounts(root: &Root, served: &dyn Fn() -> Vec<DeviceNumber>) -> Vec<(Option<String>, String)> {
    let Ok(utab) = std::fs::read(root.join(UTAB)) else { return Vec::new() };
    let unreadable = |e: std::io::Error| {
        vec![(None, format!("cannot check for dead GFS2 mounts: cannot read the mount table: {e}"))]
    };

    let mut dead = match service::mounts::all() {
        Ok(table) => unserved(&utab, table, &served()),
        Err(e) => return unreadable(e),
    };
    if !dead.is_empty() {
        // Read the mount table again, because a mount may have been unmounted and closed between reading the table and calling
        // `served`.
        match service::mounts::all() {
            Ok(current) => dead.retain(|entry| current.contains(entry)),
            Err(e) => return unreadable(e),
        }
    }

    let problem = |entry: &MountEntry| {
        let path = entry.at.to_string_lossy();
        let advice = remount_advice(&entry.source.to_string_lossy(), &path);
        format!(
            "the GFS2 mount at {} is dead: the daemon was restarted, or the FUSE connection was aborted; {advice}",
            escape_unprintable(&path)
        )
    };

    dead.iter().map(|entry| (Some(entry.source.to_string_lossy().into_owned()), problem(entry))).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use block::{BlockDevice, Channel, ChannelContext, MemoryDevice, Request};
    use runtime::health::ProbedChannel;

    use super::*;

    #[test]
    fn dead_mounts_exclude_live_ones_and_those_of_other_daemons() {
        let entries = service::mounts::parse_mountinfo(
            b"1 0 0:51 / /a\\040b rw - fuse.gfs2 /img rw\n2 0 0:51 /www /srv rw - fuse.gfs2 /img rw\n\
              3 0 0:52 / /live rw - fuse.gfs2 /img2 rw\n4 0 0:53 / /a rw - fuse.gfs2 /img rw\n",
        );

        let utab = b"SRC=/img TARGET=/a\\040b ROOT=/\nSRC=/img2 TARGET=/live ROOT=/\n";
        let dead: Vec<u64> = unserved(utab, entries, &[(0, 52)]).iter().map(|entry| entry.id).collect();
        assert_eq!(dead, [1, 2]);
    }

    #[test]
    fn disk_request_is_reported_pending_until_it_completes() {
        let probe = MountProbes::new(&MountRequest::default()).disk;
        let context = ChannelContext::in_memory_only();
        let channel = MemoryDevice::new(1 << 20, 512).open(&context).unwrap();
        ProbedChannel(channel, probe.clone()).submit(Request::flush());
        assert!(!probe.read(Instant::now() + 2 * STALL_TIMEOUT).is_healthy());

        context.completions.run();
        assert!(probe.read(Instant::now() + 2 * STALL_TIMEOUT).is_healthy());
    }
}
