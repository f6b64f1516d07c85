//! From the crash of a node to a view without it: Plinth beside corosync, each with its defaults, by the same kill.
//!
//! Each node is a daemon in a network namespace of its own, around one switch. One of them gets SIGKILL; what counts is the time
//! until the last of the others says that it has a new view, on the clock of this program. Each node has its turn, and the moment
//! differs, so that no timer of the daemons is met at the same place again.

mod journal;
mod nodes;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use interop::star::Star;

use nodes::{Cluster, Kind};

/// After all are well, at least so long passes before the next kill.
const REST: Duration = Duration::from_secs(1);

/// What is measured.
#[derive(Clone, Debug, clap::Args)]
pub struct Wishes {
    /// Kills in each cluster
    #[arg(long, default_value_t = 50)]
    runs: u32,
    /// How many nodes a cluster has; several tables after each other
    #[arg(long, value_delimiter = ',', default_value = "3,5")]
    nodes: Vec<u8>,
    /// Whose clusters
    #[arg(long, value_delimiter = ',', default_value = "plinth,corosync")]
    of: Vec<Kind>,
}

/// Measures, and prints the table for docs/reference/performance.md.
pub fn run(wishes: &Wishes, plinth: &Path, dir: &Path) -> Result<()> {
    let most = wishes.nodes.iter().copied().max().context("--nodes names no cluster")?;
    ensure!(wishes.nodes.iter().all(|n| (3..=16).contains(n)), "a cluster of --nodes has 3 to 16");
    ensure!(wishes.runs > 0, "--runs is at least 1");
    let star = Star::make(most)?;
    let mut table = String::from(
        "| nodes | cluster | crash to new view, median ms | worst ms | what it prints as its limit, ms |\n\
         |---:|---|---:|---:|---:|\n",
    );
    for &nodes in &wishes.nodes {
        for &kind in &wishes.of {
            let dir = dir.join(format!("{kind:?}-{nodes}"));
            let mut cluster = Cluster::start(kind, &star, plinth, &dir, nodes)?;
            let name = cluster.name()?;
            let mut times = Vec::new();
            for run in 0..wishes.runs {
                std::thread::sleep(REST + moment(run));
                let victim = (run % u32::from(nodes)) as u8 + 1;
                let time =
                    cluster.lose(victim).with_context(|| format!("{name}, {nodes} nodes, kill {run}"))?;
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

/// A part of a second that differs from run to run, and is spread evenly over all of them.
fn moment(run: u32) -> Duration {
    let golden = 0.618_033_988_75;
    Duration::from_secs_f64((f64::from(run) * golden).fract())
}
