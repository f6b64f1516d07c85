//! Runs the node's programs, and waits for their effects.

use std::fmt;
use std::time::{Duration, Instant};

use runtime::service::program::{Program, ProgramOutput};
use tonic::Status;

use crate::CsiResult;

const PROGRAM_TIMEOUT: Duration = Duration::from_secs(600);
/// A check that is killed starts over, so a shorter timeout could keep a large volume from ever being mounted.
const SLOW_PROGRAM_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const OUTPUT_BYTES_MAX: u64 = 16 << 20;
const MESSAGE_BYTES_MAX: usize = 1000;
const DEVICE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How a program has ended. It omits the arguments, which may be secret.
pub struct ProgramExit {
    program: String,
    output: ProgramOutput,
}

impl ProgramExit {
    pub fn code(&self) -> Option<i32> {
        self.output.status.code()
    }

    pub fn expect_success(&self) -> CsiResult<()> {
        if self.output.status.success() { Ok(()) } else { Err(Status::internal(self.to_string())) }
    }
}

impl fmt::Display for ProgramExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} ended with {}: {}",
            self.program,
            self.output.status,
            self.output.last(MESSAGE_BYTES_MAX).trim()
        )
    }
}

fn run_within(command: &[&str], limit: Duration) -> CsiResult<ProgramExit> {
    let (path, arguments) = command.split_first().ok_or_else(|| Status::internal("the command is empty"))?;
    let program = Program {
        path: path.as_ref(),
        arguments,
        variables: &[],
        input: "",
        limit,
        output_bytes_max: OUTPUT_BYTES_MAX,
    };

    let output = program.run().map_err(|error| Status::internal(error.to_string()))?;
    Ok(ProgramExit { program: (*path).to_owned(), output })
}

/// Runs a command whose duration depends on the size of a volume.
pub fn run_slow(command: &[&str]) -> CsiResult<ProgramExit> {
    run_within(command, SLOW_PROGRAM_TIMEOUT)
}

pub fn run(command: &[&str]) -> CsiResult<()> {
    run_within(command, PROGRAM_TIMEOUT)?.expect_success()
}

/// The first words of commands that run outside the driver's container.
pub struct HostCommand(pub String);

impl HostCommand {
    fn start(&self, arguments: &[&str]) -> CsiResult<ProgramExit> {
        let command = Vec::from_iter(self.0.split_whitespace().chain(arguments.iter().copied()));
        run_within(&command, PROGRAM_TIMEOUT)
    }

    pub fn run(&self, arguments: &[&str]) -> CsiResult<()> {
        self.start(arguments)?.expect_success()
    }

    /// Returns false if the command exits with `tolerated`.
    pub fn run_tolerating(&self, arguments: &[&str], tolerated: Option<i32>) -> CsiResult<bool> {
        let exit = self.start(arguments)?;
        if tolerated.is_some() && exit.code() == tolerated {
            return Ok(false);
        }

        exit.expect_success().map(|()| true)
    }

    pub fn output(&self, arguments: &[&str]) -> CsiResult<String> {
        let exit = self.start(arguments)?;
        exit.expect_success().map(|()| exit.output.first(usize::MAX).trim().to_owned())
    }
}

/// Polls until `check` returns a value.
pub fn wait_for<T>(what: &str, mut check: impl FnMut() -> CsiResult<Option<T>>) -> CsiResult<T> {
    let deadline = Instant::now() + DEVICE_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(value) = check()? {
            return Ok(value);
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    Err(Status::deadline_exceeded(format!("timed out waiting for {what}")))
}

/// Describes a failed operation on a file.
pub fn file_error<E: fmt::Display>(path: &str) -> impl Fn(E) -> Status {
    move |error| Status::internal(format!("{path}: {error}"))
}
