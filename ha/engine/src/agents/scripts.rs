//! Agents that are external programs: OCF agents, init scripts, Heartbeat scripts and rgmanager agents.

use std::path::Path;
use std::time::Instant;

use ha_conf::rm::Operation;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};

use crate::agents::environment::{AgentEnvironment, run_to_exit};
use crate::agents::heartbeat;
use crate::agents::kind::CallingConvention;
use crate::agents::parameters::{StepResult, is_probe, nonempty_parameter, roles_unsupported};
use crate::agents::start_marker::StartMarker;

/// Handles a missing agent. Stopping a resource that never ran here succeeds, because a typo must not get the node fenced.
pub fn handle_missing_agent(environment: &AgentEnvironment, call: &AgentCall, reason: &str) -> StepResult {
    if call.operation == Operation::Stop && !StartMarker::of(&environment.root, call).is() {
        return Ok(AgentOutcome::of(OcfCode::Ok));
    }
    Ok(AgentOutcome::because(OcfCode::NotInstalled, reason))
}

pub fn not_installed_message(agent: &str, path: &Path) -> String {
    format!("agent {agent} is not installed: {} does not exist", path.display())
}

/// Runs `work`, and records whether the instance may be running afterwards.
pub fn run_and_record_state(
    environment: &AgentEnvironment,
    call: &AgentCall,
    work: impl FnOnce() -> StepResult,
) -> StepResult {
    run_with_marker(&StartMarker::of(&environment.root, call), call, work)
}

/// Like [`run_and_record_state`], with any marker.
pub fn run_with_marker(
    marker: &StartMarker,
    call: &AgentCall,
    work: impl FnOnce() -> StepResult,
) -> StepResult {
    if call.operation == Operation::Start {
        marker.set(true)?;
    }

    let outcome = work()?;
    let recorded = match (call.operation, outcome.code) {
        (Operation::Stop, OcfCode::Ok) => marker.set(false),
        (
            Operation::Monitor,
            OcfCode::Ok | OcfCode::Promoted | OcfCode::Degraded | OcfCode::PromotedDegraded,
        ) => marker.set(true),
        _ => Ok(()),
    };

    if let Err(failed) = recorded {
        tracing::warn!(resource = %call.resource, error = %failed.reason, "cannot update the start marker");
    }
    Ok(outcome)
}

/// The agent for the root of an rgmanager resource tree. It does nothing, and counts as running between a start and a stop.
pub fn service(environment: &AgentEnvironment, call: &AgentCall) -> StepResult {
    let marker = StartMarker::of(&environment.root, call);
    match call.operation {
        Operation::Start => marker.set(true)?,
        Operation::Stop => marker.set(false)?,
        Operation::Monitor if marker.is() => {}
        Operation::Monitor => return Ok(AgentOutcome::of(OcfCode::NotRunning)),
        Operation::Promote
        | Operation::Demote
        | Operation::Notify
        | Operation::MigrateTo
        | Operation::MigrateFrom => return Ok(roles_unsupported(call)),
    }

    Ok(AgentOutcome::of(OcfCode::Ok))
}

pub fn script(environment: &AgentEnvironment, call: &AgentCall, deadline: Instant) -> StepResult {
    let file = Path::new(nonempty_parameter(call, "file").unwrap_or_default());
    if !file.is_absolute() {
        return handle_missing_agent(
            environment,
            call,
            &format!("invalid file '{}': expected an absolute path", file.display()),
        );
    }

    // The script may be on a file system that its own service mounts.
    if is_probe(call) && !file.exists() && !StartMarker::of(&environment.root, call).is() {
        return Ok(AgentOutcome::of(OcfCode::NotRunning));
    }

    run(environment, CallingConvention::Lsb, file, call, deadline)
}

pub fn run(
    environment: &AgentEnvironment,
    convention: CallingConvention,
    path: &Path,
    call: &AgentCall,
    deadline: Instant,
) -> StepResult {
    let action = match (call.operation, convention) {
        (operation, CallingConvention::Ocf) | (operation @ (Operation::Start | Operation::Stop), _) => {
            operation.as_str()
        }
        (Operation::Monitor, _) => "status",
        (
            Operation::Promote
            | Operation::Demote
            | Operation::Notify
            | Operation::MigrateTo
            | Operation::MigrateFrom,
            _,
        ) => return Ok(roles_unsupported(call)),
    };

    if rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_err() {
        let unusable = || format!("{} is not executable", path.display());
        return handle_missing_agent(
            environment,
            call,
            &if path.exists() { unusable() } else { not_installed_message(&call.agent, path) },
        );
    }

    environment.prepare()?;
    if call.operation == Operation::Start && convention == CallingConvention::Heartbeat {
        heartbeat::check_parameters(call)?;
    }

    if call.operation == Operation::Start && convention == CallingConvention::Ocf {
        attach_volumes(environment, call, deadline);
    }

    let mut command = environment.command(path);
    if convention == CallingConvention::Heartbeat {
        command.args(heartbeat::arguments(call));
    }

    environment.set_call_variables(command.arg(action), call);
    if let (CallingConvention::Rgmanager, Some(kind), Some(name)) =
        (convention, path.file_stem(), nonempty_parameter(call, "name"))
    {
        // The agents name their PID files after the instance, so it must not contain the resource's ancestors.
        command.env("OCF_RESOURCE_INSTANCE", format!("{}:{name}", kind.to_string_lossy()));
    }

    run_and_record_state(environment, call, || {
        let exit = run_to_exit(&mut command, call, deadline)?;
        let code = match (convention, OcfCode::of(exit.code)) {
            (CallingConvention::Heartbeat, _) => heartbeat::result_code(call.operation, &exit),
            (CallingConvention::Lsb, _) => map_lsb_exit_code(call.operation, exit.code),
            // rgmanager has no probes, and its agents use the same exit code for "not running" and "failed".
            (CallingConvention::Rgmanager, OcfCode::Error)
                if is_probe(call) && !StartMarker::of(&environment.root, call).is() =>
            {
                OcfCode::NotRunning
            }
            (_, code) => code,
        };

        let is_stopped = call.operation == Operation::Stop && code == OcfCode::NotRunning;
        Ok(exit.outcome(call, if is_stopped { OcfCode::Ok } else { code }))
    })
}

/// Attaches the resource's volumes, because agents expect them in /dev. If that fails, the agent reports the missing device.
fn attach_volumes(environment: &AgentEnvironment, call: &AgentCall, deadline: Instant) {
    let Some(attach) = environment.attacher.get() else { return };
    let devices = ["device", "path"].into_iter().filter_map(|name| nonempty_parameter(call, name));

    for device in devices.filter(|device| device.starts_with("/dev/") && !Path::new(device).exists()) {
        if let Err(error) = attach(device, deadline.saturating_duration_since(Instant::now())) {
            tracing::warn!(resource = %call.resource, device, %error, "cannot attach the device");
        }
    }
}

/// Maps an LSB exit code (LSB Core 5.0, 22.2). `status` has its own codes, to which Pacemaker adds 150 and 151.
fn map_lsb_exit_code(operation: Operation, exit: i32) -> OcfCode {
    match (operation, exit) {
        (Operation::Monitor, 1..=3) => OcfCode::NotRunning,
        (Operation::Monitor, 150) => OcfCode::NotInstalled,
        (Operation::Monitor, 151) => OcfCode::NoPermission,
        (Operation::Monitor, 4..) | (_, 8..) => OcfCode::Error,
        _ => OcfCode::of(exit),
    }
}
