//! Log lines in the wording that operators know from openais, cman and Heartbeat.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use base::{Incarnation, NodeId};

use crate::membership::{MemberStanding, View};

type Addresses = BTreeMap<NodeId, Vec<SocketAddr>>;

/// Formats a node's addresses like `r(0) ip(192.168.12.240)`, with one ring per address.
fn rings(addresses: &Addresses, node: NodeId) -> String {
    let all = addresses.get(&node).into_iter().flatten().enumerate();
    let rings: Vec<String> = all.map(|(n, a)| format!("r({n}) ip({})", a.ip())).collect();
    rings.join(" ")
}

/// Describes the changes from the previous view to this one.
pub(crate) fn view_change(
    addresses: &Addresses,
    previous: &[(NodeId, Incarnation)],
    view: &View,
) -> Vec<String> {
    let current: Vec<(NodeId, Incarnation)> = view.members.iter().map(|m| (m.id, m.incarnation)).collect();
    let without = |all: &[(NodeId, Incarnation)], others: &[(NodeId, Incarnation)]| {
        all.iter().filter(|m| !others.contains(m)).map(|m| m.0).collect::<Vec<_>>()
    };
    let ids: Vec<String> = current.iter().map(|m| m.0.to_string()).collect();
    let quorate = if view.quorate { "quorate" } else { "not quorate" };
    let mut lines = vec![format!("[TOTEM] view {}: nodes {}, {quorate}", view.id, ids.join(" "))];

    let mut section = |title: &str, nodes: Vec<NodeId>| {
        lines.push(format!("[CLM] {title}:"));
        lines.extend(nodes.into_iter().map(|n| format!("[CLM] \t{}", rings(addresses, n))));
    };

    section("New Configuration", current.iter().map(|m| m.0).collect());
    section("Members Left", without(previous, &current));
    section("Members Joined", without(&current, previous));
    lines
}

/// Returns the line that says whether this partition provides service.
pub(crate) fn primary_component(quorate: bool) -> &'static str {
    if quorate {
        "[SYNC] This node is within the primary component and will provide service."
    } else {
        "[SYNC] This node is within the non-primary component and will NOT provide any services."
    }
}

/// Formats the line for gaining or losing quorum.
pub(crate) fn quorum(quorate: bool, reason: &str) -> String {
    if quorate {
        format!("[CMAN] quorum regained, resuming activity: {reason}")
    } else {
        format!("[CMAN] quorum lost, blocking activity: {reason}")
    }
}

/// The reason why a node whose stable storage hangs has no quorum.
pub(crate) const STORAGE_HUNG_REASON: &str =
    "local stable storage is not responding, so this node cannot participate in the cluster";

/// Formats the warning about a late heartbeat.
pub(crate) fn late_heartbeat(name: &str, silence: Duration) -> String {
    format!("heartbeat: WARN: Late heartbeat: Node {name}: interval {} ms", silence.as_millis())
}

/// Formats the line about a peer that still uses the longer deadtime of an earlier cluster.conf. New totem timers apply only after
/// the peer restarts.
pub(crate) fn longer_deadtime(name: &str, deadtime: Duration) -> String {
    format!(
        "[TOTEM] {name} was started with a longer token timeout; until it restarts, it is declared dead after {} ms of silence",
        deadtime.as_millis()
    )
}

/// Returns the reason why this node discards its state.
pub(crate) fn discard_reason(standing: MemberStanding) -> &'static str {
    match standing {
        MemberStanding::Stale => {
            "the other nodes continued without this node; discarding its state and rejoining"
        }
        MemberStanding::Continuing | MemberStanding::Fresh => {
            "the peer won the fence race; discarding this node's state and rejoining"
        }
    }
}

/// Formats the line about a peer whose incarnation is not later than one already seen.
pub(crate) fn peer_rejected(name: &str, incarnation: Incarnation, latest: Incarnation) -> String {
    format!(
        "[TOTEM] rejecting {name}: it connected as incarnation {}, but incarnation {} was already seen. Either its \
         /var/lib/plinth/cluster/state is an old copy, or another host claims to be {name}. If it is an old copy, remove that file on \
         {name} and restart its daemon",
        incarnation.0, latest.0
    )
}

/// Formats the problem that `peer` has seen a later incarnation of this node.
pub(crate) fn rejected_by_peer(peer: &str, is_new: bool) -> String {
    let (cause, repair) = if is_new {
        ("this node was reinstalled while its clock was behind", "")
    } else {
        ("this node's state file is an old copy", "`rm /var/lib/plinth/cluster/state` and ")
    };
    format!("{peer} rejects this node because {cause}; on this node, run {repair}`systemctl restart plinthd`")
}

/// Describes a group message in a format that this node does not know.
pub(crate) fn unknown_group_format(group: &str, sender: &str, version: u8) -> String {
    format!(
        "[CPG] {group}: ignoring a message from {sender} with format version {version}; this node supports version {}",
        crate::node::group::VERSION
    )
}
