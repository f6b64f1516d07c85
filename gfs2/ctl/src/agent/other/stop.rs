//! A stop: over when the device can be given to another node. Its users are those of the whole file system, in any namespace. Those of a bind
//! mount, a server's file system or a tmpfs are those of that one mount.

use std::path::Path;

use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_change, unmount};
use tool::ocf::{Code, Failed, generic};
use tool::{PAUSE, Terminal};

use super::copies::Copies;
use super::disk::Disk;
use super::{BTRFS, is_local, is_whole, mounted};
use crate::agent::eviction::Eviction;
use crate::agent::parameters::Parameters;
use crate::agent::programs::places;
use crate::mounts::Place;

pub fn stop(p: &Parameters, t: &mut Terminal<'_>) -> Result<Code, Failed> {
    // No start has mounted that.
    if p.directory == Path::new("/") {
        return Ok(Code::Success);
    }
    let mut eviction = Eviction::begin(p, t);
    let mut held = Disk::held(p, t);
    while let Some(own) = mounted(p, t)? {
        let all = places()?;
        let later = all.iter().skip_while(|place| **place != own).skip(1);
        let below: Vec<&Place> = later.filter(|place| place.at.starts_with(&own.at)).collect();
        let is_whole = is_whole(&own, &all, p);
        if !is_whole
            && !below.is_empty()
            && all.iter().any(|place| *place != own && place.number == own.number)
        {
            // They may be echoes of mounts below its other places, which would go with them.
            mount_change(&own.at, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
                .map_err(|e| generic(format!("{}: {}", own.at.display(), std::io::Error::from(e))))?;
        }
        for place in below.into_iter().rev() {
            take_away(place, true, p, &mut eviction, t)?;
        }
        match is_whole.then(|| Disk::of(&own, p)).flatten() {
            Some(disk) => {
                disk.note(t);
                held = Some(disk);
                // Away from its path first, so that no new user comes while the old ones go. Those of a btrfs are known by its mounts alone.
                if !p.ends_users || own.kind == BTRFS || unmount(&own.at, UnmountFlags::DETACH).is_err() {
                    take_away(&own, false, p, &mut eviction, t)?;
                }
            }
            // Of subvolumes that are stopped at once, the last one waits for the disk.
            None if own.kind == BTRFS && is_local(p) => {
                take_away(&own, false, p, &mut eviction, t)?;
                if places()?.iter().all(|place| place.number != own.number) {
                    held = Disk::of(&own, p);
                }
            }
            // Nothing would tell when a disk that cannot be asked is free.
            None => take_away(&own, !is_whole, p, &mut eviction, t)?,
        }
    }
    while let Some(disk) = held.as_ref().filter(|disk| disk.is_held()) {
        let copies = Copies::of(disk.number);
        let users = users::of_mounts(Some(disk.number), &copies.places());
        let takes =
            p.ends_users && (users.is_empty() || copies.places().iter().all(|copy| copy.kind != BTRFS));
        let mut why = format!("{} is still in use.{}", p.device, copies.tell(takes));
        if users.is_empty() {
            why += " No process uses it; a loop device, swap or an NFS export may.";
        }
        let why = eviction.evict(&users, why, t);
        if eviction.is_out_of_time() {
            return Err(generic(why));
        }
        std::thread::sleep(PAUSE);
    }
    Disk::forget(p, t).map(|()| Code::Success)
}

/// One mount. Where it `may_linger`, it is taken from users that do not go, or that keep coming.
fn take_away(
    place: &Place,
    may_linger: bool,
    p: &Parameters,
    eviction: &mut Eviction,
    t: &mut Terminal<'_>,
) -> Result<(), Failed> {
    let (one, may_linger) = (std::slice::from_ref(place), may_linger && p.ends_users);
    let mut first = None;
    while places()?.contains(place) {
        let Err(e) = unmount(&place.at, UnmountFlags::empty()) else { continue };
        let users = users::of_mounts(None, one);
        let first = first.get_or_insert_with(|| users.clone());
        let have_gone = users.iter().all(|user| !first.contains(user) || !eviction.may_end(user));
        let why = eviction.evict(&users, format!("{}: {}.", place.at.display(), std::io::Error::from(e)), t);
        if may_linger && (have_gone || eviction.is_out_of_patience()) {
            // Force ends what waits for a server, through all mounts of it.
            let force = if have_gone || p.is_bind() { UnmountFlags::empty() } else { UnmountFlags::FORCE };
            if unmount(&place.at, UnmountFlags::DETACH | force).is_ok() {
                continue;
            }
        }
        if eviction.is_out_of_time() {
            return Err(generic(why));
        }
        std::thread::sleep(PAUSE);
    }
    Ok(())
}
