//! The programs that the demo runs. None has its environment, and none gets the signals of its terminal.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use service::program::{leave, run_while, scratch, wait_while};

/// Where programs are looked for, here and on the machines.
pub const PATH: &str = "/usr/local/sbin:/usr/local/bin:/sbin:/usr/sbin:/usr/bin:/bin";
/// Bytes of an output that are kept.
const OUTPUT_BYTES_MAX: u64 = 4 << 20;
/// For what waits for nobody.
pub const QUICK: Duration = Duration::from_secs(60);

/// It is in the terminal's group.
pub fn plain(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", PATH);
    command
}

/// What a program said.
#[derive(Debug)]
pub struct Said {
    /// None after a signal.
    pub code: Option<i32>,
    pub out: Vec<u8>,
    pub err: String,
}

impl Said {
    /// Its output, where it succeeded.
    pub fn success(self) -> Result<Vec<u8>> {
        let how = self.code.map_or_else(|| "it was killed".into(), |code| format!("exit code {code}"));
        let all = String::from_utf8_lossy(&self.out) + self.err.as_str();
        ensure!(self.code == Some(0), "{how}\n{}", all.trim_end());
        Ok(self.out)
    }
}

/// Runs it to its end, with `input` to read.
pub fn run(command: &mut Command, input: &[u8], limit: Duration) -> Result<Said> {
    let (given, out, err) = (scratch("")?, scratch("")?, scratch("")?);
    std::os::unix::fs::FileExt::write_all_at(&given, input, 0)?;
    command.process_group(0).stdin(given).stdout(out.try_clone()?).stderr(err.try_clone()?);
    let ended = run_while(command, Instant::now() + limit, || true);
    let ended = ended.with_context(|| format!("cannot run {}", command.get_program().display()))?;
    let (out, err) = (content(out)?, String::from_utf8_lossy(&content(err)?).into_owned());
    let Some(status) = ended else {
        bail!("no end after {} s\n{}{err}", limit.as_secs(), String::from_utf8_lossy(&out));
    };
    Ok(Said { code: status.code(), out, err })
}

fn content(mut file: File) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// A process that ends when its input does: with this, or with the demo's process.
#[derive(Debug)]
pub struct Powered {
    child: Child,
    says: BufReader<ChildStdout>,
}

impl Powered {
    pub fn start(command: &mut Command) -> Result<Powered> {
        let child = command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.with_context(|| format!("cannot run {}", command.get_program().display()))?;
        let says = BufReader::new(child.stdout.take().context("it has no output")?);
        Ok(Powered { child, says })
    }

    /// The next line that it says; none where it has ended.
    pub fn line(&mut self) -> Option<String> {
        (&mut self.says).lines().next()?.ok()
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn runs(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// It begins to end.
    pub fn unplug(&mut self) {
        self.child.stdin = None;
    }

    /// Returns when it has ended.
    pub fn end(mut self) -> Result<()> {
        self.unplug();
        match wait_while(&mut self.child, Instant::now() + QUICK, || true)? {
            Some(status) => ensure!(status.success(), "it ended with {status}"),
            None => {
                let id = self.id();
                leave(self.child);
                bail!("process {id} has not ended within {} s", QUICK.as_secs());
            }
        }
        Ok(())
    }
}
