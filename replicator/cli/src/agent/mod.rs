//! The resource agent `ocf:plinth:drbd`, which Pacemaker uses to start, promote, demote and monitor a replicated resource.
//!
//! It has the parameters, scores and return codes of ocf:linbit:drbd. It works through `drbdadm` and the node's status queries.

mod actions;
mod pacemaker;
#[cfg(test)]
mod tests;

use replicator_engine::local::agent::parameters::{AgentParameters, DESCRIPTION};
use tool::Terminal;
use tool::ocf::{OcfCode, OcfError};

use self::actions::AgentInvocation;

/// Runs an action and returns its OCF code.
pub(crate) fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    DESCRIPTION.run(args, t, run_action)
}

fn run_action(action: &str, t: &mut Terminal<'_>) -> Result<OcfCode, OcfError> {
    let parameters = AgentParameters::read(action, t)?;

    // `None`: the resource was stopped although its configuration is unreadable.
    let Some(mut agent) = AgentInvocation::for_action(action, parameters, t)? else {
        return Ok(OcfCode::Success);
    };

    match action {
        "start" => agent.start(),
        "stop" => agent.stop(),
        "promote" => agent.promote(),
        "demote" => agent.demote(),
        "monitor" | "status" => agent.monitor(action == "monitor"),
        "notify" => agent.notify(),
        "reload" => agent.reload(),
        "validate-all" => Ok(OcfCode::Success),
        _ => Err(OcfError(OcfCode::Unimplemented, format!("unknown action {action}"))),
    }
}
