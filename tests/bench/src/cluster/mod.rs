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

/// What is measured.
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterBenchArgs {
    /// Kills in each cluster
    #[arg(long, default_value_t = 50)]
    runs: u32,
    /// How many nodes a cluster has; several tables after each other
    #[arg(long, value_delimiter = ',', default_value = "3,5")]
    nodes: Vec<u8>,
    /// Whose clusters
    #[arg(long, value_delimiter = ',', default_value = "plinth,corosync")]
    of: Vec<ClusterStack>,
}

/// Runs the benchmark and prints the table for docs/reference/performance.md.
pub fn run(wishes: &ClusterBenchArgs, plinth: &Path, dir: &Path) -> Result<()> {
    let most = wishes.nodes.iter().copied().max().context("--nodes names no cluster")?;
    ensure!(wishes.nodes.iter().all(|n| (3..=16).contains(n)), "a cluster of --nodes has 3 to 16");
    ensure!(wishes.runs > 0, "--runs is at least 1");
    let star = StarNetwork::create(most)?;
    let mut table = String::from(
        "| nodes | cluster | crash to new view, median ms | worst ms | what it prints as its limit, ms |\n\
         |---:|---|---:|---:|---:|\n",
    );
    for &nodes in &wishes.nodes {
        for &kind in &wishes.of {
            let dir = dir.join(format!("{kind:?}-{nodes}"));
            let mut cluster = BenchCluster::start(kind, &star, plinth, &dir, nodes)?;
            let name = cluster.name()?;
            let mut times = Vec::new();
            for run in 0..wishes.runs {
                std::thread::sleep(SETTLE_TIME + kill_jitter(run));
                let victim = (run % u32::from(nodes)) as u8 + 1;
                let time = cluster
                    .measure_node_failure(victim)
                    .with_context(|| format!("{name}, {nodes} nodes, kill {run}"))?;
                eprintln!(
                    "{name}, {nodes} nodes: node {victim} killed, a new view after {} ms",
                    time.as_millis()
                );
                times.push(time.as_millis());
            }
            times.sort_unstable();
            let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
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
