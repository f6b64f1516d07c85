//! The `resource`, `node` and `ra` levels of `crm`.

use ha_ctl::mon::{self, MonitorLayout};

use super::define::{agent_name, check};
use crate::arguments::{assign_meta, assign_parameters, lifetime, meta, parameters, strs, value_of};
use crate::attempt::{CommandAttempt, ExpectedState};
use crate::error::{Error, Result, refuse};
use crate::host_info::LocalHost;
use crate::moves::{MoveRequest, is_promotable};
use crate::pcs::agent_catalog::{print_details_of, tell};
use crate::session::Session;

pub fn status(session: &mut Session, words: &[String]) -> Result {
    let mut show = MonitorLayout { inactive: true, ..MonitorLayout::default() };
    for word in strs(words) {
        match word {
            "full" | "failcounts" => show.failcounts = true,
            "bynode" => show.by_node = true,
            "inactive" => {}
            _ => return Err(Error::Usage),
        }
    }
    let (_, seen) = session.snapshot_or_idle()?;
    session.report.line(mon::text(&seen, show).trim_end());
    session.report.tell("status", mon::json(&seen));
    Ok(())
}

pub fn resources(session: &mut Session, words: &[String]) -> Result {
    match words {
        [] => session.show_resources(None, true),
        _ => words.iter().try_for_each(|id| session.locate(id)),
    }
}

fn missing(id: &str) -> String {
    format!("Resource not found: {id}")
}

/// Sets a meta attribute on each resource, and removes it from everything inside the resource. For a resource directly inside a
/// clone, the attribute is set on the clone.
pub fn switch(work: &mut CommandAttempt, words: &[String], name: &str, value: &str) -> Result {
    for id in words {
        work.resource(id, missing(id))?;
        let own = work
            .conf
            .parent(id)
            .filter(|parent| ha_conf::draft::is_clone(parent))
            .map_or(id.as_str(), |clone| clone.id())
            .to_owned();
        for inner in work.family(&own) {
            work.conf.resource_mut(&inner)?.assign(name, if inner == own { value } else { "" });
        }
    }
    if words.is_empty() { Err(Error::Usage) } else { Ok(()) }
}

pub fn target(work: &mut CommandAttempt, words: &[String], role: &str) -> Result {
    switch(work, words, "target-role", role)?;
    for id in words {
        if role.ends_with("romoted") && !work.conf.enclosing_clone(id).is_some_and(is_promotable) {
            return refuse(format!("{id} is not a promotable resource"));
        }
        if role != "Stopped" {
            work.warn_of_blocking_relatives(id, "target-role", &["Stopped"]);
        }
        work.expect(id, if role == "Stopped" { ExpectedState::Stopped } else { ExpectedState::Running });
    }
    Ok(())
}

pub fn maintenance(work: &mut CommandAttempt, words: &[String]) -> Result {
    match strs(words)[..] {
        [_] | [_, "on" | "true"] => switch(work, &words[..1], "maintenance", "true"),
        [_, "off" | "false"] => switch(work, &words[..1], "maintenance", "false"),
        _ => Err(Error::Usage),
    }
}

pub fn restart(session: &mut Session, words: &[String]) -> Result {
    if words.is_empty() { Err(Error::Usage) } else { words.iter().try_for_each(|id| session.restart(id)) }
}

fn order<'a>(work: &CommandAttempt, words: &'a [String]) -> Result<MoveRequest<'a>> {
    let mut words = strs(words);
    words.pop_if(|last| *last == "force");
    let (id, node, time) = match words[..] {
        [id] => (id, None, None),
        [id, time] if work.conf.node(time).is_none() && lifetime(time).is_ok() => (id, None, Some(time)),
        [id, node] => (id, Some(node), None),
        [id, node, time] => (id, Some(node), Some(time)),
        _ => return Err(Error::Usage),
    };
    Ok(MoveRequest { id, node, promoted: false, lifetime: time.map(lifetime).transpose()? })
}

fn report_move_constraint(work: &mut CommandAttempt, what: &str, id: &str, node: &str) {
    work.report.say(format!("{what} constraint created for {id} to {node}"));
    work.report.say(format!("Use `crm resource clear {id}` to remove this constraint"));
}

pub fn pin(work: &mut CommandAttempt, words: &[String]) -> Result {
    let mut order = order(work, words)?;
    order.promoted = work.conf.enclosing_clone(order.id).is_some_and(is_promotable);
    match order.node {
        Some(node) => work.prefer(order).map(|()| report_move_constraint(work, "Move", order.id, node)),
        None => work.ban(order).map(|(_, node)| report_move_constraint(work, "Ban", order.id, &node)),
    }
}

pub fn ban(work: &mut CommandAttempt, words: &[String]) -> Result {
    let order = order(work, words)?;
    work.ban(order).map(|(_, node)| report_move_constraint(work, "Ban", order.id, &node))
}

pub fn clear(work: &mut CommandAttempt, words: &[String]) -> Result {
    let [id] = words else { return Err(Error::Usage) };
    work.clear(MoveRequest { id, node: None, promoted: false, lifetime: None }, false)?;
    work.report.say(format!("Removed migration constraints for {id}"));
    Ok(())
}

pub fn cleanup(session: &mut Session, words: &[String]) -> Result {
    let words = strs(words);
    if words.len() > 2 {
        Err(Error::Usage)
    } else {
        session.cleanup(words.first().copied(), words.get(1).copied())
    }
}

pub fn attribute(work: &mut CommandAttempt, words: &[String], is_meta: bool) -> Result {
    let (id, name, value) = match strs(words)[..] {
        [id, "set", name, value] => (id, name, Some(value)),
        [id, "delete", name] => (id, name, Some("")),
        [id, "show", name] => (id, name, None),
        _ => return Err(Error::Usage),
    };
    let own = work.resource(id, missing(id))?;
    let Some(value) = value else {
        let all = if is_meta { meta(own) } else { parameters(own) };
        let value = value_of(&all, name).ok_or_else(|| format!("Attribute '{name}' not found for '{id}'"))?;
        work.report.line(value);
        work.report.tell(name, value.into());
        return Ok(());
    };
    let (given, agent) = (vec![(name.to_owned(), value.to_owned())], own.get("agent").map(str::to_owned));
    match agent.filter(|_| !is_meta) {
        Some(agent) => {
            assign_parameters(work.conf.resource_mut(id)?, &given)?;
            check(work, id, &agent, &given)
        }
        None if is_meta => assign_meta(work.conf.resource_mut(id)?, &given),
        None => refuse(format!("{id} is no primitive, and has no parameters")),
    }
}

pub fn node(work: &mut CommandAttempt, words: &[String], mode: &str, on: bool) -> Result {
    let mut nodes = words.to_vec();
    match nodes.pop_if(|last| last == "forever" || last == "reboot") {
        Some(lifetime) if lifetime == "reboot" => {
            return refuse("it stands in cluster.conf, and holds beyond a reboot");
        }
        _ if nodes.is_empty() => nodes.push(work.own_node()?),
        _ => {}
    }
    nodes.iter().try_for_each(|node| work.switch_node_mode(node, mode, on))
}

pub fn fence(session: &mut Session, words: &[String]) -> Result {
    let [node] = words else { return Err(Error::Usage) };
    session.confirm_unless_forced(&format!(
        "Fencing {node} shuts it down, and moves its resources. Do you want to fence it?"
    ))?;
    session.fence(node)
}

pub fn confirm(session: &mut Session, words: &[String]) -> Result {
    let [node] = words else { return Err(Error::Usage) };
    session.confirm(node)
}

pub fn classes(session: &mut Session, words: &[String]) -> Result {
    let providers = ha_agents::providers(&session.t.root).join(" ");
    let line =
        |class: &&str| if *class == "ocf" { format!("ocf / {providers}") } else { (*class).to_owned() };
    let mut all: Vec<String> = ha_agents::standards().iter().chain(&["stonith"]).map(line).collect();
    all.sort();
    tell(&mut session.report, "classes", &all);
    if words.is_empty() { Ok(()) } else { Err(Error::Usage) }
}

pub fn agents(session: &mut Session, words: &[String]) -> Result {
    let all = match strs(words)[..] {
        ["stonith"] => crate::pcs::agent_catalog::all_fence_agents(),
        [class, ..] if !ha_agents::standards().contains(&class) => {
            return refuse(format!("class {class} does not exist"));
        }
        [class] => ha_agents::list(&session.t.root, class, None),
        [class, provider] => ha_agents::list(&session.t.root, class, Some(provider)),
        _ => return Err(Error::Usage),
    };
    tell(&mut session.report, "agents", &all);
    Ok(())
}

pub fn providers(session: &mut Session, words: &[String]) -> Result {
    let ([name], root) = (words, &session.t.root) else { return Err(Error::Usage) };
    let mut all = ha_agents::providers(root);
    all.retain(|provider| ha_agents::list(root, "ocf", Some(provider)).contains(name));
    tell(&mut session.report, "providers", &all);
    Ok(())
}

pub fn describe(session: &mut Session, words: &[String]) -> Result {
    let [name] = words else { return Err(Error::Usage) };
    match name.strip_prefix("stonith:") {
        Some(name) => crate::pcs::agent_catalog::print_fence_agent_details(session, name, false),
        None => print_details_of(session, &agent_name(&LocalHost::new(&session.t.root, false), name), false),
    }
}
