//! Parses the `rm` section of cluster.conf. Services in rgmanager's and in Pacemaker's syntax become one model ([`Rm`]).
//!
//! The section is parsed separately, so that a mistake in a service cannot keep a node out of the cluster. rgmanager tolerates some
//! mistakes in its own syntax, such as an unknown attribute or a missing domain. These mistakes are only warnings, so that files that
//! work with rgmanager are accepted. In Pacemaker's syntax, every unknown name is an error.

mod constraints;
mod cycles;
mod definitions;
mod expression;
mod ignored;
mod model;
mod ops;
mod primitives;
mod reader;
mod resource_types;
mod rules;
mod score;
mod sets;
mod stages;
mod third_party;
mod trees;

use base::SharedSort;
use roxmltree::Node as Xml;

use self::definitions::DefinitionTable;
pub use self::expression::{Expression, ExpressionError, is_attribute_name, is_attribute_value};
pub use self::model::*;
pub(crate) use self::primitives::{CLONE, PROMOTABLE};
pub use self::reader::duration_ms;
use self::reader::{RmReader, tag};
pub use self::resource_types::ResourceType;
pub use self::score::Score;
use crate::Diagnostic;
use crate::diagnostics::start;
use crate::xml::{children_named, open};

/// The maximum number of resources across all services.
pub const RESOURCES_MAX: usize = 4096;
/// The maximum number of resources in one service.
pub const SERVICE_RESOURCES_MAX: usize = 256;
/// The maximum nesting depth of resources, including the service.
pub const DEPTH_MAX: usize = 16;
/// The maximum total number of locations, colocations, orders and `depend` entries.
pub const CONSTRAINTS_MAX: usize = 8192;
/// The maximum number of failover domains.
pub const DOMAINS_MAX: usize = 1024;
/// The maximum number of instances of one clone.
pub const INSTANCES_MAX: usize = 64;
/// The maximum number of `op` or `action` children of one element.
pub const OPS_MAX: usize = 16;
/// The highest failure count that `migration-threshold` and `max_restarts` support.
pub const FAIL_COUNT_MAX: usize = 100;
/// The maximum number of permanent attributes of one node, and also of its transient attributes.
pub const ATTRIBUTES_MAX: usize = 256;
/// The maximum length of a node attribute's name in bytes.
pub const ATTRIBUTE_NAME_BYTES_MAX: usize = 255;
/// The maximum length of a node attribute's value in bytes.
pub const ATTRIBUTE_VALUE_BYTES_MAX: usize = 1024;
/// The node attribute that holds a resource's promotion score is named with this prefix and the resource's name.
pub const PROMOTION_ATTRIBUTE_PREFIX: &str = "master-";
/// With a storage service's name, the node attribute that lists the service's interfaces that have no carrier.
pub const LINKS_DOWN_ATTRIBUTE_PREFIX: &str = "storage-links-down-";
/// With a storage service's name, the node attribute that is set if none of the service's interfaces has a carrier.
pub const ISOLATED_ATTRIBUTE_PREFIX: &str = "storage-isolated-";

const POLICY: &[&str] = &[
    "symmetric-cluster",
    "maintenance-mode",
    "start-failure-is-fatal",
    "no-quorum-policy",
    "stop-all-resources",
];
const LOGGING: &[&str] = &["log_level", "log_facility"];
const TUNING: &[&str] = &["status_poll_interval", "status_child_max", "transition_throttling"];
pub(crate) const ELEMENTS: &[&str] = &[
    "failoverdomains",
    "resources",
    "service",
    "vm",
    "events",
    "dependencies",
    "resource-defaults",
    "node",
    "op-defaults",
    "primitive",
    "group",
    "clone",
    "master",
    "location",
    "colocation",
    "order",
];

/// The result of parsing a valid `rm` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedRm {
    /// The parsed model.
    pub rm: Rm,
    /// Accepted settings that have no effect in Plinth, each with the reason.
    pub notes: Vec<Diagnostic>,
    /// Accepted settings that are probably mistakes.
    pub warnings: Vec<Diagnostic>,
}

/// Whether an attribute of `rm` is a Pacemaker cluster property.
pub fn is_property(name: &str) -> bool {
    properties().any(|known| known == name)
}

/// Returns the Pacemaker cluster properties, starting with those that have an effect.
pub fn properties() -> impl Iterator<Item = &'static str> {
    POLICY.iter().copied().chain(ignored::names(ignored::PROPERTIES)).chain(ignored::fixed_property_names())
}

/// Whether an attribute of `rm` sets the default for a meta attribute.
pub fn is_default(name: &str) -> bool {
    primitives::DEFAULTS.contains(&name) || ignored::names(ignored::META).any(|known| known == name)
}

/// Parses the services in the cluster.conf `text`. If the file has errors outside the `rm` section, returns only those errors.
/// Otherwise, returns all errors in the services, if there are any.
pub fn read(text: &str) -> Result<ParsedRm, Vec<Diagnostic>> {
    let mut hosts: Vec<Host> = crate::parse(text)?.nodes.iter().map(Host::of).collect();
    hosts.shared_sort_by(|a, b| a.name.cmp(&b.name));

    let document = open(text).map_err(|problem| vec![problem])?;
    let mut reader = RmReader::new(text, Rm { hosts, ..Rm::default() });

    if let Some(node) = children_named(document.root_element(), "rm").next() {
        section(&mut reader, node);
    }

    let RmReader { diagnostics, rm, .. } = reader;
    diagnostics.finish(text).map(|(notes, warnings)| ParsedRm { rm, notes, warnings })
}

fn section(reader: &mut RmReader, rm: Xml) {
    policy(reader, rm);
    let stopped = reader.diagnostics.flag(rm, "stop-all-resources").unwrap_or_default();
    let defaults = primitives::meta(reader, rm, Meta { stopped, ..Meta::default() });
    third_party::report(reader, rm);

    let children = reader.children_except(rm, ELEMENTS, third_party::is_third_party_resource);
    let mut table = DefinitionTable::default();

    // Parse definitions first, so that the file may refer to them before it defines them.
    for &node in &children {
        match tag(node) {
            "failoverdomains" => definitions::domains(reader, node),
            "resources" => definitions::resources_section(reader, &mut table, node),
            "node" => host(reader, node),
            "op-defaults" => ops::defaults(reader, node),
            name @ ("events" | "dependencies" | "resource-defaults")
                if node.first_element_child().is_some() =>
            {
                reader.diagnostics.warn(start(node), format!("{name} has no effect: its content is ignored"));
            }
            _ => {}
        }
    }

    let mut trees = Vec::new();
    for &node in &children {
        let index = reader.rm.services.len();
        match tag(node) {
            "service" | "vm" => {
                trees.extend(
                    trees::service(reader, &mut table, node).map(|definition_xml| (definition_xml, index)),
                );
            }
            "primitive" | "group" | "clone" | "master" => {
                primitives::service(reader, node, defaults, rm.has_attribute("resource-stickiness"));
            }
            _ => {}
        }
    }

    for (definition_xml, service) in trees {
        constraints::depend(reader, definition_xml, service);
    }

    for &node in children.iter().filter(|node| matches!(tag(**node), "location" | "colocation" | "order")) {
        constraint(reader, node);
    }

    cycles::check(reader);
}

fn policy(reader: &mut RmReader, rm: Xml) {
    let rgmanager_switches = &["central_processing", "disabled"];
    ignored::check_attributes(
        reader,
        rm,
        &[
            POLICY,
            primitives::DEFAULTS,
            LOGGING,
            TUNING,
            rgmanager_switches,
            &Vec::from_iter(ignored::fixed_property_names()),
        ],
        &[ignored::PROPERTIES, ignored::META],
    );
    ignored::check_fixed_properties(reader, rm);

    for name in LOGGING.iter() {
        reader.note_no_effect(rm, name, "the node daemon has a single log");
    }

    for name in TUNING.iter() {
        reader.note_no_effect(rm, name, "it configures a daemon that Plinth does not have");
    }

    reader.note_no_effect(rm, "central_processing", "event scripts are not run");
    let policies = [
        ("stop", NoQuorum::Stop),
        ("freeze", NoQuorum::Freeze),
        ("ignore", NoQuorum::Ignore),
        ("demote", NoQuorum::Demote),
        ("suicide", NoQuorum::Suicide),
        ("fence", NoQuorum::Suicide),
    ];

    let [symmetric, maintenance, fatal, disabled] =
        ["symmetric-cluster", "maintenance-mode", "start-failure-is-fatal", "disabled"]
            .map(|name| reader.diagnostics.flag(rm, name));
    reader.rm.policy = Policy {
        opt_in: symmetric == Some(false),
        // `disabled` stops rgmanager from running, which means that something else manages the services.
        maintenance: maintenance == Some(true) || disabled == Some(true),
        retries_failed_starts: fatal == Some(false),
        no_quorum: reader.choice(rm, "no-quorum-policy", policies).unwrap_or_default(),
    };
}

fn host(reader: &mut RmReader, node: Xml) {
    reader.check_attributes(node, &[&["name", "standby", "maintenance"]]);
    let attributes = reader.children(node, &["attribute"]);
    let [standby, maintenance] =
        ["standby", "maintenance"].map(|name| reader.diagnostics.flag(node, name).unwrap_or_default());

    if let Some(host) = reader.host(node, "name") {
        reader.rm.hosts[host].standby |= standby;
        reader.rm.hosts[host].maintenance |= maintenance;

        for attribute in attributes {
            rules::attribute(reader, attribute, host);
        }
    }
}

/// Parses one constraint. All services must have been parsed already.
fn constraint(reader: &mut RmReader, node: Xml) {
    if !reader.check_constraint_limit(node) {
        return;
    }
    match (tag(node), node.first_element_child().is_some()) {
        ("location", false) => {
            if let Some(new) = constraints::location(reader, node) {
                reader.rm.locations.push(new);
            }
        }
        ("location", true) => rules::location(reader, node),
        ("colocation", false) => _ = constraints::colocation(reader, node),
        ("colocation", true) => _ = sets::colocation(reader, node),
        (_, false) => _ = constraints::order(reader, node),
        (_, true) => _ = sets::order(reader, node),
    }
}
