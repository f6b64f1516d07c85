//! Runs the handlers that the node invokes on events.

use std::process::Command;

use replicator_engine::local::handler::{EXIT_HANDLER_NOT_RUN, NODE_CALLER_VARIABLE};
use tool::{ExitError, Terminal};

use super::command::CommandScope;
use super::plan::quoted_for_shell;
use super::selection::SelectedResource;
use super::{DrbdadmContext, cluster, stock_scripts};

/// The exit code to return to the node.
pub(super) fn exit_code_for_node(result: Result<i32, ExitError>, t: &mut Terminal<'_>) -> i32 {
    match result {
        Ok(EXIT_HANDLER_NOT_RUN) => 1,
        Ok(code) => code,
        Err(exit_error) => {
            t.print_stderr(&format!("{}\n", exit_error.message));
            EXIT_HANDLER_NOT_RUN
        }
    }
}

/// Runs the handler that the command names and returns its exit code. A handler that is not configured is skipped.
pub(super) fn run(
    context: &DrbdadmContext<'_>,
    selection: &[SelectedResource<'_>],
    t: &mut Terminal<'_>,
) -> Result<i32, ExitError> {
    let mut code = 0;
    for selected in selection {
        let Some(line) = context.configuration.handler(selected.resource, context.command.name) else {
            continue;
        };

        if context.arguments.dry_run || context.arguments.verbose {
            t.print(&format!("/bin/sh -c {}\n", quoted_for_shell(&line)));
        }

        if context.arguments.dry_run {
            continue;
        }

        let _ = t.out.flush();
        let mut shell = Command::new("/bin/sh");
        let is_clustered = || cluster::is_clustered(context.root, selected.resource);
        let line = stock_scripts::adapt(&line, context.root, &is_clustered);

        shell.args(["-c", &line]).envs(environment(context, selected)).env_remove(NODE_CALLER_VARIABLE);
        let status = shell.status().map_err(|e| format!("/bin/sh: {e}"))?;
        code = status.code().unwrap_or(1);
    }

    Ok(code)
}

/// The environment variables that DRBD handler scripts expect.
pub(super) fn environment(
    context: &DrbdadmContext<'_>,
    selected: &SelectedResource<'_>,
) -> Vec<(&'static str, String)> {
    let minors: Vec<String> = selected.volumes.iter().map(|volume| volume.device.minor.to_string()).collect();
    let mut all = vec![
        ("DRBD_CONF", context.configuration.file.clone()),
        ("DRBD_RESOURCE", selected.resource.name.clone()),
        ("DRBD_MINOR", minors.join(" ")),
    ];

    if let (CommandScope::OneVolume, Some(volume)) = (context.command.scope, selected.volumes.first()) {
        all.push(("DRBD_VOLUME", volume.number.to_string()));
        all.push(("DRBD_LL_DISK", volume.disk.clone()));
    }

    if let Ok(peer) = context.node.peer(selected.resource, context.arguments.peer.as_deref()) {
        let names = replicator_engine::local::section_names(peer);
        all.push(("DRBD_PEER", names.first().cloned().unwrap_or_default()));
        all.push(("DRBD_PEERS", names.join(" ")));
        all.push(("DRBD_PEER_AF", peer.address.family.name().to_owned()));
        all.push(("DRBD_PEER_ADDRESS", peer.address.ip.clone()));
    }

    all
}
