//! `umount.fuse.gfs2`, the helper that umount(8) calls.

use std::io;
use std::path::Path;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use base::shell_command;
use gfs2_engine::api::{self, AdminCommand, AdminRequest};
use runtime::task;
use rustix::mount::UnmountFlags;
use tool::{ExitError, ParsedArgs, Terminal};

use super::mount::{USAGE, failed};
use super::mount_point::Gfs2MountPoint;
use super::{remount, utab};
use crate::cli_common;

/// How long a forced unmount waits for modified pages to be written.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

pub fn umount(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(parsed) =
        ParsedArgs::read(&cli_common::with_short_options(args), &cli_common::without_json("hVflnrvt:"), t)
    else {
        return USAGE;
    };

    let usage = "Usage: umount.fuse.gfs2 DIRECTORY [-flrv]";
    if parsed.has('h') || parsed.has('V') {
        let help = format!(
            "{usage}\n\nUnmount a GFS2 file system, and wait until all changes are written to the device.\n"
        );
        t.print(&if parsed.has('h') { help } else { cli_common::version("umount.fuse.gfs2") });
        return 0;
    }

    let result = match &parsed.operands[..] {
        [at] => unmount(&parsed, at, t).map_err(|error| failed(error.message)),
        _ => Err(ExitError::new(USAGE, usage)),
    };

    t.finish("umount", result.map(|()| 0))
}

/// Syncs the file system, and returns false if that times out. A failed sync counts as finished, because the mount then withdraws
/// and reports the error itself.
fn sync_with_timeout(mount_point: &Gfs2MountPoint, t: &Terminal<'_>) -> bool {
    let root = t.root.clone();
    let request = AdminRequest { number: mount_point.number, order: AdminCommand::Sync };
    let (sender, finished) = sync_channel(1);

    let sync = move || {
        let result = tool::request::<api::Administer>(&root, &request, SYNC_TIMEOUT);
        // The receiver is gone after a timeout.
        let _ = sender.send(result.is_ok());
    };

    task::detach("gfs2-sync", sync).is_ok() && finished.recv_timeout(SYNC_TIMEOUT).is_ok()
}

fn unmount(parsed: &ParsedArgs, at: &str, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let (mount_point, _) = Gfs2MountPoint::of(at)?;
    let status = mount_point.status(t).ok();
    if parsed.has('f') && status.is_some() && !sync_with_timeout(&mount_point, t) {
        t.print_stderr(&format!("umount: warning: {at} is not responding; unsynced changes may be lost\n"));
    }

    let mut flags = UnmountFlags::empty();
    flags.set(UnmountFlags::FORCE, parsed.has('f'));

    // A forced unmount aborts the FUSE connection even if the mount is in use, so there is no reason to keep the mount.
    flags.set(UnmountFlags::DETACH, parsed.has('l') || parsed.has('f'));
    let target = if Path::new(at) == mount_point.source { mount_point.at.as_path() } else { Path::new(at) };
    let unmounted = rustix::mount::unmount(target, flags);
    if unmounted == Err(rustix::io::Errno::BUSY)
        && parsed.has('r')
        && remount::make_read_only(&mount_point, t).is_ok()
    {
        t.print_stderr(&format!("umount: {at} busy - remounted read-only\n"));
        return Ok(());
    }

    unmounted.map_err(|e| match (e, &status) {
        (rustix::io::Errno::BUSY, Some(mount)) if mount.open_files > 0 => {
            format!(
                "{at}: target is busy: {} files are open; `{}` lists the processes.",
                mount.open_files,
                shell_command!("fuser -vm {}", at)
            )
        }
        (rustix::io::Errno::BUSY, _) => format!("{at}: target is busy."),
        _ => format!("{at}: {}.", io::Error::from(e)),
    })?;

    // If this fails, the next mount replaces the stale entry.
    let _ = utab::update_entry(&t.root, &mount_point.at, None);

    // If the daemon has exited, there is nothing to wait for.
    status.map_or(Ok(()), |_| mount_point.request(t, AdminCommand::Await))?;
    if parsed.has('v') {
        t.print(&format!("umount: {at} unmounted\n"));
    }
    Ok(())
}
