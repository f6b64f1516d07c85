//! Text output in the layout of Pacemaker 2.1.

use std::fmt::Write;
use std::ops::Range;

use base::text::escape_unprintable;
use ha_conf::rm::Operation;
use ha_services::manager::agent::OcfCode;
use ha_services::manager::api::{FailureStatus, NodeState, NodeStatus};
use tool::time;

use super::entries::{self, CloneSet, PrimitiveOrGroup, ResourceLine, ServiceListing, entries};
use super::{MonitorLayout, STACK_NAME, ServiceSnapshot, VERSION};

const MAINTENANCE_BANNER: &str = "
              *** Resource management is DISABLED ***
  The cluster will not attempt to start, stop or recover services
";

/// A bulleted list under a heading.
#[derive(Default)]
struct BulletList(String);

impl BulletList {
    /// Appends an item. The tabs between `columns` are the only control characters that reach the output.
    fn columns(&mut self, depth: usize, columns: &[&str]) {
        let columns: Vec<_> = columns.iter().map(|text| escape_unprintable(text)).collect();
        let _ = writeln!(self.0, "{:1$}* {2}", "", 2 * depth, columns.join("\t"));
    }

    fn item(&mut self, depth: usize, text: &str) {
        self.columns(depth, &[text]);
    }

    fn names(&mut self, depth: usize, label: &str, mut names: Vec<&str>) {
        if !names.is_empty() {
            names.sort_by_cached_key(|name| natural_sort_key(name));
            self.item(depth, &format!("{label}: [ {} ]", names.join(" ")));
        }
    }
}

/// A natural sort key, which orders `n9` before `n10`.
fn natural_sort_key(name: &str) -> Vec<(usize, Vec<u8>)> {
    let parts = name.as_bytes().chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit());
    let rank = |part: &[u8]| if part[0].is_ascii_digit() { b'0' } else { part[0].to_ascii_lowercase() };
    parts.map(|part| (usize::from(rank(part)) << 16 | part.len(), part.to_ascii_lowercase())).collect()
}

/// The complete output of `crm_mon -1`.
pub fn text(snapshot: &ServiceSnapshot, layout: MonitorLayout) -> String {
    let all = entries(snapshot);
    let mut notices = BulletList::default();

    for notice in snapshot.notices().iter().chain(&snapshot.fencing_warning) {
        notices.item(1, notice);
    }

    let mut text = if notices.0.is_empty() { String::new() } else { format!("Notices:\n{}\n", notices.0) };
    text += &if layout.hides_summary { "Node List:\n".to_owned() } else { header(snapshot, &all) };
    text += &if layout.by_node { by_node(snapshot, &all) } else { nodes(snapshot, &all) };

    let section = match (layout.by_node, layout.inactive) {
        (false, false) => Some(("Active Resources", "No active resources")),
        (false, true) => Some(("Full List of Resources", "No resources")),
        (true, true) => Some(("Inactive Resources", "No inactive resources")),
        (true, false) => None,
    };

    if let Some((heading, none)) = section {
        let mut list = resource_list(
            all.iter().filter(|entry| !layout.by_node || entries::has_inactive_resources(entry)),
            layout.inactive,
        );
        if list.0.is_empty() {
            list.item(1, none);
        }

        let _ = write!(text, "\n{heading}:\n{}", list.0);
    }

    if layout.attributes {
        text += &node_attributes(snapshot);
    }

    if layout.failcounts {
        let _ = write!(text, "\nMigration Summary:\n{}", failcounts(snapshot).0);
    }

    if !snapshot.status.failures.is_empty() {
        let mut list = BulletList::default();
        for failed in snapshot.status.failures.iter() {
            list.item(1, &failure(failed));
        }

        let _ = write!(text, "\nFailed Resource Actions:\n{}", list.0);
    }

    text
}

/// The `Cluster Summary` and `Node List` sections.
pub fn summary(snapshot: &ServiceSnapshot) -> String {
    let all = entries(snapshot);
    header(snapshot, &all) + &nodes(snapshot, &all)
}

/// The items of the resource list. If `only` is given, just those resources are shown, within their group or clone.
pub fn resources(snapshot: &ServiceSnapshot, inactive: bool, only: Option<Range<usize>>) -> String {
    let mut all = entries(snapshot);
    if let Some(selected @ [first, ..]) = only.map(|only| &snapshot.rm.resources[only]) {
        // Instances of a unique clone have their number appended to the name.
        let is_selected = |line: &ResourceLine| {
            selected.iter().any(|r| {
                line.id.strip_prefix(&r.name).is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
            })
        };

        all.retain(|entry| entry.service == Some(first.service));
        for unit in all.iter_mut().flat_map(|entry| &mut entry.units) {
            unit.lines.retain(is_selected);
        }
    }

    resource_list(all.iter(), inactive).0
}

fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats the flags that are set as ` (a, b)`.
fn flags(all: &[(bool, &str)]) -> String {
    let names: Vec<&str> = all.iter().filter(|(is_set, _)| *is_set).map(|(_, name)| *name).collect();
    if names.is_empty() { String::new() } else { format!(" ({})", names.join(", ")) }
}

fn header(snapshot: &ServiceSnapshot, all: &[ServiceListing]) -> String {
    let status = &snapshot.status;
    let mut list = BulletList::default();
    list.item(1, &format!("Stack: {STACK_NAME}"));

    let with = if status.quorate { "with" } else { "WITHOUT" };
    let dc = status
        .coordinator
        .as_ref()
        .map(|name| format!("{name} (version {VERSION}) - partition {with} quorum"));

    list.item(1, &format!("Current DC: {}", dc.as_deref().unwrap_or("NONE")));
    list.item(1, &format!("Last updated: {}", time::ctime(snapshot.now_unix)));
    list.item(1, &format!("Last change:  {}", time::ctime(status.configured_unix)));
    list.item(1, &format!("{} configured", plural(status.nodes.len(), "node")));

    let (instances, disabled, blocked) = entries::counts(all);
    let notes = flags(&[
        (disabled > 0, &format!("{disabled} DISABLED")),
        (blocked > 0, &format!("{blocked} BLOCKED from further action due to failure")),
    ]);

    list.item(1, &format!("{} configured{notes}", plural(instances, "resource instance")));
    let maintenance = if snapshot.rm.policy.maintenance { MAINTENANCE_BANNER } else { "" };
    format!("Cluster Summary:\n{}{maintenance}\nNode List:\n", list.0)
}

fn node_state_label(snapshot: &ServiceSnapshot, all: &[ServiceListing], node: &NodeStatus) -> &'static str {
    let host = snapshot.rm.host(&node.name).map(|host| &snapshot.rm.hosts[host]);
    let (standby, maintenance) = host.map_or((false, false), |host| (host.standby, host.maintenance));

    match node.state {
        NodeState::Unclean => "UNCLEAN (offline)",
        NodeState::Pending => "pending",
        NodeState::Detached => "detached",
        NodeState::Offline if standby => "OFFLINE (standby)",
        NodeState::Offline if maintenance => "OFFLINE (maintenance)",
        NodeState::Offline => "OFFLINE",
        _ if standby && entries::resources_on(all, &node.name).is_empty() => "standby",
        _ if standby => "standby (with active resources)",
        _ if maintenance => "maintenance",
        NodeState::Online | NodeState::Leaving => "online",
    }
}

fn nodes_by_name(snapshot: &ServiceSnapshot) -> Vec<&NodeStatus> {
    let mut all: Vec<&NodeStatus> = snapshot.status.nodes.iter().collect();
    all.sort_by_cached_key(|node| natural_sort_key(&node.name));
    all
}

fn nodes(snapshot: &ServiceSnapshot, all: &[ServiceListing]) -> String {
    let mut list = BulletList::default();
    let mut online = Vec::new();
    let mut offline = Vec::new();

    for node in nodes_by_name(snapshot) {
        match node_state_label(snapshot, all, node) {
            "online" => online.push(node.name.as_str()),
            "OFFLINE" => offline.push(node.name.as_str()),
            other => list.item(1, &format!("Node {}: {other}", node.name)),
        }
    }

    list.names(1, "Online", online);
    list.names(1, "OFFLINE", offline);
    list.0
}

/// The `Node Attributes` section, which is omitted if it is empty.
fn node_attributes(snapshot: &ServiceSnapshot) -> String {
    let mut list = BulletList::default();
    for node in nodes_by_name(snapshot) {
        let attributes = snapshot.node_attributes(&node.name);
        if !attributes.is_empty() {
            list.item(1, &format!("Node: {}:", node.name));
        }

        for (name, value) in attributes.iter() {
            list.columns(2, &[&format!("{name:32}"), &format!(": {value:10}")]);
        }
    }

    if list.0.is_empty() { list.0 } else { format!("\nNode Attributes:\n{}", list.0) }
}

fn by_node(snapshot: &ServiceSnapshot, all: &[ServiceListing]) -> String {
    let mut list = BulletList::default();
    for node in nodes_by_name(snapshot) {
        list.item(1, &format!("Node {}: {}:", node.name, node_state_label(snapshot, all, node)));
        list.item(2, "Resources:");

        for line in entries::resources_on(all, &node.name) {
            add_resource_line(&mut list, 3, &ResourceLine { nodes: Vec::new(), unclean: false, ..line });
        }
    }

    list.0
}

fn resource_list<'a>(all: impl Iterator<Item = &'a ServiceListing<'a>>, inactive: bool) -> BulletList {
    let mut list = BulletList::default();
    for entry in all.filter(|entry| inactive || entry.units.iter().any(PrimitiveOrGroup::is_active)) {
        match &entry.set {
            Some(set) => add_clone_set(&mut list, entry, set, inactive),
            None => {
                for unit in entry.units.iter() {
                    add_unit(&mut list, 1, entry, unit, inactive);
                }
            }
        }
    }

    list
}

fn add_resource_line(list: &mut BulletList, depth: usize, line: &ResourceLine) {
    let mut state = String::from(if line.orphan { " ORPHANED" } else { "" });
    let _ = match (line.failed, line.role) {
        (true, "Promoted") => write!(state, " FAILED Promoted"),
        (true, _) => write!(state, " FAILED"),
        (false, role) => write!(state, " {role}"),
    };

    if let [node] = &line.nodes[..] {
        let _ = write!(state, " {node}");
    }

    state += &flags(&[
        (line.unclean, "UNCLEAN"),
        (line.is_disabled(), "disabled"),
        (line.target_role == Some("Unpromoted"), "target-role:Unpromoted"),
        (line.blocked, "blocked"),
        (line.unmanaged && !line.blocked, "unmanaged"),
    ]);

    if line.nodes.len() > 1 {
        let _ = write!(state, " [ {} ]", line.nodes.join(" "));
    }

    list.columns(depth, &[&line.id, &format!("({}):", line.agent), &state]);
}

fn add_unit(
    list: &mut BulletList,
    depth: usize,
    entry: &ServiceListing,
    unit: &PrimitiveOrGroup,
    inactive: bool,
) {
    let Some(group) = &unit.group else {
        return unit.lines.iter().for_each(|line| add_resource_line(list, depth, line));
    };

    let visible: Vec<&ResourceLine> = unit.lines.iter().filter(|line| inactive || line.is_active()).collect();
    let hidden = unit.lines.len() - visible.len();
    let notes = flags(&[
        (hidden > 0, &format!("{} inactive", plural(hidden, "member"))),
        (entry.unmanaged, "unmanaged"),
        (unit.disabled, "disabled"),
    ]);

    list.item(depth, &format!("Resource Group: {group}{notes}:"));
    for line in visible {
        add_resource_line(list, depth + 1, line);
    }
}

/// Returns an instance's role if the instance can be listed in short form, which requires that it has no special condition.
fn short_form_role(unit: &PrimitiveOrGroup) -> Option<&'static str> {
    let role = unit.lines.first()?.role;
    let is_plain =
        |line: &ResourceLine| line.role == role && !(line.failed || line.unmanaged || line.unclean);
    (matches!(role, "Started" | "Promoted" | "Unpromoted") && unit.lines.iter().all(is_plain)).then_some(role)
}

fn add_clone_set(list: &mut BulletList, entry: &ServiceListing, set: &CloneSet, inactive: bool) {
    let unique = set.instances.unique;
    let notes = flags(&[
        (set.instances.promoted_max.is_some(), "promotable"),
        (unique, "unique"),
        (entry.unmanaged, "unmanaged"),
        (entry.disabled, "disabled"),
    ]);

    list.item(1, &format!("Clone Set: {} [{}]{notes}:", set.id, set.of));
    for unit in
        entry.units.iter().filter(|unit| unique || (unit.is_active() && short_form_role(unit).is_none()))
    {
        if inactive || unit.group.is_none() || unit.is_active() {
            add_unit(list, 2, entry, unit, inactive);
        }
    }

    if unique {
        return;
    }

    let is_kept_unpromoted = set.target_role == Some("Unpromoted");
    for role in ["Promoted", "Unpromoted", "Started"] {
        let same_role = entry.units.iter().filter(|unit| short_form_role(unit) == Some(role));
        let nodes = same_role.flat_map(|unit| &unit.lines[0].nodes).map(String::as_str).collect();
        let note = flags(&[(is_kept_unpromoted && role == "Unpromoted", "target-role")]);
        list.names(2, &format!("{role}{note}"), nodes);
    }

    if inactive {
        list.names(
            2,
            &format!("Stopped{}", flags(&[(set.target_role == Some("Stopped"), "disabled")])),
            set.stopped.clone(),
        );
    }
}

fn failcounts(snapshot: &ServiceSnapshot) -> BulletList {
    let mut list = BulletList::default();
    for node in nodes_by_name(snapshot) {
        for (n, failed) in
            snapshot.status.failures.iter().filter(|failed| failed.node == node.name).enumerate()
        {
            if n == 0 {
                list.item(1, &format!("Node: {}:", node.name));
            }

            let threshold = entries::threshold(snapshot, &failed.resource);
            let last = time::ctime(failed.unix);
            let counts = format!("migration-threshold={threshold} fail-count={}", failed.count);
            list.item(2, &format!("{}: {counts} last-failure='{last}'", failed.resource));
        }
    }

    list
}

/// Pacemaker's term for an operation that ended without an exit code.
pub(super) fn abnormal_status(code: OcfCode) -> Option<&'static str> {
    match code {
        OcfCode::TimedOut => Some("Timed Out"),
        OcfCode::Killed => Some("Error"),
        _ => None,
    }
}

/// Describes what failed, on which node, how and when. The agent's message is included verbatim.
pub fn failure(failed: &FailureStatus) -> String {
    let action = match (failed.operation, failed.interval_ms) {
        (Operation::Monitor, 0) => "probe".to_owned(),
        (operation, 0) => operation.as_str().to_owned(),
        (operation, ms) => format!("{}-interval {}", interval(ms), operation.as_str()),
    };

    let outcome = match (abnormal_status(failed.code), failed.reason.as_str()) {
        (None, "") => format!("returned '{}'", failed.code.description()),
        (None, reason) => format!("returned '{}' ({reason})", failed.code.description()),
        (Some(status), "") => format!("could not be executed ({status})"),
        (Some(status), reason) => format!("could not be executed ({status}: {reason})"),
    };

    let elapsed =
        if failed.took_ms > 0 { format!(" after {}", interval(failed.took_ms)) } else { String::new() };
    format!(
        "{} {action} on {} {outcome} at {}{elapsed}",
        failed.resource,
        failed.node,
        time::ctime(failed.unix)
    )
}

/// Formats a duration, such as `1m30.500s`.
fn interval(mut ms: u64) -> String {
    let mut text = String::new();
    for (letter, unit_ms) in [('d', 86_400_000), ('h', 3_600_000), ('m', 60_000)] {
        if ms >= unit_ms {
            let _ = write!(text, "{}{letter}", ms / unit_ms);
            ms %= unit_ms;
        }
    }

    match (ms / 1000, ms % 1000) {
        (0, 0) => text,
        (0, ms) => format!("{text}{ms}ms"),
        (seconds, 0) => format!("{text}{seconds}s"),
        (seconds, ms) => format!("{text}{seconds}.{ms:03}s"),
    }
}
