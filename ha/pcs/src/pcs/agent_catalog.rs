//! Lists and describes the agents on this host.

use std::collections::BTreeSet;

use base::SharedSort;
use ha_conf::{AGENT_DIRS, AgentProbe, MANUAL_AGENT, SCSI_AGENT, STORAGE_AGENT};
use serde_json::json;

use super::command_line::PcsCommandLine;
use super::create::{agent_name, not_installed};
use super::nvsets::show_pairs;
use super::resource_config::options;
use crate::agents::recommended_ops;
use crate::attempt::CommandReport;
use crate::error::{Error, Result, refuse};
use crate::host_info::{HostInfo, LocalHost};
use crate::session::Session;

pub fn add_result(report: &mut CommandReport, name: &str, all: &[impl AsRef<str>]) {
    for item in all.iter() {
        report.add_line(item);
    }
    report.add_result(name, all.iter().map(AsRef::as_ref).collect());
}

fn optional_arg(args: &[String]) -> Result<&str> {
    super::require_no_args(args.get(1..).unwrap_or_default())
        .map(|()| args.first().map_or("", String::as_str))
}

pub fn standards(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)
        .map(|()| add_result(&mut session.report, "standards", ha_engine::agents::standards()))
}

pub fn providers(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args).map(|()| {
        add_result(&mut session.report, "providers", &ha_engine::agents::providers(&session.t.root));
    })
}

pub fn agents(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    let kind = optional_arg(args)?;
    let all = LocalHost::new(&session.t.root, false).agents();
    let prefix = format!("{}:", kind.trim_end_matches(':'));
    let matching = all.iter().filter(|agent| kind.is_empty() || agent.starts_with(&prefix));
    let mut names =
        Vec::from_iter(matching.filter_map(|agent| agent.rsplit(':').next()).collect::<BTreeSet<_>>());
    if names.is_empty() {
        return refuse(format!("No agents found for {kind}"));
    }

    names.shared_sort_by_key(|name| name.to_lowercase());
    add_result(&mut session.report, "agents", &names);
    Ok(())
}

fn title(name: &str, short: &str) -> String {
    if short.is_empty() { name.into() } else { format!("{name} - {}", one_line(short)) }
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Lists the agents in `all` that match the command line's filter, each with its description from `short`.
fn list_matching_agents(
    report: &mut CommandReport,
    line: &PcsCommandLine,
    args: &[String],
    mut all: Vec<String>,
    short: impl Fn(&str) -> String,
) -> Result<usize> {
    let filter = optional_arg(args)?.to_lowercase();
    all.retain(|name| name.to_lowercase().contains(&filter));
    all.shared_sort_by_key(|name| name.to_lowercase());

    let is_bare = line.has("--nodesc");
    let all: Vec<_> =
        all.iter().map(|name| (name, if is_bare { String::new() } else { short(name) })).collect();
    for (name, short) in all.iter() {
        report.add_line(title(name, short));
    }

    report.add_result(
        "agents",
        all.iter().map(|(name, short)| json!({ "name": name, "short": short })).collect(),
    );

    Ok(all.len())
}

pub fn list(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let host = LocalHost::new(&session.t.root, false);
    let short = |name: &str| host.agent(name).map(|metadata| metadata.short).unwrap_or_default();
    match list_matching_agents(&mut session.report, line, args, host.agents(), short)? {
        0 => refuse("No resource agents matching the filter."),
        _ => Ok(()),
    }
}

pub fn describe(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let [name] = args else { return Err(Error::Usage) };
    let name = agent_name(&LocalHost::new(&session.t.root, false), name, &mut session.report)?;
    print_details_of(session, &name, line.has("--full"))
}

/// Prints an agent's metadata. With `full`, includes its deprecated parameters.
pub fn print_details_of(session: &mut Session, name: &str, full: bool) -> Result {
    let report = &mut session.report;
    let metadata = ha_engine::agents::describe(&session.t.root, name)
        .map_err(|reason| not_installed(name, &reason.to_string()))?;
    report.add_line(format!("{}\n\n{}", title(name, &metadata.short), metadata.long.trim()));

    if !metadata.parameters.is_empty() {
        report.add_line("\nResource options:");
    }

    for p in metadata.parameters.iter().filter(|p| !p.deprecated || full) {
        let marks = [(p.required, " (required)"), (p.unique, " (unique)"), (p.deprecated, " (deprecated)")];
        let marks: String = marks.iter().filter(|(is_set, _)| *is_set).map(|(_, mark)| *mark).collect();
        report.add_line(format!(
            "  {}{marks}: {}",
            p.name,
            one_line(if p.long.is_empty() { &p.short } else { &p.long })
        ));
    }

    report.add_line("\nDefault operations:");
    for op in recommended_ops(&metadata).iter() {
        show_pairs(report, "  ", &format!("{}:", op.text("name")), &options(op));
    }

    report.add_result("agent", json!(metadata));
    Ok(())
}

pub fn all_fence_agents() -> Vec<String> {
    // These `fence_` programs are commands rather than agents, and running them would fence a node.
    let commands = ["fence_ack_manual", "fence_legacy", "fence_node", "fence_tool"];
    let files = AGENT_DIRS.iter().flat_map(std::fs::read_dir).flatten().flatten();
    let names = files.filter_map(|file| file.file_name().into_string().ok());
    let agents = names.filter(|name| name.starts_with("fence_") && !commands.contains(&name.as_str()));
    let all: BTreeSet<String> = agents
        .chain([ha_conf::CEPH_AGENT, MANUAL_AGENT, SCSI_AGENT, STORAGE_AGENT].map(Into::into))
        .collect();

    Vec::from_iter(all)
}

pub fn fence_agents(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let short = |name: &str| {
        if let AgentProbe::Metadata(metadata) = ha_engine::cluster::describe_agent(name) {
            metadata.short
        } else {
            String::new()
        }
    };
    match list_matching_agents(&mut session.report, line, args, all_fence_agents(), short)? {
        0 => refuse("No stonith agents matching the filter."),
        _ => Ok(()),
    }
}

pub fn describe_fence_agent(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let [name] = args else { return Err(Error::Usage) };
    print_fence_agent_details(session, name, line.has("--full"))
}

pub fn print_fence_agent_details(session: &mut Session, name: &str, full: bool) -> Result {
    let metadata = match LocalHost::new(&session.t.root, false).fence_agent(name) {
        AgentProbe::Metadata(metadata) => metadata,
        AgentProbe::NoMetadata => return refuse(not_installed(name, "it returned no metadata")),
        AgentProbe::Missing(reason) => return refuse(not_installed(name, &reason)),
    };

    let report = &mut session.report;
    report.add_line(format!(
        "{}\n\n{}\n\nStonith options:",
        title(name, &metadata.short),
        metadata.long.trim()
    ));

    let mut all = Vec::new();
    for p in metadata.parameters.iter().filter(|p| !p.deprecated || full) {
        report.add_line(format!(
            "  {}{}: {}",
            p.name,
            if p.required { " (required)" } else { "" },
            one_line(&p.short)
        ));
        all.push(json!({ "name": p.name, "required": p.required, "default": p.default, "short": p.short }));
    }

    report.add_line("  pcmk_host_list: Nodes that the device fences: n1,n2\n  pcmk_host_map: Nodes that the device fences, each with its port: \
             n1:1;n2:2");
    report.add_result(
        "agent",
        json!({ "name": name, "short": metadata.short, "long": metadata.long, "parameters": all }),
    );
    Ok(())
}
