//! Agent metadata (OCF Resource Agent API 1.1, "Resource Agent Meta-Data").

use roxmltree::{Document, Node, ParsingOptions};
use serde::Serialize;

/// The maximum nesting depth of XML elements. OCF metadata needs six levels.
const DEPTH_MAX: usize = 32;
const NODES_MAX: u32 = 100_000;

/// An agent's description of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OcfMetadata {
    /// The agent's name, without the standard and provider.
    pub name: String,
    /// A one-line description.
    pub short: String,
    /// The full description.
    pub long: String,
    /// The parameters, in the agent's order.
    pub parameters: Vec<OcfParameter>,
    /// The supported actions, with the agent's recommended settings.
    pub actions: Vec<OcfAction>,
}

/// A parameter that an agent accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OcfParameter {
    /// The name, without the `OCF_RESKEY_` prefix.
    pub name: String,
    /// A one-line description.
    pub short: String,
    /// The full description.
    pub long: String,
    /// The value's type, such as `string`, `integer` or `boolean`.
    pub kind: String,
    /// The value that applies if the parameter is omitted.
    pub default: Option<String>,
    /// Whether the parameter is mandatory.
    pub required: bool,
    /// Whether each resource must have a different value.
    pub unique: bool,
    /// Whether the parameter should no longer be used.
    pub deprecated: bool,
}

/// An action that an agent supports. The attributes are not parsed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[allow(missing_docs)]
pub struct OcfAction {
    pub name: String,
    pub timeout: Option<String>,
    pub interval: Option<String>,
    pub role: Option<String>,
    pub depth: Option<String>,
}

/// The reason why an agent's metadata is invalid.
#[derive(Debug, thiserror::Error)]
pub enum MetadataError {
    /// The document could exhaust the parser's memory or stack.
    #[error("the XML declares entities, or is nested more than {DEPTH_MAX} levels deep")]
    TooComplex,
    /// The document is not well-formed.
    #[error(transparent)]
    Xml(#[from] roxmltree::Error),
    /// The root element has this tag.
    #[error("the root element is <{0}>, expected <resource-agent>")]
    WrongRoot(String),
    /// An element with this tag has no `name` attribute.
    #[error("a <{0}> element has no name attribute")]
    Unnamed(String),
}

impl OcfMetadata {
    /// Parses the output of the `meta-data` action.
    pub fn parse(xml: &str) -> Result<OcfMetadata, MetadataError> {
        if xml.contains("<!ENTITY") || depth(xml) > DEPTH_MAX {
            return Err(MetadataError::TooComplex);
        }

        let options = ParsingOptions { allow_dtd: true, nodes_limit: NODES_MAX, ..ParsingOptions::default() };
        let document = Document::parse_with_options(xml.trim_start(), options)?;
        let agent = document.root_element();
        if !agent.has_tag_name("resource-agent") {
            return Err(MetadataError::WrongRoot(agent.tag_name().name().to_owned()));
        }

        let listed = |list, item| children(agent, list).flat_map(move |list| children(list, item));
        Ok(OcfMetadata {
            name: name(agent)?,
            short: description(agent, "shortdesc"),
            long: description(agent, "longdesc"),
            parameters: listed("parameters", "parameter").map(parameter).collect::<Result<_, _>>()?,
            actions: listed("actions", "action").map(action).collect::<Result<_, _>>()?,
        })
    }
}

/// An upper bound on the nesting depth that the XML parser will reach. The parser uses stack space for each level.
fn depth(xml: &str) -> usize {
    let mut rest = xml;
    let mut open = 0usize;
    let mut max_depth = 0;

    while let Some((_, tag)) = rest.split_once('<') {
        let skipped = [("!--", "-->"), ("![CDATA[", "]]>"), ("?", "?>"), ("!", "")];
        if let Some((begin, end)) = skipped.into_iter().find(|(begin, _)| tag.starts_with(begin)) {
            rest = tag[begin.len()..].split_once(end).map_or("", |(_, after)| after);
            continue;
        }

        let mut quote = None;
        let end = tag.find(|c| {
            if quote == Some(c) {
                quote = None;
            } else if quote.is_none() && matches!(c, '"' | '\'') {
                quote = Some(c);
            }
            c == '<' || (c == '>' && quote.is_none())
        });

        let (inside, after) = tag.split_at(end.unwrap_or(tag.len()));
        open = if inside.starts_with('/') {
            open.saturating_sub(1)
        } else {
            open + usize::from(!inside.ends_with('/'))
        };

        rest = after;
        max_depth = max_depth.max(open);
    }

    max_depth
}

fn children<'a, 'x>(node: Node<'a, 'x>, name: &'static str) -> impl Iterator<Item = Node<'a, 'x>> {
    node.children().filter(move |child| child.has_tag_name(name))
}

fn attribute(node: Node<'_, '_>, name: &str) -> Option<String> {
    node.attribute(name).map(str::to_owned)
}

fn name(node: Node<'_, '_>) -> Result<String, MetadataError> {
    attribute(node, "name").ok_or_else(|| MetadataError::Unnamed(node.tag_name().name().to_owned()))
}

/// Returns the English description, or else the first one.
fn description(node: Node<'_, '_>, element: &'static str) -> String {
    let found = children(node, element).min_by_key(|text| text.attribute("lang") != Some("en"));
    let pieces =
        found.iter().flat_map(Node::descendants).filter(Node::is_text).filter_map(|piece| piece.text());
    pieces.collect::<String>().trim().to_owned()
}

fn parameter(node: Node<'_, '_>) -> Result<OcfParameter, MetadataError> {
    let is_set = |name| node.attribute(name).and_then(base::parse_bool) == Some(true);
    let content = |name| children(node, "content").find_map(|content| attribute(content, name));
    Ok(OcfParameter {
        name: name(node)?,
        short: description(node, "shortdesc"),
        long: description(node, "longdesc"),
        kind: content("type").unwrap_or_else(|| "string".into()),
        default: content("default").filter(|default| !default.is_empty()),
        required: is_set("required"),
        unique: is_set("unique") || node.has_attribute("unique-group"),
        deprecated: is_set("deprecated") || children(node, "deprecated").next().is_some(),
    })
}

fn action(node: Node<'_, '_>) -> Result<OcfAction, MetadataError> {
    let [timeout, interval, role, depth] =
        ["timeout", "interval", "role", "depth"].map(|name| attribute(node, name));
    Ok(OcfAction { name: name(node)?, timeout, interval, role, depth })
}
