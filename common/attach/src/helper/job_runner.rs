//! Starts a helper job and waits for it, always with a timeout.

use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use runtime::service::program::{abandon_child, wait_while};

use super::COMMAND;
use crate::AttachError;

/// A running job.
#[derive(Debug)]
pub struct HelperJob {
    child: Option<Child>,
    socket: BufReader<UnixStream>,
}

impl HelperJob {
    /// Starts the helper with the arguments `args`, and `file` as its standard input.
    pub fn start(args: &[&str], file: Option<&OwnedFd>) -> io::Result<HelperJob> {
        let (daemon_end, helper_end) = UnixStream::pair()?;
        let input = match file {
            Some(file) => Stdio::from(file.try_clone()?),
            None => Stdio::null(),
        };

        let child = Command::new("/proc/self/exe")
            .arg(COMMAND)
            .args(args)
            .stdin(input)
            .stdout(OwnedFd::from(helper_end))
            .stderr(Stdio::null())
            .current_dir("/")
            .spawn()?;

        Ok(HelperJob { child: Some(child), socket: BufReader::new(daemon_end) })
    }

    /// Waits up to `timeout` for the job's reply.
    pub fn wait_for_reply(&mut self, timeout: Duration) -> io::Result<String> {
        self.socket.get_ref().set_read_timeout(Some(timeout.max(Duration::from_millis(1))))?;
        let mut line = String::new();
        match self.socket.read_line(&mut line) {
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Err(io::ErrorKind::TimedOut.into()),
            Err(e) => return Err(e),
        }

        match line.trim_end_matches('\n').split_once(' ') {
            Some(("ok", reply)) => Ok(reply.to_owned()),
            Some(("errno", errno)) => {
                Err(errno.parse().map_or_else(io::Error::other, io::Error::from_raw_os_error))
            }
            _ => Err(io::Error::other(format!(
                "this binary lacks the {COMMAND} command, which is required to attach devices"
            ))),
        }
    }

    /// Acknowledges the job's result. Without the acknowledgment, the job undoes its work.
    pub fn accept(&mut self) -> io::Result<()> {
        self.socket.get_mut().write_all(b"\n")
    }

    /// Waits up to `timeout` for the job to exit.
    pub fn finish(mut self, timeout: Duration) -> io::Result<()> {
        if let Some(child) = &mut self.child
            && wait_while(child, Instant::now() + timeout, || true)?.is_none()
        {
            return Err(io::ErrorKind::TimedOut.into());
        }

        self.child = None;
        Ok(())
    }
}

impl Drop for HelperJob {
    fn drop(&mut self) {
        let Some(child) = self.child.take() else { return };
        // The job notices the closed socket and undoes its work. It may block in the kernel for as long as a device hangs.
        let _ = self.socket.get_ref().shutdown(std::net::Shutdown::Both);
        abandon_child(child);
    }
}

/// Runs a job to completion.
pub fn run(args: &[&str], file: Option<&OwnedFd>, timeout: Duration) -> io::Result<String> {
    let deadline = Instant::now() + timeout;
    let mut job = HelperJob::start(args, file)?;
    let reply = job.wait_for_reply(timeout)?;
    job.accept()?;
    job.finish(deadline.saturating_duration_since(Instant::now()))?;
    Ok(reply)
}

/// Runs a job that needs exclusive access to `path`.
pub fn run_exclusive(args: &[&str], path: &Path, timeout: Duration) -> Result<(), AttachError> {
    run(args, None, timeout).map(drop).map_err(|e| match e.raw_os_error() {
        Some(libc::EBUSY) => AttachError::Busy {
            name: String::new(),
            path: path.to_owned(),
            by: "is in use by something that this process cannot see (another mount namespace?)".into(),
        },
        _ => AttachError::system(&format!("detach {}", path.display()), e),
    })
}

/// Fails if the block device is in use. Otherwise flushes it, if `needs_flush` is set.
pub fn flush(path: &Path, needs_flush: bool, timeout: Duration) -> Result<(), AttachError> {
    let mode = if needs_flush { "flush" } else { "idle" };
    run_exclusive(&["flush", path.to_str().unwrap_or_default(), mode], path, timeout)
}
