//! The stop action for GFS2. It finishes when the daemon has closed the file system, so that the underlying device can be stopped
//! next.

use std::path::Path;

use gfs2_engine::api::{self, DeviceNumber, MountState};
use linux::users;
use runtime::control::CallError;
use rustix::mount::UnmountFlags;
use tool::ocf::{OcfCode, OcfError, generic};
use tool::{POLL_INTERVAL, Terminal};

use super::kill_users::UserTermination;
use super::parameters::Parameters;
use super::{TYPE, gfs2_mount_at, mount_table, run_subcommand};
use crate::mounts::MountEntry;

/// How far the unmount of a file system has progressed.
enum StopProgress {
    /// The kernel still has the file system under this device number. `is_responsive` says whether it responds to requests.
    Open {
        number: DeviceNumber,
        is_responsive: bool,
    },
    /// The daemon is still closing the file system. Its device number may already belong to another file system.
    Closing(String),
    Unmounted,
}

fn stop_progress(directory: &Path, t: &Terminal<'_>) -> Result<StopProgress, OcfError> {
    let listed = match tool::query::<api::ListMounts>(&t.root) {
        Err(CallError::NoDaemon { .. }) => Ok(Vec::new()),
        listed => listed,
    };

    let status = listed.iter().flatten().rfind(|mount| directory == Path::new(&mount.options.path));
    let is_responsive = status.is_some_and(|mount| mount.mount_state() == Some(MountState::Mounted));
    let listed_number = status
        .filter(|mount| mount.mount_state() != Some(MountState::Unmounting))
        .and_then(|mount| mount.number);

    Ok(match (gfs2_mount_at(directory)?.map(|entry| entry.number).or(listed_number), status, &listed) {
        (Some(number), ..) => StopProgress::Open { number, is_responsive },
        (None, Some(mount), _) => {
            StopProgress::Closing(format!("{} is still {}", directory.display(), mount.state))
        }
        (None, None, Err(error)) => StopProgress::Closing(error.to_string()),
        (None, None, Ok(_)) => StopProgress::Unmounted,
    })
}

pub fn stop(p: &Parameters, t: &mut Terminal<'_>) -> Result<OcfCode, OcfError> {
    let mut termination = UserTermination::new(p, t);
    if p.depth == "20"
        && matches!(stop_progress(&p.directory, t)?, StopProgress::Open { is_responsive: true, .. })
    {
        // The next monitor recreates the file.
        let _ = std::fs::remove_file(&p.status_file);
    }

    loop {
        let is_grace_over = termination.has_grace_period_expired();
        let reason = match stop_progress(&p.directory, t)? {
            StopProgress::Unmounted => return Ok(OcfCode::Success),
            StopProgress::Closing(reason) => reason,
            StopProgress::Open { number, .. } => {
                let mounts = blocking_entries(&p.directory, number)?;
                let result = unmount(&mounts, p.kills_users && is_grace_over);
                if !mounts.is_empty() && mount_table()?.iter().all(|entry| !mounts.contains(entry)) {
                    // If the file system is withdrawn, closing it fails but the unmount still takes effect, so only print the error.
                    result.unwrap_or_else(|OcfError(_, reason)| t.print_stderr(&format!("{reason}\n")));
                    continue;
                }

                let elsewhere =
                    || format!("{} is still mounted in another namespace.", p.directory.display());
                let reason = result.map_or_else(|OcfError(_, reason)| reason, |()| elsewhere());
                let users = users::users_of_mounts(Some(number), &mounts);
                let have_exited = !users.iter().any(|user| termination.may_kill(user));
                let reason = termination.evict(&users, reason, t);

                if p.kills_users && mounts.is_empty() && (have_exited || is_grace_over) {
                    // If this fails, the timeout reports the problem.
                    let _ = std::fs::write(format!("/sys/fs/fuse/connections/{}/abort", number.1), "1");
                }
                reason
            }
        };

        if termination.has_deadline_passed() {
            return Err(generic(reason));
        }

        std::thread::sleep(POLL_INTERVAL);
    }
}

/// All mounts of the file system and all mounts below its directory, newest first.
fn blocking_entries(directory: &Path, number: DeviceNumber) -> Result<Vec<MountEntry>, OcfError> {
    let all = mount_table()?;
    let mount_index = all.iter().position(|entry| entry.number == number && entry.at == directory);
    let is_submount = |index: usize, entry: &MountEntry| {
        mount_index.is_some_and(|mount_index| index > mount_index) && entry.at.starts_with(directory)
    };
    let found = all.into_iter().enumerate().rev();

    Ok(found
        .filter(|(index, entry)| entry.number == number || is_submount(*index, entry))
        .map(|(_, entry)| entry)
        .collect())
}

fn unmount(all: &[MountEntry], by_force: bool) -> Result<(), OcfError> {
    for (index, entry) in all.iter().enumerate() {
        if entry.kind == TYPE && all[index + 1..].iter().all(|other| other.number != entry.number) {
            run_subcommand(
                if by_force { &["umount.fuse.gfs2", "-f"] } else { &["umount.fuse.gfs2"] },
                &entry.at,
                1,
            )?;
        } else {
            let flags = if by_force { UnmountFlags::DETACH } else { UnmountFlags::empty() };
            rustix::mount::unmount(&entry.at, flags)
                .map_err(|e| generic(format!("{}: {}.", entry.at.display(), std::io::Error::from(e))))?;
        }
    }
    Ok(())
}
