//! The stop action for GFS2. It finishes when the daemon has closed the file system, so that the underlying device can be stopped
//! next.

use std::path::Path;

use control::CallError;
use gfs2_fs::api::{self, DeviceNumber, MountState};
use rustix::mount::UnmountFlags;
use tool::ocf::{OcfCode, OcfError, generic};
use tool::{POLL_INTERVAL, Terminal};

use super::kill_users::UserTermination;
use super::parameters::Parameters;
use super::{TYPE, command, gfs2_mount_at, mount_table};
use crate::mounts::MountEntry;

/// How much of a directory's file system remains to be stopped.
enum StopProgress {
    /// The kernel still has the file system under this device number. `is_responsive` says whether it responds to requests.
    Open {
        number: DeviceNumber,
        is_responsive: bool,
    },
    /// The daemon is still closing the file system. Its device number may already belong to another one.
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
    let held = status
        .filter(|mount| mount.mount_state() != Some(MountState::Unmounting))
        .and_then(|mount| mount.number);
    Ok(match (gfs2_mount_at(directory)?.map(|entry| entry.number).or(held), status, &listed) {
        (Some(number), ..) => StopProgress::Open { number, is_responsive },
        (None, Some(mount), _) => {
            StopProgress::Closing(format!("{} is still {}", directory.display(), mount.state))
        }
        (None, None, Err(error)) => StopProgress::Closing(error.to_string()),
        (None, None, Ok(_)) => StopProgress::Unmounted,
    })
}

pub fn stop(p: &Parameters, t: &mut Terminal<'_>) -> Result<OcfCode, OcfError> {
    let mut eviction = UserTermination::new(p, t);
    if p.depth == "20"
        && matches!(stop_progress(&p.directory, t)?, StopProgress::Open { is_responsive: true, .. })
    {
        // The next monitor recreates the file.
        let _ = std::fs::remove_file(&p.status_file);
    }
    loop {
        let is_late = eviction.has_grace_period_expired();
        let reason = match stop_progress(&p.directory, t)? {
            StopProgress::Unmounted => return Ok(OcfCode::Success),
            StopProgress::Closing(reason) => reason,
            StopProgress::Open { number, .. } => {
                let mounts = blocking_entries(&p.directory, number)?;
                let done = unmount(&mounts, p.kills_users && is_late);
                if !mounts.is_empty() && mount_table()?.iter().all(|entry| !mounts.contains(entry)) {
                    // A withdrawn file system is unmounted even though closing it fails.
                    done.unwrap_or_else(|OcfError(_, reason)| t.print_stderr(&format!("{reason}\n")));
                    continue;
                }
                let elsewhere =
                    || format!("{} is still mounted in another namespace.", p.directory.display());
                let reason = done.map_or_else(|OcfError(_, reason)| reason, |()| elsewhere());
                let users = users::users_of_mounts(Some(number), &mounts);
                let (have_exited, reason) =
                    (!users.iter().any(|user| eviction.may_kill(user)), eviction.evict(&users, reason, t));
                if p.kills_users && mounts.is_empty() && (have_exited || is_late) {
                    // If this fails, the timeout reports the problem.
                    let _ = std::fs::write(format!("/sys/fs/fuse/connections/{}/abort", number.1), "1");
                }
                reason
            }
        };
        if eviction.has_deadline_passed() {
            return Err(generic(reason));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// All mounts of the file system and all mounts below its directory, newest first.
fn blocking_entries(directory: &Path, number: DeviceNumber) -> Result<Vec<MountEntry>, OcfError> {
    let all = mount_table()?;
    let own = all.iter().position(|entry| entry.number == number && entry.at == directory);
    let is_submount = |index: usize, entry: &MountEntry| {
        own.is_some_and(|own| index > own) && entry.at.starts_with(directory)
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
            command(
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
