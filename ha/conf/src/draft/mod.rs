//! Edits a cluster.conf for `pcs`, `crm` and `ccs_tool`, preserving comments, order and formatting.
//!
//! A draft may be invalid: [`crate::rm::read`] validates its text later. This module rejects only edits that are impossible to
//! perform.

mod constraints;
mod element;
mod error;
mod fencing;
mod merge;
mod redact;
mod resources;

pub use self::constraints::{constraint_id, is_constraint, referenced_resources};
pub use self::element::Element;
pub use self::error::DraftError;
pub use self::resources::{GroupPosition, is_clone, is_clone_attribute, is_resource, nested_resources};
use crate::Diagnostic;
use crate::xml::open;

/// A cluster.conf that is being edited in memory.
#[derive(Clone, Debug)]
pub struct Draft {
    head: String,
    cluster: Element,
    tail: String,
    line_ending: &'static str,
    /// An empty element that is returned for a missing section.
    empty_element: Element,
}

impl Draft {
    /// Parses `text`, which only needs to be well-formed XML.
    pub fn open(text: &str) -> Result<Draft, Diagnostic> {
        let document = open(text)?;
        let root = document.root_element();
        Ok(Draft {
            head: text.get(..root.range().start).unwrap_or_default().into(),
            cluster: Element::read(text, root, 0),
            tail: text.get(root.range().end..).unwrap_or_default().into(),
            line_ending: if text.contains("\r\n") { "\r\n" } else { "\n" },
            empty_element: Element::new(""),
        })
    }

    /// Serializes the whole file.
    pub fn text(&self) -> Result<String, DraftError> {
        match self.cluster.find_invalid_attribute() {
            Some((name, value)) if crate::xml::is_text(value) => {
                return Err(DraftError::InvalidName(name.into()));
            }
            Some((_, value)) => return Err(DraftError::InvalidValue(value.into())),
            None => {}
        }

        let mut out = self.head.clone();
        self.cluster.write(&mut out, "", "  ", self.line_ending);
        Ok(out + &self.tail)
    }

    /// Returns the root element.
    pub fn cluster(&self) -> &Element {
        &self.cluster
    }

    /// Returns the root element for editing.
    pub fn cluster_mut(&mut self) -> &mut Element {
        &mut self.cluster
    }

    /// Returns `config_version`, or 0 if it is not a number.
    pub fn version(&self) -> u64 {
        self.cluster.text("config_version").trim().parse().unwrap_or_default()
    }

    /// Sets `config_version`.
    pub fn set_version(&mut self, version: u64) {
        self.cluster.set("config_version", &version.to_string());
    }

    fn section(&self, tag: &str) -> &Element {
        self.cluster.children().find(|child| child.tag() == tag).unwrap_or(&self.empty_element)
    }

    /// Returns the `rm` section, or an empty element if there is none.
    pub fn rm(&self) -> &Element {
        self.section("rm")
    }

    /// Returns the `rm` section for editing, creating it if necessary.
    pub fn rm_mut(&mut self) -> &mut Element {
        self.cluster.section("rm")
    }

    /// Returns the `clusternode` elements.
    pub fn nodes(&self) -> impl Iterator<Item = &Element> {
        self.section("clusternodes").children_named("clusternode")
    }

    /// Looks up a node and returns its name as spelled in the file.
    pub fn node(&self, name: &str) -> Option<String> {
        self.nodes()
            .map(|node| node.text("name"))
            .find(|configured| base::text::same_name(configured, name))
            .map(Into::into)
    }

    /// Whether a node is in `mode`, which is `standby` or `maintenance`.
    pub fn is_node_in_mode(&self, name: &str, mode: &str) -> bool {
        self.rm()
            .children_named("node")
            .any(|node| base::text::same_name(node.text("name"), name) && node.is_on(mode))
    }

    /// Turns a node's `standby` or `maintenance` mode on or off.
    pub fn set_node_mode(&mut self, name: &str, mode: &str, on: bool) {
        if self.is_node_in_mode(name, mode) == on {
            return;
        }
        self.edit_node(name, |node| node.assign(mode, if on { "on" } else { "" }));
    }

    /// Returns a node's permanent attributes, starting with the modes that are on.
    pub fn node_attributes(&self, name: &str) -> Vec<(String, String)> {
        let modes = ["maintenance", "standby"].into_iter().filter(|mode| self.is_node_in_mode(name, mode));
        let nodes =
            self.rm().children_named("node").filter(|node| base::text::same_name(node.text("name"), name));
        let others = nodes.flat_map(|node| node.children_named("attribute"));
        let all =
            modes.map(|mode| (mode, "on")).chain(others.map(|one| (one.text("name"), one.text("value"))));

        all.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Sets a permanent attribute of `node`, or removes it if `value` is empty.
    pub fn set_node_attribute(&mut self, node: &str, name: &str, value: &str) {
        let current = self.node_attributes(node).into_iter().find(|(other, _)| other == name);
        if current.map(|(_, value)| value).unwrap_or_default() == value {
            return;
        }

        let mut new =
            (!value.is_empty()).then(|| Element::new("attribute").with("name", name).with("value", value));
        self.edit_node(node, |node| {
            node.remove_children(|attribute| attribute.text("name") == name);
            if let Some(new) = new.take() {
                node.push(new);
            }
        });
    }

    /// Runs `edit` on each `node` element with this name. Creates the element if necessary, and removes it if it ends up empty.
    fn edit_node(&mut self, name: &str, edit: impl FnMut(&mut Element)) {
        let is_this_node =
            |node: &Element| node.tag() == "node" && base::text::same_name(node.text("name"), name);
        let rm = self.rm_mut();
        if !rm.children().any(is_this_node) {
            rm.insert(
                rm.children().take_while(|child| child.tag() == "node").count(),
                Element::new("node").with("name", name),
            );
        }

        rm.children_mut().filter(|node| is_this_node(node)).for_each(edit);
        rm.remove_children(|node| {
            is_this_node(node) && node.attributes().count() == 1 && node.children().next().is_none()
        });
    }

    /// Sets an attribute of `op-defaults`, or removes it if `value` is empty.
    pub fn set_op_default(&mut self, name: &str, value: &str) {
        let rm = self.rm_mut();
        if rm.children_named("op-defaults").next().is_none() {
            rm.insert(0, Element::new("op-defaults"));
        }

        rm.section("op-defaults").assign(name, value);
        rm.remove_children(|child| child.tag() == "op-defaults" && child.attributes().next().is_none());
    }
}
