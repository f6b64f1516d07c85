//! Parses the constraints that relate a service to a node or to another service: `location`, `colocation`, `order`, and rgmanager's
//! `depend`.

use std::ops::Range;

use roxmltree::Node as Xml;

use super::Operation::{Demote, Promote, Start, Stop};
use super::reader::RmReader;
use super::{Colocation, Location, Operation, Order, OrderKind, Role, Score, StopOrder, ignored};
use crate::diagnostics::{attribute_offset, quote_value, start};

pub(super) const ROLES: [(&str, Role); 3] =
    [("Started", Role::Started), ("Promoted", Role::Promoted), ("Master", Role::Promoted)];

/// One side of a colocation or order.
pub(super) struct Operand<'a, 'i> {
    pub resources: Range<usize>,
    /// The element that names the resources.
    pub node: Xml<'a, 'i>,
    /// The attribute of `node` that holds their role or action.
    pub qualifier: &'static str,
}

pub(super) fn location(reader: &mut RmReader, node: Xml) -> Option<Location> {
    ignored::check_attributes(
        reader,
        node,
        &[&["id", "rsc", "node", "score", "role", "expires"]],
        &[ignored::LOCATION],
    );

    let resources = resources_in_attribute(reader, node, "rsc");
    let host = reader.host(node, "node");
    let score = score(reader, node);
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

fn operand<'a, 'i>(
    reader: &mut RmReader,
    node: Xml<'a, 'i>,
    name: &str,
    qualifier: &'static str,
) -> Option<Operand<'a, 'i>> {
    Some(Operand { resources: resources_in_attribute(reader, node, name)?, node, qualifier })
}

pub(super) fn colocation(reader: &mut RmReader, node: Xml) -> Option<()> {
    reader.check_attributes(node, &[&["id", "rsc", "with-rsc", "score", "rsc-role", "with-rsc-role"]]);
    let dependent = operand(reader, node, "rsc", "rsc-role");
    let with = operand(reader, node, "with-rsc", "with-rsc-role");
    let score = score(reader, node);

    add_colocation(reader, node, &dependent?, &with?, score?)
}

/// Adds one pair of the colocation `node`. Returns `None` after an error.
pub(super) fn add_colocation(
    reader: &mut RmReader,
    node: Xml,
    dependent: &Operand,
    primary: &Operand,
    score: Score,
) -> Option<()> {
    let resource = dependent.resources.start;
    let with = &primary.resources;
    let role = reader.choice(dependent.node, dependent.qualifier, ROLES);
    let role = supported_role(reader, dependent.node, dependent.qualifier, role, resource)?;
    let roles = ["Started", "Promoted", "Master", "Unpromoted", "Slave"];
    let index = reader.choice_index(primary.node, primary.qualifier, &roles).unwrap_or_default();
    let with_role = ROLES.get(index).map(|(_, role)| *role);

    // Only a promotable clone has unpromoted instances.
    supported_role(reader, primary.node, primary.qualifier, with_role.or(Some(Role::Promoted)), with.start)?;

    let with = if score == Score::ALWAYS { required_resource(reader, with) } else { with.start };
    if reader.rm.resources[resource].service == reader.rm.resources[with].service {
        let service = &reader.rm.service_of(with).name;
        let message = format!(
            "both resources belong to {}, which always runs on one node; remove this colocation",
            quote_value(service)
        );

        reader.diagnostics.problem(start(node), message);
        return None;
    }

    let new = Colocation {
        line: reader.line_at(start(node)),
        resource,
        role,
        with,
        with_role: with_role.unwrap_or(Role::Started),
        with_unpromoted: with_role.is_none(),
        score,
    };

    reader.check_constraint_limit(node).then(|| reader.rm.colocations.push(new))
}

pub(super) fn order(reader: &mut RmReader, node: Xml) -> Option<()> {
    reader.check_attributes(
        node,
        &[&["id", "first", "then", "first-action", "then-action", "kind", "symmetrical"]],
    );

    let first = operand(reader, node, "first", "first-action");
    let then = operand(reader, node, "then", "then-action");
    add_order(reader, node, &first?, &then?)
}

/// Returns the operand's action, and the role that the action gains or loses.
fn action(reader: &mut RmReader, operand: &Operand) -> Option<(Operation, Role)> {
    let actions = [Start, Promote, Stop, Demote].map(|action| (action.as_str(), action));
    let action = reader.choice(operand.node, operand.qualifier, actions).unwrap_or(Start);
    let role = matches!(action, Promote | Demote).then_some(Role::Promoted);
    Some((action, supported_role(reader, operand.node, operand.qualifier, role, operand.resources.start)?))
}

/// Adds one pair of the order `node`. Returns `None` after an error.
pub(super) fn add_order(reader: &mut RmReader, node: Xml, first: &Operand, then: &Operand) -> Option<()> {
    let kinds = [
        ("Mandatory", OrderKind::Mandatory),
        ("Optional", OrderKind::Optional),
        ("Serialize", OrderKind::Serialize),
    ];

    let (first_action, first_role) = action(reader, first)?;
    let (then_action, then_role) = action(reader, then)?;
    let kind = reader.choice(node, "kind", kinds).unwrap_or(OrderKind::Mandatory);
    let symmetrical = reader.diagnostics.flag(node, "symmetrical").unwrap_or(true);

    reader.check_constraint_limit(node).then_some(())?;
    let line = reader.line_at(start(node));
    let first = (first.resources.clone(), first_role);
    let then = (then.resources.clone(), then_role);
    let [is_first_upward, is_then_upward] =
        [first_action, then_action].map(|action| matches!(action, Start | Promote));

    let ((first, first_role), (then, then_role)) = match (is_first_upward, is_then_upward) {
        (true, true) => (first, then),
        // "Stop A, then stop B" is the other half of "start B, then start A".
        (false, false) if symmetrical => (then, first),
        (true, false) => {
            let message = format!(
                "a {} cannot wait for a {}: resources are always released first; use stop or demote as the first action",
                then_action.as_str(),
                first_action.as_str()
            );

            reader.diagnostics.problem(start(node), message);
            return None;
        }
        (false, _) => {
            let stop_order = |(first, first_role), (then, then_role)| StopOrder {
                line,
                first,
                first_role,
                then,
                then_role,
                is_then_upward,
            };

            reader.rm.stop_orders.extend(symmetrical.then(|| stop_order(then.clone(), first.clone())));
            reader.rm.stop_orders.push(stop_order(first, then));
            return Some(());
        }
    };

    let needed = required_resource(reader, &first);
    let order = Order { line, needed, first, first_role, then, then_role, kind, symmetrical };
    warn_of_cluster_wide_restarts(reader, node, &order);
    reader.rm.orders.push(order);
    Some(())
}

fn warn_of_cluster_wide_restarts(reader: &mut RmReader, node: Xml, order: &Order) {
    let first = reader.rm.service_of(order.first.start);
    let then = reader.rm.service_of(order.then.start);
    let restarts =
        order.kind == OrderKind::Mandatory && order.symmetrical && order.then_role == Role::Started;
    if restarts && first.clone.is_some() && then.clone.is_some_and(|clone| !clone.interleave) {
        let first = &first.name;
        let then = &then.name;
        let message = format!(
            "{then} restarts on all nodes whenever an instance of {first} starts or stops; set interleave=\"1\" on {then} to limit \
             that to one node"
        );

        reader.diagnostics.warn(start(node), message);
    }
}

/// Parses the `depend` attribute of `service` from `node`. The value is a comma-separated list of services.
pub(super) fn depend(reader: &mut RmReader, node: Xml, service: usize) {
    let symmetrical = reader.choice(node, "depend_mode", [("hard", true), ("soft", false)]).unwrap_or(true);
    for name in reader.diagnostics.optional(node, "depend").into_iter().flat_map(|names| names.split(',')) {
        let Some(first) = resolve_name(reader, attribute_offset(node, "depend"), name.trim()) else {
            continue;
        };
        if !reader.check_limit(node, reader.rm.orders.len(), super::CONSTRAINTS_MAX, "constraints") {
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

pub(super) fn resources_in_attribute(
    reader: &mut RmReader,
    node: Xml,
    attribute: &str,
) -> Option<Range<usize>> {
    let name = reader.diagnostics.required(node, attribute)?;
    resolve_name(reader, attribute_offset(node, attribute), name)
}

pub(super) fn resolve_name(reader: &mut RmReader, at: usize, name: &str) -> Option<Range<usize>> {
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
pub(super) fn supported_role(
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
