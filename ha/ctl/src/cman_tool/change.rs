//! The cman_tool operations that change the cluster.

use std::time::{Duration, Instant};

use control::{CallError, Failure, SetLogLevel};
use ha_engine::operations::{
    ConfigureCluster, JOINED, JoinCluster, KillNode, LeaveCluster, SetExpectedVotes, SetNodeVotes,
};
use ha_node::api::{
    ConfigureRequest, ExpectedVotesRequest, LeaveRequest, MembershipState, NodeRequest, NodeVotesRequest,
};
use tool::{ExitError, LONG_REQUEST_TIMEOUT, POLL_INTERVAL, Terminal, request};

use super::{CmanOperation, CmanToolArgs, unreachable};
use crate::daemon_client::{cluster, is_not_in_cluster, perform};
use crate::{ccs_tool, conf_file};

/// cman_tool's exit code for a timeout.
const EXIT_TIMED_OUT: i32 = 2;

/// Performs `operation`.
pub fn run(operation: CmanOperation, line: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    match operation {
        CmanOperation::Join => join(line, t),
        CmanOperation::Leave => leave(line, t),
        CmanOperation::Kill => kill(line, t),
        CmanOperation::Wait => {
            cluster(&t.root).map_err(|e| unreachable(&e))?;
            wait(line, t)
        }
        CmanOperation::Expected => {
            let votes = line.expected.ok_or("can't set expected votes: specify the number with -e")?;
            perform::<SetExpectedVotes>(&t.root, &ExpectedVotesRequest { votes })
                .map_err(|e| failed("can't set expected votes", &e))
        }
        CmanOperation::Votes => {
            let votes = line.votes.ok_or("can't set votes: specify the number with -v")?;
            let body = NodeVotesRequest { node: line.nodes.first().cloned(), votes };
            let done = request::<SetNodeVotes>(&t.root, &body, LONG_REQUEST_TIMEOUT);
            done.map(|done| ccs_tool::print_report(&done, t)).map_err(|e| failed("can't set votes", &e))
        }
        CmanOperation::Version => set_version(line, t),
        _ => {
            let debug = line.debug != Some(0);
            tool::request::<SetLogLevel>(&t.root, &control::LogLevel { debug }, LONG_REQUEST_TIMEOUT)
                .map(drop)
                .map_err(|e| failed("can't set the log level", &e))
        }
    }
}

fn failed(what: &str, e: &CallError) -> ExitError {
    if is_not_in_cluster(e) { unreachable(e) } else { format!("{what}: {e}").into() }
}

fn join(line: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let other = [('n', !line.nodes.is_empty()), ('v', line.votes.is_some()), ('e', line.expected.is_some())];
    let given = other.iter().filter(|(_, given)| *given).map(|(letter, _)| letter);
    if let Some(letter) = line.overrides.iter().chain(given).next() {
        return Err(format!("-{letter} is not supported because all members use the same cluster.conf; change the setting there").into());
    }
    if line.timeout.is_some() && !line.wait && !line.quorate {
        return Err("timeout is only appropriate with wait".into());
    }
    match perform::<JoinCluster>(&t.root, &()) {
        Ok(()) => {}
        // plinthd joins automatically at startup, so this is no error if the caller only wants to wait for membership.
        Err(CallError::Refused(failure)) if failure.kind == JOINED => {
            if !line.wait && !line.quorate {
                return Err("Node is already active".into());
            }
        }
        Err(e) => return Err(e.to_string().into()),
    }
    if line.wait || line.quorate { wait(line, t) } else { Ok(()) }
}

/// Polls `done` until it returns true or the `-t` timeout expires.
fn poll_until_done(
    line: &CmanToolArgs,
    t: &mut Terminal<'_>,
    mut done: impl FnMut(&mut Terminal<'_>) -> Result<bool, ExitError>,
) -> Result<(), ExitError> {
    let limit = line.timeout.filter(|&s| s > 0).map(|s| Duration::from_secs(s.into()));
    let begin = Instant::now();
    while !done(t)? {
        if limit.is_some_and(|limit| begin.elapsed() >= limit) {
            t.print_stderr("Timed-out waiting for cluster\n");
            return Err(ExitError::already_reported(EXIT_TIMED_OUT));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn wait(line: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    poll_until_done(line, t, |t| {
        let now = cluster(&t.root).map_err(|e| unreachable(&e))?;
        Ok(now.state == MembershipState::Member && (now.quorum.quorate || !line.quorate))
    })
}

fn leave(line: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let body = LeaveRequest { remove: line.remove, force: line.force };
    poll_until_done(line, t, |t| match perform::<LeaveCluster>(&t.root, &body) {
        Ok(()) => Ok(true),
        Err(CallError::Refused(failure)) if line.wait && failure.kind == Failure::BUSY => Ok(false),
        Err(e) => Err(failed("Error leaving cluster", &e)),
    })
}

fn kill(line: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    if line.nodes.is_empty() {
        return Err("No node name specified\n".into());
    }
    let mut code = 0;
    for node in &line.nodes {
        match perform::<KillNode>(&t.root, &NodeRequest { node: node.clone() }) {
            Ok(()) => {}
            Err(e) if is_not_in_cluster(&e) => return Err(unreachable(&e)),
            Err(e) => {
                t.print_stderr(&format!("Can't kill node {node} : {e}\n"));
                code = 1;
            }
        }
    }
    if code == 0 { Ok(()) } else { Err(ExitError::already_reported(code)) }
}

/// Runs `version -r`, which distributes this node's cluster.conf to all members.
fn set_version(line: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let path = t.root.join(conf_file::CONFIG_PATH);
    let refused = |reason: &str| ExitError::from(format!("can't set version: {reason}"));
    let text = conf_file::read(&path).map_err(|reason| refused(&reason.to_string()))?;
    let version = ha_conf::parse(&text).map(|conf| conf.version).map_err(|problems| {
        let all: Vec<String> = problems.iter().map(|p| format!("{}: {p}", path.display())).collect();
        ExitError::from(format!("Not reloading, configuration is not valid\n{}", all.join("\n")))
    })?;
    if line.version.is_some_and(|v| v != 0 && u64::from(v) != version) {
        return Err(refused(&format!("{} has config_version {version}", path.display())));
    }
    request::<ConfigureCluster>(&t.root, &ConfigureRequest { text }, LONG_REQUEST_TIMEOUT)
        .map(|done| ccs_tool::print_report(&done, t))
        .map_err(|e| failed("can't set version", &e))
}
