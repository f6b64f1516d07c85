//! The resource agent `ocf:plinth:Filesystem`, with which a cluster manager mounts, monitors and unmounts a file system.
//!
//! It has the parameters and return codes of ocf:heartbeat:Filesystem. To find out whether a GFS2 file system is mounted, it
//! consults the kernel's mount table and the node daemon. It never accesses the mount for that, because the mount may be blocked or
//! withdrawn. [`kernel_fs`] handles all other file system types.

mod helpers;
mod kernel_fs;
mod kill_users;
mod parameters;
mod stop;

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use gfs2_engine::api::{self, MountState};
use runtime::control;
use tool::Terminal;
use tool::ocf::{OcfCode, OcfError, generic};

use self::helpers::{
    FSCK_UNCORRECTED, check_no_hidden_mounts, check_write_and_read, mount_table, run_subcommand,
};
use self::parameters::{DESCRIPTION, Parameters};
use crate::device::{DeviceAccess, is_same_device};
use crate::mounts::{MountEntry, TYPE};
use crate::online;
use crate::superblock::OpenSuperblock;

/// `plinth ocf-filesystem`
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run(DESCRIPTION.name, args, |args, t| match args {
        [_, action, pid, number] if action == kernel_fs::mount_copies::ACTION => {
            let result = kernel_fs::mount_copies::unmount(pid, number).map_err(|e| e.to_string().into());
            t.finish(action, result.map(|()| 0))
        }
        _ => DESCRIPTION.run(args, t, run_action),
    })
}

fn run_action(action: &str, t: &mut Terminal<'_>) -> Result<OcfCode, OcfError> {
    let is_before_start = match action {
        "start" | "validate-all" => true,
        "stop" | "monitor" | "status" => false,
        _ => return Err(OcfError(OcfCode::Unimplemented, format!("unsupported action {action}"))),
    };

    let p = if is_before_start { Parameters::checked(t)? } else { Parameters::read(t)? };
    match (action, is_gfs2(&p, is_before_start, t)?) {
        ("start", true) => p.check_gfs2().and_then(|()| start(&p, t)),
        ("start", false) => kernel_fs::start(&p, t),
        ("stop", true) => stop::stop(&p, t),
        ("stop", false) => kernel_fs::stop(&p, t),
        ("validate-all", true) => p.check_gfs2().map(|()| OcfCode::Success),
        ("validate-all", false) => kernel_fs::validate(&p).map(|()| OcfCode::Success),
        (_, true) => monitor(&p, t),
        (_, false) => kernel_fs::monitor(&p, t),
    }
}

/// Whether the resource is a GFS2 file system. If no type is configured, the type of the current mount is used, even while that mount
/// is being unmounted. If nothing is mounted, a start or a validation detects the type from the device's content.
fn is_gfs2(p: &Parameters, is_before_start: bool, t: &Terminal<'_>) -> Result<bool, OcfError> {
    if p.is_bind() || !["", "auto"].contains(&p.kind.as_str()) {
        return Ok(!p.is_bind() && ["gfs2", TYPE].contains(&p.kind.as_str()));
    }
    if let Some(entry) = mount_table()?.into_iter().find(|entry| entry.at == p.directory) {
        return Ok(entry.kind == TYPE || gfs2_mount_at(&p.directory)?.is_some());
    }
    if is_before_start {
        return Ok(OpenSuperblock::open(t, &p.device, DeviceAccess::Inspect).is_ok());
    }

    Ok(match tool::query::<api::ListMounts>(&t.root) {
        Ok(all) => all.iter().any(|mount| p.directory == Path::new(&mount.options.path)),
        // If the daemon does not reply, assume GFS2, whose stop action waits for the daemon.
        Err(e) => matches!(e, control::CallError::TimedOut { .. }),
    })
}

fn gfs2_mount_at(directory: &Path) -> Result<Option<MountEntry>, OcfError> {
    Ok(mount_table()?.into_iter().rfind(|entry| entry.at == directory && entry.kind == TYPE))
}

fn start(p: &Parameters, t: &mut Terminal<'_>) -> Result<OcfCode, OcfError> {
    if let Some(entry) = gfs2_mount_at(&p.directory)? {
        check_device(&entry, p, t)?;
        return usable_mount_status(&entry, t).map(|_| OcfCode::Success);
    }

    check_no_hidden_mounts(&p.directory)?;
    tool::query::<api::ListMounts>(&t.root).map_err(|e| generic(e.to_string()))?;

    let opened = OpenSuperblock::open(t, &p.device, DeviceAccess::Inspect);
    let superblock = opened
        .map_err(|reason| OcfError(OcfCode::Installed, format!("{reason:#}").replace('\n', ": ")))?
        .superblock;

    p.check_lock_protocol(&gfs2_formats::ondisk::text(&superblock.lock_protocol))?;
    if p.run_fsck == "force" {
        t.print_stderr(&run_subcommand(&["fsck.gfs2", "-p"], &p.device, FSCK_UNCORRECTED)?);
    }

    fs::create_dir_all(&p.directory)
        .map_err(|e| OcfError(OcfCode::Installed, format!("{}: {e}", p.directory.display())))?;
    t.print_stderr(&run_subcommand(&["mount.gfs2", "-o", &p.options, &p.device], &p.directory, 1)?);

    Ok(OcfCode::Success)
}

/// Fails unless the mount is of the resource's device, because the service would otherwise write to the wrong file system.
fn check_device(entry: &MountEntry, p: &Parameters, t: &Terminal<'_>) -> Result<(), OcfError> {
    let source = entry.source.to_string_lossy();
    if p.device.is_empty() || is_same_device(&t.root, &source, &p.device) {
        return Ok(());
    }

    let directory = p.directory.display();
    Err(generic(format!("{directory} is mounted from {source}, which is not known to be {}", p.device)))
}

/// Returns the daemon's status of a mount, or fails if the mount is no longer usable.
fn usable_mount_status(entry: &MountEntry, t: &Terminal<'_>) -> Result<api::MountStatus, OcfError> {
    let mount = online::mount_point::Gfs2MountPoint(entry.clone())
        .status(t)
        .map_err(|error| generic(error.message))?;
    match mount.mount_state() {
        Some(MountState::Mounted | MountState::Frozen) => Ok(mount),
        Some(MountState::Unresponsive) => Err(generic(format!(
            "{}: the daemon's thread for this mount is not responding",
            entry.at.display()
        ))),
        _ => {
            let reason = mount.withdraw_reason.map(|reason| format!(": {reason}")).unwrap_or_default();
            Err(generic(format!("{} is {}{reason}", entry.at.display(), mount.state)))
        }
    }
}

fn monitor(p: &Parameters, t: &Terminal<'_>) -> Result<OcfCode, OcfError> {
    let Some(entry) = gfs2_mount_at(&p.directory)? else { return Ok(OcfCode::NotRunning) };
    check_device(&entry, p, t)?;

    let mount = usable_mount_status(&entry, t)?;
    match p.depth()? {
        10 => drop(
            OpenSuperblock::open(t, &p.device, DeviceAccess::Inspect)
                .map_err(|reason| generic(format!("{reason:#}")))?,
        ),
        // Skip the write check while the file system is frozen. The write would block until the thaw, and a freeze for a backup is not
        // a failure.
        20 if mount.mount_state() != Some(MountState::Frozen) => check_write_and_read(&p.status_file)?,
        _ => {}
    }

    Ok(OcfCode::Success)
}
