//! Runs the demo's child processes. They inherit neither its environment nor its terminal's signals.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use runtime::service::program::{abandon_child, run_while, scratch, wait_while};

/// The search path for programs, on the outer host and on the demo hosts.
pub const PATH: &str = "/usr/local/sbin:/usr/local/bin:/sbin:/usr/sbin:/usr/bin:/bin";
/// How many bytes of each output stream are retained.
const OUTPUT_BYTES_MAX: u64 = 4 << 20;
/// The timeout for commands that do not wait for anything else.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Builds a command with a clean environment. It stays in the terminal's process group.
pub fn clean_command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", PATH);
    command
}

/// A program's exit code and output.
#[derive(Debug)]
pub struct CommandOutput {
    /// `None` if a signal killed the program.
    pub code: Option<i32>,
    pub out: Vec<u8>,
    pub err: String,
}

impl CommandOutput {
    /// Returns the standard output, or an error if the program failed.
    pub fn success(self) -> Result<Vec<u8>> {
        let outcome =
            self.code.map_or_else(|| "killed by a signal".into(), |code| format!("exit code {code}"));
        let all = String::from_utf8_lossy(&self.out) + self.err.as_str();
        ensure!(self.code == Some(0), "{outcome}\n{}", all.trim_end());

        Ok(self.out)
    }
}

/// Runs `command` to completion, with `input` as its standard input.
pub fn run(command: &mut Command, input: &[u8], timeout: Duration) -> Result<CommandOutput> {
    let stdin = scratch("")?;
    let out = scratch("")?;
    let err = scratch("")?;
    std::os::unix::fs::FileExt::write_all_at(&stdin, input, 0)?;
    command.process_group(0).stdin(stdin).stdout(out.try_clone()?).stderr(err.try_clone()?);

    let exit = run_while(command, Instant::now() + timeout, || true);
    let exit = exit.with_context(|| format!("cannot run {}", command.get_program().display()))?;
    let out = read_output(out)?;
    let err = String::from_utf8_lossy(&read_output(err)?).into_owned();

    let Some(status) = exit else {
        bail!("timed out after {} s\n{}{err}", timeout.as_secs(), String::from_utf8_lossy(&out));
    };

    Ok(CommandOutput { code: status.code(), out, err })
}

fn read_output(mut file: File) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// A process that exits when its standard input closes, which happens when this value is dropped or the demo process exits.
#[derive(Debug)]
pub struct ChildGuard {
    child: Child,
    stdout_reader: BufReader<ChildStdout>,
}

impl ChildGuard {
    pub fn start(command: &mut Command) -> Result<ChildGuard> {
        let child = command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.with_context(|| format!("cannot run {}", command.get_program().display()))?;
        let stdout_reader =
            BufReader::new(child.stdout.take().context("the child process has no standard output")?);

        Ok(ChildGuard { child, stdout_reader })
    }

    /// Reads the next line of output, or returns `None` if the process has exited.
    pub fn read_line(&mut self) -> Option<String> {
        (&mut self.stdout_reader).lines().next()?.ok()
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Closes the process's input, so that it starts to shut down.
    pub fn close_stdin(&mut self) {
        self.child.stdin = None;
    }

    /// Shuts the process down and waits for it to exit.
    pub fn shut_down(mut self) -> Result<()> {
        self.close_stdin();
        match wait_while(&mut self.child, Instant::now() + COMMAND_TIMEOUT, || true)? {
            Some(status) => ensure!(status.success(), "the process ended with {status}"),
            None => {
                let id = self.id();
                abandon_child(self.child);
                bail!("process {id} did not exit within {} s", COMMAND_TIMEOUT.as_secs());
            }
        }

        Ok(())
    }
}
