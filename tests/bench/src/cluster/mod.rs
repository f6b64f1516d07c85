//! Measures the time from a node's crash to a view without that node. Plinth and Corosync both use their defaults and are killed
//! in the same way.
//!
//! Each node is a daemon in its own network namespace, and all are connected to one switch. One daemon gets SIGKILL. The result
//! is the time, on this program's clock, until the last survivor reports a new view. The victim rotates, and the time of the kill
//! varies so that it hits the daemons' timers at different phases.

mod daemon_log;
mod nodes;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use interop::star_network::StarNetwork;
use nodes::{BenchCluster, ClusterStack};

/// The minimum time between all nodes being healthy and the next kill.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Options of the membership change benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterBenchArgs {
    /// Number of kills per cluster
    #[arg(long, default_value_t = 50)]
    runs: u32,
    /// Cluster sizes to measure, comma-separated
    #[arg(long, value_delimiter = ',', default_value = "3,5")]
    nodes: Vec<u8>,
    /// Cluster stacks to measure, comma-separated
    #[arg(
        long = "clusters",
        alias = "of",
        value_name = "CLUSTERS",
        value_delimiter = ',',
        default_value = "plinth,corosync"
    )]
    of: Vec<ClusterStack>,
}

/// Runs the benchmark and prints the table for docs/reference/performance.md.
pub fn run(args: &ClusterBenchArgs, plinth: &Path, dir: &Path) -> Result<()> {
    let nodes_max = args.nodes.iter().copied().max().context("--nodes needs at least one cluster size")?;
    ensure!(
        args.nodes.iter().all(|n| (3..=16).contains(n)),
        "each cluster size in --nodes must be between 3 and 16"
    );
    ensure!(args.runs > 0, "--runs must be at least 1");

    let star = StarNetwork::create(nodes_max)?;
    let mut table = String::from(
        "| nodes | cluster | median, ms | worst, ms | stated bound, ms |\n|---:|---|---:|---:|---:|\n",
    );

    for &nodes in &args.nodes {
        for &kind in &args.of {
            let dir = dir.join(format!("{kind:?}-{nodes}"));
            let mut cluster = BenchCluster::start(kind, &star, plinth, &dir, nodes)?;
            let name = cluster.name()?;
            let mut times = Vec::new();

            for run in 0..args.runs {
                std::thread::sleep(SETTLE_TIME + kill_jitter(run));
                let victim = (run % u32::from(nodes)) as u8 + 1;
                let time = cluster
                    .measure_node_failure(victim)
                    .with_context(|| format!("{name}, {nodes} nodes, kill {run}"))?;

                eprintln!(
                    "{name}, {nodes} nodes: killed node {victim}; new view after {} ms",
                    time.as_millis()
                );

                times.push(time.as_millis());
            }

            times.sort_unstable();
            let median = times[times.len() / 2];
            let worst = times[times.len() - 1];
            let budget = cluster.budget()?.as_millis();

            table += &format!("| {nodes} | {name} | {median} | {worst} | {budget} |\n");
        }
    }

    print!("{table}");
    Ok(())
}

/// Returns a fraction of a second that differs for each run and is evenly distributed over all runs.
fn kill_jitter(run: u32) -> Duration {
    let golden = 0.618_033_988_75;
    Duration::from_secs_f64((f64::from(run) * golden).fract())
}
