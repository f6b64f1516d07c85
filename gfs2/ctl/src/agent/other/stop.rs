//! A stop: over when the device can be given to another node. Its users are those of the whole file system, in any namespace. Those of a bind
//! mount, a server's file system or a tmpfs are those of that one mount.

use std::path::Path;

use rustix::mount::{UnmountFlags, unmount};
use tool::ocf::{Code, Failed, generic};
use tool::{PAUSE, Terminal};

use super::leaving::Leaving;
use super::{copies, is_local, mounted};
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
    let mut leaving = Leaving::find(p, t);
    while let Some(own) = mounted(p)? {
        let all = places()?;
        let (earlier, later) = all.split_at(all.iter().position(|place| *place == own).unwrap_or(all.len()));
        for below in later.iter().skip(1).rev().filter(|place| place.at.starts_with(&own.at)) {
            take_away(below, true, p, &mut eviction, t)?;
        }
        let is_whole = is_local(p) && earlier.iter().all(|place| place.number != own.number);
        match is_whole.then(|| Leaving::of(&own)).flatten() {
            Some(whole) => {
                whole.note(t)?;
                leaving = Some(whole);
                // Away from its path first, so that no new user comes while the old ones go.
                if !p.ends_users || unmount(&own.at, UnmountFlags::DETACH).is_err() {
                    take_away(&own, false, p, &mut eviction, t)?;
                }
            }
            // Nothing would tell when a disk without a number of its own is free.
            None => take_away(&own, !is_whole, p, &mut eviction, t)?,
        }
    }
    while let Some(whole) = leaving.as_ref().filter(|whole| whole.is_held()) {
        let users = users::of_mounts(Some(whole.number), &[]);
        let why = format!("{} is still in use.{}", p.device, copies::of(whole.number, p.ends_users));
        let why = eviction.evict(&users, why, t);
        if eviction.is_out_of_time() {
            return Err(generic(why));
        }
        std::thread::sleep(PAUSE);
    }
    Leaving::forget(p, t).map(|()| Code::Success)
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
