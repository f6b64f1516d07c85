//! Measures the time from the crash of a target's node to the first write that another node acknowledges, and the cost of a clean
//! move. Compares Plinth with Corosync, Pacemaker and tgt.
//!
//! Each host is a network namespace. One writer issues synchronous 4 KiB writes through Plinth's initiator with default settings.
//! For a crash, the result is the time from the kill to the completion of the slowest write. For a move, it is the latency of
//! the slowest write. The intermediate steps are read from the log of the node that takes over.

mod pacemaker;
mod plinth_cluster;
mod report;
mod writer;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use ha_cluster::node::api::FailoverBudget;
use interop::log::{LogLine, now};
use interop::star_network::StarNetwork;
use interop::target::{Implementation, Programs};
use pacemaker::PacemakerCluster;
use plinth_cluster::PlinthCluster;
use report::{FailoverTiming, STEPS};
use writer::SyncWriter;

const DISK_BYTES: u64 = 64 << 20;
/// The minimum time that the session is healthy before each crash or move. The actual time varies by run, up to twice this value.
const SETTLE_TIME: Duration = Duration::from_millis(600);

/// The fault to inject on the node that runs the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum FailoverTrigger {
    /// Kill the node's daemons with SIGKILL
    Kill,
    /// Also disconnect the node's network link, so that it sends no TCP reset
    PowerOff,
    /// Move the service to the other node
    Move,
}

impl FailoverTrigger {
    fn name(self) -> &'static str {
        match self {
            FailoverTrigger::Kill => "kill -9",
            FailoverTrigger::PowerOff => "power off",
            FailoverTrigger::Move => "clean move",
        }
    }
}

/// The cluster software to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum FailoverStack {
    /// Plinth, as set up by `plinth ha init`
    Plinth,
    /// Corosync, Pacemaker and tgt with their default timeouts
    Pacemaker,
    /// Corosync, Pacemaker and tgt with a token timeout of 1000 ms
    #[value(name = "pacemaker-1000")]
    Pacemaker1000,
}

impl FailoverStack {
    fn name(self) -> &'static str {
        match self {
            FailoverStack::Plinth => "Plinth",
            FailoverStack::Pacemaker => "Pacemaker",
            FailoverStack::Pacemaker1000 => "Pacemaker, token=1000",
        }
    }
}

/// Options of the failover benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct FailoverBenchArgs {
    /// Cluster stacks to measure, comma-separated
    #[arg(
        long = "clusters",
        alias = "of",
        value_name = "CLUSTERS",
        value_delimiter = ',',
        default_value = "plinth,pacemaker,pacemaker-1000"
    )]
    of: Vec<FailoverStack>,
    /// Number of runs per fault for Plinth
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Number of runs per fault for each Pacemaker cluster
    #[arg(long = "pacemaker-runs", alias = "peer-runs", value_name = "RUNS", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    peer_runs: u32,
    /// Faults to inject, comma-separated
    #[arg(
        long = "faults",
        alias = "accidents",
        value_name = "FAULTS",
        value_delimiter = ',',
        default_value = "kill,power-off,move"
    )]
    accidents: Vec<FailoverTrigger>,
    /// Additional options for `plinth ha init`
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    init: String,
}

/// A cluster under test: nodes 1 and 2 with a target, and a host with Plinth's initiator.
trait ClusterUnderTest {
    /// Returns the names and versions of the cluster's programs.
    fn versions(&self) -> Result<String>;
    /// Logs the initiator in and returns the block device.
    fn log_in(&self) -> Result<PathBuf>;
    /// Waits until both nodes are able to run the target and the cluster is idle. Returns the node that runs the target.
    fn wait_until_healthy(&self) -> Result<u8>;
    /// Like `wait_until_healthy`, but called before a crash to choose the victim.
    fn victim(&self) -> Result<u8> {
        self.wait_until_healthy()
    }
    fn crash(&mut self, id: u8, fault: FailoverTrigger) -> Result<()>;
    /// Moves the target to node `id` and waits until it runs there.
    fn move_to(&self, id: u8) -> Result<()>;
    /// Waits until node `id` runs the target. Returns the node's log lines after `since`.
    fn wait_for_takeover(&self, id: u8, since: Duration) -> Result<Vec<LogLine>>;
    /// Returns the log text that marks the end of each of [`STEPS`] except the last.
    fn step_end_markers(&self) -> [&'static str; 4];
    /// Restarts a node after its crash.
    fn restart(&mut self, id: u8, fault: FailoverTrigger) -> Result<()>;
    /// Returns the tail of both nodes' logs.
    fn logs(&self) -> String;
}

/// The results collected so far.
#[derive(Default)]
struct FailoverResults {
    runs: Vec<FailoverTiming>,
    versions: Vec<String>,
    budget: Option<FailoverBudget>,
}

/// Runs the benchmark and prints the tables for docs/reference/performance.md. If one cluster fails, its results so far are kept
/// and the other clusters still run.
pub fn run(args: &FailoverBenchArgs, dir: &Path) -> Result<()> {
    testkit::interrupt::install_handler()?;
    let programs = Programs::locate(Implementation::Ours, dir)?;

    if args.of.iter().any(|stack| *stack != FailoverStack::Plinth) {
        pacemaker::unpack_packages()?;
    }

    let mut results = FailoverResults::default();
    let mut failed = Vec::new();

    for (index, &stack) in args.of.iter().enumerate().take_while(|_| !testkit::interrupt::is_requested()) {
        let began = Instant::now();
        if let Err(error) =
            measure_cluster(stack, args, &programs, &dir.join(index.to_string()), &mut results)
        {
            eprintln!("{}: {error:#}", stack.name());
            failed.push(stack.name());
        }

        eprintln!("{}: finished after {} s", stack.name(), began.elapsed().as_secs());
    }

    results.versions.dedup();
    println!("{}\n{}", report::comparison(&results.runs), results.versions.join("; "));

    if let Some(budget) = results.budget {
        print!("\n{}", report::budget(&results.runs, budget));
    }

    ensure!(failed.is_empty(), "some runs did not complete for: {}", failed.join("; "));
    ensure!(!testkit::interrupt::is_requested(), "interrupted before all runs completed");
    Ok(())
}

fn measure_cluster(
    stack: FailoverStack,
    args: &FailoverBenchArgs,
    programs: &Programs,
    dir: &Path,
    results: &mut FailoverResults,
) -> Result<()> {
    std::fs::create_dir(dir)?;
    let star = StarNetwork::create(4)?;
    let (mut cluster, runs): (Box<dyn ClusterUnderTest>, u32) = if stack == FailoverStack::Plinth {
        let plinth = PlinthCluster::start(&star, programs, dir, &args.init)?;
        results.budget = Some(plinth.budget()?);
        (Box::new(plinth), args.runs)
    } else {
        let token = (stack == FailoverStack::Pacemaker1000).then_some(1000);
        (Box::new(PacemakerCluster::start(&star, programs, dir, token)?), args.peer_runs)
    };

    results.versions.push(cluster.versions()?);
    cluster.wait_until_healthy().with_context(|| cluster.logs())?;

    let writer = SyncWriter::start(&cluster.log_in()?)?;
    for &fault in &args.accidents {
        for run in 0..runs {
            let result = measure_failover(&mut *cluster, &writer, fault, run);
            let (total, steps) =
                result.with_context(|| format!("{}, run {run}\n{}", fault.name(), cluster.logs()))?;
            let ms: Vec<u128> = steps.iter().map(Duration::as_millis).collect();

            eprintln!("{}, {}: {} ms {ms:?}", stack.name(), fault.name(), total.as_millis());
            results.runs.push(FailoverTiming { stack, fault, total, steps });
        }
    }

    writer.stop()
}

/// Runs one crash or move. Returns the total time and, for a crash, the time of each step.
fn measure_failover(
    cluster: &mut dyn ClusterUnderTest,
    writer: &SyncWriter,
    fault: FailoverTrigger,
    run: u32,
) -> Result<(Duration, Vec<Duration>)> {
    let owner =
        if fault == FailoverTrigger::Move { cluster.wait_until_healthy()? } else { cluster.victim()? };
    let other = 3 - owner;

    // Spread the delay evenly, so that runs hit the daemons' timers at different phases.
    std::thread::sleep(SETTLE_TIME + SETTLE_TIME.mul_f64((f64::from(run) * 0.618_033_988_75).fract()));
    writer.reset_slowest()?;

    let began = now();
    if fault == FailoverTrigger::Move {
        cluster.move_to(other)?;
        let (from, to) = writer.slowest()?;
        return Ok((to - from, Vec::new()));
    }

    cluster.crash(owner, fault)?;

    // Wait for the write first, because polling the cluster would take CPU time from the takeover.
    let (_, written) = writer.slowest()?;
    let lines = cluster.wait_for_takeover(other, began)?;
    let mut steps = Vec::new();
    let mut last = began;

    for (step, marker) in STEPS.iter().zip(cluster.step_end_markers()) {
        let line = lines.iter().find(|line| line.at >= last && line.text.contains(marker));
        let at = line.with_context(|| format!("no log line marks the end of the step {step}"))?.at;

        // The write may complete before the node logs that the target has started.
        steps.push(at.min(written).saturating_sub(last));
        last = at;
    }

    steps.push(written.saturating_sub(last));
    cluster.restart(owner, fault)?;
    Ok((written.saturating_sub(began), steps))
}
