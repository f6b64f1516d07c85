//! The resource agent `ocf:plinth:Filesystem`: Pacemaker mounts, watches and unmounts a GFS2 by it.
//!
//! It has the parameters and return codes of ocf:heartbeat:Filesystem. Whether the file system is there, it asks the kernel's table and
//! the node daemon, never the mount: that may be waiting, or withdrawn.

mod parameters;
mod stop;
mod users;

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use gfs2_fs::api;
use tool::Terminal;
use tool::ocf::{Code, Failed, generic};

use self::parameters::{DESCRIPTION, Parameters};
use crate::device::Access;
use crate::mounts::{self, Place, TYPE};
use crate::online;
use crate::sb::Opened;

/// The exit codes of fsck(8) from which on faults are left.
const FAULTS_LEFT: i32 = 4;

/// `plinth ocf-filesystem`
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run(DESCRIPTION.name, args, |args, t| DESCRIPTION.run(args, t, act))
}

fn act(action: &str, t: &mut Terminal<'_>) -> Result<Code, Failed> {
    match action {
        "start" => start(&Parameters::checked(t)?, t),
        "stop" => stop::stop(&Parameters::read(t)?, t),
        "monitor" | "status" => monitor(&Parameters::read(t)?, t),
        "validate-all" => Parameters::checked(t).map(|_| Code::Success),
        _ => Err(Failed(Code::Unimplemented, format!("there is no action {action}"))),
    }
}

fn places() -> Result<Vec<Place>, Failed> {
    mounts::all().map_err(|e| generic(format!("/proc/self/mountinfo: {e}")))
}

fn place_at(directory: &Path) -> Result<Option<Place>, Failed> {
    Ok(places()?.into_iter().rfind(|place| place.at == directory && place.kind == TYPE))
}

/// Runs another command of this binary, which has to end with a code below `bad`. Gives its warnings.
fn command(words: &[&str], last: impl AsRef<OsStr>, bad: i32) -> Result<String, Failed> {
    let mut command = Command::new("/proc/self/exe");
    let done = command.args(words).arg(last).current_dir("/").stdin(Stdio::null()).output();
    let done = done.map_err(|e| generic(format!("{}: {e}", words[0])))?;
    let said = String::from_utf8_lossy(&done.stderr);
    if done.status.code().is_some_and(|code| code < bad) {
        return Ok(said.into_owned());
    }
    // The reason is one line.
    let said = said.lines().collect::<Vec<_>>().join(" ");
    Err(generic(if said.is_empty() { format!("{}: {}", words[0], done.status) } else { said }))
}

fn start(p: &Parameters, t: &mut Terminal<'_>) -> Result<Code, Failed> {
    if let Some(place) = place_at(&p.directory)? {
        return working(&place, t).map(|_| Code::Success);
    }
    if let Some(other) = places()?.into_iter().find(|place| place.at.starts_with(&p.directory)) {
        let why = format!("{} is mounted at {}, and would be hidden", other.kind, other.at.display());
        return Err(Failed(Code::Installed, why));
    }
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

/// What the daemon says of a mount that can still be used.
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
    match p.depth.as_str() {
        "" | "0" => {}
        "10" => drop(Opened::open(t, &p.device, Access::Look).map_err(generic)?),
        // A write would wait for the thaw, and a backup is no failure.
        "20" if mount.state == "frozen" => {}
        "20" => write_and_read(&p.status_file)
            .map_err(|e| generic(format!("{}: {e}", p.status_file.display())))?,
        other => {
            return Err(Failed(
                Code::Configured,
                format!("OCF_CHECK_LEVEL is {other}; 0, 10 and 20 are right"),
            ));
        }
    }
    Ok(Code::Success)
}

fn write_and_read(path: &Path) -> io::Result<()> {
    const TEXT: &[u8] = b"written by the monitor of ocf:plinth:Filesystem\n";
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let mut file = File::create(path)?;
    file.write_all(TEXT)?;
    file.sync_all()?;
    if fs::read(path)? == TEXT { Ok(()) } else { Err(io::Error::other("it is not what was written")) }
}
