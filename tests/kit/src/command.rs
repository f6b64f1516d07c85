//! Runs an external command in a test. It builds on [`runtime::service::program`], and adds an environment, a working directory, separate
//! capture of stdout and stderr, and termination when the test run is interrupted.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{Read, Seek};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use runtime::service::program::{run_while, scratch, wait_while};

use crate::interrupt::InterruptibleWait;

/// A command's output and exit status.
#[derive(Debug)]
pub struct Output {
    /// The exit code, or `None` if a signal or the timeout terminated the command.
    pub code: Option<i32>,
    /// Whether the timeout terminated the command.
    pub timed_out: bool,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Output {
    /// Whether the command exited with status 0.
    pub fn ok(&self) -> bool {
        self.code == Some(0)
    }

    /// Returns stdout followed by stderr, for messages.
    pub fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }
}

/// A command to run.
pub struct TestCommand {
    command: Command,
    display_text: String,
    limit: Duration,
    input: String,
}

impl TestCommand {
    /// Prepares to run `program` with a timeout of 30 seconds.
    pub fn new(program: impl AsRef<OsStr>) -> Self {
        let display_text = program.as_ref().to_string_lossy().into_owned();
        let mut command = Command::new(program);
        command.stdin(Stdio::null());
        Self { command, display_text, limit: Duration::from_secs(30), input: String::new() }
    }

    /// Like [`TestCommand::new`], for a program that downloads packages. It runs on the host's network, because an isolated test has only
    /// a loopback interface.
    pub fn online(program: impl AsRef<OsStr>) -> Self {
        match crate::suite::host_network() {
            Some(namespace) => Self::new("nsenter").arg(format!("--net={namespace}")).arg(program),
            None => Self::new(program),
        }
    }

    /// Adds an argument.
    pub fn arg(mut self, arg: impl AsRef<OsStr>) -> Self {
        self.display_text.push(' ');
        self.display_text.push_str(&arg.as_ref().to_string_lossy());
        self.command.arg(arg);
        self
    }

    /// Adds arguments.
    pub fn args<I: IntoIterator<Item = S>, S: AsRef<OsStr>>(self, args: I) -> Self {
        args.into_iter().fold(self, |run, arg| run.arg(arg))
    }

    /// Sets an environment variable.
    pub fn env(mut self, key: &str, value: impl AsRef<OsStr>) -> Self {
        self.command.env(key, value);
        self
    }

    /// Sets the working directory.
    pub fn dir(mut self, dir: &Path) -> Self {
        self.command.current_dir(dir);
        self
    }

    /// Sets the timeout.
    pub fn limit(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }

    /// Sets the text that [`TestCommand::output`] passes on standard input.
    pub fn input(mut self, text: &str) -> Self {
        text.clone_into(&mut self.input);
        self
    }

    /// Runs the command. Returns its exit code and whether it timed out.
    fn finish(mut self) -> Result<(Option<i32>, bool)> {
        let interrupted = InterruptibleWait::start();
        let ended = run_while(&mut self.command, Instant::now() + self.limit, || !interrupted.has_expired());
        let status = ended.with_context(|| format!("cannot start: {}", self.display_text))?;
        Ok((status.and_then(|status| status.code()), status.is_none()))
    }

    /// Runs the command to completion. An error means that it could not be started, not that it failed.
    pub fn output(mut self) -> Result<Output> {
        let stdout = scratch("")?;
        let stderr = scratch("")?;
        self.command.stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);

        if !self.input.is_empty() {
            self.command.stdin(scratch(&self.input)?);
        }

        let (code, timed_out) = self.finish()?;
        Ok(Output { code, timed_out, stdout: text(stdout)?, stderr: text(stderr)? })
    }

    /// Runs the command to completion, and returns an error unless it exits with status 0.
    pub fn success(self) -> Result<Output> {
        let display_text = self.display_text.clone();
        let limit = self.limit;
        let output = self.output()?;
        if output.timed_out {
            bail!("{display_text}: timed out after {} s\n{}", limit.as_secs(), output.text());
        }
        if !output.ok() {
            bail!("{display_text}: exit code {:?}\n{}", output.code, output.text());
        }

        Ok(output)
    }

    /// Runs the command with stdout and stderr written to the file `log`. Returns its exit code and whether it timed out.
    pub fn to_log(mut self, log: &Path) -> Result<(Option<i32>, bool)> {
        let file = File::create(log).with_context(|| format!("cannot create {}", log.display()))?;
        self.command.stdout(file.try_clone()?).stderr(file);
        self.finish()
    }

    /// Starts the command in the background, with stdout and stderr appended to the file `log`.
    pub fn background(mut self, log: &Path) -> Result<ChildGuard> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(log)
            .with_context(|| format!("cannot open {}", log.display()))?;

        self.command.stdout(file.try_clone()?).stderr(file);
        Ok(ChildGuard(self.command.spawn().with_context(|| format!("cannot start: {}", self.display_text))?))
    }
}

fn text(mut file: File) -> Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// A running child process. It is killed and reaped on drop.
pub struct ChildGuard(pub Child);

impl ChildGuard {
    /// Waits for the process to exit. Kills it if `limit` expires or the test run is interrupted. Returns its status and whether
    /// it was killed.
    pub fn wait(&mut self, limit: Duration) -> Result<(ExitStatus, bool)> {
        let interrupted = InterruptibleWait::start();
        match wait_while(&mut self.0, Instant::now() + limit, || !interrupted.has_expired())? {
            Some(status) => Ok((status, false)),
            None => {
                self.0.kill()?;
                Ok((self.0.wait()?, true))
            }
        }
    }

    /// Whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if self.is_running() {
            // Ignore errors: the process has already exited, or this process may not kill it.
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }
}

/// Finds a program in `PATH` or the usual directories, including those that only root has in its path.
pub fn find_program(name: &str) -> Option<std::path::PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_else(|| OsString::from("/usr/bin:/bin"));
    let system = ["/usr/local/sbin", "/usr/sbin", "/sbin", "/usr/local/bin", "/usr/bin", "/bin"];
    std::env::split_paths(&path)
        .chain(system.iter().map(Into::into))
        .map(|dir| dir.join(name))
        .find(|file| file.is_file())
}

/// Writes an executable file, and creates its directory. A child process does the writing: if this process had the file open while
/// another thread forked, executing it could fail with ETXTBSY.
pub fn write_script(path: &Path, text: &str) -> Result<()> {
    TestCommand::new("install")
        .args(["-D", "-m", "755", "/dev/stdin"])
        .arg(path)
        .input(text)
        .success()
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_and_exit_code_are_captured() {
        let output = TestCommand::new("sh")
            .args(["-c", "echo out; echo err >&2; exit 3"])
            .output()
            .expect("sh starts");

        assert_eq!(
            (output.code, output.stdout.as_str(), output.stderr.as_str()),
            (Some(3), "out\n", "err\n")
        );
        assert!(!output.ok() && !output.timed_out);
    }

    #[test]
    fn input_is_passed_to_stdin() {
        let output = TestCommand::new("cat").input("words").output().expect("cat starts");
        assert_eq!((output.code, output.stdout.as_str()), (Some(0), "words"));
    }

    #[test]
    fn command_is_killed_at_timeout() {
        let output = TestCommand::new("sleep")
            .arg("20")
            .limit(Duration::from_millis(100))
            .output()
            .expect("sleep starts");
        assert!(output.timed_out && output.code.is_none());
    }

    #[test]
    fn missing_program_is_an_error() {
        let error = TestCommand::new("/nonexistent/program").output().expect_err("must not start");
        assert!(format!("{error:#}").contains("/nonexistent/program"));
    }
}
