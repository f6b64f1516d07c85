//! Checks the fence devices in cluster.conf against their agents' metadata.

use std::collections::BTreeMap;

use roxmltree::Node as Xml;

use crate::diagnostics::{Diagnostics, attribute_offset, quote_value, start};
use crate::fence_agent::{FenceAgentMetadata, FenceAgentParameter};
use crate::fence_devices::warn_missing_unfence;
use crate::fence_request::{BUILT_IN, MANUAL_AGENT, agent_name, is_storage_fence_agent};
use crate::xml::{children_named, open};
use crate::{Diagnostic, MethodDevice, Parameters, read};

/// Attributes that an agent's metadata need not list, because they are passed either to no agent or to every agent.
const GENERIC_ATTRIBUTES: [&str; 7] = ["name", "agent", "action", "option", "delay", "nodename", "timeout"];

/// Parameter names of RHEL 5 agents, and their current equivalents.
const LEGACY_PARAMETER_NAMES: [(&str, &str); 4] =
    [("hostname", "ipaddr"), ("ipaddress", "ipaddr"), ("domain", "port"), ("user", "login")];

/// The result of probing an agent on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentProbe {
    /// The agent returned this metadata.
    Metadata(FenceAgentMetadata),
    /// The agent exists, but its metadata is unavailable.
    NoMetadata,
    /// The agent cannot be run, for this reason.
    Missing(String),
}

/// Checks the fence parameters in `text` against the agents' metadata, and reports unknown and missing ones. Calls `probe_agent` once
/// for each fence device.
pub fn check_agents(text: &str, mut probe_agent: impl FnMut(&Parameters) -> AgentProbe) -> Vec<Diagnostic> {
    let (Ok(parsed), Ok(document)) = (read(text), open(text)) else { return Vec::new() };
    let conf = parsed.conf;
    let root = document.root_element();
    let mut diagnostics = Diagnostics::default();
    let mut devices: BTreeMap<String, AgentProbe> = BTreeMap::new();

    for xml in children_named(root, "fencedevices").flat_map(|s| children_named(s, "fencedevice")) {
        let device = MethodDevice {
            name: xml.attribute("name").unwrap_or_default().into(),
            parameters: Parameters::new(),
        };

        // Any error here has already been reported.
        let Ok(parameters) = conf.parameters(&device) else { continue };
        match devices.entry(device.name).or_insert_with(|| probe_agent(&parameters)) {
            AgentProbe::Missing(error) => {
                diagnostics
                    .warn(attribute_offset(xml, "agent"), format!("this device can never fence: {error}"));
            }
            AgentProbe::Metadata(metadata) => {
                warn_unknown_parameters(&mut diagnostics, xml, agent_name(&parameters), metadata);
            }
            AgentProbe::NoMetadata => {}
        }
    }

    let nodes = children_named(root, "clusternodes").flat_map(|s| children_named(s, "clusternode"));
    for (xml, node) in nodes.zip(&conf.nodes) {
        warn_missing_unfence(&mut diagnostics, xml, node, |device| {
            let Some(AgentProbe::Metadata(metadata)) = devices.get(&device.name) else { return None };
            let agent = conf.parameters(device).map(|p| agent_name(&p).to_owned()).ok()?;
            // `check_node` has already warned about the fabric agents that it recognizes by name.
            (metadata.is_fabric() && !is_storage_fence_agent(&agent)).then_some(agent)
        });

        let methods = children_named(xml, "fence")
            .flat_map(|f| children_named(f, "method"))
            .flat_map(|m| children_named(m, "device"));
        let all = methods.zip(node.methods.iter().flat_map(|m| &m.devices));
        let unfence_devices =
            children_named(xml, "unfence").flat_map(|u| children_named(u, "device")).zip(&node.unfence);

        for (xml, device) in all.chain(unfence_devices) {
            let Ok(parameters) = conf.parameters(device) else { continue };
            let Some(AgentProbe::Metadata(metadata)) = devices.get(&device.name) else { continue };
            warn_unknown_parameters(&mut diagnostics, xml, agent_name(&parameters), metadata);

            let missing = metadata.missing(&parameters);
            if !missing.is_empty() {
                let message = format!(
                    "{} requires {} for {}",
                    agent_name(&parameters),
                    missing.join(" and "),
                    node.name
                );
                diagnostics.warn(start(xml), message);
            }
        }
    }

    diagnostics.finish(text).map_or_else(|problems| problems, |(_, warnings)| warnings)
}

/// Returns a note for each fence device of unknown kind: neither its agent nor `text` says whether it controls power. If such a device
/// fences a node, the node is not turned on again. Calls `probe_agent` only for devices whose kind is not declared.
pub fn unknown_agents(text: &str, mut probe_agent: impl FnMut(&Parameters) -> AgentProbe) -> Vec<Diagnostic> {
    let (Ok(parsed), Ok(document)) = (read(text), open(text)) else { return Vec::new() };
    let conf = parsed.conf;
    let mut diagnostics = Diagnostics::default();

    for xml in
        children_named(document.root_element(), "fencedevices").flat_map(|s| children_named(s, "fencedevice"))
    {
        let name = xml.attribute("name").unwrap_or_default();
        let nodes = conf.nodes.iter().filter(|node| conf.declared_kind(node, name).is_none());
        let entries = nodes.flat_map(|node| &node.methods).flat_map(|method| &method.devices);
        let mut requests =
            entries.filter(|entry| entry.name == name).filter_map(|entry| conf.request(entry).ok());
        let Some(request) = requests.find(|request| request.action.is_none()) else { continue };
        let agent = agent_name(&request.parameters);

        let is_unknown = |probe| match probe {
            AgentProbe::Metadata(metadata) => !metadata.can_reboot() && !metadata.is_fabric_agent(),
            AgentProbe::NoMetadata => true,
            AgentProbe::Missing(_) => false,
        };

        if !is_storage_fence_agent(agent)
            && agent != MANUAL_AGENT
            && is_unknown(probe_agent(&request.parameters))
        {
            let message = format!(
                "{agent} has no metadata that lists its actions, so a node that it fences is not turned on again; set action=\"reboot\" if it controls \
                 power, or add an <unfence> entry to each node if it does not"
            );
            diagnostics.note(attribute_offset(xml, "agent"), message);
        }
    }

    diagnostics.finish(text).map_or_else(|problems| problems, |(notes, _)| notes)
}

/// Warns about attributes of an element that its agent does not accept.
fn warn_unknown_parameters(
    diagnostics: &mut Diagnostics,
    xml: Xml,
    name: &str,
    metadata: &FenceAgentMetadata,
) {
    // The fence agent library accepts both `-` and `_`.
    let is_named = |p: &FenceAgentParameter, name: &str| p.name.replace('-', "_") == name.replace('-', "_");
    let accepts = |name: &str| metadata.parameters.iter().any(|p| is_named(p, name));
    for a in xml.attributes().filter(|a| !GENERIC_ATTRIBUTES.contains(&a.name()) && !accepts(a.name())) {
        let current_name = LEGACY_PARAMETER_NAMES
            .iter()
            .find(|(old, new)| *old == a.name() && accepts(new))
            .map(|(_, new)| new);

        let hint = match current_name {
            Some(new) => format!("; it is now called {new}"),
            None => diagnostics.hint(a.name(), metadata.parameters.iter().map(|p| p.name.as_str())),
        };

        diagnostics.warn(a.range().start, format!("{name} has no parameter {}{hint}", quote_value(a.name())));
    }
}

impl FenceAgentMetadata {
    /// Returns the metadata of an agent that is built into the daemon, or `None` for an external agent.
    pub fn built_in_metadata(agent: &str) -> Option<FenceAgentMetadata> {
        let parameter = |(name, required): &(&str, bool)| FenceAgentParameter {
            name: (*name).to_owned(),
            required: *required,
            ..FenceAgentParameter::default()
        };

        let parameters: &[(&str, bool)] = match agent {
            MANUAL_AGENT => &[("ipaddr", false), ("port", false)],
            _ => BUILT_IN.iter().find(|built_in| built_in.name == agent)?.parameters,
        };

        let parameters = parameters.iter().map(parameter).collect();
        Some(FenceAgentMetadata { name: agent.to_owned(), parameters, ..FenceAgentMetadata::default() })
    }
}
