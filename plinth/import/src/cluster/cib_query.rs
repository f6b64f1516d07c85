//! Finds elements and name/value pairs in a CIB.

use std::collections::BTreeSet;

use base::SharedSort;
use roxmltree::{Document, Node as Xml};

use super::builder::ITEMS_MAX;
use super::stonith::Pairs;

pub fn configuration<'a>(document: &'a Document<'_>) -> Option<Xml<'a, 'a>> {
    document.descendants().find(|node| node.has_tag_name("configuration"))
}

pub fn tag<'a>(node: Xml<'a, '_>) -> &'a str {
    node.tag_name().name()
}

pub fn id<'a>(node: Xml<'a, '_>) -> &'a str {
    node.attribute("id").unwrap_or_default()
}

pub fn children_named<'a>(node: Xml<'a, 'a>, name: &'static str) -> impl Iterator<Item = Xml<'a, 'a>> {
    node.children().filter(move |child| child.has_tag_name(name))
}

/// The elements of one section of the configuration.
pub fn section<'a>(document: &'a Document<'_>, name: &'static str) -> impl Iterator<Item = Xml<'a, 'a>> {
    configuration(document)
        .into_iter()
        .flat_map(move |all| children_named(all, name))
        .flat_map(|element| element.children())
        .filter(Xml::is_element)
}

/// Resolves an `id-ref` to the element that it names. Any other element is returned unchanged.
pub fn resolve_id_ref<'a>(node: Xml<'a, 'a>) -> Xml<'a, 'a> {
    let Some(wanted) = node.attribute("id-ref") else { return node };
    node.document()
        .descendants()
        .find(|other| id(*other) == wanted && tag(*other) == tag(node))
        .unwrap_or(node)
}

pub fn value<'a>(pairs: &'a Pairs, name: &str) -> Option<&'a str> {
    pairs.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
}

/// Merges the name/value pairs of `sets`; the first value of each name wins. Also returns whether a set was skipped because it
/// has a rule.
pub fn pairs<'a>(sets: impl Iterator<Item = Xml<'a, 'a>>) -> (Pairs, bool) {
    let mut sets: Vec<Xml> = sets.map(resolve_id_ref).collect();
    sets.shared_sort_by_key(|set| {
        std::cmp::Reverse(set.attribute("score").and_then(ha_conf::rm::Score::parse).unwrap_or_default())
    });

    let (with_rule, plain): (Vec<Xml>, Vec<Xml>) =
        sets.into_iter().partition(|set| children_named(*set, "rule").next().is_some());
    let mut all = Pairs::new();

    for pair in
        plain.iter().flat_map(Xml::descendants).filter(|node| node.has_tag_name("nvpair")).take(ITEMS_MAX)
    {
        let name = pair.attribute("name").or(resolve_id_ref(pair).attribute("name")).unwrap_or_default();
        if value(&all, name).is_none() {
            all.push((name.into(), resolve_id_ref(pair).attribute("value").unwrap_or_default().into()));
        }
    }

    (all, !with_rule.is_empty())
}

pub fn is_on(text: Option<&str>) -> Option<bool> {
    text.and_then(base::parse_bool)
}

pub fn node_attributes(document: &Document<'_>, name: &str) -> Pairs {
    let nodes = section(document, "nodes")
        .filter(|node| node.attribute("uname").is_some_and(|uname| base::text::same_name(uname, name)));
    pairs(nodes.flat_map(|node| children_named(node, "instance_attributes"))).0
}

/// The names of the node attributes that are in a set with a rule.
pub fn conditional_node_attributes<'a>(document: &'a Document<'_>) -> BTreeSet<&'a str> {
    section(document, "nodes")
        .flat_map(|node| children_named(node, "instance_attributes"))
        .map(resolve_id_ref)
        .filter(|set| children_named(*set, "rule").next().is_some())
        .flat_map(|set| set.descendants())
        .filter_map(|pair| pair.attribute("name"))
        .collect()
}
