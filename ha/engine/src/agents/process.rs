//! Runs an agent's process. This differs from [`runtime::service::program`] in three ways:
//!
//! - A process that times out gets time to clean up before it is killed.
//! - A process is not killed for producing a lot of output.
//! - Any processes that it leaves behind keep running.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use runtime::service;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Resource, Rlimit, Signal, getrlimit, kill_process_group, pidfd_open, prlimit,
};

/// How many trailing bytes of each output stream are retained. This is also a pipe's maximum capacity.
const OUTPUT_TAIL_BYTES: usize = 1 << 20;
/// The delay between SIGTERM and SIGKILL.
const SIGKILL_DELAY: Duration = Duration::from_secs(1);
/// The soft limit on open files that programs expect, because of select(2).
const OPEN_FILES_LIMIT: u64 = 1024;

pub struct ProcessResult {
    /// `None` if the process timed out.
    pub status: Option<ExitStatus>,
    pub out: String,
    pub err: String,
}

/// Whether a process only inspects a resource or changes it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ProcessEffect {
    ReadOnly,
    /// The process changes the resource, and must not do so after its deadline. It is therefore killed if the daemon exits. If it
    /// hangs in the kernel after a timeout, [`run`] waits for it.
    Change,
}

/// A process in the agent's process group that kills the whole group when the daemon's end of a pipe closes.
struct ProcessGroupGuard(Child);

impl ProcessGroupGuard {
    fn of(group: Pid) -> io::Result<ProcessGroupGuard> {
        let mut sh = Command::new("/bin/sh");
        sh.args(["-c", "trap '' TERM; read never; kill -KILL 0"]).process_group(group.as_raw_nonzero().get());
        sh.current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(ProcessGroupGuard)
    }
}

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        // Kill the guard first. If its pipe closed while it was alive, it would kill the whole group.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

struct OutputCapture {
    /// `None` once all writers have closed the pipe.
    pipe: Option<File>,
    output: Vec<u8>,
}

impl OutputCapture {
    fn of(pipe: Option<impl Into<OwnedFd>>) -> io::Result<OutputCapture> {
        let pipe = pipe.map(|pipe| File::from(pipe.into()));
        pipe.iter().try_for_each(|pipe| fcntl_setfl(pipe, OFlags::NONBLOCK))?;
        Ok(OutputCapture { pipe, output: Vec::new() })
    }

    fn read(&mut self) {
        let Some(pipe) = &self.pipe else { return };

        // While a writer remains, an empty pipe returns `WouldBlock`.
        if pipe
            .take(OUTPUT_TAIL_BYTES as u64)
            .read_to_end(&mut self.output)
            .is_ok_and(|bytes| bytes < OUTPUT_TAIL_BYTES)
        {
            self.pipe = None;
        }

        if self.output.len() > 2 * OUTPUT_TAIL_BYTES {
            self.output.drain(..self.output.len() - OUTPUT_TAIL_BYTES);
        }
    }

    /// Returns the output. If a daemon started by the agent still has the pipe open, `cat` takes over as the reader, so that the
    /// daemon does not get SIGPIPE. `cat` can outlive this process, and exits when the last writer closes the pipe.
    fn finish(mut self) -> String {
        self.read();
        if let Some(pipe) = self.pipe {
            let reader = fcntl_setfl(&pipe, OFlags::empty()).map_err(io::Error::from).and_then(|()| {
                let mut cat = Command::new("cat");
                cat.stdin(pipe).stdout(Stdio::null()).stderr(Stdio::null());
                cat.process_group(0).current_dir("/").spawn()
            });
            match reader {
                Ok(reader) => service::program::abandon_child(reader),
                Err(e) => {
                    tracing::warn!(error = %e, "cannot start cat to drain the output of an agent's child processes");
                }
            }
        }

        String::from_utf8_lossy(&self.output).into_owned()
    }
}

/// Runs `command` in its own process group. Kills the group if its leader is still running at `deadline`.
pub fn run(command: &mut Command, deadline: Instant, effect: ProcessEffect) -> io::Result<ProcessResult> {
    command.process_group(0).current_dir("/");
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let pid = Pid::from_child(&child);
    let guard = (effect == ProcessEffect::Change).then(|| ProcessGroupGuard::of(pid)).transpose();

    reset_child_limits(pid);
    let watched = guard.and_then(|_guard| wait_and_capture(&mut child, deadline));
    let status = if matches!(watched, Ok((true, _))) {
        Some(child.wait()?)
    } else {
        // The leader has not been reaped yet, so its PID still identifies the group.
        let _ = kill_process_group(pid, Signal::KILL);
        if effect == ProcessEffect::Change {
            child.wait()?;
        }
        None
    };

    service::program::abandon_child(child);
    let [out, err] = watched?.1.map(OutputCapture::finish);
    Ok(ProcessResult { status, out, err })
}

/// Keeps services from inheriting the daemon's OOM protection and high file limit. The parent does this, because running code
/// between fork and exec would require copying the daemon's whole address space. Real-time priority is never inherited.
fn reset_child_limits(pid: Pid) {
    // The process may have exited already.
    let _ = std::fs::write(format!("/proc/{}/oom_score_adj", pid.as_raw_nonzero()), "0");
    let files = getrlimit(Resource::Nofile);
    let _ = prlimit(
        Some(pid),
        Resource::Nofile,
        Rlimit { current: files.current.min(Some(OPEN_FILES_LIMIT)), ..files },
    );
}

/// Returns whether the child exited in time, and its output streams.
fn wait_and_capture(child: &mut Child, deadline: Instant) -> io::Result<(bool, [OutputCapture; 2])> {
    let pid = Pid::from_child(child);
    let pidfd = pidfd_open(pid, PidfdFlags::empty())?;
    let mut outputs = [OutputCapture::of(child.stdout.take())?, OutputCapture::of(child.stderr.take())?];
    let in_time = wait_for_exit(&pidfd, &mut outputs, deadline)?;
    if !in_time {
        let _ = kill_process_group(pid, Signal::TERM);
        wait_for_exit(&pidfd, &mut outputs, Instant::now() + SIGKILL_DELAY)?;
    }

    Ok((in_time, outputs))
}

fn wait_for_exit(pidfd: &OwnedFd, outputs: &mut [OutputCapture; 2], deadline: Instant) -> io::Result<bool> {
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let pipes = outputs.iter().filter_map(|output| output.pipe.as_ref());
        let mut poll_fds = vec![PollFd::new(pidfd, PollFlags::IN)];
        poll_fds.extend(pipes.map(|pipe| PollFd::new(pipe, PollFlags::IN)));

        match poll(&mut poll_fds, Some(&Timespec::try_from(remaining).map_err(io::Error::other)?)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }

        let has_exited = !poll_fds[0].revents().is_empty();
        if has_exited || remaining.is_zero() {
            return Ok(has_exited);
        }

        outputs.iter_mut().for_each(OutputCapture::read);
    }
}
