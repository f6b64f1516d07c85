//! XML output in the format of Pacemaker 2.1, which exporters parse. It always includes inactive resources and fail counts.

use std::collections::BTreeMap;

use ha_conf::rm::{NoQuorum, Operation, Role, Score};
use ha_services::manager::agent::OcfCode;
use ha_services::manager::api::{FailureStatus, InstanceStatus, NodeState, NodeStatus};
use tool::{ExitError, time};

use super::entries::{self, PrimitiveOrGroup, ResourceLine, ServiceListing, entries};
use super::text::abnormal_status;
use super::{EXIT_NOT_CONNECTED, MonitorLayout, STACK_NAME, ServiceSnapshot, VERSION};
use crate::xml_builder::Element;

/// The version of the schema that the output follows.
const API_VERSION: &str = "2.25";

/// The output of `crm_mon --output-as=xml`.
pub fn xml(snapshot: &ServiceSnapshot, layout: MonitorLayout) -> String {
    result_xml(snapshot, layout, "crm_mon --output-as=xml")
}

/// The XML output, with `request` as the command line that it reports.
pub fn result_xml(snapshot: &ServiceSnapshot, layout: MonitorLayout, request: &str) -> String {
    let status = Element::new("status").with("code", 0).with("message", "OK");
    result(request).with_children(sections(snapshot, layout)).with_children([status]).to_string()
}

/// The output of `crm_mon -X`.
pub fn legacy_xml(snapshot: &ServiceSnapshot, layout: MonitorLayout) -> String {
    Element::new("crm_mon").with("version", VERSION).with_children(sections(snapshot, layout)).to_string()
}

/// The XML error output for `request` if the status is unavailable.
pub fn failed_xml(error: &ExitError, request: &str) -> String {
    let message = if error.code == EXIT_NOT_CONNECTED { "Not connected" } else { "Error occurred" };
    let errors = Element::new("errors")
        .with_children([Element::text("error", &format!("crm_mon: {}", error.message))]);
    let status = Element::new("status").with("code", error.code).with("message", message);

    result(request).with_children([status.with_children([errors])]).to_string()
}

fn result(request: &str) -> Element {
    Element::new("pacemaker-result").with("api-version", API_VERSION).with("request", request)
}

fn sections(snapshot: &ServiceSnapshot, layout: MonitorLayout) -> impl Iterator<Item = Element> {
    let all = entries(snapshot);
    let nodes = snapshot.status.nodes.iter().map(|one| node(snapshot, &all, one, layout.by_node));
    let listed = all.iter().filter(|entry| !layout.by_node || entries::has_inactive_resources(entry));
    let histories = snapshot.status.nodes.iter().filter_map(|one| history(snapshot, &all, &one.name));

    let attributes = snapshot.status.nodes.iter().filter_map(|one| {
        let attribute = |(name, value)| Element::new("attribute").with("name", name).with("value", value);
        let all = snapshot.node_attributes(&one.name).into_iter().map(attribute);
        Element::new("node").with("name", &one.name).with_children(all).non_empty()
    });

    let sections = [
        Some(summary(snapshot, &all)),
        Some(Element::new("nodes").with_children(nodes)),
        Element::new("resources").with_children(listed.flat_map(|one| entry(snapshot, one))).non_empty(),
        Element::new("node_attributes").with_children(attributes).non_empty(),
        Some(Element::new("node_history").with_children(histories)),
        Element::new("failures").with_children(snapshot.status.failures.iter().map(failure)).non_empty(),
        bans(snapshot).non_empty(),
    ];

    sections.into_iter().flatten()
}

fn summary(snapshot: &ServiceSnapshot, all: &[ServiceListing]) -> Element {
    let status = &snapshot.status;
    let policy = snapshot.rm.policy;
    let dc = match status.coordinator.as_ref().and_then(|name| snapshot.node(name)) {
        None => Element::new("current_dc").with("present", false),
        Some(node) => Element::new("current_dc")
            .with("present", true)
            .with("version", VERSION)
            .with("name", &node.name)
            .with("id", node.id.0)
            .with("with_quorum", status.quorate)
            .with("mixed_version", false),
    };

    let no_quorum = match policy.no_quorum {
        NoQuorum::Stop => "stop",
        NoQuorum::Freeze => "freeze",
        NoQuorum::Ignore => "ignore",
        NoQuorum::Demote => "demote",
        NoQuorum::Suicide => "suicide",
    };

    let (instances, disabled, blocked) = entries::counts(all);
    let change = Element::new("last_change").with("time", time::ctime(status.configured_unix));
    Element::new("summary").with_children([
        Element::new("stack").with("type", STACK_NAME),
        dc,
        Element::new("last_update").with("time", time::ctime(snapshot.now_unix)),
        change.with("user", "").with("client", "").with("origin", ""),
        Element::new("nodes_configured").with("number", status.nodes.len()),
        Element::new("resources_configured")
            .with("number", instances)
            .with("disabled", disabled)
            .with("blocked", blocked),
        Element::new("cluster_options")
            .with("stonith-enabled", true)
            .with("symmetric-cluster", !policy.opt_in)
            .with("no-quorum-policy", no_quorum)
            .with("maintenance-mode", policy.maintenance)
            .with("stop-all-resources", snapshot.stops_all)
            .with("stonith-timeout-ms", 60_000)
            .with("priority-fencing-delay-ms", 0),
    ])
}

fn is_online(node: &NodeStatus) -> bool {
    !matches!(node.state, NodeState::Offline | NodeState::Unclean)
}

fn node(
    snapshot: &ServiceSnapshot,
    all: &[ServiceListing],
    node: &NodeStatus,
    with_resources: bool,
) -> Element {
    let host = snapshot.rm.host(&node.name).map(|host| &snapshot.rm.hosts[host]);
    let on_node = entries::resources_on(all, &node.name);
    Element::new("node")
        .with("name", &node.name)
        .with("id", node.id.0)
        .with("online", is_online(node))
        .with("standby", host.is_some_and(|host| host.standby))
        .with("standby_onfail", false)
        .with("maintenance", host.is_some_and(|host| host.maintenance) || node.state == NodeState::Detached)
        .with("pending", node.state == NodeState::Pending)
        .with("unclean", node.state == NodeState::Unclean)
        .with("health", "green")
        .with("shutdown", node.state == NodeState::Leaving)
        .with("expected_up", !matches!(node.state, NodeState::Offline | NodeState::Pending))
        .with("is_dc", snapshot.status.coordinator.as_ref() == Some(&node.name))
        .with("resources_running", on_node.len())
        .with("type", "member")
        .with_children(on_node.iter().filter(|_| with_resources).map(|line| resource(snapshot, line)))
}

fn entry(snapshot: &ServiceSnapshot, entry: &ServiceListing) -> Vec<Element> {
    let units = entry.units.iter().flat_map(|unit| unit_elements(snapshot, entry, unit));
    let Some(set) = &entry.set else { return units.collect() };
    let clone = Element::new("clone")
        .with("id", set.id)
        .with("multi_state", set.instances.promoted_max.is_some())
        .with("unique", set.instances.unique)
        .with("managed", !entry.unmanaged)
        .with("disabled", entry.disabled)
        .with("failed", entry.lines().any(|line| line.failed))
        .with("failure_ignored", false)
        .with_optional("target_role", set.target_role);

    vec![clone.with_children(units)]
}

fn unit_elements(
    snapshot: &ServiceSnapshot,
    entry: &ServiceListing,
    unit: &PrimitiveOrGroup,
) -> Vec<Element> {
    let members = unit.lines.iter().map(|line| resource(snapshot, line));
    let Some(id) = &unit.group else { return members.collect() };
    let group = Element::new("group").with("id", id).with("number_resources", unit.lines.len());
    vec![group.with("managed", !entry.unmanaged).with("disabled", unit.disabled).with_children(members)]
}

fn resource(snapshot: &ServiceSnapshot, line: &ResourceLine) -> Element {
    let node_element = |name: &String| {
        let node = snapshot.node(name);
        let element = Element::new("node").with("name", name).with("id", node.map_or(0, |node| node.id.0));
        element.with("cached", node.is_some_and(is_online))
    };
    Element::new("resource")
        .with("id", &line.id)
        .with("resource_agent", &line.agent)
        .with("role", line.role)
        .with_optional("target_role", line.target_role)
        .with("active", line.is_active())
        .with("orphaned", line.orphan)
        .with("blocked", line.blocked)
        .with("managed", !line.unmanaged && !line.blocked)
        .with("failed", line.failed)
        .with("failure_ignored", false)
        .with("nodes_running_on", line.nodes.len())
        .with_children(line.nodes.iter().map(node_element))
}

/// The history of the resources that run or have failed on a node. Only the last failure and the start or promotion are known.
fn history(snapshot: &ServiceSnapshot, all: &[ServiceListing], node: &str) -> Option<Element> {
    let on_node = entries::resources_on(all, node);
    let running = snapshot.status.instances.iter().filter(|one| one.node == node);
    let mut known: BTreeMap<&str, Option<&FailureStatus>> =
        running.clone().map(|one| (&*one.resource, None)).collect();

    known.extend(
        snapshot.status.failures.iter().filter(|one| one.node == node).map(|one| (&*one.resource, Some(one))),
    );

    let resources = known.into_iter().map(|(name, failed)| {
        Element::new("resource_history")
            .with("id", name)
            .with("orphan", on_node.iter().any(|line| line.orphan && line.id == name))
            .with("migration-threshold", entries::threshold(snapshot, name))
            .with_optional("fail-count", failed.map(|one| one.count))
            .with_optional("last-failure", failed.map(|one| time::ctime(one.unix)))
            .with_children(failed.map(|one| {
                operation(one.operation, one.took_ms, one.code)
                    .with_optional(
                        "interval",
                        (one.interval_ms > 0).then(|| format!("{}ms", one.interval_ms)),
                    )
                    .with("last-rc-change", time::ctime(one.unix))
            }))
            .with_children(
                running
                    .clone()
                    .filter(|one| one.resource == name)
                    .filter_map(|one| role_operation(snapshot, one)),
            )
    });

    Element::new("node").with("name", node).with_children(resources).non_empty()
}

fn operation(task: Operation, took_ms: u64, code: OcfCode) -> Element {
    Element::new("operation_history")
        .with("call", 0)
        .with("task", task.as_str())
        .with("rc", code.number())
        .with("rc_text", code.description())
        .with("exec-time", format!("{took_ms}ms"))
        .with("queue-time", "0ms")
}

/// Returns the start or promote operation that gave an instance its role. Returns `None` if the instance was found already running, or
/// if a start cannot be distinguished from a demotion.
fn role_operation(snapshot: &ServiceSnapshot, instance: &InstanceStatus) -> Option<Element> {
    let clone = snapshot.rm.service_of(snapshot.rm.resources_by_name(&instance.resource)?.start).clone;
    let task = match instance.role? {
        Role::Promoted => Operation::Promote,
        Role::Started if clone.is_none_or(|clone| clone.promoted_max.is_none()) => Operation::Start,
        Role::Started => return None,
    };

    (instance.took_ms > 0 && instance.failed.is_none())
        .then(|| operation(task, instance.took_ms, OcfCode::Ok))
}

fn failure(failed: &FailureStatus) -> Element {
    let task = failed.operation.as_str();
    let status = abnormal_status(failed.code);
    Element::new("failure")
        .with("op_key", format!("{}_{task}_{}", failed.resource, failed.interval_ms))
        .with("node", &failed.node)
        .with("exitstatus", if status.is_some() { "error" } else { failed.code.description() })
        .with("exitreason", &failed.reason)
        .with("exitcode", failed.code.number())
        .with("call", 0)
        .with("status", status.unwrap_or("complete"))
        .with("last-rc-change", time::iso(failed.unix))
        .with("queued", 0)
        .with("exec", failed.took_ms)
        .with("interval", failed.interval_ms)
        .with("task", task)
}

fn bans(snapshot: &ServiceSnapshot) -> Element {
    let bans =
        snapshot.locations().filter(|(_, location)| location.score < Score::ZERO).map(|(id, location)| {
            let promoted = location.role == Role::Promoted;
            Element::new("ban")
                .with("id", if id.is_empty() { format!("line-{}", location.line) } else { id.to_owned() })
                .with("resource", snapshot.subject(location.resource))
                .with("node", &snapshot.rm.hosts[location.host].name)
                .with("weight", serde_json::json!(location.score))
                .with("promoted-only", promoted)
                .with("master_only", promoted)
        });
    Element::new("bans").with_children(bans)
}
