//! Validates the fence devices in cluster.conf against the rest of the file.

use std::collections::BTreeSet;

use roxmltree::Node as Xml;

use crate::diagnostics::{Diagnostics, attribute_offset, quote_value, start};
use crate::fence_request::{MANUAL_AGENT, SCSI_AGENT, STORAGE_AGENT, agent_name, is_storage_fence_agent};
use crate::xml::children_named;
use crate::{ClusterConf, ClusterNode, MethodDevice};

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
pub(crate) fn warn_missing_unfence(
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
