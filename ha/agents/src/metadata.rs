//! What an agent says of itself (OCF Resource Agent API 1.1, "Resource Agent Meta-Data").

use roxmltree::{Document, Node, ParsingOptions};
use serde::Serialize;

/// Elements in each other; OCF's have six.
const DEPTH_MAX: usize = 32;
const NODES_MAX: u32 = 100_000;

/// An agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Metadata {
    /// Without standard and provider.
    pub name: String,
    /// What it is for, in a line.
    pub short: String,
    /// And in full.
    pub long: String,
    /// In its order.
    pub parameters: Vec<Parameter>,
    /// With what it advises.
    pub actions: Vec<Action>,
}

/// What an agent can be given.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Parameter {
    /// Without `OCF_RESKEY_`.
    pub name: String,
    /// What it is for, in a line.
    pub short: String,
    /// And in full.
    pub long: String,
    /// `string`, `integer`, `boolean` ...
    pub kind: String,
    /// What counts without it.
    pub default: Option<String>,
    /// It has to be given.
    pub required: bool,
    /// No two resources have the same value.
    pub unique: bool,
    /// It should not be given any more.
    pub deprecated: bool,
}

/// What an agent can be asked; the attributes as they are written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[allow(missing_docs)]
pub struct Action {
    pub name: String,
    pub timeout: Option<String>,
    pub interval: Option<String>,
    pub role: Option<String>,
    pub depth: Option<String>,
}

impl Metadata {
    /// Reads what `meta-data` prints.
    pub fn parse(xml: &str) -> Result<Metadata, String> {
        if xml.contains("<!ENTITY") || depth(xml) > DEPTH_MAX {
            return Err(format!("it has entities, or more than {DEPTH_MAX} elements in each other"));
        }
        let options = ParsingOptions { allow_dtd: true, nodes_limit: NODES_MAX, ..ParsingOptions::default() };
        let document = Document::parse_with_options(xml.trim_start(), options).map_err(|e| e.to_string())?;
        let agent = document.root_element();
        if !agent.has_tag_name("resource-agent") {
            return Err(format!("it is a <{}>; <resource-agent> is right", agent.tag_name().name()));
        }
        let listed = |list, item| children(agent, list).flat_map(move |list| children(list, item));
        Ok(Metadata {
            name: name(agent)?,
            short: description(agent, "shortdesc"),
            long: description(agent, "longdesc"),
            parameters: listed("parameters", "parameter").map(parameter).collect::<Result<_, _>>()?,
            actions: listed("actions", "action").map(action).collect::<Result<_, _>>()?,
        })
    }
}

/// No less than the parser's, which takes stack for each level.
fn depth(xml: &str) -> usize {
    let (mut rest, mut open, mut most) = (xml, 0usize, 0);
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
        (rest, most) = (after, most.max(open));
    }
    most
}

fn children<'a, 'x>(of: Node<'a, 'x>, name: &'static str) -> impl Iterator<Item = Node<'a, 'x>> {
    of.children().filter(move |child| child.has_tag_name(name))
}

fn attribute(of: Node<'_, '_>, name: &str) -> Option<String> {
    of.attribute(name).map(str::to_owned)
}

fn name(of: Node<'_, '_>) -> Result<String, String> {
    attribute(of, "name").ok_or_else(|| format!("a <{}> has no name", of.tag_name().name()))
}

/// The English one, or else the first.
fn description(of: Node<'_, '_>, element: &'static str) -> String {
    let found = children(of, element).min_by_key(|text| text.attribute("lang") != Some("en"));
    let pieces =
        found.iter().flat_map(Node::descendants).filter(Node::is_text).filter_map(|piece| piece.text());
    pieces.collect::<String>().trim().to_owned()
}

fn parameter(of: Node<'_, '_>) -> Result<Parameter, String> {
    let is = |name| of.attribute(name).and_then(base::switch) == Some(true);
    let content = |name| children(of, "content").find_map(|content| attribute(content, name));
    Ok(Parameter {
        name: name(of)?,
        short: description(of, "shortdesc"),
        long: description(of, "longdesc"),
        kind: content("type").unwrap_or_else(|| "string".into()),
        default: content("default").filter(|default| !default.is_empty()),
        required: is("required"),
        unique: is("unique") || of.has_attribute("unique-group"),
        deprecated: is("deprecated") || children(of, "deprecated").next().is_some(),
    })
}

fn action(of: Node<'_, '_>) -> Result<Action, String> {
    let [timeout, interval, role, depth] =
        ["timeout", "interval", "role", "depth"].map(|name| attribute(of, name));
    Ok(Action { name: name(of)?, timeout, interval, role, depth })
}
