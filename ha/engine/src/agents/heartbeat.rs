//! The calling convention of Heartbeat's resource scripts (`heartbeat:NAME`): `SCRIPT ARGUMENT... ACTION`.
//!
//! The arguments are the parameters `1`, `2` and so on. cluster.conf spells them `_1` and `_2`, because an XML name cannot start
//! with a digit.

use ha_conf::rm::Operation;
use ha_services::manager::agent::{AgentCall, OcfCode};

use crate::agents::environment::ProgramExit;
use crate::agents::metadata::OcfParameter;
use crate::agents::parameters::{StepResult, config_error, nonempty_parameter};

const ARGUMENTS_MAX: usize = 16;

/// The metadata of the numbered parameters.
pub fn parameters() -> Vec<OcfParameter> {
    let parameter = |number: usize| OcfParameter {
        name: number.to_string(),
        short: format!("Argument {number} of the script"),
        kind: "string".into(),
        ..OcfParameter::default()
    };
    (1..=ARGUMENTS_MAX).map(parameter).collect()
}

/// The script's arguments. An omitted number becomes an empty argument, so that the later ones keep their positions.
pub fn arguments(call: &AgentCall) -> Vec<&str> {
    let argument = |number: usize| nonempty_parameter(call, &format!("_{number}")).unwrap_or_default();
    let mut all: Vec<&str> = (1..=ARGUMENTS_MAX).map(argument).collect();
    while all.pop_if(|last| last.is_empty()).is_some() {}
    all
}

/// Rejects parameters that would not reach the script.
pub fn check_parameters(call: &AgentCall) -> StepResult<()> {
    let is_numbered = |name: &str| (1..=ARGUMENTS_MAX).any(|number| name == format!("_{number}"));
    match call.parameters.iter().find(|(name, _)| !is_numbered(name)) {
        Some((name, _)) => Err(config_error(format!(
            "invalid parameter {name}: {} takes only the parameters 1 to {ARGUMENTS_MAX}",
            call.agent
        ))),
        None => Ok(()),
    }
}

/// Interprets a script's result. As in Heartbeat, only the output of `status` counts, not its exit code.
pub fn result_code(operation: Operation, exit: &ProgramExit) -> OcfCode {
    if operation != Operation::Monitor {
        return if exit.code == 0 { OcfCode::Ok } else { OcfCode::Error };
    }

    let text = exit.out.to_lowercase();
    let is_negated = text.lines().any(|line| {
        line.split_whitespace().skip_while(|word| *word != "not").any(|word| word.contains("running"))
    });
    let is_running = text.contains("running") || exit.out.contains("OK");

    if is_running && !is_negated && !text.contains("stopped") { OcfCode::Ok } else { OcfCode::NotRunning }
}
