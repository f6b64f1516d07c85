//! The process tree of a command: the processes that it started, and those that have inherited its pipe, whatever their current
//! parent.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// How long the processes have to exit after SIGTERM.
const SIGTERM_GRACE: Duration = Duration::from_secs(1);
/// The maximum number of SIGKILL rounds. One round may not be enough, because a process may start children before it is killed.
const KILL_ROUNDS: usize = 100;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The processes that belong to one command, identified by its pipe and its head process.
#[derive(Debug)]
pub struct ProcessTree {
    /// The pipe as the links in /proc/PID/fd show it, such as `pipe:[4711]`.
    pipe: PathBuf,
    /// The process whose descendants belong to the tree even if they have closed the pipe.
    head: Option<u32>,
}

/// The parent of a process, or `None` if the process has exited.
fn parent(process: &Path) -> Option<u32> {
    let stat = std::fs::read_to_string(process.join("stat")).ok()?;

    // Split after the command name, which may contain any character.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let state = fields.next()?;
    fields.next()?.parse().ok().filter(|_| !matches!(state, "Z" | "X"))
}

impl ProcessTree {
    /// Identifies a tree by either end of its pipe. All descendants of `head` belong to it. The calling process never does.
    pub fn of(pipe: &impl AsFd, head: Option<u32>) -> io::Result<ProcessTree> {
        let number = pipe.as_fd().as_raw_fd();
        Ok(ProcessTree { pipe: std::fs::read_link(format!("/proc/self/fd/{number}"))?, head })
    }

    /// Whether a process has the pipe open for writing. plinthd has only the read end.
    fn writes_to_pipe(&self, process: &Path) -> bool {
        let Ok(all) = std::fs::read_dir(process.join("fd")) else { return false };
        all.flatten().any(|fd| {
            let is_write_end =
                |at: &Path| at.symlink_metadata().is_ok_and(|link| link.permissions().mode() & 0o200 != 0);
            std::fs::read_link(fd.path()).is_ok_and(|to| to == self.pipe) && is_write_end(&fd.path())
        })
    }

    /// All processes of the tree, except this one.
    fn members(&self) -> Vec<u32> {
        let me = std::process::id();
        let Ok(processes) = std::fs::read_dir("/proc") else { return Vec::new() };
        let processes = processes.flatten().filter_map(|entry| {
            let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
            Some((pid, (parent(&entry.path())?, self.writes_to_pipe(&entry.path()))))
        });

        let all: BTreeMap<u32, (u32, bool)> = processes.collect();
        let belongs = |pid: &u32| {
            let mut at = *pid;

            // Bound the walk, because reparenting during the scan could create a cycle.
            for _ in 0..all.len() {
                match all.get(&at) {
                    _ if Some(at) == self.head => return true,
                    Some((_, true)) => return true,
                    Some((parent, _)) => at = *parent,
                    None => return false,
                }
            }

            false
        };

        all.keys().copied().filter(|pid| *pid != me && belongs(pid)).collect()
    }

    /// Whether any process of the tree is running.
    fn is_running(&self) -> bool {
        !self.members().is_empty()
    }

    fn send(&self, signal: Signal) -> bool {
        let all = self.members();
        for pid in all.iter().filter_map(|pid| Pid::from_raw(i32::try_from(*pid).ok()?)) {
            // The process may have exited in the meantime.
            let _ = kill_process(pid, signal);
        }

        !all.is_empty()
    }

    /// Terminates all processes with SIGTERM, and with SIGKILL a second later. Returns those that survive.
    pub fn terminate(&self) -> Vec<u32> {
        self.send(Signal::TERM);
        let until = Instant::now() + SIGTERM_GRACE;
        while Instant::now() < until && self.is_running() {
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }

        for _ in 0..KILL_ROUNDS {
            if !self.send(Signal::KILL) {
                return Vec::new();
            }
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }

        self.members()
    }
}

/// Serializes the tests that start processes. Until a child executes its program, it holds the pipes of all other tests, so
/// another test could kill it as part of its own tree.
#[cfg(test)]
pub(crate) fn serialize_spawning_tests() -> std::sync::MutexGuard<'static, ()> {
    static STARTS: std::sync::Mutex<()> = std::sync::Mutex::new(());
    base::lock(&STARTS)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn process_tree_includes_pipe_writers_but_not_readers() {
        let _serialized = serialize_spawning_tests();
        let (read_end, write_end) = std::io::pipe().unwrap();
        let tree = ProcessTree::of(&write_end, None).unwrap();
        let mut writer = Command::new("sleep").arg("60").stdout(write_end).spawn().unwrap();
        let mut reader = Command::new("sleep").arg("60").stdin(read_end).spawn().unwrap();
        let writes_to_pipe = |pid: u32| tree.writes_to_pipe(Path::new(&format!("/proc/{pid}")));

        assert_eq!([writes_to_pipe(writer.id()), writes_to_pipe(reader.id())], [true, false]);
        assert!(tree.members().contains(&writer.id()));

        for child in [&mut writer, &mut reader] {
            child.kill().unwrap();
        }

        // A zombie counts as exited.
        while parent(Path::new(&format!("/proc/{}", writer.id()))).is_some() {
            std::thread::yield_now();
        }

        assert!(!tree.members().contains(&writer.id()));
        writer.wait().unwrap();
        reader.wait().unwrap();
    }
}
