//! `plinth fence --drill`: tests every fence device of every node, without fencing any node.

use std::time::Duration;

use clap::Parser;
use ha_cluster::node::api::{ClusterStatus, DrillCheck, DrillProgress};
use ha_engine::cluster::operations::RunFenceDrill;
use runtime::control::ControlClient;
use tool::{ExitError, Progress, Table, Terminal, arguments};

use crate::cluster::{EXIT_DEGRADED, failed};
use crate::daemon_client::cluster;

/// The timeout between progress reports. plinthd sends them far more often.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Test whether nodes can be fenced, without fencing any
#[derive(Debug, Parser)]
#[command(name = "plinth fence", version, after_help = "Exit code 3: a fence method does not work.")]
struct FenceDrillArgs {
    /// Test every fence device of every node from this node
    #[arg(long)]
    drill: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let arguments: FenceDrillArgs = match arguments(args, t) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };
    if !arguments.drill {
        t.print_stderr(
            "plinth fence: use --drill to test all fence devices, or run `fence_node NODE` to fence a node\n",
        );
        return 2;
    }

    let result = drill(arguments.json, t);
    t.finish("plinth fence", result)
}

fn drill(as_json: bool, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let cluster_status = cluster(&t.root).map_err(|e| failed(&e))?;
    let bar = Progress::steps("devices tested", as_json);
    let on_progress = |value| {
        // Ignore progress reports that cannot be parsed.
        if let Ok(DrillProgress { done, total }) = serde_json::from_value(value) {
            bar.of(total as u64);
            bar.at(done as u64);
        }
    };

    let checks = ControlClient::connect(&t.root)
        .and_then(|mut c| c.request_with::<RunFenceDrill>(&(), PROGRESS_TIMEOUT, on_progress));
    bar.done();

    let checks = checks.map_err(|e| failed(&e))?;
    if as_json {
        t.json(&checks)?;
    } else {
        t.print(&text(&cluster_status, &checks));
    }

    Ok(if checks.iter().all(|c| c.problem.is_none()) { 0 } else { EXIT_DEGRADED })
}

/// Formats one line per device, and a summary of which nodes can be fenced.
fn text(cluster_status: &ClusterStatus, checks: &[DrillCheck]) -> String {
    let name = |c: &DrillCheck| {
        cluster_status
            .nodes
            .iter()
            .find(|n| n.id == c.node)
            .map_or_else(|| format!("node {}", c.node), |n| n.name.clone())
    };

    let or_none = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
    let mut table = Table::new(["NODE", "METHOD", "DEVICE", "TOOK", "RESULT"]);
    table.extend(checks.iter().map(|c| {
        let result =
            c.problem.as_ref().map_or_else(|| "works".to_owned(), |reason| format!("FAILED: {reason}"));
        [name(c), or_none(&c.method), or_none(&c.device), format!("{} ms", c.took_ms), result]
    }));

    let mut text = table.to_string();

    // A node can be fenced if all devices of one of its methods work.
    let method_works = |c: &&DrillCheck| {
        let method = |other: &&DrillCheck| other.node == c.node && other.method == c.method;
        !c.method.is_empty() && checks.iter().filter(method).all(|other| other.problem.is_none())
    };

    let mut nodes: Vec<_> = checks.iter().map(|c| c.node).collect();
    nodes.dedup();

    let unfenceable: Vec<String> = nodes
        .iter()
        .filter(|&&node| !checks.iter().filter(|c| c.node == node).any(|c| method_works(&c)))
        .filter_map(|&node| checks.iter().find(|c| c.node == node).map(name))
        .collect();

    text.push_str(&match unfenceable.as_slice() {
        [] => "\nAll nodes can be fenced from this node.\n".to_owned(),
        unfenceable => format!("\nCannot be fenced from this node: {}.\n", unfenceable.join(", ")),
    });
    text
}
