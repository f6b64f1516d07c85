//! `fence_tool`: shows the fence domain and the fencing log.

use std::fmt::Write;
use std::time::Duration;

use ha_cluster::node::api::{ClusterStatus, FenceDomain, FenceProof};
use ha_engine::cluster::operations::GetFenceLog;
use tool::getopt::{JSON, OptionSpec};
use tool::{ExitError, ParsedArgs, SHORT_REQUEST_TIMEOUT, Terminal};

use crate::daemon_client;

const USAGE: &str = "Usage:

fence_tool <ls|dump|join|leave> [options]

Actions:
  ls               List nodes status
  dump             Dump the recent fencing log, with Unix timestamps
  join             No effect; succeeds if the node has joined with cman_tool join
  leave            No effect; the node leaves the domain with cman_tool leave

Options:
  -n               Show all node information in ls
  -w               Wait until the node is in the fence domain
  -t <seconds>     Maximum time to wait with -w
  -V               Print program version information, then exit
  -h               Print this help, then exit
  --json           Print JSON

";

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    if args.iter().any(|a| a == "--help") {
        t.print(USAGE);
        return 0;
    }

    let Some(parsed) = ParsedArgs::read(args, &OptionSpec::short("nt:q:m:wVh"), t) else {
        t.print_stderr("Please use '-h' for usage.\n");
        return 1;
    };

    if parsed.has('h') || parsed.has('V') {
        let version = format!("fence_tool (plinth {})\n", env!("CARGO_PKG_VERSION"));
        t.print(if parsed.has('h') { USAGE } else { &version });
        return 0;
    }

    // `-w` takes a number in RHCS 3, but not in RHCS 2.
    let is_number = |word: &&String| word.bytes().all(|b| b.is_ascii_digit());
    let result = match parsed.operands.iter().rfind(|word| !is_number(word)).map(String::as_str) {
        Some("ls") => list(parsed.has('n'), parsed.has(JSON), t),
        Some("dump") => dump(parsed.has(JSON), t),
        Some("join") => join(parsed.has('w'), parsed.option('t'), t),
        Some("leave") => is_in_fence_domain("leave", t).map(|_| {
            t.print("this node remains in the fence domain until you run cman_tool leave\n");
        }),
        Some(word) => Err(format!("unknown option {word}\n").into()),
        None => Err("no operation specified\n".into()),
    };

    t.finish("fence_tool", result.map(|()| 0))
}

/// Whether this node is in the fence domain. Fails if it is not in a cluster.
fn is_in_fence_domain(action: &str, t: &Terminal<'_>) -> Result<bool, ExitError> {
    let failed = |e| match daemon_client::is_not_in_cluster(&e) {
        true => format!("{action}: can't communicate with fenced; run cman_tool join first"),
        false => e.to_string(),
    };

    let me = daemon_client::cluster(&t.root).map_err(failed)?.me;
    Ok(daemon_client::fencing(&t.root).map_err(failed)?.members.contains(&me))
}

/// Runs `fence_tool join`, which RHCS 2 init scripts call. It changes nothing, because `cman_tool join` adds the node to the
/// fence domain. With `-w`, it waits until the node is in the domain.
fn join(should_wait: bool, seconds: Option<&str>, t: &Terminal<'_>) -> Result<(), ExitError> {
    let limit = seconds.map(|s| s.parse().map(Duration::from_secs)).transpose();
    let limit = limit.map_err(|_| "join: -t requires a number of seconds")?;
    let is_done = || is_in_fence_domain("join", t).map(|is_member| is_member || !should_wait);

    if !tool::wait_until(limit, is_done)? {
        return Err("join: this node is not in the fence domain yet".into());
    }
    Ok(())
}

fn dump(as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let lines = tool::request::<GetFenceLog>(&t.root, &(), SHORT_REQUEST_TIMEOUT)
        .map_err(|_| "dump: can't communicate with fenced")?;
    if as_json {
        return Ok(t.json(&lines)?);
    }

    for line in lines.iter() {
        t.print(&format!("{line}\n"));
    }
    Ok(())
}

fn list(with_nodes: bool, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let failed = |e| {
        if daemon_client::is_not_in_cluster(&e) {
            "ls: can't communicate with fenced".to_owned()
        } else {
            e.to_string()
        }
    };

    let domain = daemon_client::fencing(&t.root).map_err(failed)?;
    if as_json {
        return Ok(t.json(&domain)?);
    }

    let cluster = with_nodes.then(|| daemon_client::cluster(&t.root)).transpose().map_err(failed)?;
    t.print(&domain_text(&domain));
    t.print(&cluster.map(|c| format!("all nodes\n{}", node_history_text(&domain, &c))).unwrap_or_default());
    t.print("\n");
    Ok(())
}

/// Formats the domain summary that starts the output of `fence_tool ls`.
pub fn domain_text(d: &FenceDomain) -> String {
    let state = match (d.quorate, d.victims.is_empty()) {
        (false, _) => "quorum",
        (true, false) => "fencing",
        (true, true) => "none",
    };

    let id_or_zero = |id: Option<u32>| id.unwrap_or(0);
    let members: String = d.members.iter().map(|id| format!("{id} ")).collect();
    format!(
        "fence domain\nmember count  {}\nvictim count  {}\nvictim now    {}\nmaster nodeid {}\nwait state    {state}\n\
         members       {members}\n",
        d.members.len(),
        d.victims.len(),
        id_or_zero(d.victims.first().map(|v| v.node.0)),
        id_or_zero(d.members.first().map(|id| id.0)),
    )
}

fn node_history_text(d: &FenceDomain, c: &ClusterStatus) -> String {
    let mut text = String::new();
    for node in &c.nodes {
        let last = d.history.iter().rfind(|r| r.node == node.id && r.success);
        let how = match last.map(|r| r.proof) {
            None => "none",
            Some(FenceProof::Devices) => "agent",
            Some(FenceProof::Acknowledged) => "override",
            Some(FenceProof::Returned) => "member",
        };

        let _ = writeln!(
            text,
            "nodeid {} member {} victim {} last fence master {} how {how}",
            node.id,
            u8::from(d.members.contains(&node.id)),
            u8::from(d.victims.iter().any(|v| v.node == node.id)),
            last.map_or(0, |r| r.master.0),
        );
    }

    text
}
