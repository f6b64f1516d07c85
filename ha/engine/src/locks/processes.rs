//! Finds the names of lock-holding processes, and detects when they exit.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use runtime::task;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, Mode, OFlags, fstat, open};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::locks::error::LockFailure;
use crate::locks::process_tree::ProcessTree;

const PIPE_POLL_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };

/// The name of a process on this host, or empty if it has exited. For `plinth`, returns the subcommand, and for `plinth lock`,
/// the program that it runs.
pub(crate) fn command(pid: u32) -> String {
    let read = |file: &str| std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let comm = read("comm");
    let cmdline = read("cmdline");
    let arguments: Vec<&[u8]> = cmdline.split(|byte| *byte == 0).collect();
    let after = |at: Option<usize>| arguments.get(at? + 1).filter(|argument| !argument.is_empty());

    let program = match comm.trim_ascii_end() {
        b"plinth" if arguments.contains(&&b"lock"[..]) => {
            after(arguments.iter().position(|argument| *argument == b"--"))
        }
        b"plinth" => after(Some(0)),
        _ => None,
    };

    let name = program.and_then(|path| path.rsplit(|byte| *byte == b'/').next()).unwrap_or(&comm);
    String::from_utf8_lossy(name).trim_end().chars().map(|c| if c.is_control() { '?' } else { c }).collect()
}

/// Opens the read end of a pipe that a process has open.
pub(crate) fn pipe(pid: u32, number: i32) -> Result<OwnedFd, LockFailure> {
    let path = format!("/proc/{pid}/fd/{number}");
    let pipe = open(&path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())
        .map_err(|e| LockFailure::OpenPipe(path.clone(), e))?;
    let mode = fstat(&pipe).map_err(|e| LockFailure::OpenPipe(path.clone(), e))?.st_mode;
    let is_pipe = FileType::from_raw_mode(mode) == FileType::Fifo;

    if is_pipe { Ok(pipe) } else { Err(LockFailure::NotAPipe(path)) }
}

fn wait(fd: impl AsFd, events: PollFlags) {
    let mut fds = [PollFd::new(&fd, events)];
    while poll(&mut fds, None).is_err_and(|e| e == rustix::io::Errno::INTR) {}
}

/// Calls `on_exit` on a separate thread once neither pipe has a writer. The `supervisor` pipe belongs to `plinth lock`, which
/// terminates its command if the lock is lost. If the lock is lost after `plinth lock` has exited, this thread terminates all
/// processes that still hold the `inherited` pipe.
pub(crate) fn watch_pipes(
    [supervisor, inherited]: [OwnedFd; 2],
    is_lost: Arc<AtomicBool>,
    on_exit: impl FnOnce() + Send + 'static,
) -> std::io::Result<()> {
    let body = move || {
        wait(&supervisor, PollFlags::empty());
        while !has_no_writer(&inherited) {
            if is_lost.load(Ordering::Acquire) {
                let survivors = ProcessTree::of(&inherited, None).map(|tree| tree.terminate());
                tracing::warn!(?survivors, "terminated a command that lost its lock");
            }
        }

        drop(is_lost);
        on_exit();
    };
    task::detach("lock-holder", body)
}

/// Whether a pipe has no writer left. Waits up to `PIPE_POLL_TIMEOUT` for the last writer to close the pipe.
fn has_no_writer(pipe: &OwnedFd) -> bool {
    poll(&mut [PollFd::new(pipe, PollFlags::empty())], Some(&PIPE_POLL_TIMEOUT)).is_ok_and(|ready| ready > 0)
}

/// Calls `on_exit` on a separate thread once a process has exited. Fails if the process cannot be watched, because reporting it as
/// exited would release the locks of a running process.
pub(crate) fn watch_process_exit(pid: u32, on_exit: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(rustix::io::Errno::INVAL)?;
    let process = match pidfd_open(pid, PidfdFlags::empty()) {
        Err(rustix::io::Errno::SRCH) => None,
        opened => Some(opened?),
    };

    let body = move || {
        if let Some(process) = process {
            wait(&process, PollFlags::IN);
        }
        on_exit();
    };

    task::detach("lock-holder", body)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::AsRawFd;
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn process_exit_is_reported() {
        let _serialized = crate::locks::process_tree::serialize_spawning_tests();
        let piped = std::process::Stdio::piped;
        let mut echo = [0];
        let mut child = std::process::Command::new("cat").stdin(piped()).stdout(piped()).spawn().unwrap();

        // The child gets its name only when it executes its program, shortly after it is spawned.
        child.stdin.as_mut().unwrap().write_all(b"x").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut echo).unwrap();

        let (sender, receiver) = channel();
        watch_process_exit(child.id(), move || sender.send(()).unwrap()).unwrap();
        assert_eq!(command(child.id()), "cat");
        assert!(receiver.try_recv().is_err());

        child.kill().unwrap();
        child.wait().unwrap();
        receiver.recv().unwrap();

        // The process has already exited.
        let (sender, receiver) = channel();
        watch_process_exit(child.id(), move || sender.send(()).unwrap()).unwrap();
        receiver.recv().unwrap();
        assert_eq!(command(child.id()), "");
    }

    #[test]
    fn process_that_cannot_be_watched_is_not_reported_as_exited() {
        let (sender, receiver) = channel();
        assert!(watch_process_exit(0, move || sender.send(()).unwrap()).is_err());
        assert!(receiver.recv().is_err());
    }

    #[test]
    fn pipe_watch_ends_when_last_holder_exits() {
        let _serialized = crate::locks::process_tree::serialize_spawning_tests();
        let supervisor = std::io::pipe().unwrap();
        let inherited = std::io::pipe().unwrap();
        let open = |end: &std::io::PipeReader| pipe(std::process::id(), end.as_raw_fd());
        let (sender, receiver) = channel();
        let both = [open(&supervisor.0).unwrap(), open(&inherited.0).unwrap()];

        let is_lost = Arc::new(AtomicBool::new(false));
        watch_pipes(both, Arc::clone(&is_lost), move || sender.send(()).unwrap()).unwrap();

        let mut child = std::process::Command::new("sleep").arg("60").stdout(inherited.1).spawn().unwrap();
        drop(supervisor);
        assert!(receiver.try_recv().is_err() && child.try_wait().unwrap().is_none());

        // With `plinth lock` gone, the watcher must terminate the process.
        is_lost.store(true, Ordering::Release);
        assert!(!child.wait().unwrap().success());

        receiver.recv().unwrap();
        let null = std::fs::File::open("/dev/null").unwrap();
        assert!(
            pipe(std::process::id(), null.as_raw_fd()).unwrap_err().to_string().ends_with("is not a pipe")
        );
    }
}
