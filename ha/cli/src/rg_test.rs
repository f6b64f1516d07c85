//! `rg_test`: shows how the services of a cluster.conf are parsed, and the order in which a service would start or stop. It runs
//! no agents.

use std::ops::Range;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use ha_conf::rm::{FailoverDomain, Resource, ResourceDefinition, Rm, Service};
use serde_json::{Map, Value, json};
use tool::{ExitError, Terminal, arguments};

use crate::service::{find, services};

/// Check the services in a cluster.conf without a cluster and without running any agents
#[derive(Debug, Parser)]
#[command(
    name = "rg_test",
    version,
    after_help = "Exit code 1: the file has errors, or does not define the service."
)]
struct RgTestArgs {
    #[command(subcommand)]
    mode: RgTestMode,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum RgTestMode {
    /// Show the parsed resources, resource trees and failover domains
    Test(RgTestOperands),
    /// Show the steps of a start or stop without running them
    Noop(RgTestOperands),
}

#[derive(Debug, Args)]
struct RgTestOperands {
    /// Path of the cluster.conf to check
    file: PathBuf,
    /// Operation to simulate with noop
    #[arg(requires_all = ["kind", "name"])]
    operation: Option<NoopOperation>,
    /// Service type: service or vm; use service for Pacemaker-style groups, clones and primitives
    #[arg(value_parser = ["service", "vm"], hide_possible_values = true)]
    kind: Option<String>,
    /// Service name
    name: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum NoopOperation {
    Start,
    Stop,
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let result = match arguments::<RgTestArgs>(args, t) {
        Ok(RgTestArgs { mode: RgTestMode::Test(RgTestOperands { operation: Some(_), .. }), .. }) => {
            Err("running agents is not supported; use `rg_test noop` to show which operations would run"
                .into())
        }
        Ok(RgTestArgs { mode: RgTestMode::Test(operands) | RgTestMode::Noop(operands), json }) => {
            show(&operands, json, t)
        }
        Err(code) => return code,
    };
    t.finish("rg_test", result.map(|()| 0))
}

fn show(operands: &RgTestOperands, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    if !as_json {
        t.print_stderr("Running in test mode.\n");
    }

    let (rm, mut all) = services(&operands.file, as_json, t)?;
    let (Some(operation), Some(kind), Some(name)) = (operands.operation, &operands.kind, &operands.name)
    else {
        if as_json {
            all["services"] = rm.services.iter().map(|service| service_json(&rm, service)).collect();
            all["domains"] = rm.domains.iter().map(|domain| domain_json(&rm, domain)).collect();
            return Ok(t.json(&all)?);
        }

        t.print(&listing(&rm));
        return Ok(());
    };

    let qualified_name = format!("{kind}:{name}");
    let service =
        &rm.services[find(&rm, if rm.names.contains_key(&qualified_name) { &qualified_name } else { name })?];

    let (verb, progressive, noun, sequence) = match operation {
        NoopOperation::Start => ("start", "Starting", "Start", &service.start),
        NoopOperation::Stop => ("stop", "Stopping", "Stop", &service.stop),
    };

    let steps: Vec<String> =
        sequence.flat().into_iter().map(|index| label(&rm, &rm.resources[index])).collect();
    if as_json {
        (all["service"], all["operation"], all["steps"]) = (json!(service.name), json!(verb), json!(steps));
        return Ok(t.json(&all)?);
    }

    let steps: String = steps.iter().map(|step| format!("[{verb}] {step}\n")).collect();
    t.print(&format!("{progressive} {name}...\n{steps}{noun} of {name} complete\n"));
    Ok(())
}

/// A resource's label, such as `fs:data`.
fn label(rm: &Rm, resource: &Resource) -> String {
    match resource.definition.map(|index| &rm.definitions[index]) {
        Some(definition) => format!("{}:{}", definition.element, definition.name),
        None => format!("primitive:{}", resource.name),
    }
}

fn listing(rm: &Rm) -> String {
    let sections: [(&str, String); 3] = [
        ("Resources List", rm.definitions.iter().map(definition).collect()),
        ("Resource Tree", rm.services.iter().map(|service| format_service_tree(rm, service)).collect()),
        ("Failover Domains", rm.domains.iter().map(|each| domain(rm, each)).collect()),
    ];
    sections
        .iter()
        .filter(|(_, text)| !text.is_empty())
        .map(|(title, text)| format!("=== {title} ===\n{text}"))
        .collect()
}

fn definition(definition: &ResourceDefinition) -> String {
    let ResourceDefinition { element, kind, attributes, uses, .. } = definition;
    let mut text = format!("Resource type: {element}{}\n", if definition.inline { " [INLINE]" } else { "" });

    if kind.is_single_use {
        text += &format!("Instances: {uses}/1\n");
    }

    text += &format!("Agent: {element}.sh\nAttributes:\n");
    let others = attributes
        .iter()
        .map(|(name, _)| name.as_str())
        .filter(|name| kind.attributes().all(|known| known != *name));

    for name in kind.attributes().map(|name| -> &str { name }).chain(others) {
        let given = attributes.iter().find(|(given, _)| given == name);
        let flags = [
            (" primary", name == kind.primary()),
            (" unique", kind.unique.contains(&name)),
            (" required", kind.required.contains(&name)),
        ];

        let flags: String = flags.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| *flag).collect();
        text += &match (given, kind.inherited.iter().find(|(inherited, _)| *inherited == name)) {
            (Some((_, value)), _) if flags.is_empty() => format!("  {name} = {value}\n"),
            (Some((_, value)), _) => format!("  {name} = {value} [{flags} ]\n"),
            (None, Some((_, source))) => format!("  {name} [ inherit(\"{source}\") ]\n"),
            (None, None) => continue,
        };
    }

    text + "\n"
}

/// Formats `title { name = "value"; inner }`, with one item per line.
fn block(title: &str, attributes: &[(String, String)], inner: &str) -> String {
    let attributes: String =
        attributes.iter().map(|(name, value)| format!("  {name} = \"{value}\";\n")).collect();
    let inner: String = inner.lines().map(|line| format!("  {line}\n")).collect();
    format!("{title} {{\n{attributes}{inner}}}\n")
}

fn format_service_tree(rm: &Rm, service: &Service) -> String {
    if service.tree.is_some() {
        return branch(rm, service.resources.clone());
    }

    let id = |name: &str| vec![("id".to_owned(), name.to_owned())];
    let members = &rm.resources[service.resources.clone()];
    let primitive = |r: &Resource| {
        block(
            "primitive",
            &[id(&r.name), vec![("agent".into(), r.agent.clone())], r.parameters.clone()].concat(),
            "",
        )
    };

    let inner: String = members.iter().map(primitive).collect();
    match service.clone {
        Some(_) => block("clone", &id(&service.name), &inner),
        None if members[0].name != service.name => block("group", &id(&service.name), &inner),
        None => inner,
    }
}

/// Formats the first of `resources`, with its descendants nested inside.
fn branch(rm: &Rm, resources: Range<usize>) -> String {
    let top = &rm.resources[resources.start];
    let end = resources.end;
    let children = resources.clone().filter(|&index| rm.resources[index].needs == Some(resources.start));

    let flags = match top.subtree {
        Some(subtree) if subtree.critical => " [ INDEPENDENT ]",
        Some(_) => " [ INDEPENDENT NON-CRITICAL ]",
        None => "",
    };

    let inner: String = children.map(|child| branch(rm, child..end)).collect();
    block(&format!("{}{flags}", top.agent), &top.parameters, &inner)
}

fn domain(rm: &Rm, domain: &FailoverDomain) -> String {
    let flags = [
        ("Ordered ", domain.ordered),
        ("Restricted ", domain.restricted),
        ("No Failback", domain.nofailback),
    ];

    let flags: String = flags.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| *flag).collect();
    let mut text = format!(
        "Failover domain: {}\nFlags: {}\n",
        domain.name,
        if flags.is_empty() { "none" } else { &flags }
    );

    for (host, priority) in domain.members.iter().map(|(host, priority)| (&rm.hosts[*host], priority)) {
        text +=
            &format!("  Node {} (id {}, priority {})\n", host.name, host.id, priority.unwrap_or_default());
    }
    text
}

fn service_json(rm: &Rm, service: &Service) -> Value {
    let resource = |r: &Resource| {
        let parameters: Map<String, Value> =
            r.parameters.iter().map(|(name, value)| (name.clone(), json!(value))).collect();
        let needs = r.needs.map(|needs| &rm.resources[needs].name);
        json!({ "name": r.name, "agent": r.agent, "parameters": parameters, "needs": needs })
    };

    let resources: Vec<Value> = rm.resources[service.resources.clone()].iter().map(resource).collect();
    json!({ "name": service.name, "resources": resources })
}

fn domain_json(rm: &Rm, domain: &FailoverDomain) -> Value {
    let member = |(host, priority): &(usize, Option<u32>)| json!({ "node": rm.hosts[*host].name, "priority": priority });
    let mut all = json!(domain);
    all["members"] = domain.members.iter().map(member).collect();
    all
}
