//! Reads the parameters of a call, and builds the outcomes that end a call early.

use std::fmt::Display;
use std::str::FromStr;

use ha_conf::rm::Operation;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};

/// The result of a step. `Err` holds an outcome that ends the call early.
pub type StepResult<T = AgentOutcome> = Result<T, AgentOutcome>;

/// An error on this node.
pub fn error(reason: impl Display) -> AgentOutcome {
    AgentOutcome::because(OcfCode::Error, &reason.to_string())
}

/// A configuration error, which applies to all nodes.
pub fn config_error(reason: impl Display) -> AgentOutcome {
    AgentOutcome::because(OcfCode::NotConfigured, &reason.to_string())
}

/// The outcome of a promotion, or a similar call, for an agent without roles.
pub fn roles_unsupported(call: &AgentCall) -> AgentOutcome {
    AgentOutcome::because(
        OcfCode::Unimplemented,
        &format!("{} has no {} action", call.agent, call.operation.as_str()),
    )
}

/// Whether the call is the first monitor, which finds resources that are running already.
pub fn is_probe(call: &AgentCall) -> bool {
    call.operation == Operation::Monitor && call.interval_ms == 0
}

fn value<'c>(all: &'c [(String, String)], name: &str) -> Option<&'c str> {
    all.iter().rfind(|(key, _)| key == name).map(|(_, value)| value.as_str()).filter(|v| !v.is_empty())
}

/// Looks up a parameter. An empty value counts as unset.
pub fn nonempty_parameter<'c>(call: &'c AgentCall, name: &str) -> Option<&'c str> {
    value(&call.parameters, name)
}

/// Looks up a meta attribute. An empty value counts as unset.
pub fn meta<'c>(call: &'c AgentCall, name: &str) -> Option<&'c str> {
    value(&call.meta, name)
}

/// Looks up a parameter that must be set.
pub fn required<'c>(call: &'c AgentCall, name: &str) -> StepResult<&'c str> {
    nonempty_parameter(call, name).ok_or_else(|| config_error(format!("missing required parameter {name}")))
}

/// Reads a Boolean parameter.
pub fn flag(call: &AgentCall, name: &str, default: bool) -> StepResult<bool> {
    let read = |text| {
        base::parse_bool(text)
            .ok_or_else(|| config_error(format!("invalid {name} '{text}': expected true or false")))
    };
    nonempty_parameter(call, name).map_or(Ok(default), read)
}

/// Reads a numeric parameter.
pub fn number<T: FromStr>(call: &AgentCall, name: &str, default: T) -> StepResult<T> {
    let read = |text: &str| {
        text.parse().map_err(|_| config_error(format!("invalid {name} '{text}': expected a number")))
    };
    nonempty_parameter(call, name).map_or(Ok(default), read)
}

/// The resource's name, plus the instance number if several instances of a clone may run on one node.
pub fn instance(call: &AgentCall) -> String {
    let is_unique = meta(call, "globally_unique").and_then(base::parse_bool) == Some(true);
    match meta(call, "clone").filter(|_| is_unique) {
        Some(number) => format!("{}:{number}", call.resource),
        None => call.resource.clone(),
    }
}
