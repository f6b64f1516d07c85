//! Cluster properties, defaults and node modes.

use ha_conf::rm::{is_default, is_property};
use serde_json::{Map, Value, json};

use super::command_line::PcsCommandLine;
use super::resource_config::{self, show_pairs};
use crate::arguments::{NameValuePairs, pairs, value_of};
use crate::attempt::CommandAttempt;
use crate::error::{Result, refuse};

fn object(pairs: &NameValuePairs) -> Value {
    pairs.iter().map(|(name, value)| (name.clone(), json!(value))).collect::<Map<_, _>>().into()
}

pub fn all_properties(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    super::none(words).and_then(|()| properties(work, line, words))
}

pub fn properties(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    let mut all = if line.has("--defaults") { NameValuePairs::new() } else { work.settings(is_property) };
    if line.has("--all") || line.has("--defaults") || !words.is_empty() {
        let unset: NameValuePairs = work
            .default_properties()
            .into_iter()
            .filter(|(name, _)| value_of(&all, name).is_none())
            .collect();
        all.extend(unset);
    }
    all.retain(|(name, _)| words.is_empty() || words.contains(name));
    all.sort();
    work.report.line("Cluster Properties:");
    all.iter().for_each(|(name, value)| work.report.line(format!(" {name}: {value}")));
    work.report.tell("properties", object(&all));
    work.report.tell("nvsets", resource_config::sets("cib-bootstrap-options", &all));
    Ok(())
}

pub fn set(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    work.set_properties(&pairs(super::some(words)?)?)
}

pub fn unset(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    let mut errors = Vec::new();
    for name in super::some(words)? {
        if !is_property(name) || work.conf.rm().get(name).is_none() {
            let said = format!(
                "Cannot remove property '{name}', it is not present in property set 'cib-bootstrap-options'"
            );
            work.doubt(said, &mut errors);
        } else {
            work.conf.rm_mut().unset(name);
        }
    }
    crate::error::refuse_all(errors)
}

/// Returns the defaults to set, or `None` if the command should show them.
fn wanted(work: &mut CommandAttempt, words: &[String]) -> Result<Option<NameValuePairs>> {
    let mut given = match words {
        [] => return Ok(None),
        [only] if only == "config" => return Ok(None),
        [first, ..] if first == "set" => {
            return refuse("there is one set of defaults: `update NAME=VALUE` changes it");
        }
        [first, rest @ ..] if first == "update" => pairs(super::some(rest)?)?,
        _ => pairs(words)?,
    };
    given.sort();
    work.report.warn("Defaults do not apply to resources which override them with their own defined values");
    Ok(Some(given))
}

fn show_defaults(work: &mut CommandAttempt, name: &str, mut all: NameValuePairs) {
    all.sort();
    if all.is_empty() {
        work.report.line("No defaults set");
    }
    show_pairs(&mut work.report, "", &format!("Meta Attrs: {name}-meta_attributes"), &all);
    work.report.tell(name, object(&all));
    work.report.tell("meta_attributes", resource_config::set(name, "meta", &all));
    work.report.tell("instance_attributes", json!([]));
}

pub fn defaults(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    match wanted(work, words)? {
        Some(given) => work.set_defaults(&given)?,
        None => show_defaults(work, "rsc_defaults", work.settings(is_default)),
    }
    Ok(())
}

pub fn op_defaults(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    match wanted(work, words)? {
        Some(given) => given.iter().for_each(|(name, value)| work.conf.set_op_default(name, value)),
        None => show_defaults(work, "op_defaults", work.op_defaults()),
    }
    Ok(())
}

fn switch(
    work: &mut CommandAttempt,
    line: &PcsCommandLine,
    words: &[String],
    mode: &str,
    on: bool,
) -> Result {
    let nodes = match (line.has("--all"), words) {
        (true, []) => work.conf.nodes().map(|node| node.text("name").to_owned()).collect(),
        (true, _) => return refuse("Cannot specify both --all and a list of nodes."),
        (false, []) => vec![work.own_node()?],
        (false, _) => words.to_vec(),
    };
    nodes.iter().try_for_each(|node| work.switch_node_mode(node, mode, on))
}

pub fn standby(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    switch(work, line, words, "standby", true)
}

pub fn unstandby(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    switch(work, line, words, "standby", false)
}

pub fn maintenance(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    switch(work, line, words, "maintenance", true)
}

pub fn unmaintenance(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    switch(work, line, words, "maintenance", false)
}

pub fn attributes(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    let only = match words {
        [] => None,
        [node] => Some(work.node(node)?),
        _ => {
            return refuse(
                "nodes have no attributes but standby and maintenance, which have commands of their own",
            );
        }
    };
    work.report.line("Node Attributes:");
    let mut all = Map::new();
    for node in work
        .conf
        .nodes()
        .map(|node| node.text("name"))
        .filter(|node| only.as_ref().is_none_or(|only| only == node))
    {
        let modes =
            ["maintenance", "standby"].into_iter().filter(|mode| work.conf.is_node_in_mode(node, mode));
        let own: NameValuePairs = modes.map(|mode| (mode.into(), "on".into())).collect();
        if !own.is_empty() {
            work.report
                .line(own.iter().fold(format!(" {node}:"), |line, (mode, on)| format!("{line} {mode}={on}")));
            all.insert(node.into(), object(&own));
        }
    }
    work.report.tell("node_attributes", all.into());
    Ok(())
}
