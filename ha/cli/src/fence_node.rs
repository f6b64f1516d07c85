//! `fence_node`: fences a node immediately, regardless of its state.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use base::NodeId;
use ha_cluster::node::api::{ClusterStatus, FenceDomain, FenceProof, FenceRecord, NodeRequest, NodeStatus};
use ha_engine::cluster::operations::FenceNode;
use runtime::control::CallError;
use tool::getopt::OptionSpec;
use tool::{ParsedArgs, Terminal};

use crate::daemon_client::{cluster, fencing, is_not_in_cluster, perform};

/// How long to wait for the first fencing attempt, or for unfencing.
const FENCE_TIMEOUT: Duration = Duration::from_secs(600);
/// The exit code if cluster.conf defines no method.
const EXIT_NO_METHOD: i32 = 2;

const USAGE: &str = "Usage:

fence_node [options] node_name

Options:

  -U    Wait until the node is unfenced, default local node name
  -v    Show fence agent results
  -h    Print this help, then exit
  -V    Print program version information, then exit

";

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    if args.iter().any(|a| a == "--help") {
        t.print(USAGE);
        return 0;
    }

    let Some(parsed) = ParsedArgs::read(args, &OptionSpec::short("UvhV"), t) else {
        t.print_stderr("Please use '-h' for usage.\n");
        return 1;
    };

    if parsed.has('h') || parsed.has('V') {
        let version = format!("fence_node (plinth {})\n", env!("CARGO_PKG_VERSION"));
        t.print(if parsed.has('h') { USAGE } else { &version });
        return 0;
    }

    let result = match parsed.operands.as_slice() {
        [_, more, ..] => Err(anyhow!("unknown option {more}")),
        [] if !parsed.has('U') => Err(anyhow!("no node name specified")),
        names => fence_or_unfence(names.first().map(String::as_str), parsed.has('U'), parsed.has('v'), t),
    };

    t.finish("fence_node", result.map_err(|e| format!("{e:#}").into()))
}

fn connection_error(e: &CallError) -> anyhow::Error {
    if is_not_in_cluster(e) { anyhow!("cannot connect to cman") } else { anyhow!("{e}") }
}

/// Finds the named node, or the local node if no name is given.
fn find_node<'a>(c: &'a ClusterStatus, name: Option<&str>) -> Result<&'a NodeStatus> {
    let found = c.nodes.iter().find(|n| name.map_or(n.id == c.me, |name| n.name == name));
    found.with_context(|| format!("{} is not in cluster.conf", name.unwrap_or("this node")))
}

fn fence_or_unfence(name: Option<&str>, unfence: bool, verbose: bool, t: &mut Terminal<'_>) -> Result<i32> {
    let cluster_status = cluster(&t.root).map_err(|e| connection_error(&e))?;
    let node = find_node(&cluster_status, name)?;
    let (action, defined) =
        if unfence { ("unfence", node.unfence) } else { ("fence", !node.methods.is_empty()) };
    if !defined {
        t.print_stderr(&format!("{action} {} undefined\n", node.name));
        return Ok(EXIT_NO_METHOD);
    }

    let success = if unfence { wait_until_unfenced(node, t)? } else { fence(node, verbose, t)? };
    t.print_stderr(&format!("{action} {} {}\n", node.name, if success { "success" } else { "failed" }));
    Ok(i32::from(!success))
}

/// Waits until the node is unfenced. The cluster unfences members automatically before it uses them.
fn wait_until_unfenced(node: &NodeStatus, t: &mut Terminal<'_>) -> Result<bool> {
    tool::wait_until(Some(FENCE_TIMEOUT), || {
        let cluster_status = cluster(&t.root).map_err(|e| connection_error(&e))?;
        Ok(find_node(&cluster_status, Some(&node.name))?.usable)
    })
}

fn last_record(domain: &FenceDomain, node: NodeId) -> Option<FenceRecord> {
    domain.history.iter().rfind(|r| r.node == node).cloned()
}

/// Requests fencing and returns the result of the first attempt. After a failure, the cluster keeps trying until the node is
/// fenced.
fn fence(node: &NodeStatus, verbose: bool, t: &mut Terminal<'_>) -> Result<bool> {
    let before = last_record(&fencing(&t.root).map_err(|e| connection_error(&e))?, node.id);
    perform::<FenceNode>(&t.root, &NodeRequest { node: node.name.clone() })
        .map_err(|e| connection_error(&e))?;

    let new_record = || -> Result<_> {
        let after = last_record(&fencing(&t.root).map_err(|e| connection_error(&e))?, node.id);
        Ok(after.filter(|record| Some(record) != before.as_ref()))
    };
    let Some(record) = tool::wait_for(Some(FENCE_TIMEOUT), new_record)? else { return Ok(false) };

    if verbose && record.proof == FenceProof::Returned {
        t.print_stderr(&format!("fence {} averted because {}\n", node.name, record.by));
    } else if verbose {
        let result = record.error.as_deref().unwrap_or("success");
        t.print_stderr(&format!("fence {} by {} result: {result}\n", node.name, record.by));
    }
    Ok(record.success)
}
