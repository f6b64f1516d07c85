//! The processes that use a mount, found in /proc without a question to any file system: one that waits would keep the agent waiting.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use base::Root;
use gfs2_fs::api::Number;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::process::{Pid, Signal};

use crate::mounts::Place;

const PID_FILE: &str = "/run/plinth/plinthd.pid";

/// One of them.
pub struct User {
    pub pid: i32,
    name: String,
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.pid, base::text::shown(&self.name))
    }
}

impl User {
    pub fn signal(&self, signal: Signal) {
        // It may have ended since.
        let _ = Pid::from_raw(self.pid).map(|pid| rustix::process::kill_process(pid, signal));
    }
}

/// Those of the file system `number` by whatever path, and those of `others` by that of their mount: these may be parts of a file system
/// that the whole machine uses. Init, the daemon and the agent are never among them.
pub fn of(number: Number, others: &[Place], root: &Root) -> Vec<User> {
    let counts = |of: Number, path: &Path| {
        of == number || others.iter().any(|place| place.number == of && path.starts_with(&place.at))
    };
    let daemon = fs::read_to_string(root.join(PID_FILE)).ok().and_then(|pid| pid.trim().parse().ok());
    let spared = [Some(1), daemon, std::process::id().try_into().ok()];
    let user = |process: PathBuf| {
        let pid = process.file_name()?.to_str()?.parse().ok().filter(|pid| !spared.contains(&Some(*pid)))?;
        linked(&process).chain(mapped(&process)).find(|(of, path)| counts(*of, path))?;
        Some(User { pid, name: fs::read_to_string(process.join("comm")).ok()?.trim_end().to_owned() })
    };
    entries(Path::new("/proc")).filter_map(user).collect()
}

/// None of a process that has ended.
fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn linked(process: &Path) -> impl Iterator<Item = (Number, PathBuf)> {
    let links = ["cwd", "root", "exe"].map(|name| process.join(name));
    links.into_iter().chain(entries(&process.join("fd"))).filter_map(|link| {
        let known = rustix::fs::statx(CWD, &link, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
        Some(((known.stx_dev_major, known.stx_dev_minor), fs::read_link(link).unwrap_or_default()))
    })
}

fn mapped(process: &Path) -> Vec<(Number, PathBuf)> {
    let file = |line: &str| {
        let mut words = line.splitn(6, ' ');
        let (major, minor) = words.nth(3)?.split_once(':')?;
        let number = (u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?);
        Some((number, words.nth(1)?.trim_start().into()))
    };
    String::from_utf8_lossy(&fs::read(process.join("maps")).unwrap_or_default())
        .lines()
        .filter_map(file)
        .collect()
}
