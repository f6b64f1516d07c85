//! A process's directory in /proc.

use std::path::{Path, PathBuf};
use std::{fmt, fs};

use rustix::process::{Pid, Signal};

/// A process, by its ID. A process that has exited has no name and no files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process(pub u32);

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.0, base::text::escape_unprintable(&self.name()))
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

impl Process {
    /// Returns all processes that are visible to the calling process.
    pub fn all() -> impl Iterator<Item = Process> {
        entries(Path::new("/proc")).filter_map(|dir| dir.file_name()?.to_str()?.parse().ok().map(Process))
    }

    /// Returns the calling process and its ancestors, up to init.
    pub fn ancestry() -> impl Iterator<Item = Process> {
        std::iter::successors(Some(Process(std::process::id())), |child| {
            let stat = fs::read(child.proc_directory().join("stat")).ok()?;
            let stat = String::from_utf8_lossy(&stat);
            stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok().filter(|pid| *pid != 0).map(Process)
        })
    }

    /// Returns the process's directory in /proc.
    pub fn proc_directory(self) -> PathBuf {
        format!("/proc/{}", self.0).into()
    }

    /// Returns the process's command name.
    pub fn name(self) -> String {
        String::from_utf8_lossy(&fs::read(self.proc_directory().join("comm")).unwrap_or_default())
            .trim_end()
            .to_owned()
    }

    /// Returns the /proc directories of the threads. Each thread can have its own working and root directory.
    pub(crate) fn threads(self) -> impl Iterator<Item = PathBuf> {
        entries(&self.proc_directory().join("task"))
    }

    /// Returns this process, or a running thread if the main thread has exited and no longer shows anything in /proc.
    pub(crate) fn live_thread(self) -> Process {
        let is_alive = |dir: &PathBuf| fs::read_link(dir.join("root")).is_ok();
        if is_alive(&self.proc_directory()) {
            return self;
        }

        let other = self.threads().find(is_alive);
        other.and_then(|dir| dir.file_name()?.to_str()?.parse().ok()).map_or(self, Process)
    }

    /// Returns the /proc links to the process's open files.
    pub fn files(self) -> impl Iterator<Item = PathBuf> {
        entries(&self.live_thread().proc_directory().join("fd"))
    }

    /// Sends a signal. Errors are ignored, because the process may have exited since it was found.
    pub fn signal(self, signal: Signal) {
        let pid = i32::try_from(self.0).ok().and_then(Pid::from_raw);
        let _ = pid.map(|pid| rustix::process::kill_process(pid, signal));
    }
}
