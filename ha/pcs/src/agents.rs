//! Applies an agent's metadata to a primitive: validates its parameters and derives its default operations.

use ha_conf::draft::{Draft, Element, nested_resources};
use ha_conf::rm::duration_ms;
use ha_engine::agents::OcfMetadata;

use crate::arguments::{NameValuePairs, parameters, role, value_of};
use crate::host_info::HostInfo;

/// Parameters that the OCF shell functions read, but that no agent's metadata lists.
const TRACE_PARAMETERS: [&str; 2] = ["trace_ra", "trace_file"];

/// Ranks the agents that match a name without a standard and provider; the lowest rank wins. An installed agent comes first.
/// Plinth's own names precede the stock names of built-in agents.
pub fn name_rank(host: &dyn HostInfo, agent: &str) -> u8 {
    match agent {
        _ if agent.starts_with("ocf:plinth:") => 1,
        _ if host.is_installed(agent) => 0,
        _ if agent.starts_with("ocf:heartbeat:") => 2,
        _ => 3,
    }
}

/// The OCF agent that `crm` assumes for a name without a provider.
pub fn with_default_provider(host: &dyn HostInfo, name: &str) -> String {
    let [heartbeat, plinth, pacemaker] =
        ["heartbeat", "plinth", "pacemaker"].map(|provider| format!("ocf:{provider}:{name}"));
    let preferred = [&heartbeat, &plinth].into_iter().filter(|agent| host.agent(agent).is_ok());
    match preferred.min_by_key(|agent| name_rank(host, agent)) {
        Some(agent) => agent.clone(),
        None if host.agent(&pacemaker).is_ok() => pacemaker,
        None => heartbeat,
    }
}

/// What is wrong with the parameters of a primitive.
#[derive(Debug, Default)]
pub struct ParameterProblems {
    pub unknown: Vec<String>,
    pub missing: Vec<String>,
    /// Each entry is a parameter's name, its value, and the other resources with the same value.
    pub not_unique: Vec<(String, String, Vec<String>)>,
}

/// Validates the parameters of `id` in `conf`. Only the parameters in `given` are checked for unknown names and duplicate values.
pub fn parameter_errors(
    conf: &Draft,
    id: &str,
    agent: &OcfMetadata,
    given: &NameValuePairs,
) -> ParameterProblems {
    let Some(primitive) = conf.resource(id) else { return ParameterProblems::default() };
    let configured = parameters(primitive);
    let mut problems = ParameterProblems::default();
    let same_kind = nested_resources(conf.rm())
        .into_iter()
        .filter(|other| other.id() != id && other.get("agent") == primitive.get("agent"));
    let others: Vec<(&str, NameValuePairs)> =
        same_kind.map(|other| (other.id(), parameters(other))).collect();

    for (name, value) in
        given.iter().filter(|(name, value)| !value.is_empty() && !TRACE_PARAMETERS.contains(&name.as_str()))
    {
        match agent.parameters.iter().find(|parameter| parameter.name == *name) {
            None => problems.unknown.push(name.clone()),
            Some(parameter) if parameter.unique => {
                let duplicates = others
                    .iter()
                    .filter(|(_, other_parameters)| value_of(other_parameters, name) == Some(value));
                let duplicates: Vec<String> = duplicates.map(|(id, _)| (*id).to_owned()).collect();
                if !duplicates.is_empty() {
                    problems.not_unique.push((name.clone(), value.clone(), duplicates));
                }
            }
            Some(_) => {}
        }
    }

    let needed = agent
        .parameters
        .iter()
        .filter(|p| p.required && !p.deprecated && value_of(&configured, &p.name).is_none());

    problems.missing = needed.map(|parameter| parameter.name.clone()).collect();
    problems
}

/// The `op`s that an agent recommends, limited to the actions that are ever invoked. A monitor is always included.
pub fn recommended_ops(agent: &OcfMetadata) -> Vec<Element> {
    let mut ops: Vec<Element> = Vec::new();
    for action in
        agent.actions.iter().filter(|action| action.depth.as_deref().is_none_or(|depth| depth == "0"))
    {
        if !["start", "stop", "monitor", "promote", "demote"].contains(&action.name.as_str()) {
            continue;
        }

        let time =
            |time: &Option<String>| time.clone().filter(|time| duration_ms(time).is_some_and(|ms| ms > 0));
        let mut op = Element::new("op").with("name", &action.name);

        if action.name == "monitor" {
            op.set("interval", time(&action.interval).as_deref().unwrap_or("60s"));
            op.assign("role", action.role.as_deref().and_then(role).unwrap_or_default());
        }

        op.assign("timeout", &time(&action.timeout).unwrap_or_default());
        if op.get("role") != Some("Stopped")
            && !ops.iter().any(|other| ["name", "role"].iter().all(|a| other.get(a) == op.get(a)))
        {
            ops.push(op);
        }
    }

    if ops.iter().all(|op| op.text("name") != "monitor") {
        ops.push(Element::new("op").with("name", "monitor").with("interval", "60s"));
    }
    ops
}
