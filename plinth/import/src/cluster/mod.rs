//! Converts RHCS, Heartbeat and Corosync/Pacemaker clusters to cluster.conf.

mod agents;
mod builder;
mod cib;
mod cib_query;
mod constraints;
mod corosync;
mod haresources;
mod heartbeat;
mod pcs;
mod ping_nodes;
mod rules;
mod stonith;

use anyhow::{Error, Result, anyhow, bail};
use ha_admin::conf_file::CONFIG_PATH;
use ha_conf::Diagnostic;
use ha_conf::draft::{Draft, nested_resources};

use self::builder::{ClusterBasics, ClusterConfBuilder};
use crate::HostInfo;
use crate::discovery::single_of_kind;
use crate::input::{self, InputFile, InputKind};
use crate::plan::ImportPlan;

/// The rgmanager resource types that need none of rgmanager's agent scripts.
const BUILT_IN: [&str; 10] =
    ["service", "ip", "fs", "clusterfs", "netfs", "lvm", "drbd", "mysql", "script", "action"];

pub fn plan(inputs: &[InputFile], host_info: &HostInfo, plan: &mut ImportPlan) {
    if let Err(error) = build_plan(inputs, host_info, plan) {
        plan.error(format!("{error:#}"));
    }
}

fn build_plan(inputs: &[InputFile], host_info: &HostInfo, plan: &mut ImportPlan) -> Result<()> {
    let kinds = [
        InputKind::ClusterConf,
        InputKind::Corosync,
        InputKind::HaCf,
        InputKind::Cib,
        InputKind::Commands,
        InputKind::Haresources,
        InputKind::Authkeys,
    ];

    let [rhcs, corosync, ha_cf, cib, commands, mut haresources, authkeys] =
        kinds.map(|kind| single_of_kind(inputs, kind, plan));
    if let Some(keys) = authkeys {
        plan.note_changed(format!(
            "{} is not used: all messages are encrypted with the cluster key",
            keys.name
        ));
    }

    let heartbeat = ha_cf.map(|input| heartbeat::read(input, plan)).transpose()?;
    if let Some(input) =
        haresources.take_if(|_| heartbeat.as_ref().is_some_and(|heartbeat| heartbeat.has_crm))
    {
        plan.note_changed(format!(
            "{} is ignored, as it is by Heartbeat: ha.cf says that Pacemaker manages the resources",
            input.name
        ));
    }

    for exclusive in [
        [rhcs, corosync, ha_cf],
        [rhcs, cib, commands],
        [rhcs, cib, haresources],
        [None, commands, haresources],
    ] {
        if let [first, second, ..] = exclusive.into_iter().flatten().collect::<Vec<_>>()[..] {
            bail!(
                "{} and {} belong to different clusters; specify the files of only one",
                first.name,
                second.name
            );
        }
    }

    if let Some(input) = rhcs {
        return import_rhcs_config(input, host_info, plan);
    }

    let document = cib.map(cib::open).transpose()?;
    let (mut basics, old_services) = match (corosync, &heartbeat, &document, commands.or(haresources)) {
        (Some(input), ..) => (corosync::read(input, plan)?, "pacemaker corosync pcsd"),
        (_, Some(heartbeat), ..) => (heartbeat.basics.clone(), "heartbeat"),
        (_, _, Some(_), _) => {
            plan.note_changed(
                "without corosync.conf, the nodes are taken from the CIB, and timeouts and quorum settings use their defaults",
            );
            (ClusterBasics::default(), "pacemaker corosync pcsd")
        }
        (.., Some(input)) => {
            bail!("{} does not list the nodes; specify corosync.conf or ha.cf as well", input.name);
        }
        _ => return Ok(()),
    };

    for document in document.iter() {
        cib::complete_basics(document, &mut basics, plan);
    }

    let mut builder = ClusterConfBuilder::new(&basics, host_info, plan)?;
    for heartbeat in heartbeat.iter() {
        heartbeat.add_fence_devices(&mut builder);
    }

    match (&document, commands, haresources) {
        (Some(document), ..) => cib::convert(document, &mut builder)?,
        (_, Some(input), _) => pcs::convert(input, &mut builder)?,
        (.., Some(input)) => {
            haresources::convert(
                input,
                heartbeat.as_ref().is_none_or(|heartbeat| heartbeat.auto_failback),
                &heartbeat.map(|heartbeat| heartbeat.ping_nodes).unwrap_or_default(),
                &mut builder,
            )?;
        }
        _ => {
            builder.plan.note_changed("the cluster has no resources: neither a CIB nor haresources was read");
        }
    }

    let mut draft = builder.draft;
    let names = draft.rm().children().filter(|child| ha_conf::draft::is_resource(child));
    for resource in names {
        plan.note_imported(format!("{} {}", resource.tag(), resource.id()));
    }

    draft.set_version(1);
    finalize(draft, "the new cluster.conf", old_services, host_info, plan)
}

fn import_rhcs_config(input: &InputFile, host_info: &HostInfo, plan: &mut ImportPlan) -> Result<()> {
    let open = |text: &str| Draft::open(text).map_err(|problem| anyhow!("{}: {problem}", input.name));
    let mut draft = open(&input.text)?;
    if draft.nodes().any(|node| node.get("nodeid").is_none()) {
        let (text, assigned_ids) =
            ha_conf::add_node_ids(&input.text, 1).map_err(|e| anyhow!("{}: {e}", input.name))?;
        plan.note_no_effect(
            "assigned node IDs",
            assigned_ids.iter().map(|(name, id)| format!("{name} {id}")),
        );

        draft = open(&text)?;
    }

    if draft.devices().any(|device| device.text("agent") == "fence_pcmk") {
        bail!(
            "{} delegates fencing and resources to Pacemaker (fence_pcmk); specify the CIB instead",
            input.name
        );
    }

    finalize(draft, &input.name, "rgmanager gfs2 clvmd cman", host_info, plan)
}

/// Validates `draft` with the daemon's parsers, and plans to replace the node's cluster.conf with it. `old_services` lists
/// the old cluster's system services.
fn finalize(
    mut draft: Draft,
    name: &str,
    old_services: &str,
    host_info: &HostInfo,
    plan: &mut ImportPlan,
) -> Result<()> {
    let path = host_info.root.join(CONFIG_PATH);
    if let Some(existing) =
        input::bytes(&path).ok().and_then(|bytes| Draft::open(&input::decoded(&bytes)).ok())
    {
        // Nodes use the file with the highest version, so a changed file needs a higher one.
        let imported_version = draft.version();
        draft.set_version(existing.version());
        draft = if draft.cluster() == existing.cluster() {
            existing
        } else {
            draft.set_version(imported_version.max(existing.version().saturating_add(1)));
            draft
        };
    }

    let text = draft.text().map_err(Error::msg)?;
    let with_file_name = |problem: &Diagnostic| format!("{name}: {problem}");
    let (file, services) = match ha_conf::read(&text).and_then(|file| Ok((file, ha_conf::rm::read(&text)?))) {
        Ok(both) => both,
        Err(problems) => {
            for problem in problems.iter() {
                plan.error(with_file_name(problem));
            }
            return Ok(());
        }
    };

    let nodes: Vec<&str> = file.conf.nodes.iter().map(|node| node.name.as_str()).collect();
    plan.note_imported(format!("cluster {} with nodes {}", file.conf.name, nodes.join(", ")));

    for device in draft.devices() {
        plan.note_imported(format!("fence device {} ({})", device.text("name"), device.text("agent")));
    }

    let trees = draft.rm().children().filter(|child| matches!(child.tag(), "service" | "vm"));
    for tree in trees {
        plan.note_imported(format!("{} {}", tree.tag(), tree.text("name")));
    }

    for problem in [file.notes, services.notes, services.warnings].iter().flatten() {
        plan.note_changed(with_file_name(problem));
    }

    plan.add_todo(format!("stop and disable the old cluster on ALL nodes ({old_services}): two cluster managers would start each service twice"));
    let agents = ha_conf::check_agents(&text, |parameters| {
        host_info.fence_agent(parameters.get("agent").map_or("", String::as_str))
    });
    for problem in file.warnings.iter().chain(&agents) {
        plan.add_todo(format!("fencing: {}", problem.message));
    }

    report_missing_agents(&draft, &services.rm, host_info, plan);
    let key = if host_info.root.join("/etc/cluster/key").exists() {
        ""
    } else {
        "run `plinth keygen` on one node, then "
    };

    plan.add_todo(format!("{key}copy /etc/cluster/key and /etc/cluster/cluster.conf to all other nodes"));
    plan.add_final_todo("start plinthd on all nodes, and test fencing with `plinth fence --drill`");
    plan.write(path, text);
    Ok(())
}

/// Reports the resource agents that this host lacks.
fn report_missing_agents(draft: &Draft, rm: &ha_conf::rm::Rm, host_info: &HostInfo, plan: &mut ImportPlan) {
    for element in rm
        .definitions
        .iter()
        .map(|definition| &definition.element)
        .filter(|element| !BUILT_IN.contains(&element.as_str()))
    {
        plan.add_todo(format!(
            "keep rgmanager's /usr/share/cluster/{element}.sh on all nodes: Plinth does not include it"
        ));
    }

    for resource in nested_resources(draft.rm()) {
        let implementation = resource.children().find_map(|child| child.get("implementation"));
        agents::report_problems(resource.id(), resource.text("agent"), implementation, plan);
    }

    for agent in nested_resources(draft.rm())
        .iter()
        .filter_map(|resource| resource.get("agent"))
        .filter(|_| host_info.may_probe)
    {
        let is_installed = match agent.split(':').collect::<Vec<_>>()[..] {
            ["systemd" | "service", _] => true,
            ["ocf", provider, name] => ha_engine::agents::list(&host_info.root, "ocf", Some(provider))
                .iter()
                .any(|installed| installed == name),
            [standard, name] => ha_engine::agents::list(&host_info.root, standard, None)
                .iter()
                .any(|installed| installed == name),
            _ => false,
        };
        if !is_installed {
            plan.add_todo(format!("install the agent {agent} on all nodes: it is missing on this node"));
        }
    }
}

impl HostInfo {
    /// Queries a fence agent's metadata. The name must start with `fence_`, because the query executes the program.
    fn fence_agent(&self, name: &str) -> ha_conf::AgentProbe {
        let is_valid_agent_name = name.rsplit('/').next().is_some_and(|file| file.starts_with("fence_"));
        if self.may_probe && is_valid_agent_name {
            ha_engine::cluster::describe_agent(name)
        } else {
            ha_conf::AgentProbe::NoMetadata
        }
    }
}
