//! The resource agent `ocf:plinth:Filesystem`, with which a cluster manager mounts, monitors and unmounts a file system.
//!
//! It has the parameters and return codes of ocf:heartbeat:Filesystem. To find out whether a GFS2 file system is mounted, it
//! consults the kernel's mount table and the node daemon. It never asks the mount itself, which may be blocked or withdrawn.
//! [`other`] handles all other file system types.

mod eviction;
mod other;
mod parameters;
mod programs;
mod stop;

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use gfs2_fs::api;
use tool::Terminal;
use tool::ocf::{Code, Failed, generic};

use self::parameters::{DESCRIPTION, Parameters};
use self::programs::{FAULTS_LEFT, command, hides_nothing, places, write_and_read};
use crate::device::Access;
use crate::mounts::{Place, TYPE};
use crate::online;
use crate::sb::Opened;

/// `plinth ocf-filesystem`
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run(DESCRIPTION.name, args, |args, t| match args {
        [_, action, pid, number] if action == other::copies::ACTION => {
            let done = other::copies::unmount(pid, number).map_err(|e| e.to_string().into());
            t.end(action, done.map(|()| 0))
        }
        _ => DESCRIPTION.run(args, t, act),
    })
}

fn act(action: &str, t: &mut Terminal<'_>) -> Result<Code, Failed> {
    let is_new = match action {
        "start" | "validate-all" => true,
        "stop" | "monitor" | "status" => false,
        _ => return Err(Failed(Code::Unimplemented, format!("there is no action {action}"))),
    };
    let p = if is_new { Parameters::checked(t)? } else { Parameters::read(t)? };
    match (action, is_gfs2(&p, is_new, t)?) {
        ("start", true) => p.check_gfs2().and_then(|()| start(&p, t)),
        ("start", false) => other::start(&p, t),
        ("stop", true) => stop::stop(&p, t),
        ("stop", false) => other::stop(&p, t),
        ("validate-all", true) => p.check_gfs2().map(|()| Code::Success),
        ("validate-all", false) => other::validate(&p).map(|()| Code::Success),
        (_, true) => monitor(&p, t),
        (_, false) => other::monitor(&p, t),
    }
}

/// If no type is configured, decides by what is mounted or being unmounted or, before a start, by the device's content.
fn is_gfs2(p: &Parameters, is_new: bool, t: &Terminal<'_>) -> Result<bool, Failed> {
    if p.is_bind() || !["", "auto"].contains(&p.kind.as_str()) {
        return Ok(!p.is_bind() && ["gfs2", TYPE].contains(&p.kind.as_str()));
    }
    if let Some(place) = places()?.into_iter().find(|place| place.at == p.directory) {
        return Ok(place.kind == TYPE || place_at(&p.directory)?.is_some());
    }
    if is_new {
        return Ok(Opened::open(t, &p.device, Access::Look).is_ok());
    }
    Ok(match tool::view::<Vec<api::Mount>>(&t.root, api::LIST) {
        Ok(all) => all.iter().any(|mount| p.directory == Path::new(&mount.options.path)),
        // If the daemon does not reply, assume GFS2, whose stop action waits for the daemon.
        Err(e) => matches!(e, control::CallError::TimedOut { .. }),
    })
}

fn place_at(directory: &Path) -> Result<Option<Place>, Failed> {
    Ok(places()?.into_iter().rfind(|place| place.at == directory && place.kind == TYPE))
}

fn start(p: &Parameters, t: &mut Terminal<'_>) -> Result<Code, Failed> {
    if let Some(place) = place_at(&p.directory)? {
        return working(&place, t).map(|_| Code::Success);
    }
    hides_nothing(&p.directory)?;
    tool::view::<Vec<api::Mount>>(&t.root, api::LIST).map_err(|e| generic(e.to_string()))?;
    let opened = Opened::open(t, &p.device, Access::Look);
    let superblock = opened.map_err(|why| Failed(Code::Installed, why.replace('\n', ": ")))?.superblock;
    p.suits(&gfs2_ondisk::text(&superblock.lock_protocol))?;
    if p.run_fsck == "force" {
        t.complain(&command(&["fsck.gfs2", "-p"], &p.device, FAULTS_LEFT)?);
    }
    fs::create_dir_all(&p.directory)
        .map_err(|e| Failed(Code::Installed, format!("{}: {e}", p.directory.display())))?;
    t.complain(&command(&["mount.gfs2", "-o", &p.options, &p.device], &p.directory, 1)?);
    Ok(Code::Success)
}

/// Returns the daemon's status of a mount, or fails if the mount is no longer usable.
fn working(place: &Place, t: &Terminal<'_>) -> Result<api::Mount, Failed> {
    let mount = online::place::Place(place.clone()).mount(t).map_err(|stop| generic(stop.message))?;
    match mount.state.as_str() {
        "mounted" | "frozen" => Ok(mount),
        "" => Err(generic(format!("{}: its thread in the daemon does not answer", place.at.display()))),
        state => {
            let why = mount.why.map(|why| format!(": {why}")).unwrap_or_default();
            Err(generic(format!("{} is {state}{why}", place.at.display())))
        }
    }
}

fn monitor(p: &Parameters, t: &Terminal<'_>) -> Result<Code, Failed> {
    let Some(place) = place_at(&p.directory)? else { return Ok(Code::NotRunning) };
    let mount = working(&place, t)?;
    match p.depth()? {
        10 => drop(Opened::open(t, &p.device, Access::Look).map_err(generic)?),
        // A write would block until the thaw, and a freeze for a backup is not a failure.
        20 if mount.state != "frozen" => write_and_read(&p.status_file)?,
        _ => {}
    }
    Ok(Code::Success)
}
