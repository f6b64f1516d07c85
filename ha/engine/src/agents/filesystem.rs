//! File system agents. rgmanager's three types map to `ocf:plinth:Filesystem` with renamed parameters.

use std::time::Instant;

use ha_conf::rm::Operation;
use ha_services::manager::agent::{AgentCall, OcfCode};

use crate::agents::environment::{AgentEnvironment, run_to_exit};
use crate::agents::parameters::{StepResult, nonempty_parameter};
use crate::agents::scripts::{run_and_record_state, service};
use crate::agents::start_marker::StartMarker;

pub const COMMAND: &str = "ocf-filesystem";

fn bool_parameter(call: &AgentCall, name: &str) -> Option<bool> {
    nonempty_parameter(call, name).and_then(base::parse_bool)
}

fn translate_rgmanager_parameters(call: &AgentCall) -> Vec<(String, String)> {
    let text = |name| nonempty_parameter(call, name).unwrap_or_default().to_owned();
    let kind =
        nonempty_parameter(call, "fstype").unwrap_or(if call.agent == "netfs" { "nfs" } else { "auto" });
    let host = text("host");
    let export = text("export");

    let device = match (call.agent.as_str(), kind) {
        ("netfs", "cifs" | "smb3") => format!("//{host}/{}", export.trim_start_matches('/')),
        ("netfs", _) if host.contains(':') && !host.starts_with('[') => format!("[{host}]:{export}"),
        ("netfs", _) => format!("{host}:{export}"),
        _ => text("device"),
    };

    let all = [
        ("device", device),
        ("directory", text("mountpoint")),
        ("fstype", kind.to_owned()),
        ("options", text("options")),
        // On by default. Otherwise a process that keeps the mount busy would get the node fenced.
        ("force_unmount", bool_parameter(call, "force_unmount").unwrap_or(true).to_string()),
        (
            "run_fsck",
            if bool_parameter(call, "force_fsck") == Some(true) { "force" } else { "auto" }.to_owned(),
        ),
    ];

    all.map(|(name, value)| (name.to_owned(), value)).into()
}

pub fn run(environment: &AgentEnvironment, call: &AgentCall, deadline: Instant) -> StepResult {
    let mut agent_call = call.clone();
    if !call.agent.contains(':') {
        agent_call.parameters = translate_rgmanager_parameters(call);
    }

    // Like rgmanager, leave the file system mounted on stop: other services, or fstab, may mount it on all nodes.
    let is_cluster_wide = call.agent == "clusterfs" && bool_parameter(call, "force_unmount") != Some(true);
    if is_cluster_wide {
        // This makes the agent reject a file system without cluster locking.
        agent_call.meta.push(("clone_max".into(), "2".into()));
    }

    let mut command = environment.self_command(COMMAND);
    environment.set_call_variables(command.arg(call.operation.as_str()), &agent_call);

    let mut work =
        || run_to_exit(&mut command, call, deadline).map(|exit| exit.outcome(call, OcfCode::of(exit.code)));
    if !is_cluster_wide && (call.agent != "netfs" || bool_parameter(call, "no_unmount") != Some(true)) {
        return work();
    }

    // The file system stays mounted, so the mount does not show where the service runs.
    match call.operation {
        Operation::Stop => service(environment, call),
        Operation::Monitor if !StartMarker::of(&environment.root, call).is() => service(environment, call),
        _ => run_and_record_state(environment, call, work),
    }
}
