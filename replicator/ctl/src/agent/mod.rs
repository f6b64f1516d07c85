//! The resource agent `ocf:plinth:drbd`: Pacemaker starts, promotes, demotes and watches a replicated resource by it.
//!
//! It has the parameters, scores and return codes of ocf:linbit:drbd. What it does goes through `drbdadm` and the node's views.

mod actions;
pub mod inside;
mod manager;
mod parameters;
mod score;
#[cfg(test)]
mod tests;

use tool::Terminal;
use tool::ocf::{Code, Failed};

use self::actions::Agent;
use self::parameters::{DESCRIPTION, Parameters};

/// Runs an action; gives its return code.
pub(crate) fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    DESCRIPTION.run(args, t, act)
}

fn act(action: &str, t: &mut Terminal<'_>) -> Result<Code, Failed> {
    let parameters = Parameters::read(action, t)?;
    // It ended although its file cannot be read.
    let Some(mut agent) = Agent::of(action, parameters, t)? else { return Ok(Code::Success) };
    match action {
        "start" => agent.start(),
        "stop" => agent.stop(),
        "promote" => agent.promote(),
        "demote" => agent.demote(),
        "monitor" | "status" => agent.monitor(action == "monitor"),
        "notify" => agent.notify(),
        "reload" => agent.reload(),
        "validate-all" => Ok(Code::Success),
        _ => Err(Failed(Code::Unimplemented, format!("there is no action {action}"))),
    }
}
