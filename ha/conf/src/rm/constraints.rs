//! Parses the constraints that relate a service to a node or to another service: `location`, `colocation`, `order`, and rgmanager's
//! `depend`.

use std::ops::Range;

use roxmltree::Node as Xml;

use super::reader::{RmReader, tag};
use super::{CONSTRAINTS_MAX, Colocation, Location, Order, OrderKind, Role, Score, ignored};
use crate::diagnostics::{attribute_offset, quote_value, start};

const ROLES: [(&str, Role); 3] =
    [("Started", Role::Started), ("Promoted", Role::Promoted), ("Master", Role::Promoted)];
const ACTIONS: [(&str, Role); 2] = [("start", Role::Started), ("promote", Role::Promoted)];

/// Parses one constraint. All services must have been parsed already.
pub(super) fn constraint(reader: &mut RmReader, node: Xml) {
    reader.children(node, &[]);
    let count = reader.rm.locations.len() + reader.rm.colocations.len() + reader.rm.orders.len();
    if !reader.check_limit(node, count, CONSTRAINTS_MAX, "constraints") {
        return;
    }
    match tag(node) {
        "location" => location(reader, node).into_iter().for_each(|new| reader.rm.locations.push(new)),
        "colocation" => colocation(reader, node).into_iter().for_each(|new| reader.rm.colocations.push(new)),
        _ => order(reader, node).into_iter().for_each(|new| reader.rm.orders.push(new)),
    }
}

fn location(reader: &mut RmReader, node: Xml) -> Option<Location> {
    ignored::check_attributes(
        reader,
        node,
        &[&["id", "rsc", "node", "score", "role", "expires"]],
        &[ignored::LOCATION],
    );
    let (resources, host, score) =
        (resources_in_attribute(reader, node, "rsc"), reader.host(node, "node"), score(reader, node));
    let resource = resources?.start;
    let role = reader.choice(node, "role", ROLES);
    let role = supported_role(reader, node, "role", role, resource)?;
    let expires_unix = node.attribute("expires").map(|text| text.trim().parse());
    if matches!(expires_unix, Some(Err(_))) {
        reader.report_invalid_value(node, "expires", "a time in seconds since 1970");
    }
    let expires_unix = expires_unix.transpose().ok()?;
    Some(Location {
        line: reader.line_at(start(node)),
        resource,
        role,
        host: host?,
        score: score?,
        expires_unix,
    })
}

fn colocation(reader: &mut RmReader, node: Xml) -> Option<Colocation> {
    reader.check_attributes(node, &[&["id", "rsc", "with-rsc", "score", "rsc-role", "with-rsc-role"]]);
    let (resources, with, score) = (
        resources_in_attribute(reader, node, "rsc"),
        resources_in_attribute(reader, node, "with-rsc"),
        score(reader, node),
    );
    let (resource, with, score) = (resources?.start, with?, score?);
    let [role, with_role] = ["rsc-role", "with-rsc-role"].map(|name| reader.choice(node, name, ROLES));
    let role = supported_role(reader, node, "rsc-role", role, resource)?;
    let with_role = supported_role(reader, node, "with-rsc-role", with_role, with.start)?;
    let with = if score == Score::ALWAYS { required_resource(reader, &with) } else { with.start };
    if reader.rm.resources[resource].service == reader.rm.resources[with].service {
        let service = &reader.rm.service_of(with).name;
        let message = format!(
            "both resources belong to {}, which always runs on one node; remove this colocation",
            quote_value(service)
        );
        reader.diagnostics.problem(start(node), message);
        return None;
    }
    Some(Colocation { line: reader.line_at(start(node)), resource, role, with, with_role, score })
}

fn order(reader: &mut RmReader, node: Xml) -> Option<Order> {
    reader.check_attributes(
        node,
        &[&["id", "first", "then", "first-action", "then-action", "kind", "symmetrical"]],
    );
    let (first, then) =
        (resources_in_attribute(reader, node, "first"), resources_in_attribute(reader, node, "then"));
    let (first, then) = (first?, then?);
    let [first_role, then_role] =
        ["first-action", "then-action"].map(|name| reader.choice(node, name, ACTIONS));
    let kinds = [
        ("Mandatory", OrderKind::Mandatory),
        ("Optional", OrderKind::Optional),
        ("Serialize", OrderKind::Serialize),
    ];
    let order = Order {
        line: reader.line_at(start(node)),
        needed: required_resource(reader, &first),
        first_role: supported_role(reader, node, "first-action", first_role, first.start)?,
        then_role: supported_role(reader, node, "then-action", then_role, then.start)?,
        first,
        then,
        kind: reader.choice(node, "kind", kinds).unwrap_or(OrderKind::Mandatory),
        symmetrical: reader.diagnostics.flag(node, "symmetrical").unwrap_or(true),
    };
    let (first, then) = (reader.rm.service_of(order.first.start), reader.rm.service_of(order.then.start));
    let restarts =
        order.kind == OrderKind::Mandatory && order.symmetrical && order.then_role == Role::Started;
    if restarts && first.clone.is_some() && then.clone.is_some_and(|clone| !clone.interleave) {
        let (first, then) = (&first.name, &then.name);
        let message = format!(
            "{then} restarts on all nodes whenever an instance of {first} starts or stops; set interleave=\"1\" on {then} to limit \
             that to one node"
        );
        reader.diagnostics.warn(start(node), message);
    }
    Some(order)
}

/// Parses the `depend` attribute of `service` from `node`. The value is a comma-separated list of services.
pub(super) fn depend(reader: &mut RmReader, node: Xml, service: usize) {
    let symmetrical = reader.choice(node, "depend_mode", [("hard", true), ("soft", false)]).unwrap_or(true);
    for name in reader.diagnostics.optional(node, "depend").into_iter().flat_map(|names| names.split(',')) {
        let Some(first) = resolve_name(reader, attribute_offset(node, "depend"), name.trim()) else {
            continue;
        };
        if !reader.check_limit(node, reader.rm.orders.len(), CONSTRAINTS_MAX, "constraints") {
            return;
        }
        let order = Order {
            line: reader.line_at(attribute_offset(node, "depend")),
            needed: required_resource(reader, &first),
            first,
            first_role: Role::Started,
            then: reader.rm.services[service].resources.clone(),
            then_role: Role::Started,
            kind: OrderKind::Mandatory,
            symmetrical,
        };
        reader.rm.orders.push(order);
    }
}

fn score(reader: &mut RmReader, node: Xml) -> Option<Score> {
    reader.diagnostics.required(node, "score")?;
    reader.score(node, "score")
}

fn resources_in_attribute(reader: &mut RmReader, node: Xml, attribute: &str) -> Option<Range<usize>> {
    let name = reader.diagnostics.required(node, attribute)?;
    resolve_name(reader, attribute_offset(node, attribute), name)
}

fn resolve_name(reader: &mut RmReader, at: usize, name: &str) -> Option<Range<usize>> {
    let Some(resources) = reader.rm.resources_by_name(name) else {
        let hint = reader.diagnostics.hint(name, reader.rm.names.keys().map(String::as_str));
        reader.diagnostics.problem(at, format!("unknown service or resource {}{hint}", quote_value(name)));
        return None;
    };
    let service = reader.rm.service_of(resources.start);
    if service.clone.is_some() && service.name != name {
        let message =
            format!("{} is part of a clone; use the clone's id, {}", quote_value(name), service.name);
        reader.diagnostics.problem(at, message);
        return None;
    }
    Some(resources)
}

/// Returns the resource that must be running for `resources` to count as running: a group's last member, or a tree's root. The
/// root suffices because parts of a tree may be left stopped after failures.
fn required_resource(reader: &RmReader, resources: &Range<usize>) -> usize {
    if reader.rm.service_of(resources.start).tree.is_some() { resources.start } else { resources.end - 1 }
}

/// Returns the role that `attribute` specified, if `resource` supports it.
fn supported_role(
    reader: &mut RmReader,
    node: Xml,
    attribute: &str,
    role: Option<Role>,
    resource: usize,
) -> Option<Role> {
    let service = reader.rm.service_of(resource);
    if role == Some(Role::Promoted) && service.clone.is_none_or(|clone| clone.promoted_max.is_none()) {
        let message = format!(
            "{} is never promoted: it is not a clone with promotable=\"1\"",
            quote_value(&service.name)
        );
        reader.diagnostics.problem(attribute_offset(node, attribute), message);
        return None;
    }
    Some(role.unwrap_or(Role::Started))
}
