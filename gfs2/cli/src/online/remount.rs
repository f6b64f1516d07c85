//! Changes to a file system that is mounted already: `-o remount`, and a second mount point.

use std::path::Path;

use base::shell_command;
use gfs2_engine::api::{AccessTimes, AdminCommand, MountRequest, MountStatus};
use rustix::mount::{MountAttrFlags as Attributes, MountFlags, MountPropagationFlags, UnmountFlags};
use tool::{ExitError, Terminal};

use super::mount_point::Gfs2MountPoint;
use super::options::ParsedMountOptions;

/// Returns the mount's current options, and the new options after `text` is applied to them.
fn apply(
    text: &str,
    mount_point: &Gfs2MountPoint,
    mount: MountStatus,
) -> Result<(MountRequest, ParsedMountOptions), ExitError> {
    let at = mount_point.at.display();
    if let Some(reason) = mount.withdraw_reason {
        return Err(
            format!("{at} is withdrawn: {reason}; run `{}` first", shell_command!("umount {}", at)).into()
        );
    }

    let old = MountRequest { jid: mount.jid, ..mount.options };

    // The caller has reported unknown options.
    let new = ParsedMountOptions::read(text, old.clone(), true).map_err(crate::cli_common::exit_with(1))?;
    match new.changed_immutable_option(&old, mount_point.number.1) {
        Some(name) => {
            Err(format!("{at}: cannot change {name} while the file system is mounted; unmount it first")
                .into())
        }
        None => Ok((old, new)),
    }
}

fn set_attributes(at: &Path, attributes: Attributes) -> Result<(), ExitError> {
    let pairs = [
        (Attributes::MOUNT_ATTR_RDONLY, MountFlags::RDONLY),
        (Attributes::MOUNT_ATTR_NODEV, MountFlags::NODEV),
        (Attributes::MOUNT_ATTR_NOSUID, MountFlags::NOSUID),
        (Attributes::MOUNT_ATTR_NOEXEC, MountFlags::NOEXEC),
        (Attributes::MOUNT_ATTR_NOSYMFOLLOW, MountFlags::NOSYMFOLLOW),
        (Attributes::MOUNT_ATTR_NOATIME, MountFlags::NOATIME),
        (Attributes::MOUNT_ATTR_STRICTATIME, MountFlags::STRICTATIME),
        (Attributes::MOUNT_ATTR_NODIRATIME, MountFlags::NODIRATIME),
    ];

    // Always pass RELATIME, because without any atime flag the kernel would keep the old setting. NOATIME and STRICTATIME override
    // it.
    let flags = pairs
        .iter()
        .filter(|(attribute, _)| attributes.contains(*attribute))
        .fold(MountFlags::BIND | MountFlags::RELATIME, |all, pair| all | pair.1);

    rustix::mount::mount_remount(at, flags, "").map_err(|e| format!("{}: {e}", at.display()).into())
}

fn access_times(request: &MountRequest) -> AccessTimes {
    AccessTimes { noatime: request.noatime, strictatime: request.strictatime, nodiratime: request.nodiratime }
}

/// Changes the flags of the mount point, access times and quotas. Any other change is an error.
pub fn remount(text: &str, mount_point: &Gfs2MountPoint, t: &Terminal<'_>) -> Result<(), ExitError> {
    let (old, new) = apply(text, mount_point, mount_point.status(t)?)?;

    // mount(8) also passes `rw` for an fstab entry that has only `spectator`.
    let has = |names: &[&str]| text.split(',').any(|option| names.contains(&option));
    if old.spectator && !new.request.ro && has(&["rw"]) && !has(&["spectator", "norecovery"]) {
        return Err(format!(
            "{}: cannot remount read-write, because the mount has no journal (it is a spectator, or its device was read-only); \
             unmount it and mount it again",
            mount_point.at.display()
        )
        .into());
    }

    if old.ro && !old.spectator && !new.request.ro {
        mount_point.request::<()>(t, AdminCommand::MakeWritable)?;
    }

    set_attributes(&mount_point.at, new.attributes())?;
    mount_point.request::<()>(
        t,
        AdminCommand::SetAccessTimes { times: access_times(&new.request), is_read_only: new.request.ro },
    )?;

    if new.request.quota != old.quota {
        mount_point.request::<()>(t, AdminCommand::SetQuotas(new.request.quota))?;
    }

    mount_point.request(t, AdminCommand::Sync)
}

/// The flags of a mount point, as the mount table lists them.
fn flags(mount_point: &Gfs2MountPoint) -> Result<String, ExitError> {
    let table = std::fs::read("/proc/self/mountinfo").map_err(|e| format!("/proc/self/mountinfo: {e}"))?;
    let table = String::from_utf8_lossy(&table);
    let id = format!("{} ", mount_point.id);
    let flags = table.lines().find(|line| line.starts_with(&id)).and_then(|line| line.split(' ').nth(5));

    Ok(flags.ok_or("the file system is no longer mounted")?.to_owned())
}

/// Remounts the file system read-only, for `umount -r`. The other flags of the mount point are preserved.
pub fn make_read_only(mount_point: &Gfs2MountPoint, t: &Terminal<'_>) -> Result<(), ExitError> {
    remount(&format!("{},ro", flags(mount_point)?), mount_point, t)
}

/// Bind-mounts the file system of `existing` at `path`. Only the flags of the mount point may differ between the two.
///
/// If `path` is that mount point and has the same flags, there is nothing to do. `mount -a` asks for this, because it does not know that
/// `/dev/loopN` is the volume that the mount table names.
pub fn bind(text: &str, existing: &Gfs2MountPoint, path: &Path, t: &Terminal<'_>) -> Result<(), ExitError> {
    let (old, new) = apply(text, existing, existing.status(t)?)?;
    let at = existing.at.display();
    if old.ro && !old.spectator && !new.request.ro {
        return Err(format!(
            "already mounted read-only at {at}; run `{}` first",
            shell_command!("mount -o remount,rw {}", at)
        )
        .into());
    }

    if new.request.quota != old.quota || access_times(&new.request) != access_times(&old) {
        return Err(format!(
            "already mounted at {at} with different quota or atime options; use the same options here"
        )
        .into());
    }

    if existing.at == path {
        let current = ParsedMountOptions::read(&flags(existing)?, old, true)
            .map_err(crate::cli_common::exit_with(1))?;
        return match current.attributes() == new.attributes() {
            true => Ok(()),
            false => {
                Err(format!("already mounted at {at} with different flags; use `mount -o remount`").into())
            }
        };
    }

    rustix::mount::mount_bind(&existing.at, path)
        .map_err(|e| format!("cannot bind {at} to {}: {e}", path.display()))?;

    // Make the bind mount private, so that submounts of one mount point do not appear below the other. Two independent mounts would
    // not share their submounts either.
    let made_private = rustix::mount::mount_change(path, MountPropagationFlags::PRIVATE);
    let result = made_private
        .map_err(|e| format!("{}: {e}", path.display()).into())
        .and_then(|()| set_attributes(path, new.attributes()));
    if result.is_err()
        && let Err(e) = rustix::mount::unmount(path, UnmountFlags::DETACH)
    {
        return Err(format!(
            "{} is mounted with the wrong flags: {e}; run `{}`",
            path.display(),
            shell_command!("umount {}", path.display())
        )
        .into());
    }

    result
}
