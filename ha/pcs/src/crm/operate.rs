//! The `resource`, `node` and `ra` levels of `crm`.

use base::{SharedSort, shell_command};
use ha_cli::mon::{self, MonitorLayout};
use ha_conf::rm::Operation;
use ha_services::manager::agent::OcfCode;
use ha_services::manager::api::{AttributeChange, AttributeRequest};

use super::define::{agent_name, check};
use crate::arguments::{assign_meta, assign_parameters, lifetime, meta, parameters, strs, value_of};
use crate::attempt::{CommandAttempt, CommandReport, ExpectedState};
use crate::attribute_commands::request_transient;
use crate::error::{Error, Result, refuse};
use crate::host_info::LocalHost;
use crate::moves::{MoveRequest, is_promotable};
use crate::pcs::agent_catalog::{add_result, print_details_of};
use crate::session::Session;

pub fn status(session: &mut Session, args: &[String]) -> Result {
    let mut layout = MonitorLayout { inactive: true, ..MonitorLayout::default() };
    for word in strs(args) {
        match word {
            "full" => (layout.failcounts, layout.attributes) = (true, true),
            "failcounts" => layout.failcounts = true,
            "noheaders" => layout.hides_summary = true,
            "bynode" => layout.by_node = true,
            "inactive" => {}
            _ => return Err(Error::Usage),
        }
    }

    let (_, snapshot) = session.snapshot_or_idle()?;
    session.report.add_line(mon::text(&snapshot, layout).trim_end());
    session.report.add_result("status", mon::json(&snapshot));
    Ok(())
}

pub fn resources(session: &mut Session, args: &[String]) -> Result {
    match args {
        [] => session.show_resources(None, true),
        _ => args.iter().try_for_each(|id| session.locate(id)),
    }
}

fn not_found_message(id: &str) -> String {
    format!("Resource not found: {id}")
}

/// Sets a meta attribute on each resource, and removes it from everything inside the resource. For a resource directly inside a
/// clone, the attribute is set on the clone.
pub fn set_meta_recursively(
    attempt: &mut CommandAttempt,
    args: &[String],
    name: &str,
    value: &str,
) -> Result {
    for id in args {
        attempt.resource(id, not_found_message(id))?;
        let outer_id = attempt
            .conf
            .parent(id)
            .filter(|parent| ha_conf::draft::is_clone(parent))
            .map_or(id.as_str(), |clone| clone.id())
            .to_owned();

        for inner in attempt.self_and_descendants(&outer_id) {
            attempt.conf.resource_mut(&inner)?.assign(name, if inner == outer_id { value } else { "" });
        }
    }
    if args.is_empty() { Err(Error::Usage) } else { Ok(()) }
}

pub fn target(attempt: &mut CommandAttempt, args: &[String], role: &str) -> Result {
    set_meta_recursively(attempt, args, "target-role", role)?;
    for id in args {
        if role.ends_with("romoted") && !attempt.conf.enclosing_clone(id).is_some_and(is_promotable) {
            return refuse(format!("{id} is not a promotable resource"));
        }

        if role != "Stopped" {
            attempt.warn_of_blocking_relatives(id, "target-role", &["Stopped"]);
        }

        attempt.expect(id, if role == "Stopped" { ExpectedState::Stopped } else { ExpectedState::Running });
    }

    Ok(())
}

pub fn maintenance(attempt: &mut CommandAttempt, args: &[String]) -> Result {
    match strs(args)[..] {
        [_] | [_, "on" | "true"] => set_meta_recursively(attempt, &args[..1], "maintenance", "true"),
        [_, "off" | "false"] => set_meta_recursively(attempt, &args[..1], "maintenance", "false"),
        _ => Err(Error::Usage),
    }
}

pub fn restart(session: &mut Session, args: &[String]) -> Result {
    if args.is_empty() { Err(Error::Usage) } else { args.iter().try_for_each(|id| session.restart(id)) }
}

fn parse_move_request<'a>(attempt: &CommandAttempt, args: &'a [String]) -> Result<MoveRequest<'a>> {
    let mut args = strs(args);
    args.pop_if(|last| *last == "force");

    let (id, node, time) = match args[..] {
        [id] => (id, None, None),
        [id, time] if attempt.conf.node(time).is_none() && lifetime(time).is_ok() => (id, None, Some(time)),
        [id, node] => (id, Some(node), None),
        [id, node, time] => (id, Some(node), Some(time)),
        _ => return Err(Error::Usage),
    };

    Ok(MoveRequest { id, node, promoted: false, lifetime: time.map(lifetime).transpose()? })
}

fn report_move_constraint(attempt: &mut CommandAttempt, action: &str, id: &str, node: &str) {
    attempt.report.add_message(format!("{action} constraint created for {id} to {node}"));
    attempt.report.add_message(format!(
        "Use `{}` to remove this constraint",
        shell_command!("crm resource clear {}", id)
    ));
}

pub fn pin(attempt: &mut CommandAttempt, args: &[String]) -> Result {
    let mut request = parse_move_request(attempt, args)?;
    request.promoted = attempt.conf.enclosing_clone(request.id).is_some_and(is_promotable);

    match request.node {
        Some(node) => {
            attempt.prefer(request).map(|()| report_move_constraint(attempt, "Move", request.id, node))
        }
        None => {
            attempt.ban(request).map(|(_, node)| report_move_constraint(attempt, "Ban", request.id, &node))
        }
    }
}

pub fn ban(attempt: &mut CommandAttempt, args: &[String]) -> Result {
    let request = parse_move_request(attempt, args)?;
    attempt.ban(request).map(|(_, node)| report_move_constraint(attempt, "Ban", request.id, &node))
}

pub fn clear(attempt: &mut CommandAttempt, args: &[String]) -> Result {
    let [id] = args else { return Err(Error::Usage) };
    attempt.clear(MoveRequest { id, node: None, promoted: false, lifetime: None }, false)?;
    attempt.report.add_message(format!("Removed migration constraints for {id}"));
    Ok(())
}

pub fn cleanup(session: &mut Session, args: &[String]) -> Result {
    let args = strs(args);
    if args.len() > 2 {
        Err(Error::Usage)
    } else {
        session.cleanup(args.first().copied(), args.get(1).copied())
    }
}

pub fn attribute(attempt: &mut CommandAttempt, args: &[String], is_meta: bool) -> Result {
    let (id, name, value) = match strs(args)[..] {
        [id, "set", name, value] => (id, name, Some(value)),
        [id, "delete", name] => (id, name, Some("")),
        [id, "show", name] => (id, name, None),
        _ => return Err(Error::Usage),
    };

    let resource = attempt.resource(id, not_found_message(id))?;
    let Some(value) = value else {
        let all = if is_meta { meta(resource) } else { parameters(resource) };
        let value = value_of(&all, name).ok_or_else(|| format!("Attribute '{name}' not found for '{id}'"))?;
        attempt.report.add_line(value);
        attempt.report.add_result(name, value.into());
        return Ok(());
    };

    let given = vec![(name.to_owned(), value.to_owned())];
    let agent = resource.get("agent").map(str::to_owned);
    match agent.filter(|_| !is_meta) {
        Some(agent) => {
            assign_parameters(attempt.conf.resource_mut(id)?, &given)?;
            check(attempt, id, &agent, &given)
        }
        None if is_meta => assign_meta(attempt.conf.resource_mut(id)?, &given),
        None => refuse(format!("{id} has no parameters because it is not a primitive")),
    }
}

pub fn node(attempt: &mut CommandAttempt, args: &[String], mode: &str, on: bool) -> Result {
    let mut nodes = args.to_vec();
    match nodes.pop_if(|last| last == "forever" || last == "reboot") {
        Some(lifetime) if lifetime == "reboot" => {
            return refuse(
                "the lifetime reboot is not supported: node modes are stored in cluster.conf and persist across reboots",
            );
        }
        _ if nodes.is_empty() => nodes.push(attempt.local_node()?),
        _ => {}
    }

    nodes.iter().try_for_each(|node| attempt.switch_node_mode(node, mode, on))
}

/// Parses `NODE set NAME VALUE`, `NODE delete NAME` or `NODE show NAME`. The value is empty for `delete`, and `None` for `show`.
fn parse_node_attribute(args: &[String]) -> Result<(&str, &str, Option<&str>)> {
    match strs(args)[..] {
        [node, "set", name, value] => Ok((node, name, Some(value))),
        [node, "delete", name] => Ok((node, name, Some(""))),
        [node, "show", name] => Ok((node, name, None)),
        _ => Err(Error::Usage),
    }
}

fn show_node_attribute(report: &mut CommandReport, scope: &str, name: &str, value: Option<&str>) -> Result {
    let value = value.ok_or_else(|| format!("{name} is not set"))?;
    report.add_line(format!("scope={scope}  name={name} value={value}"));
    report.add_result(name, value.into());
    Ok(())
}

pub fn node_attribute(attempt: &mut CommandAttempt, args: &[String]) -> Result {
    match parse_node_attribute(args)? {
        (node, name, Some(value)) => attempt.set_node_attribute(node, name, value),
        (node, name, None) => {
            let all = attempt.conf.node_attributes(&attempt.node(node)?);
            show_node_attribute(&mut attempt.report, "nodes", name, value_of(&all, name))
        }
    }
}

pub fn transient_attribute(session: &mut Session, args: &[String]) -> Result {
    let (node, name, value) = parse_node_attribute(args)?;
    session.require_live_cluster()?;

    let change = value.map(|value| match value {
        "" => AttributeChange::Delete,
        value => AttributeChange::Set { value: value.into(), delay_ms: None, is_private: false },
    });

    let request = AttributeRequest { name: name.into(), node: Some(node.into()), all_nodes: false, change };
    let values = request_transient(&session.t.root, &request)?;

    match value {
        Some(_) => Ok(()),
        None => show_node_attribute(
            &mut session.report,
            "status",
            name,
            values.values().next().map(String::as_str),
        ),
    }
}

/// Switches maintenance mode for the whole cluster, or for one resource.
pub fn cluster_maintenance(attempt: &mut CommandAttempt, args: &[String], is_on: bool) -> Result {
    match args {
        [] => attempt.set_properties(&vec![("maintenance-mode".into(), is_on.to_string())]),
        [_] => set_meta_recursively(attempt, args, "maintenance", &is_on.to_string()),
        _ => Err(Error::Usage),
    }
}

/// `crm maintenance action`.
pub fn action(session: &mut Session, args: &[String]) -> Result {
    let (id, operation) = match strs(args)[..] {
        [id, "start"] => (id, Operation::Start),
        [id, "stop"] => (id, Operation::Stop),
        [id, "monitor"] => (id, Operation::Monitor),
        _ => return Err(Error::Usage),
    };

    match session.debug_run(id, operation, false)? {
        OcfCode::Ok | OcfCode::Promoted => Ok(()),
        code => refuse(format!("{} of {id} returned '{}'", operation.as_str(), code.description())),
    }
}

pub fn failcount(session: &mut Session, args: &[String]) -> Result {
    let (id, node) = match strs(args)[..] {
        [id, "show", node] => (id, node),
        [id, "delete", node] | [id, "set", node, "0"] => return session.cleanup(Some(id), Some(node)),
        [_, "set", _, _] => return refuse("a fail count can only be set to 0"),
        _ => return Err(Error::Usage),
    };

    let snapshot = session.live_snapshot()?;
    snapshot
        .rm
        .host(node)
        .ok_or_else(|| format!("Node '{node}' does not appear to exist in configuration"))?;

    let resources =
        &snapshot.rm.resources[snapshot.rm.resources_by_name(id).ok_or_else(|| not_found_message(id))?];
    let failures = snapshot.status.failures.iter().filter(|failure| {
        base::text::same_name(&failure.node, node) && resources.iter().any(|one| one.name == failure.resource)
    });
    let count: usize = failures.map(|failure| failure.count).sum();

    show_node_attribute(&mut session.report, "status", &format!("fail-count-{id}"), Some(&count.to_string()))
}

pub fn fence(session: &mut Session, args: &[String]) -> Result {
    let [node] = args else { return Err(Error::Usage) };
    session.confirm_unless_forced(&format!(
        "Fencing {node} will shut it down and move its resources. Do you want to fence it?"
    ))?;

    session.fence(node)
}

pub fn confirm(session: &mut Session, args: &[String]) -> Result {
    let [node] = args else { return Err(Error::Usage) };
    session.confirm_fenced(node)
}

pub fn classes(session: &mut Session, args: &[String]) -> Result {
    let providers = ha_engine::agents::providers(&session.t.root).join(" ");
    let line =
        |class: &&str| if *class == "ocf" { format!("ocf / {providers}") } else { (*class).to_owned() };
    let mut all: Vec<String> = ha_engine::agents::standards().iter().chain(&["stonith"]).map(line).collect();

    all.shared_sort();
    add_result(&mut session.report, "classes", &all);

    if args.is_empty() { Ok(()) } else { Err(Error::Usage) }
}

pub fn agents(session: &mut Session, args: &[String]) -> Result {
    let all = match strs(args)[..] {
        ["stonith"] => crate::pcs::agent_catalog::all_fence_agents(),
        [class, ..] if !ha_engine::agents::standards().contains(&class) => {
            return refuse(format!("class {class} does not exist"));
        }
        [class] => ha_engine::agents::list(&session.t.root, class, None),
        [class, provider] => ha_engine::agents::list(&session.t.root, class, Some(provider)),
        _ => return Err(Error::Usage),
    };

    add_result(&mut session.report, "agents", &all);
    Ok(())
}

pub fn providers(session: &mut Session, args: &[String]) -> Result {
    let ([name], root) = (args, &session.t.root) else { return Err(Error::Usage) };
    let mut all = ha_engine::agents::providers(root);
    all.retain(|provider| ha_engine::agents::list(root, "ocf", Some(provider)).contains(name));
    add_result(&mut session.report, "providers", &all);
    Ok(())
}

pub fn describe(session: &mut Session, args: &[String]) -> Result {
    let [name] = args else { return Err(Error::Usage) };
    match name.strip_prefix("stonith:") {
        Some(name) => crate::pcs::agent_catalog::print_fence_agent_details(session, name, false),
        None => print_details_of(session, &agent_name(&LocalHost::new(&session.t.root, false), name), false),
    }
}
