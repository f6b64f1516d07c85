//! `fence_node`: fences a node immediately, regardless of its state.

use std::time::{Duration, Instant};

use base::NodeId;
use control::CallError;
use ha_node::api::{ClusterStatus, FenceDomain, FenceRecord, NodeRequest, NodeStatus};
use tool::getopt::OptionSpec;
use tool::{POLL_INTERVAL, ParsedArgs, Terminal};

use crate::daemon_client::{cluster, fencing, is_not_in_cluster, order};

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
    let Some(given) = ParsedArgs::read(args, &OptionSpec::short("UvhV"), t) else {
        t.complain("Please use '-h' for usage.\n");
        return 1;
    };
    if given.has('h') || given.has('V') {
        let version = format!("fence_node (plinth {})\n", env!("CARGO_PKG_VERSION"));
        t.print(if given.has('h') { USAGE } else { &version });
        return 0;
    }
    let result = match given.operands.as_slice() {
        [_, more, ..] => Err(format!("unknown option {more}")),
        [] if !given.has('U') => Err("no node name specified".into()),
        names => work(names.first().map(String::as_str), given.has('U'), given.has('v'), t),
    };
    t.end("fence_node", result.map_err(String::into))
}

fn unreachable(e: &CallError) -> String {
    if is_not_in_cluster(e) { "cannot connect to cman".into() } else { e.to_string() }
}

/// Finds the named node, or the local node if no name is given.
fn find<'a>(c: &'a ClusterStatus, name: Option<&str>) -> Result<&'a NodeStatus, String> {
    let found = c.nodes.iter().find(|n| name.map_or(n.id == c.me, |name| n.name == name));
    found.ok_or_else(|| format!("{} is not in cluster.conf", name.unwrap_or("this node")))
}

fn work(name: Option<&str>, unfence: bool, verbose: bool, t: &mut Terminal<'_>) -> Result<i32, String> {
    let now = cluster(&t.root).map_err(|e| unreachable(&e))?;
    let node = find(&now, name)?;
    let (action, defined) =
        if unfence { ("unfence", node.unfence) } else { ("fence", !node.methods.is_empty()) };
    if !defined {
        t.complain(&format!("{action} {} undefined\n", node.name));
        return Ok(EXIT_NO_METHOD);
    }
    let success = if unfence { let_in(node, t)? } else { fence(node, verbose, t)? };
    t.complain(&format!("{action} {} {}\n", node.name, if success { "success" } else { "failed" }));
    Ok(i32::from(!success))
}

/// Waits until the node is unfenced. The cluster unfences members automatically before it uses them.
fn let_in(node: &NodeStatus, t: &mut Terminal<'_>) -> Result<bool, String> {
    let begin = Instant::now();
    loop {
        let now = cluster(&t.root).map_err(|e| unreachable(&e))?;
        if find(&now, Some(&node.name))?.usable {
            return Ok(true);
        }
        if begin.elapsed() >= FENCE_TIMEOUT {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn last(domain: &FenceDomain, node: NodeId) -> Option<FenceRecord> {
    domain.history.iter().rfind(|r| r.node == node).cloned()
}

/// Requests fencing and returns the result of the first attempt. After a failure, the cluster keeps trying until the node is
/// fenced.
fn fence(node: &NodeStatus, verbose: bool, t: &mut Terminal<'_>) -> Result<bool, String> {
    let before = last(&fencing(&t.root).map_err(|e| unreachable(&e))?, node.id);
    order(&t.root, "fence.node", &NodeRequest { node: node.name.clone() }).map_err(|e| unreachable(&e))?;
    let begin = Instant::now();
    loop {
        let after = last(&fencing(&t.root).map_err(|e| unreachable(&e))?, node.id);
        if let Some(record) = after.filter(|r| Some(r) != before.as_ref()) {
            if verbose {
                let result = record.why.as_deref().unwrap_or("success");
                t.complain(&format!("fence {} by {} result: {result}\n", node.name, record.by));
            }
            return Ok(record.success);
        }
        if begin.elapsed() >= FENCE_TIMEOUT {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
