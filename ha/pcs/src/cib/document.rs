//! Presents cluster.conf and the status of the services as a Pacemaker CIB.

use ha_conf::draft::{Draft, Element, is_resource};
use ha_conf::rm::{Role, is_default, is_property};
use ha_services::manager::api::{InstanceStatus, ManagerStatus, NodeState, NodeStatus};

use crate::arguments::{NameValuePairs, attributes, meta, parameters};

fn with_children(element: Element, children: impl IntoIterator<Item = Element>) -> Element {
    children.into_iter().fold(element, Element::with_child)
}

fn with_attributes(element: Element, pairs: &NameValuePairs) -> Element {
    pairs.iter().fold(element, |element, (name, value)| element.with(name, value))
}

/// A set of `nvpair` elements, or `None` if there are no pairs.
fn nvset(tag: &str, id: &str, pairs: &NameValuePairs) -> Option<Element> {
    let nvpair = |(name, value): &(String, String)| {
        let id = format!("{id}-{}", name.replace('#', "."));
        Element::new("nvpair").with("id", &id).with("name", name).with("value", value)
    };
    (!pairs.is_empty()).then(|| with_children(Element::new(tag).with("id", id), pairs.iter().map(nvpair)))
}

/// Adds `class`, `provider` and `type`.
fn with_agent(element: Element, agent: &str) -> Element {
    match agent.splitn(3, ':').collect::<Vec<_>>()[..] {
        [class, provider, kind] => element.with("class", class).with("provider", provider).with("type", kind),
        [class, kind] => element.with("class", class).with("type", kind),
        _ => element,
    }
}

/// Converts a primitive, group or clone.
pub fn resource(source: &Element) -> Element {
    let id = source.id();
    let set = |tag: &str, pairs| nvset(tag, &format!("{id}-{tag}"), &pairs);
    let op = |op: &Element| {
        let interval = op.get("interval").unwrap_or("0s");
        let element = Element::new("op").with("id", &format!("{id}-{}-interval-{interval}", op.text("name")));
        with_attributes(element, &attributes(op, &[])).with("interval", interval)
    };

    let ops = with_children(Element::new("operations"), source.children_named("op").map(op));
    let has_ops = ops.children().next().is_some();
    let mut element = with_agent(Element::new(source.tag()).with("id", id), source.text("agent"));
    element.assign("description", source.text("description"));

    let sections = [
        set("instance_attributes", parameters(source)),
        set("meta_attributes", meta(source)),
        has_ops.then_some(ops),
    ];

    let members = source.children().filter(|child| is_resource(child)).map(resource);
    with_children(element, members.chain(sections.into_iter().flatten()))
}

fn fence_device(device: &Element) -> Element {
    let id = device.text("name");
    let pairs = attributes(device, &["name", "agent"]);
    let element =
        Element::new("primitive").with("id", id).with("class", "stonith").with("type", device.text("agent"));

    with_children(element, nvset("instance_attributes", &format!("{id}-instance_attributes"), &pairs))
}

/// Converts a constraint or one of its parts. Their attributes have the same names in the CIB.
fn constraint(tag: &str, id: &str, source: &Element) -> Element {
    let element = with_attributes(Element::new(tag).with("id", id), &attributes(source, &["resources"]));
    let part = |(index, child): (usize, &Element)| constraint(child.tag(), &format!("{id}-{index}"), child);
    let members =
        source.text("resources").split_whitespace().map(|id| Element::new("resource_ref").with("id", id));

    with_children(element, members.chain(source.children().enumerate().map(part)))
}

fn node(conf: &Draft, source: &Element) -> Element {
    let id = source.text("nodeid");
    let name = source.text("name");
    let modes = ["standby", "maintenance"].into_iter().filter(|mode| conf.is_node_in_mode(name, mode));
    let settings =
        conf.rm().children_named("node").filter(|node| base::text::same_name(node.text("name"), name));
    let permanent =
        settings.flat_map(|node| node.children_named("attribute")).map(|a| (a.text("name"), a.text("value")));
    let pairs: NameValuePairs = modes
        .map(|mode| (mode, "on"))
        .chain(permanent)
        .map(|(name, value)| (name.into(), value.into()))
        .collect();

    let element = Element::new("node").with("id", id).with("uname", name);
    with_children(element, nvset("instance_attributes", &format!("nodes-{id}"), &pairs))
}

fn configuration(conf: &Draft) -> Element {
    let section = |tag: &str, children: Vec<Element>| with_children(Element::new(tag), children);
    let settings = |is_of_kind: fn(&str) -> bool| -> NameValuePairs {
        attributes(conf.rm(), &[]).into_iter().filter(|(name, _)| is_of_kind(name)).collect()
    };
    let mut properties = settings(is_property);
    let reported = [("cluster-infrastructure", "plinth"), ("cluster-name", conf.cluster().text("name"))];

    properties.extend(reported.map(|(name, value)| (name.into(), value.into())));
    let op_defaults =
        conf.rm().children_named("op-defaults").flat_map(|defaults| attributes(defaults, &[])).collect();
    let defaults =
        [("rsc_defaults", settings(is_default)), ("op_defaults", op_defaults)].map(|(tag, pairs)| {
            nvset("meta_attributes", &format!("{tag}-meta_attributes"), &pairs)
                .map(|set| section(tag, vec![set]))
        });

    let devices = conf.cluster().children_named("fencedevices").flat_map(Element::children).map(fence_device);
    let resources = conf.rm().children().filter(|child| is_resource(child)).map(resource);
    let constraints = conf
        .constraints()
        .into_iter()
        .map(|(id, source)| constraint(&format!("rsc_{}", source.tag()), &id, source));

    let sections = [
        section(
            "crm_config",
            Vec::from_iter(nvset("cluster_property_set", "cib-bootstrap-options", &properties)),
        ),
        section("nodes", conf.nodes().map(|source| node(conf, source)).collect()),
        section("resources", devices.chain(resources).collect()),
        section("constraints", constraints.collect()),
    ];

    with_children(Element::new("configuration"), sections.into_iter().chain(defaults.into_iter().flatten()))
}

/// An active instance, with the operation that gave it its role.
fn lrm_resource(conf: &Draft, instance: &InstanceStatus) -> Option<Element> {
    let id = &instance.resource;
    let operation = if instance.role? == Role::Promoted { "promote" } else { "start" };
    let last = Element::new("lrm_rsc_op")
        .with("id", &format!("{id}_last_0"))
        .with("operation_key", &format!("{id}_{operation}_0"))
        .with("operation", operation)
        .with("on_node", &instance.node)
        .with("rc-code", "0")
        .with("op-status", "0")
        .with("interval", "0");

    Some(
        with_agent(Element::new("lrm_resource").with("id", id), conf.resource(id)?.text("agent"))
            .with_child(last),
    )
}

fn transient_attributes(status: &ManagerStatus, node: &str) -> NameValuePairs {
    let mut pairs = NameValuePairs::from_iter(status.attributes.get(node).cloned().unwrap_or_default());
    for failure in status.failures.iter().filter(|failure| failure.node == node) {
        let key = format!("{}#{}_{}", failure.resource, failure.operation.as_str(), failure.interval_ms);
        pairs.push((format!("fail-count-{key}"), failure.count.to_string()));
        pairs.push((format!("last-failure-{key}"), failure.unix.to_string()));
    }
    pairs
}

fn node_state(conf: &Draft, status: &ManagerStatus, node: &NodeStatus) -> Element {
    let values = match node.state {
        NodeState::Online | NodeState::Leaving => ["true", "online", "member", "member"],
        NodeState::Pending => ["true", "online", "pending", "member"],
        NodeState::Unclean | NodeState::Detached => ["false", "offline", "down", "member"],
        NodeState::Offline => ["false", "offline", "down", "down"],
    };

    let id = node.id.to_string();
    let mut state = Element::new("node_state").with("id", &id).with("uname", &node.name);

    for (name, value) in ["in_ccm", "crmd", "join", "expected"].into_iter().zip(values) {
        state.set(name, value);
    }

    let instances = status.instances.iter().filter(|instance| instance.node == node.name);
    let resources =
        with_children(Element::new("lrm_resources"), instances.filter_map(|i| lrm_resource(conf, i)));
    let attributes =
        nvset("instance_attributes", &format!("status-{id}"), &transient_attributes(status, &node.name));

    state
        .with_child(with_children(Element::new("transient_attributes").with("id", &id), attributes))
        .with_child(Element::new("lrm").with("id", &id).with_child(resources))
}

/// Builds the whole CIB.
pub fn cib(conf: &Draft, status: &ManagerStatus) -> Element {
    let mut cib = Element::new("cib")
        .with("crm_feature_set", "3.16.2")
        .with("validate-with", "pacemaker-3.9")
        .with("epoch", &conf.version().to_string())
        .with("num_updates", "0")
        .with("admin_epoch", "0")
        .with("have-quorum", if status.quorate { "1" } else { "0" });

    if let Some(coordinator) =
        status.nodes.iter().find(|node| Some(&node.name) == status.coordinator.as_ref())
    {
        cib.set("dc-uuid", &coordinator.id.to_string());
    }

    let nodes = status.nodes.iter().map(|node| node_state(conf, status, node));
    cib.with_child(configuration(conf)).with_child(with_children(Element::new("status"), nodes))
}

/// Formats an element as Pacemaker does, with one tag per line. Scripts rely on that layout.
pub fn format(element: &Element, indent: usize, has_children: bool) -> String {
    let tag = element.tag();
    let margin = " ".repeat(indent);
    let mut text = format!("{margin}<{tag}");

    for (name, value) in element.attributes() {
        text.extend([" ", name, "=\""]);
        for c in value.chars() {
            match c {
                '&' => text += "&amp;",
                '<' => text += "&lt;",
                '>' => text += "&gt;",
                '"' => text += "&quot;",
                _ if c.is_control() => text.extend(["&#", &u32::from(c).to_string(), ";"]),
                _ => text.push(c),
            }
        }

        text.push('"');
    }

    let children: String =
        element.children().filter(|_| has_children).map(|child| format(child, indent + 2, true)).collect();
    if children.is_empty() { text + "/>\n" } else { format!("{text}>\n{children}{margin}</{tag}>\n") }
}
