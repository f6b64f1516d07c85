//! The cman_tool operations that change the cluster.

use std::time::Duration;

use ha_cluster::node::api::{
    ConfigureRequest, ExpectedVotesRequest, LeaveRequest, MembershipState, NodeRequest, NodeVotesRequest,
};
use ha_engine::cluster::operations::{
    ConfigureCluster, JOINED, JoinCluster, KillNode, LeaveCluster, SetExpectedVotes, SetNodeVotes,
};
use ha_engine::services::operations::GetConfiguration;
use runtime::control::{self, CallError, Failure, SetLogLevel};
use tool::{ExitError, LONG_REQUEST_TIMEOUT, SHORT_REQUEST_TIMEOUT, Terminal, request};

use super::{CmanOperation, CmanToolArgs, connection_error};
use crate::daemon_client::{cluster, is_not_in_cluster, perform};
use crate::{ccs_tool, conf_file};

/// cman_tool's exit code for a timeout.
const EXIT_TIMED_OUT: i32 = 2;

pub fn run(operation: CmanOperation, args: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    match operation {
        CmanOperation::Join => join(args, t),
        CmanOperation::Leave => leave(args, t),
        CmanOperation::Kill => kill(args, t),
        CmanOperation::Wait => {
            cluster(&t.root).map_err(|e| connection_error(&e))?;
            wait(args, t)
        }
        CmanOperation::Expected => {
            let votes = args.expected.ok_or("can't set expected votes: specify the number with -e")?;
            perform::<SetExpectedVotes>(&t.root, &ExpectedVotesRequest { votes })
                .map_err(|e| failed("can't set expected votes", &e))
        }
        CmanOperation::Votes => {
            let votes = args.votes.ok_or("can't set votes: specify the number with -v")?;
            let body = NodeVotesRequest { node: args.nodes.first().cloned(), votes };
            let reply = request::<SetNodeVotes>(&t.root, &body, LONG_REQUEST_TIMEOUT);
            reply.map(|reply| ccs_tool::print_report(&reply, t)).map_err(|e| failed("can't set votes", &e))
        }
        CmanOperation::Version => set_version(args, t),
        _ => {
            let debug = args.debug != Some(0);
            tool::request::<SetLogLevel>(&t.root, &control::LogLevel { debug }, LONG_REQUEST_TIMEOUT)
                .map(drop)
                .map_err(|e| failed("can't set the log level", &e))
        }
    }
}

fn failed(context: &str, e: &CallError) -> ExitError {
    if is_not_in_cluster(e) { connection_error(e) } else { format!("{context}: {e}").into() }
}

fn join(args: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let other = [('n', !args.nodes.is_empty()), ('v', args.votes.is_some()), ('e', args.expected.is_some())];
    let given = other.iter().filter(|(_, given)| *given).map(|(letter, _)| letter);
    if let Some(letter) = args.overrides.iter().chain(given).next() {
        return Err(format!("-{letter} is not supported because all members use the same cluster.conf; change the setting there").into());
    }
    if args.timeout.is_some() && !args.wait && !args.quorate {
        return Err("timeout is only appropriate with wait".into());
    }

    match perform::<JoinCluster>(&t.root, &()) {
        Ok(()) => {}
        // plinthd joins automatically at startup, so having joined already is not an error if the caller only wants to wait for
        // membership.
        Err(CallError::Refused(failure)) if failure.kind == JOINED => {
            if !args.wait && !args.quorate {
                return Err("Node is already active".into());
            }
        }
        Err(e) => return Err(e.to_string().into()),
    }

    if args.wait || args.quorate { wait(args, t) } else { Ok(()) }
}

/// Polls `is_done` until it returns true or the `-t` timeout expires.
fn poll_until_done(
    args: &CmanToolArgs,
    t: &mut Terminal<'_>,
    mut is_done: impl FnMut(&mut Terminal<'_>) -> Result<bool, ExitError>,
) -> Result<(), ExitError> {
    let timeout = args.timeout.filter(|&s| s > 0).map(|s| Duration::from_secs(s.into()));

    if !tool::wait_until(timeout, || is_done(t))? {
        t.print_stderr("Timed-out waiting for cluster\n");
        return Err(ExitError::already_reported(EXIT_TIMED_OUT));
    }
    Ok(())
}

fn wait(args: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    poll_until_done(args, t, |t| {
        let status = cluster(&t.root).map_err(|e| connection_error(&e))?;
        Ok(status.state == MembershipState::Member && (status.quorum.quorate || !args.quorate))
    })
}

fn leave(args: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let body = LeaveRequest { remove: args.remove, force: args.force };
    poll_until_done(args, t, |t| match perform::<LeaveCluster>(&t.root, &body) {
        Ok(()) => Ok(true),
        Err(CallError::Refused(failure)) if args.wait && failure.kind == Failure::BUSY => Ok(false),
        Err(e) => Err(failed("Error leaving cluster", &e)),
    })
}

fn kill(args: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    if args.nodes.is_empty() {
        return Err("No node name specified\n".into());
    }

    let mut code = 0;
    for node in &args.nodes {
        match perform::<KillNode>(&t.root, &NodeRequest { node: node.clone() }) {
            Ok(()) => {}
            Err(e) if is_not_in_cluster(&e) => return Err(connection_error(&e)),
            Err(e) => {
                t.print_stderr(&format!("Can't kill node {node} : {e}\n"));
                code = 1;
            }
        }
    }

    if code == 0 { Ok(()) } else { Err(ExitError::already_reported(code)) }
}

/// Runs `version -r`, which distributes this node's cluster.conf to all members.
fn set_version(args: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let path = t.root.join(conf_file::CONFIG_PATH);
    let refused = |reason: &str| ExitError::from(format!("can't set version: {reason}"));
    let text = conf_file::read(&path).map_err(|reason| refused(&reason.to_string()))?;
    let version = ha_conf::parse(&text).map(|conf| conf.version).map_err(|problems| {
        let all: Vec<String> = problems.iter().map(|p| format!("{}: {p}", path.display())).collect();
        ExitError::from(format!("Not reloading, configuration is not valid\n{}", all.join("\n")))
    })?;
    if args.version.is_some_and(|v| v != 0 && u64::from(v) != version) {
        return Err(refused(&format!("{} has config_version {version}", path.display())));
    }

    // RHCS 2 guides run `version -r N` after `ccs_tool update`, which has already applied the file.
    let active_text = || request::<GetConfiguration>(&t.root, &(), SHORT_REQUEST_TIMEOUT);
    if args.version.is_some_and(|v| v != 0) && active_text().is_ok_and(|active| active == text) {
        return Ok(());
    }

    request::<ConfigureCluster>(&t.root, &ConfigureRequest { text }, LONG_REQUEST_TIMEOUT)
        .map(|reply| ccs_tool::print_report(&reply, t))
        .map_err(|e| failed("can't set version", &e))
}
