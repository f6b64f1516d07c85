//! Parses Pacemaker-style resources: `primitive`, `group`, `clone` and `master`. Meta attributes are written as XML attributes.

use roxmltree::Node as Xml;

use super::reader::{RmReader, tag};
use super::stages::{Branch, staged};
use super::{
    CloneSettings, FAIL_COUNT_MAX, INSTANCES_MAX, Meta, OPS_MAX, Resource, Score, Sequence, Service, ignored,
    ops,
};
use crate::diagnostics::{attribute_offset, start};

/// Meta attributes for which `rm` can set a default.
pub(super) const DEFAULTS: &[&str] =
    &["resource-stickiness", "migration-threshold", "failure-timeout", "allow-migrate"];
const META: &[&str] = &["id", "description", "priority", "target-role", "is-managed", "maintenance"];
pub(crate) const CLONE: &[&str] =
    &["clone-max", "clone-node-max", "globally-unique", "interleave", "ordered", "notify", "promotable"];
pub(crate) const PROMOTABLE: &[&str] =
    &["promoted-max", "promoted-node-max", "master-max", "master-node-max"];

/// Parses a child of `rm` as a service. `defaults` holds the meta attributes of `rm`, and `has_stickiness` is true if `rm` sets
/// `resource-stickiness`.
pub(super) fn service(reader: &mut RmReader, node: Xml, defaults: Meta, has_stickiness: bool) {
    let first = reader.rm.resources.len();
    let is_clone = matches!(tag(node), "clone" | "master");
    let clone = is_clone.then(|| clone_settings(reader, node));

    // Clone instances stay on their nodes unless the file says otherwise.
    let stickiness = if is_clone && !has_stickiness { Score::new(1) } else { defaults.stickiness };
    element(reader, node, Meta { stickiness, ..defaults }, first);

    let resources = first..reader.rm.resources.len();
    if resources.is_empty() {
        return;
    }

    if clone.is_none_or(|clone| clone.promoted_max.is_none())
        && reader.rm.resources[first..].iter().any(|r| r.meta.unpromoted)
    {
        reader.diagnostics.problem(
            start(node),
            "target-role Unpromoted requires a clone with promotable=\"1\"; expected Started or Stopped",
        );
    }

    let branch = |resource| Branch { resource, sequence: Sequence::Resource(resource) };
    let service = Service {
        name: node.attribute("id").unwrap_or_default().to_owned(),
        start: Sequence::Sequential(staged(&reader.rm.resources, resources.clone().map(branch).collect())),
        stop: Sequence::Sequential(staged(
            &reader.rm.resources,
            resources.clone().rev().map(branch).collect(),
        )),
        resources,
        priority: reader.score(node, "priority").unwrap_or_default(),
        clone,
        tree: None,
    };

    reader.rm.services.push(service);
    let rm = &reader.rm;
    let is_requested = node.descendants().any(|inner| inner.has_attribute("allow-migrate"));
    let allowed = (first..rm.resources.len()).filter(|&resource| rm.resources[resource].meta.allow_migrate);
    if is_requested && allowed.map(|resource| rm.migrates(resource)).max() == Some(false) {
        let message =
            "allow-migrate has no effect: clones and resources without an external OCF agent cannot migrate";
        reader.diagnostics.note(start(node), message);
    }
}

/// Adds the resources in `node` to the service whose first resource is `first`.
fn element(reader: &mut RmReader, node: Xml, inherited: Meta, first: usize) {
    let (attributes, child_tags): (&[&[&str]], &[&str]) = match tag(node) {
        "primitive" => (&[&["agent"]], &["params", "op"]),
        "group" => (&[], &["primitive"]),
        _ => (&[CLONE, PROMOTABLE], &["primitive", "group"]),
    };

    let clone_only = if matches!(tag(node), "primitive" | "group") { ignored::OUTSIDE_CLONES } else { &[] };
    ignored::check_attributes(
        reader,
        node,
        &[attributes, &[META, DEFAULTS]].concat(),
        &[ignored::META, clone_only],
    );

    if node.parent_element().is_some_and(|parent| tag(parent) != "rm") {
        reader.note_no_effect(node, "priority", "only the priority of the outermost element is used");
    }

    let id = id(reader, node);
    let meta = meta(reader, node, inherited);
    let children = reader.children(node, child_tags);
    let begin = reader.rm.resources.len();

    match (tag(node), children.as_slice()) {
        ("primitive", _) => primitive(reader, node, &children, meta, first),
        ("group", [_, ..]) | (_, [_]) => {
            for child in children.iter() {
                element(reader, *child, meta, first);
            }
        }
        ("group", []) => reader.diagnostics.problem(start(node), "group requires a primitive"),
        (clone, _) => {
            reader
                .diagnostics
                .problem(start(node), format!("{clone} requires exactly one primitive or one group"));
        }
    }

    if let Some(id) = id.filter(|_| begin < reader.rm.resources.len()) {
        reader.declare(attribute_offset(node, "id"), id, begin..reader.rm.resources.len());
    }
}

fn id<'a>(reader: &mut RmReader, node: Xml<'a, '_>) -> Option<&'a str> {
    let id = reader.name(node, "id")?;
    if !crate::xml::is_name(id) {
        reader.report_invalid_value(node, "id", "a letter or _, followed by letters, digits, _, - and dots");
    }
    Some(id)
}

/// Parses the meta attributes of `node`, taking omitted ones from `inherited`. If an enclosing element is stopped or unmanaged,
/// so are all its children.
pub(super) fn meta(reader: &mut RmReader, node: Xml, inherited: Meta) -> Meta {
    let roles = ["Stopped", "Unpromoted", "Slave", "Started", "Promoted", "Master"];
    let role = reader.choice_index(node, "target-role", &roles).map(|index| roles[index]);
    let threshold = node.attribute("migration-threshold").map(|value| {
        let count = value.trim().parse().ok().filter(|count| (1..=FAIL_COUNT_MAX).contains(count));
        match Score::parse(value) {
            _ if count.is_some() => {}
            Some(Score::ALWAYS | Score::ZERO) => {}
            // Published guides use 5000 to mean "never".
            Some(score) if score > Score::ZERO => {
                let message = format!(
                    "migration-threshold is treated as INFINITY: at most {FAIL_COUNT_MAX} failures are counted"
                );
                reader.diagnostics.note(attribute_offset(node, "migration-threshold"), message);
            }
            _ => reader.report_invalid_value(node, "migration-threshold", "a number of 0 or more, or INFINITY"),
        }

        count
    });

    let stickiness = reader.score(node, "resource-stickiness");
    if stickiness.is_some_and(|score| score < Score::ZERO) {
        reader.report_invalid_value(node, "resource-stickiness", "0 or more");
    }

    let managed = reader.diagnostics.flag(node, "is-managed");
    let maintenance = reader.diagnostics.flag(node, "maintenance");
    let timeout = reader.duration(node, "failure-timeout");
    let allow_migrate = node.attribute("allow-migrate").and_then(|value| base::parse_bool(value.trim()));
    if allow_migrate.is_none() {
        reader.note_no_effect(node, "allow-migrate", "its value is neither true nor false");
    }

    Meta {
        allow_migrate: allow_migrate.unwrap_or(inherited.allow_migrate),
        stickiness: stickiness.unwrap_or(inherited.stickiness),
        threshold: threshold.unwrap_or(inherited.threshold),
        failure_timeout_ms: timeout.or(inherited.failure_timeout_ms).filter(|ms| *ms > 0),
        stopped: inherited.stopped || role == Some("Stopped"),
        unpromoted: inherited.unpromoted || matches!(role, Some("Unpromoted" | "Slave")),
        unmanaged: inherited.unmanaged || managed == Some(false) || maintenance == Some(true),
    }
}

fn primitive(reader: &mut RmReader, node: Xml, children: &[Xml], meta: Meta, first: usize) {
    let mut parameters = None;
    let mut ops = Vec::new();

    for &child in children {
        reader.children(child, &[]);
        if tag(child) == "params" {
            if parameters.replace(reader.parameters(child)).is_some() {
                reader
                    .diagnostics
                    .problem(start(child), "duplicate params element; merge it into the first one");
            }
        } else if reader.check_limit(child, ops.len(), OPS_MAX, "ops for one resource") {
            ops.extend(ops::op(reader, child));
        }
    }

    ops::apply_defaults(reader, &mut ops);
    let agent = agent(reader, node).unwrap_or_default().to_owned();

    if reader.check_resource_limits(node, first) {
        let index = reader.rm.resources.len();
        reader.rm.resources.push(Resource {
            name: node.attribute("id").unwrap_or_default().to_owned(),
            service: reader.rm.services.len(),
            agent,
            parameters: parameters.unwrap_or_default(),
            needs: (index > first).then(|| index - 1),
            ops,
            meta,
            definition: None,
            subtree: None,
        });
    }
}

fn agent<'a>(reader: &mut RmReader, node: Xml<'a, '_>) -> Option<&'a str> {
    let agent = reader.name(node, "agent")?;

    // The parts of the agent's name become file names.
    let is_plain = |part: &&str| {
        !part.is_empty()
            && !part.starts_with(['.', '-'])
            && part.chars().all(|c| c.is_ascii_alphanumeric() || "_-.@+".contains(c))
    };

    let parts: Vec<&str> = agent.split(':').collect();
    if !matches!(parts[..], ["ocf", _, _] | ["lsb" | "systemd" | "service" | "heartbeat", _])
        || !parts.iter().all(is_plain)
    {
        reader.report_invalid_value(
            node,
            "agent",
            "ocf:PROVIDER:NAME, lsb:NAME, systemd:NAME, service:NAME or heartbeat:NAME",
        );
    }

    Some(agent)
}

fn clone_settings(reader: &mut RmReader, node: Xml) -> CloneSettings {
    let mut number = |name, min, limit: usize| {
        reader.diagnostics.number(node, name, min..=limit as u32).map(|n| n as usize)
    };
    let (max, node_max) = (number("clone-max", 0, INSTANCES_MAX), number("clone-node-max", 1, INSTANCES_MAX));
    let promoted_max =
        number("promoted-max", 0, base::NODES_MAX).or(number("master-max", 0, base::NODES_MAX));

    for name in ["promoted-node-max", "master-node-max"] {
        reader.choice_index(node, name, &["1"]);
    }

    let [unique, interleave, ordered, promotable, notify] =
        ["globally-unique", "interleave", "ordered", "promotable", "notify"]
            .map(|flag| reader.diagnostics.flag(node, flag));
    let node_max = node_max.unwrap_or(1);
    let promotable = promotable.unwrap_or(tag(node) == "master");

    if node_max > 1 && unique == Some(false) {
        reader.report_invalid_value(
            node,
            "clone-node-max",
            "1, because instances on one node cannot be told apart unless they are globally-unique",
        );
    }

    if !promotable {
        for name in PROMOTABLE.iter() {
            reader.note_no_effect(node, name, "the clone does not have promotable=\"1\"");
        }
    }

    CloneSettings {
        max: max.unwrap_or(reader.rm.hosts.len()),
        node_max,
        unique: unique.unwrap_or(node_max > 1),
        interleave: interleave.unwrap_or_default(),
        ordered: ordered.unwrap_or_default(),
        notify: notify.unwrap_or_default(),
        promoted_max: promotable.then(|| promoted_max.unwrap_or(1)),
    }
}
