//! Runs external programs to completion, with a timeout and an output limit. A program that exceeds either is killed with its
//! process group.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, OFlags, fcntl_setfl, memfd_create};
use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};
use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, waitpid};

/// The longest interval between two checks for a program's exit.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(20);
/// The first interval between such checks. It doubles after each check.
const POLL_INTERVAL_MIN: Duration = Duration::from_micros(200);
/// The pipe size, which buffers a program's output between polls.
const PIPE_BYTES: usize = 1 << 20;
/// How long to wait for a killed program to exit. A program that is stuck in the kernel is abandoned.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// A program to run, with its input and limits.
#[derive(Clone, Copy, Debug)]
pub struct Program<'a> {
    /// The program's file.
    pub path: &'a Path,
    /// The program's arguments.
    pub arguments: &'a [&'a str],
    /// Environment variables to add to those of this process.
    pub variables: &'a [(&'a str, &'a OsStr)],
    /// The text for its standard input.
    pub input: &'a str,
    /// The timeout.
    pub limit: Duration,
    /// The maximum size of its output, which is held in memory.
    pub output_bytes_max: u64,
}

/// The reason why a program did not run to completion.
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    /// A system call failed.
    #[error("{}: {source}", program.display())]
    System {
        /// The program's path.
        program: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The program timed out and was killed.
    #[error("{}: timed out after {} s", program.display(), limit.as_secs())]
    TimedOut {
        /// The program's path.
        program: PathBuf,
        /// The timeout that expired.
        limit: Duration,
    },
    /// The program exceeded its output limit and was killed.
    #[error("{}: killed because its output exceeded {bytes_max} bytes", program.display())]
    OutputLimitExceeded {
        /// The program's path.
        program: PathBuf,
        /// The output limit.
        bytes_max: u64,
    },
}

/// The exit status and output of a program.
#[derive(Debug)]
pub struct ProgramOutput {
    /// The exit code, or the signal that terminated the program.
    pub status: ExitStatus,
    combined_output: Vec<u8>,
}

impl Program<'_> {
    /// Runs the program in its own process group, with `/` as its working directory.
    pub fn run(&self) -> Result<ProgramOutput, ProgramError> {
        let program = || self.path.to_owned();
        let failed = |source| ProgramError::System { program: program(), source };
        let (mut command, pipe) = self.command().map_err(failed)?;
        let combined_output = RefCell::new(Vec::new());

        // Processes that the program leaves behind may keep the pipe open. Their later output is ignored.
        let exceeds_output_limit = || {
            let mut combined_output = combined_output.borrow_mut();

            // The read ends with `WouldBlock`, and end of file may never come.
            let _ = (&pipe)
                .take(self.output_bytes_max + 1 - combined_output.len() as u64)
                .read_to_end(&mut combined_output);
            combined_output.len() as u64 > self.output_bytes_max
        };

        let result = run_while(&mut command, Instant::now() + self.limit, || !exceeds_output_limit());
        let is_over_limit = exceeds_output_limit();

        match result.map_err(failed)? {
            _ if is_over_limit => Err(ProgramError::OutputLimitExceeded {
                program: program(),
                bytes_max: self.output_bytes_max,
            }),
            Some(status) => Ok(ProgramOutput { status, combined_output: combined_output.into_inner() }),
            None => Err(ProgramError::TimedOut { program: program(), limit: self.limit }),
        }
    }

    /// Returns the command and the read end of its output pipe. With a file instead of a pipe, a script that opens /dev/stderr
    /// would truncate its earlier output.
    fn command(&self) -> io::Result<(Command, File)> {
        let (read_end, write_end) = pipe_with(PipeFlags::CLOEXEC)?;
        fcntl_setfl(&read_end, OFlags::NONBLOCK)?;

        // Ignore a failure: with a smaller pipe, the program merely blocks occasionally.
        let _ = fcntl_setpipe_size(&read_end, PIPE_BYTES);
        let mut command = Command::new(self.path);
        command.args(self.arguments).envs(self.variables.iter().copied()).process_group(0).current_dir("/");
        command.stdin(scratch(self.input)?).stdout(write_end.try_clone()?).stderr(write_end);

        Ok((command, File::from(read_end)))
    }
}

impl ProgramOutput {
    /// Returns the start of the combined standard output and standard error.
    pub fn first(&self, bytes_max: usize) -> String {
        text(&self.combined_output[..bytes_max.min(self.combined_output.len())])
    }

    /// Returns the end of the combined standard output and standard error.
    pub fn last(&self, bytes_max: usize) -> String {
        text(&self.combined_output[self.combined_output.len().saturating_sub(bytes_max)..])
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Creates an anonymous file for a program's input or output, so that neither side blocks on the other.
pub fn scratch(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("program", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}

/// Runs `command` to completion. Returns `None` if the process is still running when `until` passes or `should_continue` returns
/// false. In that case, kills the process and any process group that it leads.
pub fn run_while(
    command: &mut Command,
    until: Instant,
    should_continue: impl Fn() -> bool,
) -> io::Result<Option<ExitStatus>> {
    let mut child = command.spawn()?;
    let result = wait_while(&mut child, until, should_continue);
    if !matches!(result, Ok(Some(_))) {
        kill(child)?;
    }
    result
}

/// Waits for a child to exit. Returns `None` if `until` passes or `should_continue` returns false first.
pub fn wait_while(
    child: &mut Child,
    until: Instant,
    should_continue: impl Fn() -> bool,
) -> io::Result<Option<ExitStatus>> {
    let mut interval = POLL_INTERVAL_MIN;
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if Instant::now() >= until || !should_continue() {
            return Ok(None);
        }

        std::thread::sleep(interval);
        interval = (interval * 2).min(POLL_INTERVAL_MAX);
    }
}

fn kill(mut child: Child) -> io::Result<()> {
    if let Some(group) = pid(&child) {
        // The child may not lead a process group.
        let _ = kill_process_group(group, Signal::KILL);
    }

    child.kill()?;
    wait_while(&mut child, Instant::now() + KILL_TIMEOUT, || true)?;
    abandon_child(child);
    Ok(())
}

fn pid(child: &Child) -> Option<Pid> {
    i32::try_from(child.id()).ok().and_then(Pid::from_raw)
}

/// Stops waiting for a child, which may be stuck in the kernel. Once that child has exited, the next call to this function reaps it.
pub fn abandon_child(mut child: Child) {
    static ABANDONED_CHILDREN: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

    let has_exited = matches!(child.try_wait(), Ok(Some(_)));
    let mut abandoned = base::lock(&ABANDONED_CHILDREN);
    abandoned.extend(pid(&child).filter(|_| !has_exited));
    abandoned.retain(|&pid| matches!(waitpid(Some(pid), WaitOptions::NOHANG), Ok(None)));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sh(script: &str, limit: Duration) -> Result<(Option<i32>, String), String> {
        let program = Program {
            path: Path::new("/bin/sh"),
            arguments: &["-c", script],
            variables: &[("PLACE", OsStr::new("here"))],
            input: "port=7\n",
            limit,
            output_bytes_max: 1 << 20,
        };

        let result = program.run().map_err(|e| e.to_string());
        result.map(|output| (output.status.code(), output.last(100)))
    }

    #[test]
    fn exit_status_is_returned_only_within_time_and_output_limits() {
        let long = Duration::from_secs(60);
        assert_eq!(sh("cat; echo no >&2; exit 3", long), Ok((Some(3), "port=7\nno\n".into())));
        assert_eq!(sh("kill -9 $$", long), Ok((None, String::new())));
        assert_eq!(sh("echo $PLACE", long), Ok((Some(0), "here\n".into())));

        let reopens_stderr = "echo one; echo two >/dev/stderr; sleep 1 & echo three";
        assert_eq!(sh(reopens_stderr, long), Ok((Some(0), "one\ntwo\nthree\n".into())));

        let begin = Instant::now();
        let timed_out = sh("sleep 600 & sleep 600", Duration::from_millis(50));
        assert_eq!(timed_out, Err("/bin/sh: timed out after 0 s".into()));

        let error = sh("exec cat /dev/zero", long).unwrap_err();
        assert!(error.contains("its output exceeded 1048576 bytes") && begin.elapsed() < long, "{error}");
    }

    #[test]
    fn head_and_tail_of_output_are_available() {
        let program = Program {
            path: Path::new("/bin/echo"),
            arguments: &["first", "last"],
            variables: &[],
            input: "",
            limit: Duration::from_secs(60),
            output_bytes_max: 100,
        };

        let output = program.run().unwrap();
        assert_eq!((output.first(5), output.last(5)), ("first".into(), "last\n".into()));
    }
}
