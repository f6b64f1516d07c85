//! The stop action, which finishes when another node can safely use the device. It terminates the users of the whole file system,
//! in any namespace. For a bind mount, a network file system or a tmpfs, it terminates only the users of that one mount.

use std::path::Path;

use linux::users;
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};
use tool::ocf::{OcfCode, OcfError, generic};
use tool::{POLL_INTERVAL, Terminal};

use super::disk::MountedDisk;
use super::mount_copies::MountCopies;
use super::{BTRFS, find_mount, is_local, owns_whole_fs};
use crate::agent::helpers::mount_table;
use crate::agent::kill_users::UserTermination;
use crate::agent::parameters::Parameters;
use crate::mounts::MountEntry;

pub fn stop(p: &Parameters, t: &mut Terminal<'_>) -> Result<OcfCode, OcfError> {
    // The start action never mounts the root directory.
    if p.directory == Path::new("/") {
        return Ok(OcfCode::Success);
    }

    let mut termination = UserTermination::new(p, t);
    let mut busy_disk = MountedDisk::find_in_use(p, t);

    while let Some(mount) = find_mount(p, t)? {
        let all = mount_table()?;
        let later = all.iter().skip_while(|entry| **entry != mount).skip(1);
        let submounts: Vec<&MountEntry> = later.filter(|entry| entry.at.starts_with(&mount.at)).collect();
        let is_whole = owns_whole_fs(&mount, &all, p);
        if !is_whole
            && !submounts.is_empty()
            && all.iter().any(|entry| *entry != mount && entry.number == mount.number)
        {
            // These submounts may have propagated from the file system's other mounts. Make the mount private, so that unmounting them
            // does not propagate back.
            mount_change(&mount.at, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
                .map_err(|e| generic(format!("{}: {}", mount.at.display(), std::io::Error::from(e))))?;
        }

        for entry in submounts.into_iter().rev() {
            unmount_entry(entry, true, p, &mut termination, t)?;
        }

        match is_whole.then(|| MountedDisk::of(&mount, p)).flatten() {
            Some(disk) => {
                disk.save_record(t);
                busy_disk = Some(disk);

                // Detach the mount first, so that no new users arrive while the old ones exit. This does not work for btrfs, whose
                // users can be found only through its mounts.
                if !p.kills_users || mount.kind == BTRFS || unmount(&mount.at, UnmountFlags::DETACH).is_err()
                {
                    unmount_entry(&mount, false, p, &mut termination, t)?;
                }
            }
            // If several subvolumes are stopped concurrently, the last stop waits for the disk.
            None if mount.kind == BTRFS && is_local(p) => {
                unmount_entry(&mount, false, p, &mut termination, t)?;
                if mount_table()?.iter().all(|entry| entry.number != mount.number) {
                    busy_disk = MountedDisk::of(&mount, p);
                }
            }
            // Never detach a whole file system lazily here: its disk cannot be opened, so there is no way to tell when the disk is
            // free.
            None => unmount_entry(&mount, !is_whole, p, &mut termination, t)?,
        }
    }

    while let Some(disk) = busy_disk.as_ref().filter(|disk| disk.is_in_use()) {
        let copies = MountCopies::of(disk.number);
        let users = users::users_of_mounts(Some(disk.number), &copies.mount_entries());
        let should_unmount = p.kills_users
            && (users.is_empty() || copies.mount_entries().iter().all(|copy| copy.kind != BTRFS));
        let mut reason = format!("{} is still in use.{}", p.device, copies.describe_holders(should_unmount));

        if users.is_empty() {
            reason += " No process is using it, but a loop device, swap or an NFS export may be.";
        }

        let reason = termination.evict(&users, reason, t);
        if termination.has_deadline_passed() {
            return Err(generic(reason));
        }

        std::thread::sleep(POLL_INTERVAL);
    }

    MountedDisk::remove_records(p, t).map(|()| OcfCode::Success)
}

/// Unmounts one mount. With `may_detach`, detaches it lazily if its users do not exit or new ones keep arriving.
fn unmount_entry(
    entry: &MountEntry,
    may_detach: bool,
    p: &Parameters,
    termination: &mut UserTermination,
    t: &mut Terminal<'_>,
) -> Result<(), OcfError> {
    let entries = std::slice::from_ref(entry);
    let may_detach = may_detach && p.kills_users;
    let mut initial_users = None;

    while mount_table()?.contains(entry) {
        let Err(e) = unmount(&entry.at, UnmountFlags::empty()) else { continue };
        let users = users::users_of_mounts(None, entries);
        let initial_users = initial_users.get_or_insert_with(|| users.clone());
        let have_exited =
            users.iter().all(|user| !initial_users.contains(user) || !termination.may_kill(user));
        let reason =
            termination.evict(&users, format!("{}: {}.", entry.at.display(), std::io::Error::from(e)), t);

        if may_detach && (have_exited || termination.has_grace_period_expired()) {
            // A forced unmount aborts the requests that are waiting for a server, including those made through other mounts of the
            // file system.
            let force = if have_exited || p.is_bind() { UnmountFlags::empty() } else { UnmountFlags::FORCE };
            if unmount(&entry.at, UnmountFlags::DETACH | force).is_ok() {
                continue;
            }
        }

        if termination.has_deadline_passed() {
            return Err(generic(reason));
        }

        std::thread::sleep(POLL_INTERVAL);
    }

    Ok(())
}
