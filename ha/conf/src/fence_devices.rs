//! Validates the fence devices in cluster.conf, against both the rest of the file and their agents' metadata.

use std::collections::{BTreeMap, BTreeSet};

use roxmltree::Node as Xml;

use crate::diagnostics::{Diagnostics, attribute_offset, quote_value, start};
use crate::fence_agent::{FenceAgentMetadata, FenceAgentParameter};
use crate::fence_request::{
    BUILT_IN, MANUAL_AGENT, SCSI_AGENT, STORAGE_AGENT, agent_name, is_storage_fence_agent,
};
use crate::xml::{children_named, open};
use crate::{ClusterConf, ClusterNode, Diagnostic, MethodDevice, Parameters, read};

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

/// Checks a node's fence methods and unfence devices.
pub(crate) fn check_node(diagnostics: &mut Diagnostics, xml: Xml, node: &ClusterNode, conf: &ClusterConf) {
    let mut names = BTreeSet::new();
    let methods = children_named(xml, "fence").flat_map(|f| children_named(f, "method"));
    for (method, parsed) in methods.zip(&node.methods) {
        let name = method.attribute("name").unwrap_or_default();
        if !names.insert(name) {
            diagnostics.problem(
                attribute_offset(method, "name"),
                format!("duplicate method {} for this node", quote_value(name)),
            );
        }

        let devices: Vec<Xml> = children_named(method, "device").collect();
        if devices.is_empty() {
            diagnostics.warn(start(method), "a method without a device can never fence");
        } else if devices
            .iter()
            .all(|d| configured_action(*d, conf).is_some_and(|a| is_non_fencing_action(&a)))
        {
            diagnostics.problem(start(method), "no action in this method turns the node off");
        }

        for (xml, parsed) in devices.iter().zip(&parsed.devices) {
            check_device(diagnostics, *xml, parsed, conf);
        }
    }

    let unfence_devices = children_named(xml, "unfence").flat_map(|u| children_named(u, "device"));
    for (xml, parsed) in unfence_devices.zip(&node.unfence) {
        check_device(diagnostics, xml, parsed, conf);
    }

    for device in node.methods.iter().flat_map(|method| &method.devices) {
        if let Err(error) = conf.check_key(node, device) {
            diagnostics.warn(start(xml), format!("this device can never fence: {error}"));
        }
    }

    warn_missing_unfence(diagnostics, xml, node, |d| {
        let agent = conf.parameters(d).map(|p| agent_name(&p).to_owned()).ok()?;
        (is_storage_fence_agent(&agent) && !crate::fences_one_incarnation(&agent)).then_some(agent)
    });
}

/// Warns about fabric devices that fence the node but are missing from its `<unfence>` section. `fabric_agent` returns the
/// agent's name for a fabric device, and `None` for any other.
fn warn_missing_unfence(
    diagnostics: &mut Diagnostics,
    xml: Xml,
    node: &ClusterNode,
    fabric_agent: impl Fn(&MethodDevice) -> Option<String>,
) {
    let mut reported = BTreeSet::new();
    for device in node.methods.iter().flat_map(|m| &m.devices) {
        let has_unfence = node.unfence.iter().any(|d| d.name == device.name);
        let Some(agent) = fabric_agent(device).filter(|_| !has_unfence && reported.insert(&device.name))
        else {
            continue;
        };

        let consequence = match agent.as_str() {
            SCSI_AGENT => "the node never registers, and cannot write to the disks",
            _ => "once the node is fenced, it stays cut off",
        };

        let message = format!(
            "{} is fenced by {agent}, but has no <unfence> entry for that device: {consequence}",
            node.name
        );

        diagnostics.warn(start(xml), message);
    }
}

/// Returns the action that is configured for the device, if any.
fn configured_action(device: Xml, conf: &ClusterConf) -> Option<String> {
    let of_entry = device.attribute("action").or_else(|| device.attribute("option"));
    let of_device = || conf.devices.get(device.attribute("name")?)?.get("action").map(String::as_str);
    of_entry.or_else(of_device).map(str::to_ascii_lowercase)
}

/// Whether `action` leaves the node's power and storage access intact.
fn is_non_fencing_action(action: &str) -> bool {
    matches!(
        action,
        "on" | "enable" | "status" | "monitor" | "list" | "list-status" | "metadata" | "validate-all"
    )
}

fn check_device(diagnostics: &mut Diagnostics, xml: Xml, device: &MethodDevice, conf: &ClusterConf) {
    if conf.devices.contains_key(&device.name) {
        if let Err(error) = conf.request(device) {
            diagnostics.warn(start(xml), format!("this device can never fence: {error}"));
        }
    } else if let Some(name) = xml.attribute("name") {
        let hint = diagnostics.hint(name, conf.devices.keys().map(String::as_str));
        diagnostics.problem(
            attribute_offset(xml, "name"),
            format!("unknown fencedevice {}{hint}", quote_value(name)),
        );
    }
}

/// Reports fence devices that no node uses.
pub(crate) fn note_unused_devices(diagnostics: &mut Diagnostics, root: Xml, conf: &ClusterConf) {
    let of_methods =
        conf.nodes.iter().flat_map(|n| n.methods.iter().flat_map(|m| &m.devices).chain(&n.unfence));
    let used: BTreeSet<&str> = of_methods.map(|d| d.name.as_str()).collect();

    for device in children_named(root, "fencedevices").flat_map(|s| children_named(s, "fencedevice")) {
        let name = device.attribute("name").unwrap_or_default();
        if !used.contains(name) {
            diagnostics.note(
                start(device),
                format!("fencedevice {} has no effect: no node uses it", quote_value(name)),
            );
        }
    }
}

impl ClusterConf {
    /// Whether this method fences without an operator's confirmation.
    pub fn is_automatic(&self, method: &crate::Method) -> bool {
        let is_manual = |d| self.parameters(d).is_ok_and(|p| agent_name(&p) == MANUAL_AGENT);
        !method.devices.is_empty() && !method.devices.iter().any(is_manual)
    }

    /// A method of `node` that would report success while a session of `initiator` that declares no incarnation can still write.
    pub fn method_that_misses(&self, node: base::NodeId, initiator: &str) -> Option<&crate::Method> {
        let misses = |device: &MethodDevice| {
            self.parameters(device).is_ok_and(|parameters| {
                let mut listed = parameters.get("initiator").into_iter().flat_map(|names| names.split(','));

                agent_name(&parameters) == STORAGE_AGENT
                    && !listed.any(|name| base::text::same_name(name.trim(), initiator))
            })
        };

        let mut methods = self.node(node)?.methods.iter();
        methods.find(|method| !method.devices.is_empty() && method.devices.iter().all(misses))
    }
}

/// Warns about nodes that can only be fenced manually.
pub(crate) fn warn_manual_only_fencing(diagnostics: &mut Diagnostics, section: Xml, conf: &ClusterConf) {
    let manual_only = conf.nodes.iter().filter(|n| !n.methods.iter().any(|m| conf.is_automatic(m)));
    let names: Vec<&str> = manual_only.map(|n| n.name.as_str()).collect();
    if !names.is_empty() && conf.nodes.len() > 1 {
        let message = format!(
            "no device fences {}: if such a node fails, the cluster waits until an operator confirms with fence_ack_manual that it is off",
            names.join(", ")
        );
        diagnostics.warn(start(section), message);
    }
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

#[cfg(test)]
mod tests {
    #[test]
    fn storage_fencing_misses_unlisted_initiators() {
        let missing = |methods: &str| {
            let text = format!(
                r#"<cluster name="c" config_version="1"><clusternodes><clusternode name="a" nodeid="1"><fence>{methods}</fence>
                   </clusternode></clusternodes><fencedevices><fencedevice name="san" agent="fence_plinth" ipaddr="san1"/>
                   <fencedevice name="power" agent="fence_apc"/></fencedevices></cluster>"#
            );
            let conf = crate::parse(&text).unwrap();

            conf.method_that_misses(base::NodeId(1), "iqn.2026-01.example:a")
                .map(|method| method.name.clone())
        };
        let method = |name: &str, devices: &str| format!(r#"<method name="{name}">{devices}</method>"#);
        let [san, power] = [r#"<device name="san"/>"#, r#"<device name="power"/>"#];
        let listed = r#"<device name="san" initiator="iqn.2026-01.example:b, IQN.2026-01.example:A"/>"#;

        assert_eq!(missing(&method("1", san)).as_deref(), Some("1"));
        assert_eq!(missing(&(method("1", power) + &method("2", san))).as_deref(), Some("2"));
        assert_eq!(missing(&method("1", &listed.replace(":A", ":c"))).as_deref(), Some("1"));
        assert_eq!(missing(&method("1", listed)), None);
        assert_eq!(missing(&method("1", &format!("{san}{power}"))), None);
        assert_eq!(missing(""), None);
    }
}
