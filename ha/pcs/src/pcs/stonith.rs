//! Fence devices and their levels.

use serde_json::json;

use super::command_line::PcsCommandLine;
use crate::arguments::{NameValuePairs, check_id, pairs, sections, strs};
use crate::attempt::CommandAttempt;
use crate::error::{Error, Result, quoted, refuse};
use crate::session::Session;

pub fn all(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    super::none(words).and_then(|()| status(work, line, words))
}

pub fn status(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    words.iter().try_for_each(|name| agent(work, name).map(drop))?;
    let mut all = Vec::new();
    let is_meant = |name: &str| words.is_empty() || words.iter().any(|word| word == name);
    for device in work.conf.devices().filter(|device| is_meant(device.text("name"))) {
        let (name, agent) = (device.text("name"), device.text("agent"));
        let nodes: Vec<&str> = work.conf.fenced_by(name).into_iter().map(|(node, _)| node).collect();
        work.report.line(format!("  * {name}\t(stonith:{agent}):\t Fences [ {} ]", nodes.join(" ")));
        all.push(json!({ "id": name, "agent": agent, "nodes": nodes }));
    }
    if all.is_empty() {
        work.report.line("NO stonith devices configured");
    }
    work.report.tell("devices", all.into());
    Ok(())
}

fn set(work: &mut CommandAttempt, name: &str, agent: &str, words: &[String]) -> Result {
    let (first, more) = sections(words, &["op", "meta"]);
    let (mut given, mut meta) = (pairs(first)?, NameValuePairs::new());
    given.sort();
    for (_, own) in more.iter().filter(|(keyword, _)| *keyword == "meta") {
        meta.extend(pairs(own)?);
    }
    work.set_stonith(name, agent, given, meta, more.iter().any(|(keyword, _)| *keyword == "op"))
}

pub fn create(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    let [name, agent, rest @ ..] = words else { return Err(Error::Usage) };
    check_id(name, "stonith name")?;
    if work.conf.is_used(name) {
        return refuse(format!("'{name}' already exists"));
    }
    set(work, name, agent.trim_start_matches("stonith:"), rest)
}

fn agent(work: &CommandAttempt, name: &str) -> Result<String> {
    let device = work.conf.device(name).ok_or_else(|| format!("Resource '{name}' does not exist."))?;
    Ok(device.text("agent").into())
}

pub fn update(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    let [name, rest @ ..] = words else { return Err(Error::Usage) };
    set(work, name, &agent(work, name)?, super::some(rest)?)
}

pub fn delete(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    for name in super::some(words)? {
        agent(work, name)?;
        work.conf.delete_device(name);
        work.report.say(format!("Deleting Resource - {name}"));
    }
    Ok(())
}

pub fn levels(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    super::none(words)?;
    let all = work.conf.levels();
    for of_node in all.chunk_by(|one, other| one.0 == other.0) {
        work.report.line(format!("Target: {}", of_node[0].0));
        of_node.iter().for_each(|(_, level, devices)| {
            work.report.line(format!("  Level {level} - {}", devices.join(",")));
        });
    }
    let object = |(node, level, devices): &(&str, u32, Vec<&str>)| json!({ "target": node, "level": level, "devices": devices });
    work.report.tell("levels", all.iter().map(object).collect());
    Ok(())
}

fn level(word: &str) -> Result<u32> {
    let level = word.parse().ok().filter(|level| (1..=9).contains(level));
    level.ok_or_else(|| format!("'{word}' is not a valid level value, use 1..9").into())
}

pub fn add_level(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    let [number, node, rest @ ..] = words else { return Err(Error::Usage) };
    let (number, node) = (level(number)?, work.node(node.trim_start_matches("node%"))?);
    let devices: Vec<&str> = super::some(rest)?.iter().flat_map(|word| word.split(',')).collect();
    let missing: Vec<&str> =
        devices.iter().copied().filter(|name| work.conf.device(name).is_none()).collect();
    if !missing.is_empty() {
        return refuse(format!("Stonith resource(s) {} do not exist", quoted(missing)));
    }
    if let Some((.., old)) =
        work.conf.levels().into_iter().find(|(own, level, _)| *own == node && *level == number)
    {
        return refuse(format!(
            "Fencing level for '{node}' at level '{number}' with device(s) {} already exists",
            quoted(old)
        ));
    }
    work.conf.add_level(&node, number, &devices);
    Ok(())
}

/// Removes the levels with `number` from the node that `words` names, and returns how many were removed.
fn remove(work: &mut CommandAttempt, number: Option<u32>, words: &[String]) -> Result<usize> {
    let node = match strs(words)[..] {
        [] => None,
        [node] | ["target", node] => Some(work.node(node)?),
        _ => return Err(Error::Usage),
    };
    let all = work.conf.levels().into_iter().map(|(node, level, _)| (node.to_owned(), level));
    let goes: Vec<_> = all
        .filter(|(own, level)| {
            node.as_ref().is_none_or(|node| node == own) && number.is_none_or(|n| n == *level)
        })
        .collect();
    goes.iter().for_each(|(node, level)| work.conf.remove_level(node, *level));
    Ok(goes.len())
}

pub fn remove_level(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    let [number, rest @ ..] = words else { return Err(Error::Usage) };
    match remove(work, Some(level(number)?), rest)? {
        0 => refuse(format!("Fencing level at level '{number}' does not exist")),
        _ => Ok(()),
    }
}

pub fn clear_levels(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    remove(work, None, words).map(drop)
}

pub fn fence(session: &mut Session, _: &PcsCommandLine, words: &[String]) -> Result {
    let [node] = words else { return Err(Error::Usage) };
    session.fence(node)
}

pub fn confirm(session: &mut Session, _: &PcsCommandLine, words: &[String]) -> Result {
    let [node] = words else { return Err(Error::Usage) };
    session.confirm(node)
}
