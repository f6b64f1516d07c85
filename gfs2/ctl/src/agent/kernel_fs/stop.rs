//! The stop action, which finishes when another node can safely use the device. It terminates the users of the whole file system,
//! in any namespace. For a bind mount, a network file system or a tmpfs, it terminates only the users of that one mount.

use std::path::Path;

use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};
use tool::ocf::{OcfCode, OcfError, generic};
use tool::{POLL_INTERVAL, Terminal};

use super::disk::MountedDisk;
use super::mount_copies::MountCopies;
use super::{BTRFS, is_local, mounted, owns_whole_fs};
use crate::agent::helpers::mount_table;
use crate::agent::kill_users::UserTermination;
use crate::agent::parameters::Parameters;
use crate::mounts::MountEntry;

pub fn stop(p: &Parameters, t: &mut Terminal<'_>) -> Result<OcfCode, OcfError> {
    // The start action never mounts the root directory.
    if p.directory == Path::new("/") {
        return Ok(OcfCode::Success);
    }
    let mut eviction = UserTermination::new(p, t);
    let mut held = MountedDisk::find_in_use(p, t);
    while let Some(own) = mounted(p, t)? {
        let all = mount_table()?;
        let later = all.iter().skip_while(|entry| **entry != own).skip(1);
        let below: Vec<&MountEntry> = later.filter(|entry| entry.at.starts_with(&own.at)).collect();
        let is_whole = owns_whole_fs(&own, &all, p);
        if !is_whole
            && !below.is_empty()
            && all.iter().any(|entry| *entry != own && entry.number == own.number)
        {
            // These submounts may have propagated from the file system's other mounts, and unmounting them would propagate back.
            mount_change(&own.at, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
                .map_err(|e| generic(format!("{}: {}", own.at.display(), std::io::Error::from(e))))?;
        }
        for entry in below.into_iter().rev() {
            unmount_entry(entry, true, p, &mut eviction, t)?;
        }
        match is_whole.then(|| MountedDisk::of(&own, p)).flatten() {
            Some(disk) => {
                disk.save_record(t);
                held = Some(disk);
                // Detach the mount first, so that no new users arrive while the old ones exit. Not for btrfs, whose users can be
                // found only through its mounts.
                if !p.kills_users || own.kind == BTRFS || unmount(&own.at, UnmountFlags::DETACH).is_err() {
                    unmount_entry(&own, false, p, &mut eviction, t)?;
                }
            }
            // If several subvolumes are stopped concurrently, the last stop waits for the disk.
            None if own.kind == BTRFS && is_local(p) => {
                unmount_entry(&own, false, p, &mut eviction, t)?;
                if mount_table()?.iter().all(|entry| entry.number != own.number) {
                    held = MountedDisk::of(&own, p);
                }
            }
            // If the disk cannot be opened, there is no way to tell when it is free, so a whole file system is not detached
            // lazily.
            None => unmount_entry(&own, !is_whole, p, &mut eviction, t)?,
        }
    }
    while let Some(disk) = held.as_ref().filter(|disk| disk.is_in_use()) {
        let copies = MountCopies::of(disk.number);
        let users = users::users_of_mounts(Some(disk.number), &copies.mount_entries());
        let should_unmount = p.kills_users
            && (users.is_empty() || copies.mount_entries().iter().all(|copy| copy.kind != BTRFS));
        let mut reason = format!("{} is still in use.{}", p.device, copies.describe_holders(should_unmount));
        if users.is_empty() {
            reason += " No process is using it, but a loop device, swap or an NFS export may be.";
        }
        let reason = eviction.evict(&users, reason, t);
        if eviction.has_deadline_passed() {
            return Err(generic(reason));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    MountedDisk::remove_records(p, t).map(|()| OcfCode::Success)
}

/// Unmounts one mount. With `may_linger`, detaches it lazily if its users do not exit or new ones keep arriving.
fn unmount_entry(
    entry: &MountEntry,
    may_linger: bool,
    p: &Parameters,
    eviction: &mut UserTermination,
    t: &mut Terminal<'_>,
) -> Result<(), OcfError> {
    let (one, may_linger) = (std::slice::from_ref(entry), may_linger && p.kills_users);
    let mut first = None;
    while mount_table()?.contains(entry) {
        let Err(e) = unmount(&entry.at, UnmountFlags::empty()) else { continue };
        let users = users::users_of_mounts(None, one);
        let first = first.get_or_insert_with(|| users.clone());
        let have_exited = users.iter().all(|user| !first.contains(user) || !eviction.may_kill(user));
        let reason =
            eviction.evict(&users, format!("{}: {}.", entry.at.display(), std::io::Error::from(e)), t);
        if may_linger && (have_exited || eviction.has_grace_period_expired()) {
            // A forced unmount aborts requests that wait for a server, through all mounts of the file system.
            let force = if have_exited || p.is_bind() { UnmountFlags::empty() } else { UnmountFlags::FORCE };
            if unmount(&entry.at, UnmountFlags::DETACH | force).is_ok() {
                continue;
            }
        }
        if eviction.has_deadline_passed() {
            return Err(generic(reason));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
