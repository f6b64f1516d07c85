//! The edits of `ccs_tool`, made on a [`Draft`]. Each edit preserves comments, order and formatting, and increments
//! `config_version`. The file may be incomplete, because it is validated only when it is used (`update`).

use std::collections::BTreeSet;

use roxmltree::Node;

use crate::draft::{Draft, DraftError, Element};
use crate::xml::{is_name, open};
use crate::{Diagnostic, Parameters};

/// Why an edit was rejected. The messages follow ccs_tool's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EditError {
    /// The file is not well-formed XML.
    Malformed(Diagnostic),
    /// There is no such section.
    NoSection(&'static str),
    /// `config_version` is missing, is not a number, or cannot be incremented.
    NoVersion,
    /// A node with this name already exists.
    NodeExists(String),
    /// No node has this name.
    NoNode(String),
    /// Another node has this ID.
    IdInUse(u32),
    /// The node's fence device does not exist.
    FenceUnknown(String),
    /// A fence device with this name already exists.
    FenceExists(String),
    /// No fence device has this name.
    NoFence(String),
    /// The option is not of the form `option=value`, or its name is not a valid attribute name.
    BadOption(String),
    /// `name` cannot be an option, because it identifies the fence device.
    NameAsOption,
    /// The text contains characters that XML does not allow.
    BadText(String),
}

impl EditError {
    /// Formats the error message for the file at `path`.
    pub fn message(&self, path: &str) -> String {
        match self {
            EditError::Malformed(problem) => {
                format!("Error: unable to parse requested configuration file {path}: {problem}")
            }
            EditError::NoSection(name) => format!("Can't find \"{name}\" in {path}"),
            EditError::NoVersion => format!("Can't find \"config_version\" with a number in {path}"),
            EditError::NodeExists(name) => format!("node {name} already exists in {path}"),
            EditError::NoNode(name) => format!("node {name} does not exist in {path}"),
            EditError::IdInUse(id) => format!("nodeid {id} already in use"),
            EditError::FenceUnknown(name) => format!("fence type '{name}' not known"),
            EditError::FenceExists(name) => format!("fence type {name} already exists"),
            EditError::NoFence(name) => format!("fence type {name} does not exist"),
            EditError::BadOption(option) => format!("option '{option}' is not opt=value pair"),
            EditError::NameAsOption => "Can't use \"name\" as a fence argument name".into(),
            EditError::BadText(text) => format!("{text:?} contains characters that XML does not allow"),
        }
    }
}

impl std::fmt::Display for EditError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message("cluster.conf"))
    }
}

impl std::error::Error for EditError {}

/// Parses `option=value` command-line arguments.
pub fn options<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Result<Parameters, EditError> {
    let read = |argument: &str| match argument.split_once('=') {
        Some(("name", _)) => Err(EditError::NameAsOption),
        Some((name, value)) if is_name(name) => Ok((name.to_owned(), value.to_owned())),
        _ => Err(EditError::BadOption(argument.to_owned())),
    };
    arguments.into_iter().map(read).collect()
}

/// The arguments of `ccs_tool create`.
#[derive(Clone, Debug, Default)]
pub struct NewClusterSpec {
    /// The cluster's name.
    pub name: String,
    /// `-2`: create a two-node cluster, which needs no majority.
    pub two_node: bool,
    /// `-n`: the number of nodes, which get placeholder names.
    pub nodes: u32,
    /// `-f`: add a fence device with this agent, for the user to complete.
    pub agent: Option<String>,
}

/// Generates a new cluster.conf. A file without nodes becomes valid after `addnode`.
pub fn create(skeleton: &NewClusterSpec) -> Result<String, EditError> {
    let cman = if skeleton.two_node { "  <cman two_node=\"1\" expected_votes=\"1\"/>\n" } else { "" };
    let hint = "    <!-- Add the fence agent parameters here and to the device element of each node. -->\n";
    let hint = if skeleton.agent.is_some() { hint } else { "" };
    let mut draft = open_draft(&format!(
        "<?xml version=\"1.0\"?>\n<cluster name=\"\" config_version=\"1\">\n\n\
         {cman}  <clusternodes>\n  </clusternodes>\n\n  <fencedevices>\n{hint}  </fencedevices>\n\n  \
         <rm>\n    <failoverdomains/>\n    <resources/>\n  </rm>\n</cluster>\n"
    ))?;

    let cluster = draft.cluster_mut();
    cluster.set("name", &skeleton.name);

    let nodes = if skeleton.two_node { 2 } else { skeleton.nodes.min(base::NODES_MAX as u32) };
    for id in 1..=nodes {
        let fence = skeleton.agent.as_ref().map(|_| ("fence1".to_owned(), Parameters::new()));
        let node = NewNode { name: format!("NEEDNAME-{id:02}"), id, fence, ..NewNode::default() };
        cluster.section("clusternodes").push(node.element());
    }

    if let Some(agent) = &skeleton.agent {
        cluster
            .section("fencedevices")
            .push(Element::new("fencedevice").with("name", "fence1").with("agent", agent));
    }

    to_text(&draft)
}

/// The arguments of `ccs_tool addnode`.
#[derive(Clone, Debug)]
pub struct NewNode {
    /// The node's name.
    pub name: String,
    /// `-n`: the node ID.
    pub id: u32,
    /// `-v`: the node's votes.
    pub votes: u32,
    /// `-a`: the node's alternative name.
    pub alternative: Option<String>,
    /// `-f`: the fence device, and this node's options for it.
    pub fence: Option<(String, Parameters)>,
}

impl Default for NewNode {
    fn default() -> Self {
        NewNode { name: String::new(), id: 1, votes: 1, alternative: None, fence: None }
    }
}

impl NewNode {
    fn element(&self) -> Element {
        let mut node = Element::new("clusternode")
            .with("name", &self.name)
            .with("votes", &self.votes.to_string())
            .with("nodeid", &self.id.to_string());

        if let Some(alternative) = &self.alternative {
            node.push(Element::new("altname").with("name", alternative));
        }

        if let Some((device, parameters)) = &self.fence {
            let device = with_parameters(Element::new("device").with("name", device), parameters);
            node.section("fence").push(Element::new("method").with("name", "single").with_child(device));
        }

        node
    }
}

/// Adds a node.
pub fn add_node(text: &str, node: &NewNode) -> Result<String, EditError> {
    let mut draft = open_draft(text)?;
    let unknown_device = node.fence.as_ref().filter(|(device, _)| !has_fence_device(&draft, device));
    let nodes = section(&mut draft, "clusternodes")?;

    if nodes.children().any(named("clusternode", &node.name)) {
        return Err(EditError::NodeExists(node.name.clone()));
    }
    if node_ids(nodes).contains(&node.id) {
        return Err(EditError::IdInUse(node.id));
    }
    if let Some((device, _)) = unknown_device {
        return Err(EditError::FenceUnknown(device.clone()));
    }

    nodes.push(node.element());
    with_next_version(draft, 0)
}

/// Implements `ccs_tool addnodeids`, for RHEL 4 files, which have no node IDs. Assigns an ID, starting at `first`, to each node
/// that lacks one. Returns the new text and the assigned (name, ID) pairs.
pub fn add_node_ids(text: &str, first: u32) -> Result<(String, Vec<(String, u32)>), EditError> {
    let mut draft = open_draft(text)?;
    let nodes = section(&mut draft, "clusternodes")?;
    let used_ids = node_ids(nodes);
    let free = (first.max(1)..=i32::MAX as u32).filter(|id| !used_ids.contains(id));
    let nodes_without_id =
        nodes.children_mut().filter(|n| n.tag() == "clusternode" && n.get("nodeid").is_none());

    let mut assigned = Vec::new();
    for (node, id) in nodes_without_id.zip(free) {
        let name = node.get("name").ok_or_else(|| EditError::NoNode(String::new()))?;
        assigned.push((name.to_owned(), id));
        node.set_number("nodeid", id);
    }

    Ok((with_next_version(draft, 0)?, assigned))
}

/// Removes a node (`ccs_tool delnode`).
pub fn delete_node(text: &str, name: &str) -> Result<String, EditError> {
    let mut draft = open_draft(text)?;
    if !section(&mut draft, "clusternodes")?.remove_line(named("clusternode", name)) {
        return Err(EditError::NoNode(name.to_owned()));
    }

    with_next_version(draft, 0)
}

/// Sets a node's votes (`cman_tool votes`). The new version is greater than both the current one and `version_in_use`.
pub fn set_votes(text: &str, name: &str, votes: u32, version_in_use: u64) -> Result<String, EditError> {
    let mut draft = open_draft(text)?;
    let node = section(&mut draft, "clusternodes")?.children_mut().find(|n| named("clusternode", name)(n));
    node.ok_or_else(|| EditError::NoNode(name.to_owned()))?.set_number("votes", votes);

    with_next_version(draft, version_in_use)
}

/// Adds a fence device (`ccs_tool addfence`).
pub fn add_fence(text: &str, name: &str, agent: &str, parameters: &Parameters) -> Result<String, EditError> {
    let mut draft = open_draft(text)?;
    if has_fence_device(&draft, name) {
        return Err(EditError::FenceExists(name.to_owned()));
    }

    // `agent` is set first for its position, and again because it overrides a parameter with that name.
    let device =
        with_parameters(Element::new("fencedevice").with("name", name).with("agent", agent), parameters);
    section(&mut draft, "fencedevices")?.push(device.with("agent", agent));

    with_next_version(draft, 0)
}

/// Removes a fence device (`ccs_tool delfence`). Any remaining references from nodes are reported when the file is used.
pub fn delete_fence(text: &str, name: &str) -> Result<String, EditError> {
    let mut draft = open_draft(text)?;
    if !section(&mut draft, "fencedevices")?.remove_line(named("fencedevice", name)) {
        return Err(EditError::NoFence(name.to_owned()));
    }

    with_next_version(draft, 0)
}

/// Returns the nodes that use the fence device `name` for fencing or unfencing.
pub fn fence_users(text: &str, name: &str) -> Vec<String> {
    let Ok(document) = open(text) else { return Vec::new() };
    let nodes = document.descendants().filter(|n| n.has_tag_name("clusternode"));
    let uses = |node: &Node| {
        node.descendants().any(|n| n.has_tag_name("device") && n.attribute("name") == Some(name))
    };

    nodes.filter(uses).filter_map(|n| n.attribute("name").map(str::to_owned)).collect()
}

fn open_draft(text: &str) -> Result<Draft, EditError> {
    Draft::open(text).map_err(EditError::Malformed)
}

/// Returns a section that must exist.
fn section<'a>(draft: &'a mut Draft, tag: &'static str) -> Result<&'a mut Element, EditError> {
    draft.cluster_mut().children_mut().find(|child| child.tag() == tag).ok_or(EditError::NoSection(tag))
}

/// Matches the elements with this tag and exactly this name.
fn named(tag: &str, name: &str) -> impl Fn(&Element) -> bool {
    move |element| element.tag() == tag && element.get("name") == Some(name)
}

fn has_fence_device(draft: &Draft, name: &str) -> bool {
    draft.devices().any(named("fencedevice", name))
}

fn node_ids(nodes: &Element) -> BTreeSet<u32> {
    nodes.children_named("clusternode").filter_map(|node| node.text("nodeid").trim().parse().ok()).collect()
}

fn with_parameters(element: Element, parameters: &Parameters) -> Element {
    parameters.iter().fold(element, |element, (name, value)| element.with(name, value))
}

/// Returns the text with a `config_version` above both its current value and `version_in_use`.
fn with_next_version(mut draft: Draft, version_in_use: u64) -> Result<String, EditError> {
    let present = draft.cluster().text("config_version").trim().parse::<i32>().ok().filter(|v| *v >= 0);
    let next = present.and_then(|v| v.max(i32::try_from(version_in_use).unwrap_or(i32::MAX)).checked_add(1));

    draft.cluster_mut().set_number("config_version", next.ok_or(EditError::NoVersion)?.unsigned_abs());
    to_text(&draft)
}

fn to_text(draft: &Draft) -> Result<String, EditError> {
    draft.text().map_err(|error| match error {
        DraftError::InvalidName(name) => EditError::BadOption(name),
        DraftError::InvalidValue(value) => EditError::BadText(value),
        other => EditError::BadText(other.to_string()),
    })
}
