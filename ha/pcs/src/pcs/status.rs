//! The status commands, which show what runs where.

use base::SharedSort;
use ha_cli::mon::{self, MonitorLayout};
use ha_services::manager::api::NodeState;
use serde_json::{Map, json};

use super::command_line::PcsCommandLine;
use super::{resource_config, resources};
use crate::error::{Error, Result, refuse};
use crate::session::Session;

pub fn all(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let layout = MonitorLayout {
        inactive: !line.has("--hide-inactive"),
        failcounts: line.has("--full"),
        attributes: line.has("--full"),
        ..MonitorLayout::default()
    };

    let (name, mut snapshot) = session.snapshot_or_idle()?;
    session.report.add_result("status", mon::json(&snapshot));
    session.report.add_line(format!("Cluster name: {name}"));

    // Unlike crm_mon, pcs has a section for this warning.
    if let Some(warning) = snapshot.fencing_warning.take() {
        session.report.add_line(format!("\nWARNINGS:\n{warning}\n"));
    }

    session.report.add_line(mon::text(&snapshot, layout).trim_end());

    if session.options.file.is_none() {
        session.report.add_line("\nDaemon Status:\n  plinthd: active");
    }

    session.report.add_result("cluster", name.into());
    Ok(())
}

pub fn xml(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let (_, snapshot) = session.snapshot_or_idle()?;
    session.report.add_line(
        mon::xml(&snapshot, MonitorLayout { inactive: true, ..MonitorLayout::default() }).trim_end(),
    );
    session.report.add_result("status", mon::json(&snapshot));
    Ok(())
}

pub fn cluster(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let (_, snapshot) = session.snapshot_or_idle()?;
    session.report.add_line("Cluster Status:");

    for line in mon::summary(&snapshot).lines().filter(|line| !line.is_empty()) {
        session.report.add_line(format!(" {line}"));
    }

    session.report.add_result("status", mon::json(&snapshot));
    Ok(())
}

pub fn all_resources(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args).and_then(|()| resources(session, line, args))
}

pub fn resources(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    match args {
        [] | [_] => session.show_resources(args.first().map(String::as_str), !line.has("--hide-inactive")),
        _ => Err(Error::Usage),
    }
}

/// `resource show` from pcs 0.9.
pub fn show(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    if args.is_empty() && !line.has("--full") {
        return resources(session, line, args);
    }
    session.run_command(&|attempt| resource_config::resources(attempt, line, args))
}

pub fn nodes(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let snapshot = session.live_snapshot()?;
    let kinds = ["Online", "Standby", "Standby with resource(s) running", "Maintenance", "Offline"];

    let kind = |node: &ha_services::manager::api::NodeStatus| match snapshot
        .rm
        .host(&node.name)
        .map(|host| &snapshot.rm.hosts[host])
    {
        _ if matches!(node.state, NodeState::Offline | NodeState::Unclean | NodeState::Pending) => 4,
        Some(host) if host.maintenance => 3,
        Some(host) if host.standby => {
            1 + usize::from(snapshot.status.instances.iter().any(|instance| instance.node == node.name))
        }
        _ => 0,
    };

    session.report.add_line("Pacemaker Nodes:");
    let mut all = Map::new();

    for (wanted, name) in kinds.into_iter().enumerate() {
        let nodes: Vec<&str> = snapshot
            .status
            .nodes
            .iter()
            .filter(|node| kind(node) == wanted)
            .map(|node| node.name.as_str())
            .collect();

        session.report.add_line(format!(" {name}: {}", nodes.join(" ")).trim_end());
        all.insert(name.into(), json!(nodes));
    }

    session.report.add_result("nodes", all.into());
    Ok(())
}

pub fn failcounts(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let (id, node) = resources::resource_and_node(line, args)?;
    let snapshot = session.live_snapshot()?;
    let Some(range) = id.map_or(Some(0..snapshot.rm.resources.len()), |id| snapshot.rm.resources_by_name(id))
    else {
        return refuse(format!("resource '{}' does not exist", id.unwrap_or_default()));
    };

    let mut all = snapshot.status.failures;
    all.retain(|failure| node.as_ref().is_none_or(|node| base::text::same_name(node, &failure.node)));
    all.retain(|failure| {
        snapshot.rm.resources[range.clone()].iter().any(|resource| resource.name == failure.resource)
    });
    all.shared_sort_by_key(|failure| (failure.resource.clone(), failure.node.clone()));

    if all.is_empty() {
        session
            .report
            .add_line(id.map_or("No failcounts".into(), |id| format!("No failcounts for resource '{id}'")));
    }

    for of_resource in all.chunk_by(|one, other| one.resource == other.resource) {
        session.report.add_line(format!("Failcounts for resource '{}'", of_resource[0].resource));
        for failure in of_resource.iter() {
            session.report.add_line(format!("  {}: {}", failure.node, failure.count));
        }
    }

    session.report.add_result("failures", json!(all));
    Ok(())
}
