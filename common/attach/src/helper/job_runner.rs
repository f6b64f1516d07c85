//! Starts a helper job and waits for it, always with a timeout.

use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use service::program::{leave, wait_while};

use super::COMMAND;
use crate::AttachError;

/// A running job.
#[derive(Debug)]
pub struct HelperJob {
    child: Option<Child>,
    talk: BufReader<UnixStream>,
}

impl HelperJob {
    /// Starts the helper with the arguments `words`, and `file` as its standard input.
    pub fn start(words: &[&str], file: Option<&OwnedFd>) -> io::Result<HelperJob> {
        let (ours, theirs) = UnixStream::pair()?;
        let input = match file {
            Some(file) => Stdio::from(file.try_clone()?),
            None => Stdio::null(),
        };
        let child = Command::new("/proc/self/exe")
            .arg(COMMAND)
            .args(words)
            .stdin(input)
            .stdout(OwnedFd::from(theirs))
            .stderr(Stdio::null())
            .current_dir("/")
            .spawn()?;
        Ok(HelperJob { child: Some(child), talk: BufReader::new(ours) })
    }

    /// Waits up to `limit` for the job's reply.
    pub fn answer(&mut self, limit: Duration) -> io::Result<String> {
        self.talk.get_ref().set_read_timeout(Some(limit.max(Duration::from_millis(1))))?;
        let mut line = String::new();
        match self.talk.read_line(&mut line) {
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Err(io::ErrorKind::TimedOut.into()),
            Err(e) => return Err(e),
        }
        match line.trim_end_matches('\n').split_once(' ') {
            Some(("ok", answer)) => Ok(answer.to_owned()),
            Some(("errno", errno)) => {
                Err(errno.parse().map_or_else(io::Error::other, io::Error::from_raw_os_error))
            }
            _ => {
                Err(io::Error::other(format!("this program has no command {COMMAND}, which attaching needs")))
            }
        }
    }

    /// Acknowledges the job's result. Without the acknowledgment, the job undoes its work.
    pub fn accept(&mut self) -> io::Result<()> {
        self.talk.get_mut().write_all(b"\n")
    }

    /// Waits up to `limit` for the job to exit.
    pub fn finish(mut self, limit: Duration) -> io::Result<()> {
        if let Some(child) = &mut self.child
            && wait_while(child, Instant::now() + limit, || true)?.is_none()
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
        let _ = self.talk.get_ref().shutdown(std::net::Shutdown::Both);
        leave(child);
    }
}

/// Runs a job to completion.
pub fn run(words: &[&str], file: Option<&OwnedFd>, limit: Duration) -> io::Result<String> {
    let until = Instant::now() + limit;
    let mut job = HelperJob::start(words, file)?;
    let answer = job.answer(limit)?;
    job.accept()?;
    job.finish(until.saturating_duration_since(Instant::now()))?;
    Ok(answer)
}

/// Runs a job that needs exclusive access to `path`.
pub fn alone(words: &[&str], path: &Path, limit: Duration) -> Result<(), AttachError> {
    run(words, None, limit).map(drop).map_err(|e| match e.raw_os_error() {
        Some(libc::EBUSY) => AttachError::Busy {
            name: String::new(),
            path: path.to_owned(),
            by: "is in use where this process cannot see it (another mount namespace?)".into(),
        },
        _ => AttachError::system(&format!("take {} down", path.display()), e),
    })
}

/// Fails if the block device is in use. Otherwise flushes it, if `answered` says that its requests are being served.
pub fn flush(path: &Path, answered: bool, limit: Duration) -> Result<(), AttachError> {
    let how = if answered { "flush" } else { "idle" };
    alone(&["flush", path.to_str().unwrap_or_default(), how], path, limit)
}
