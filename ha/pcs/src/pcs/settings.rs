//! Cluster properties, defaults and node modes.

use base::SharedSort;
use ha_conf::rm::{is_default, is_property};
use serde_json::{Map, Value, json};

use super::command_line::PcsCommandLine;
use super::nvsets::{self, show_pairs};
use crate::arguments::{NameValuePairs, pairs, value_of};
use crate::attempt::CommandAttempt;
use crate::cluster_settings::property_name;
use crate::error::{Result, refuse};

fn object(pairs: &NameValuePairs) -> Value {
    pairs.iter().map(|(name, value)| (name.clone(), json!(value))).collect::<Map<_, _>>().into()
}

pub fn all_properties(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args).and_then(|()| properties(attempt, line, args))
}

pub fn properties(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    let mut all = if line.has("--defaults") { NameValuePairs::new() } else { attempt.settings(is_property) };
    if line.has("--all") || line.has("--defaults") || !args.is_empty() {
        let unset: NameValuePairs = attempt
            .default_properties()
            .into_iter()
            .filter(|(name, _)| value_of(&all, name).is_none())
            .collect();
        all.extend(unset);
    }

    all.retain(|(name, _)| args.is_empty() || args.iter().any(|wanted| property_name(wanted) == name));
    all.shared_sort();
    attempt.report.add_line("Cluster Properties:");

    for (name, value) in all.iter() {
        attempt.report.add_line(format!(" {name}: {value}"));
    }

    attempt.report.add_result("properties", object(&all));
    attempt.report.add_result("nvsets", nvsets::nvsets_json("cib-bootstrap-options", &all));
    Ok(())
}

pub fn property_defaults(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let mut all = attempt.default_properties();
    if let Some(name) = args.iter().find(|name| value_of(&all, property_name(name)).is_none()) {
        return refuse(format!("No default value for property: '{name}'"));
    }

    all.retain(|(name, _)| args.is_empty() || args.iter().any(|wanted| property_name(wanted) == name));
    all.shared_sort();

    for (name, value) in &all {
        attempt.report.add_line(format!("{name}={value}"));
    }

    attempt.report.add_result("properties", object(&all));
    Ok(())
}

pub fn set(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    attempt.set_properties(&pairs(super::require_args(args)?)?)
}

pub fn unset(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let mut errors = Vec::new();
    for name in super::require_args(args)?.iter().map(|name| property_name(name)) {
        if !is_property(name) || attempt.conf.rm().get(name).is_none() {
            let problem = format!(
                "Cannot remove property '{name}', it is not present in property set 'cib-bootstrap-options'"
            );
            attempt.report_forceable(problem, &mut errors);
        } else {
            attempt.conf.rm_mut().unset(name);
        }
    }

    crate::error::refuse_all(errors)
}

/// Returns the defaults to set, or `None` if the command should show them.
fn requested_defaults(attempt: &mut CommandAttempt, args: &[String]) -> Result<Option<NameValuePairs>> {
    let mut given = match args {
        [] => return Ok(None),
        [only] if only == "config" => return Ok(None),
        [first, ..] if first == "set" => {
            return refuse(
                "multiple sets of defaults are not supported; use `update NAME=VALUE` to change the defaults",
            );
        }
        [first, rest @ ..] if first == "update" => pairs(super::require_args(rest)?)?,
        _ => pairs(args)?,
    };

    given.shared_sort();
    attempt
        .report
        .warn("Defaults do not apply to resources which override them with their own defined values");

    Ok(Some(given))
}

fn show_defaults(attempt: &mut CommandAttempt, name: &str, mut all: NameValuePairs) {
    all.shared_sort();
    if all.is_empty() {
        attempt.report.add_line("No defaults set");
    }

    show_pairs(&mut attempt.report, "", &format!("Meta Attrs: {name}-meta_attributes"), &all);
    attempt.report.add_result(name, object(&all));
    attempt.report.add_result("meta_attributes", nvsets::set(name, "meta", &all));
    attempt.report.add_result("instance_attributes", json!([]));
}

pub fn defaults(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    match requested_defaults(attempt, args)? {
        Some(given) => attempt.set_defaults(&given)?,
        None => show_defaults(attempt, "rsc_defaults", attempt.settings(is_default)),
    }
    Ok(())
}

pub fn op_defaults(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    match requested_defaults(attempt, args)? {
        Some(given) => {
            for (name, value) in given.iter() {
                attempt.conf.set_op_default(name, value);
            }
        }
        None => show_defaults(attempt, "op_defaults", attempt.op_defaults()),
    }
    Ok(())
}

fn switch_nodes_mode(
    attempt: &mut CommandAttempt,
    line: &PcsCommandLine,
    args: &[String],
    mode: &str,
    on: bool,
) -> Result {
    let nodes = match (line.has("--all"), args) {
        (true, []) => attempt.conf.nodes().map(|node| node.text("name").to_owned()).collect(),
        (true, _) => return refuse("Cannot specify both --all and a list of nodes."),
        (false, []) => vec![attempt.local_node()?],
        (false, _) => args.to_vec(),
    };
    nodes.iter().try_for_each(|node| attempt.switch_node_mode(node, mode, on))
}

pub fn standby(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    switch_nodes_mode(attempt, line, args, "standby", true)
}

pub fn unstandby(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    switch_nodes_mode(attempt, line, args, "standby", false)
}

pub fn maintenance(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    switch_nodes_mode(attempt, line, args, "maintenance", true)
}

pub fn unmaintenance(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    switch_nodes_mode(attempt, line, args, "maintenance", false)
}

fn set_attributes(attempt: &mut CommandAttempt, node: &str, given: &NameValuePairs) -> Result {
    let existing = attempt.conf.node_attributes(&attempt.node(node)?);
    let mut errors = Vec::new();

    for (name, value) in given {
        if value.is_empty() && value_of(&existing, name).is_none() {
            attempt.report_forceable(
                format!("attribute: '{name}' doesn't exist for node: '{node}'"),
                &mut errors,
            );
        }
        attempt.set_node_attribute(node, name, value)?;
    }

    crate::error::refuse_all(errors)
}

pub fn attributes(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let only = match args {
        [] => None,
        [node] => Some(attempt.node(node)?),
        [node, given @ ..] => return set_attributes(attempt, node, &pairs(given)?),
    };

    attempt.report.add_line("Node Attributes:");
    let mut all = Map::new();

    for node in attempt
        .conf
        .nodes()
        .map(|node| node.text("name"))
        .filter(|node| only.as_ref().is_none_or(|only| only == node))
    {
        let mut attributes = attempt.conf.node_attributes(node);
        attributes.shared_sort();

        if !attributes.is_empty() {
            attempt.report.add_line(
                attributes
                    .iter()
                    .fold(format!(" {node}:"), |line, (name, value)| format!("{line} {name}={value}")),
            );
            all.insert(node.into(), object(&attributes));
        }
    }

    attempt.report.add_result("node_attributes", all.into());
    Ok(())
}
