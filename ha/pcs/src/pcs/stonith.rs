//! Fence devices and their levels.

use base::SharedSort;
use serde_json::json;

use super::command_line::PcsCommandLine;
use crate::arguments::{NameValuePairs, check_id, optional_arg, pairs, sections, strs, without_agent};
use crate::attempt::CommandAttempt;
use crate::error::{Error, Result, quoted, refuse};
use crate::session::Session;

pub fn all(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args).and_then(|()| status(attempt, line, args))
}

pub fn status(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    args.iter().try_for_each(|name| agent(attempt, name).map(drop))?;
    let mut all = Vec::new();
    let is_selected = |name: &str| args.is_empty() || args.iter().any(|word| word == name);
    for device in attempt.conf.devices().filter(|device| is_selected(device.text("name"))) {
        let name = device.text("name");
        let agent = device.text("agent");
        let nodes: Vec<&str> = attempt.conf.fenced_by(name).into_iter().map(|(node, _)| node).collect();
        attempt.report.add_line(format!("  * {name}\t(stonith:{agent}):\t Fences [ {} ]", nodes.join(" ")));
        all.push(json!({ "id": name, "agent": agent, "nodes": nodes }));
    }

    if all.is_empty() {
        attempt.report.add_line("NO stonith devices configured");
    }

    attempt.report.add_result("devices", all.into());
    Ok(())
}

fn set(attempt: &mut CommandAttempt, name: &str, agent: &str, args: &[String]) -> Result {
    let (first, keyword_sections) = sections(args, &["op", "meta"]);
    let mut given = pairs(first)?;
    let mut meta = NameValuePairs::new();
    given.shared_sort();

    for (_, words) in keyword_sections.iter().filter(|(keyword, _)| *keyword == "meta") {
        meta.extend(pairs(words)?);
    }

    attempt.set_stonith(
        name,
        agent,
        given,
        meta,
        keyword_sections.iter().any(|(keyword, _)| *keyword == "op"),
    )
}

pub fn create(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let [name, agent, rest @ ..] = args else { return Err(Error::Usage) };
    check_id(name, "stonith name")?;

    if attempt.conf.is_used(name) {
        return refuse(format!("'{name}' already exists"));
    }

    set(attempt, name, agent.trim_start_matches("stonith:"), rest)
}

fn agent(attempt: &CommandAttempt, name: &str) -> Result<String> {
    let device = attempt.conf.device(name).ok_or_else(|| format!("Resource '{name}' does not exist."))?;
    Ok(device.text("agent").into())
}

pub fn update(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let [name, rest @ ..] = args else { return Err(Error::Usage) };
    let agent = agent(attempt, name)?;

    set(attempt, name, &agent, super::require_args(without_agent(rest, &agent)?)?)
}

pub fn delete(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    for name in super::require_args(args)? {
        agent(attempt, name)?;
        attempt.conf.delete_device(name);
        attempt.report.add_message(format!("Deleting Resource - {name}"));
    }
    Ok(())
}

pub fn levels(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let all = attempt.conf.levels();
    for of_node in all.chunk_by(|one, other| one.0 == other.0) {
        attempt.report.add_line(format!("Target: {}", of_node[0].0));
        for (_, level, devices) in of_node.iter() {
            attempt.report.add_line(format!("  Level {level} - {}", devices.join(",")));
        }
    }

    let object = |(node, level, devices): &(&str, u32, Vec<&str>)| json!({ "target": node, "level": level, "devices": devices });
    attempt.report.add_result("levels", all.iter().map(object).collect());
    Ok(())
}

fn level(word: &str) -> Result<u32> {
    let level = word.parse().ok().filter(|level| (1..=9).contains(level));
    level.ok_or_else(|| format!("'{word}' is not a valid level value, use 1..9").into())
}

pub fn add_level(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let [number, node, rest @ ..] = args else { return Err(Error::Usage) };
    let number = level(number)?;
    let node = attempt.node(node.trim_start_matches("node%"))?;
    let devices: Vec<&str> = super::require_args(rest)?.iter().flat_map(|word| word.split(',')).collect();
    let missing: Vec<&str> =
        devices.iter().copied().filter(|name| attempt.conf.device(name).is_none()).collect();
    if !missing.is_empty() {
        return refuse(format!("Stonith resource(s) {} do not exist", quoted(missing)));
    }

    if let Some((.., old)) =
        attempt.conf.levels().into_iter().find(|(target, level, _)| *target == node && *level == number)
    {
        return refuse(format!(
            "Fencing level for '{node}' at level '{number}' with device(s) {} already exists",
            quoted(old)
        ));
    }

    attempt.conf.add_level(&node, number, &devices);
    Ok(())
}

/// Removes the levels with `number` from the node that `args` names, and returns how many were removed.
fn remove(attempt: &mut CommandAttempt, number: Option<u32>, args: &[String]) -> Result<usize> {
    let node = match strs(args)[..] {
        [] => None,
        [node] | ["target", node] => Some(attempt.node(node)?),
        _ => return Err(Error::Usage),
    };

    let all = attempt.conf.levels().into_iter().map(|(node, level, _)| (node.to_owned(), level));
    let to_remove: Vec<_> = all
        .filter(|(target, level)| {
            node.as_ref().is_none_or(|node| node == target) && number.is_none_or(|n| n == *level)
        })
        .collect();

    for (node, level) in to_remove.iter() {
        attempt.conf.remove_level(node, *level);
    }

    Ok(to_remove.len())
}

pub fn remove_level(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    let [number, rest @ ..] = args else { return Err(Error::Usage) };
    match remove(attempt, Some(level(number)?), rest)? {
        0 => refuse(format!("Fencing level at level '{number}' does not exist")),
        _ => Ok(()),
    }
}

pub fn clear_levels(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    remove(attempt, None, args).map(drop)
}

pub fn verify_levels(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let devices = attempt.conf.levels().into_iter().flat_map(|(.., devices)| devices);
    let missing: Vec<&str> = devices.filter(|name| attempt.conf.device(name).is_none()).collect();

    if missing.is_empty() {
        Ok(())
    } else {
        refuse(format!("Stonith resource(s) {} do not exist", quoted(missing)))
    }
}

pub fn all_history(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args).and_then(|()| history(session, line, args))
}

pub fn history(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    session.show_fence_history(optional_arg(args)?, true)
}

pub fn clear_history(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    let node = optional_arg(args)?;

    session.clear_fence_history(node)?;
    session.show_fence_history(node, true)
}

pub fn fence(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    let [node] = args else { return Err(Error::Usage) };
    session.fence(node)
}

pub fn confirm(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    let [node] = args else { return Err(Error::Usage) };
    session.confirm_fenced(node)
}
