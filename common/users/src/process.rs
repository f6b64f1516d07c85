//! A folder of /proc.

use std::path::{Path, PathBuf};
use std::{fmt, fs};

use rustix::process::{Pid, Signal};

/// A process, by its number. One that has ended has no name and no files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process(pub u32);

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.0, base::text::shown(&self.name()))
    }
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

impl Process {
    /// Those that this one sees.
    pub fn all() -> impl Iterator<Item = Process> {
        entries(Path::new("/proc"))
            .filter_map(|folder| folder.file_name()?.to_str()?.parse().ok().map(Process))
    }

    /// This one, its parent, and so on up to init.
    pub fn ancestry() -> impl Iterator<Item = Process> {
        std::iter::successors(Some(Process(std::process::id())), |child| {
            let stat = fs::read(child.folder().join("stat")).ok()?;
            let stat = String::from_utf8_lossy(&stat);
            stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok().filter(|pid| *pid != 0).map(Process)
        })
    }

    /// In /proc.
    pub fn folder(self) -> PathBuf {
        format!("/proc/{}", self.0).into()
    }

    /// Of its command.
    pub fn name(self) -> String {
        String::from_utf8_lossy(&fs::read(self.folder().join("comm")).unwrap_or_default())
            .trim_end()
            .to_owned()
    }

    /// The folders of its threads, each of which may have directories of its own.
    pub(crate) fn threads(self) -> impl Iterator<Item = PathBuf> {
        entries(&self.folder().join("task"))
    }

    /// Itself; or, where its first thread has ended and shows nothing any more, one that goes on.
    pub(crate) fn living(self) -> Process {
        let lives = |folder: &PathBuf| fs::read_link(folder.join("root")).is_ok();
        if lives(&self.folder()) {
            return self;
        }
        let other = self.threads().find(lives);
        other.and_then(|folder| folder.file_name()?.to_str()?.parse().ok()).map_or(self, Process)
    }

    /// The links to what it has open.
    pub fn files(self) -> impl Iterator<Item = PathBuf> {
        entries(&self.living().folder().join("fd"))
    }

    /// It may have ended since it was found.
    pub fn signal(self, signal: Signal) {
        let pid = i32::try_from(self.0).ok().and_then(Pid::from_raw);
        let _ = pid.map(|pid| rustix::process::kill_process(pid, signal));
    }
}
