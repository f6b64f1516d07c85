//! Decides which resources of `ocf:heartbeat:iSCSITarget` and `iSCSILogicalUnit` the built-in agents take from the installed scripts.
//!
//! A script keeps every target that it can run, because its LUNs have other identities and other reservations than those of the
//! built-in agents. A LUN always follows its target.
//!
//! The scripts build and remove a target step by step. An initiator would treat a missing LUN or access rule as permanent, so the
//! target and each of its LUNs hold back logins until their script has started them.

use std::sync::Arc;

use ha_conf::rm::Operation;
use ha_engine::agents::{HostProgram, find_program};
use ha_services::manager::agent::{AgentCall, AgentOutcome};

use super::error;
use super::host::{TargetHost, refresh_targets};
use super::parameters::parameter_value;
use super::scripts::{STOCK_LUN_AGENT, STOCK_TARGET_AGENT, has_program, implementation, script_can_run};

/// See [`ha_engine::agents::BuiltInAgent::replaces_script`].
pub fn replaces_script(host: &dyn TargetHost, call: &AgentCall) -> bool {
    let is_target = call.agent == STOCK_TARGET_AGENT;
    let name = parameter_value(call, if is_target { "iqn" } else { "target_iqn" }).unwrap_or_default();
    let running = host.target_engine().map(|engine| engine.service_targets()).unwrap_or_default();
    running.iter().any(|view| base::text::same_name(&view.target.name, name))
        || match refresh_targets(host).is_built_in(name) {
            Some(is_built_in) => is_built_in,
            None if is_target => !script_can_run(&call.parameters),
            None => implementation(&call.parameters, has_program).is_none(),
        }
}

/// The target of a call, and the LUN if it is for one. `None` unless the script uses tgtadm. Even tgt's can manage this daemon.
fn scripted_resource(call: &AgentCall) -> Option<(&str, Option<u64>)> {
    let resource = match call.agent.as_str() {
        STOCK_TARGET_AGENT => (parameter_value(call, "iqn")?, None),
        STOCK_LUN_AGENT => (parameter_value(call, "target_iqn")?, Some(super::parameters::lun(call).ok()?)),
        _ => return None,
    };

    (implementation(&call.parameters, has_program) == Some("tgt")).then_some(resource)
}

fn login_holder(target: &str, lun: Option<u64>) -> String {
    let target = target.to_lowercase();

    match lun {
        Some(lun) => format!("{target} LUN {lun}"),
        None => target,
    }
}

/// See [`ha_engine::agents::BuiltInAgent::prepare_script`].
pub fn prepare_script(host: Arc<dyn TargetHost>, call: &AgentCall) -> Result<(), AgentOutcome> {
    let Some((target, lun)) = scripted_resource(call) else { return Ok(()) };
    let configured = refresh_targets(&*host);
    let needed = configured.luns(target);
    let services = host.service_targets();
    let hold = |lun| services.hold_logins(target, &login_holder(target, lun));

    match (call.operation, lun) {
        (Operation::Start, None) => {
            hold(None);
            for lun in needed.into_iter().flatten() {
                hold(Some(*lun));
            }

            if find_program("tgtadm") == HostProgram::Plinth {
                host.start_target_engine().map_err(|e| error(format!("{e:#}")))?;
            }
        }
        // The LUN was disabled or removed, so the target continues without it.
        (Operation::Stop, Some(number)) if needed.is_some_and(|needed| !needed.contains(&number)) => {
            services.release_logins(&login_holder(target, lun));
        }
        (Operation::Stop, _) => {
            hold(lun);
            if let Some(engine) = host.target_engine() {
                engine.drop_sessions(target);
            }
        }
        _ => {}
    }

    Ok(())
}

/// See [`ha_engine::agents::BuiltInAgent::finish_script`].
pub fn finish_script(host: &dyn TargetHost, call: &AgentCall) {
    if let Some((target, lun)) = scripted_resource(call).filter(|_| call.operation == Operation::Start) {
        host.service_targets().release_logins(&login_holder(target, lun));
    }
}
