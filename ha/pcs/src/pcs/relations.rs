//! `pcs resource relations`: the tree of the groups, clones and ordering constraints that lead from one resource to others.

use std::collections::BTreeSet;

use base::SharedSort;
use ha_conf::draft::{Draft, Element, is_resource, referenced_resources};
use serde_json::json;

use super::command_line::PcsCommandLine;
use crate::arguments::attributes;
use crate::attempt::CommandAttempt;
use crate::error::{Error, Result};

/// A resource or a relation, with the ID of its element. Siblings are shown in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Item<'a> {
    Resource(&'a str),
    /// Leads from a group or clone to its members.
    Inner(&'a str),
    /// Leads from a member to its group or clone.
    Outer(&'a str),
    Order(&'a str),
}

struct TreeNode<'a> {
    item: Item<'a>,
    parent: Option<usize>,
    children: Vec<usize>,
    /// Whether a node that is closer to the root shows the same item.
    is_repeated: bool,
}

struct Relations<'a> {
    conf: &'a Draft,
    /// The ordering constraints, with their IDs.
    orders: &'a [(String, &'a Element)],
}

fn format_options(element: &Element, excluded: &[&str]) -> String {
    let mut options = attributes(element, excluded);
    options.shared_sort();
    Vec::from_iter(options.iter().map(|(name, value)| format!("{name}={value}"))).join(" ")
}

fn order_details(order: &Element) -> Vec<String> {
    let action = |name| order.get(name).unwrap_or("start");
    let mut lines = Vec::from_iter(order.get("first").map(|first| {
        format!("{} {first} then {} {}", action("first-action"), action("then-action"), order.text("then"))
    }));

    let options = format_options(order, &["id", "first", "then", "first-action", "then-action"]);
    lines.extend((!options.is_empty()).then_some(options));

    for set in order.children_named("resource_set") {
        let options = format_options(set, &["id", "resources"]);
        let options = if options.is_empty() { options } else { format!(" ({options})") };
        lines.push(format!("   set {}{options}", set.text("resources")));
    }

    lines
}

impl<'a> Relations<'a> {
    fn order(&self, id: &str) -> Option<&'a Element> {
        self.orders.iter().find(|(other, _)| other == id).map(|(_, order)| *order)
    }

    fn members(&self, id: &str) -> Vec<&'a str> {
        let children = self.conf.resource(id).into_iter().flat_map(Element::children);
        children.filter(|child| is_resource(child)).map(Element::id).collect()
    }

    fn neighbors(&self, item: Item<'a>) -> BTreeSet<Item<'a>> {
        match item {
            Item::Resource(id) => {
                let inner = (!self.members(id).is_empty()).then_some(Item::Inner(id));
                let outer = self.conf.parent(id).filter(|parent| is_resource(parent));
                let orders = self
                    .orders
                    .iter()
                    .filter(|(_, order)| referenced_resources(order).any(|other| other == id));

                let orders = orders.map(|(order_id, _)| Item::Order(order_id));
                orders.chain(inner).chain(outer.map(|parent| Item::Outer(parent.id()))).collect()
            }
            Item::Inner(id) => self.members(id).into_iter().map(Item::Resource).collect(),
            Item::Outer(id) => BTreeSet::from([Item::Resource(id)]),
            Item::Order(id) => {
                self.order(id).into_iter().flat_map(referenced_resources).map(Item::Resource).collect()
            }
        }
    }

    /// Whether `item` leads only back to the items on `path`.
    fn leads_back(&self, item: Item<'a>, path: &[Item<'a>]) -> bool {
        path.contains(&item)
            || match item {
                Item::Outer(id) => path.contains(&Item::Inner(id)),
                Item::Inner(id) => path.contains(&Item::Outer(id)) && self.members(id).len() == 1,
                Item::Resource(_) | Item::Order(_) => false,
            }
    }

    /// Builds the tree breadth first, so that each item is expanded where it is closest to the root.
    fn tree(&self, root: &'a str) -> Vec<TreeNode<'a>> {
        let new_node = |item, parent| TreeNode { item, parent, children: Vec::new(), is_repeated: false };
        let mut nodes = vec![new_node(Item::Resource(root), None)];
        let mut expanded = BTreeSet::new();
        let mut at = 0;

        while at < nodes.len() {
            let item = nodes[at].item;
            nodes[at].is_repeated = !expanded.insert(item);

            if !nodes[at].is_repeated {
                let ancestors = std::iter::successors(Some(at), |&index| nodes[index].parent);
                let path = Vec::from_iter(ancestors.map(|index| nodes[index].item));

                for next in self.neighbors(item).into_iter().filter(|next| !self.leads_back(*next, &path)) {
                    let index = nodes.len();
                    nodes[at].children.push(index);
                    nodes.push(new_node(next, Some(at)));
                }
            }

            at += 1;
        }

        nodes
    }

    fn title(&self, item: Item<'a>, is_full: bool) -> String {
        let (title, detail) = match item {
            Item::Resource(id) => {
                let kind =
                    self.conf.resource(id).map_or("service", |one| one.get("agent").unwrap_or(one.tag()));
                (id, format!("resource: {kind}"))
            }
            Item::Inner(id) => ("inner resource(s)", id.to_owned()),
            Item::Outer(id) => ("outer resource", id.to_owned()),
            Item::Order(id) if self.order(id).is_some_and(|order| order.get("first").is_none()) => {
                ("order set", id.to_owned())
            }
            Item::Order(id) => ("order", id.to_owned()),
        };

        if is_full { format!("{title} ({detail})") } else { title.to_owned() }
    }

    fn details(&self, item: Item<'a>) -> Vec<String> {
        match item {
            Item::Inner(id) if self.members(id).len() > 1 => {
                vec![format!("members: {}", self.members(id).join(" "))]
            }
            Item::Order(id) => self.order(id).map(order_details).unwrap_or_default(),
            _ => Vec::new(),
        }
    }

    fn lines(&self, root: &'a str, is_full: bool) -> Vec<String> {
        let nodes = self.tree(root);
        let mut lines = Vec::new();
        let mut pending = vec![(0, String::new(), String::new())];

        while let Some((at, prefix, indent)) = pending.pop() {
            let node = &nodes[at];
            let title = self.title(node.item, is_full);
            if node.is_repeated {
                lines.push(format!("{prefix}{title} [displayed elsewhere]"));
                continue;
            }

            let bar = if node.children.is_empty() { "   " } else { "|  " };
            lines.push(format!("{prefix}{title}"));
            lines.extend(self.details(node.item).iter().map(|detail| format!("{indent}{bar}{detail}")));

            for (from_end, child) in node.children.iter().rev().enumerate() {
                let (branch, bar) = if from_end == 0 { ("`- ", "   ") } else { ("|- ", "|  ") };
                pending.push((*child, format!("{indent}{branch}"), format!("{indent}{bar}")));
            }
        }

        lines
    }
}

pub fn show(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    let [id] = args else { return Err(Error::Usage) };
    attempt.resource(id, format!("bundle/clone/group/resource '{id}' does not exist"))?;

    let mut orders = attempt.conf.constraints();
    orders.retain(|(_, constraint)| constraint.tag() == "order");
    let lines = Relations { conf: &attempt.conf, orders: &orders }.lines(id, line.has("--full"));

    attempt.report.add_line(lines.join("\n"));
    attempt.report.add_result("relations", json!(lines));
    Ok(())
}
