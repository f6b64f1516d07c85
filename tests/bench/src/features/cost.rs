//! Measures the elapsed time and the CPU time of operations and of shell commands.

use std::time::Duration;

use anyhow::{Context, Result};
use testkit::command::TestCommand;

use crate::cpu;

/// How often a short operation runs.
pub const RUNS: u32 = 5;
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(900);

/// The result of one run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    pub time: Duration,
    /// The size of the replies, if the operation is an HTTP request.
    pub bytes: usize,
}

impl std::ops::AddAssign for Sample {
    fn add_assign(&mut self, other: Sample) {
        self.time += other.time;
        self.bytes += other.bytes;
    }
}

/// The cost of one operation.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The run with the median time.
    pub median: Sample,
    /// The mean CPU time of all daemons and commands. This process is left out, because it only stands in for a client.
    pub cpu: Duration,
}

impl Cost {
    /// Measures `work`, which runs an operation once or several times.
    pub fn of(work: impl FnOnce() -> Result<Vec<Sample>>) -> Result<Cost> {
        let before = cpu::descendants_time()?;
        let mut samples = work()?;
        let cpu = cpu::descendants_time()?.saturating_sub(before);

        samples.sort_by_key(|sample| sample.time);
        let median = *samples.get(samples.len() / 2).context("the operation did not run")?;
        Ok(Cost { median, cpu: cpu / u32::try_from(samples.len())? })
    }

    /// Runs `operation` [`RUNS`] times, and passes it the number of the run.
    pub fn of_runs(operation: impl FnMut(u32) -> Result<Sample>) -> Result<Cost> {
        Cost::of(|| (1..=RUNS).map(operation).collect())
    }
}

/// Runs bash scripts on one host.
pub struct Shell<'a> {
    /// Returns the command that starts bash there.
    bash: Box<dyn Fn() -> TestCommand + 'a>,
    /// Variables and functions for every script.
    definitions: String,
}

impl<'a> Shell<'a> {
    pub fn new(bash: impl Fn() -> TestCommand + 'a) -> Shell<'a> {
        Shell { bash: Box::new(bash), definitions: String::new() }
    }

    pub fn with_definitions(self, definitions: String) -> Shell<'a> {
        Shell { definitions, ..self }
    }

    /// Runs a script up to its first failure, and returns its output.
    pub fn run(&self, script: &str) -> Result<String> {
        let script = format!("{}\n{script}", self.definitions);
        let command = (self.bash)().args(["-euo", "pipefail", "-c", &script]);

        Ok(command.limit(SCRIPT_TIMEOUT).success()?.stdout)
    }

    /// Runs `command` several times, with the number of the run in `$n`. The shell reads the clock, so that the time to enter its host
    /// does not count.
    pub fn measure(&self, command: &str, runs: u32) -> Result<Cost> {
        let script = format!(
            "for n in {{1..{runs}}}; do
                start=${{EPOCHREALTIME//[.,]/}}
                {{ {command}; }} >/dev/null
                echo $((${{EPOCHREALTIME//[.,]/}} - start))
            done"
        );

        let sample = |line: &str| Ok(Sample { time: Duration::from_micros(line.parse()?), bytes: 0 });
        Cost::of(|| self.run(&script)?.lines().map(sample).collect())
    }
}
