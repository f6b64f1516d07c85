//! Implements `cluster.explain`: why there is or is not quorum, why a node was or was not fenced, and what its failure would
//! mean.

use base::{NodeId, shell_command};

use crate::node::{Cx, MemberStanding, Node};

fn name(node: &Node, id: NodeId) -> String {
    node.conf().node_name(id)
}

/// Explains the quorum, and the node `about` if given, as a list of sentences.
pub fn explain(cx: &Cx<'_>, node: &Node, about: Option<NodeId>) -> Vec<String> {
    let quorum = node.quorum();
    let state = if quorum.quorate { "This node has quorum" } else { "This node has no quorum" };
    let mut lines = vec![format!("{state}: {}.", quorum.reason)];

    let Some(id) = about else {
        let absent = node.conf().nodes.iter().map(|n| n.id);
        lines.extend(absent.filter_map(|id| explain_absence(node, id)));
        lines.extend(node.problems().iter().map(|problem| format!("Problem: {problem}.")));
        lines.extend(explain_missing_votes(node));

        let victims = node.victims(cx);
        lines.extend(victims.iter().map(|v| format!("{} must be fenced: {}.", name(node, v.node), v.state)));
        lines.extend(node.used_version_warning().map(|warning| format!("Configuration: {warning}.")));
        return lines;
    };

    lines.extend(explain_absence(node, id));
    lines.extend(node.explain_fencing(cx, id));
    lines.extend(explain_failure_impact(node, id));
    lines.extend(explain_fence_methods(node, id));
    lines
}

/// Explains what keeps a configured node out of the view.
fn explain_absence(node: &Node, id: NodeId) -> Option<String> {
    let member = node.view().and_then(|v| v.member(id));
    let peer = name(node, id);
    if member.is_some_and(|m| m.standing == MemberStanding::Stale) {
        return Some(format!(
            "{peer} is present with stale state, and becomes active once it has discarded that state."
        ));
    }

    if member.is_some() || id == node.me() {
        return None;
    }

    let links = node.network().links();
    let link = links.iter().find(|l| l.id == id);
    let addresses: Vec<String> =
        node.network().addresses().get(&id).into_iter().flatten().map(|a| a.ip().to_string()).collect();

    Some(match link {
        Some(link) if link.incarnation.is_some() => {
            format!(
                "{peer} is not a member: this node can reach it, but either some members cannot, or it is not joining."
            )
        }
        Some(link) if link.refused.is_some() => format!(
            "{peer} is rejected because it connects with an older incarnation than before. Check whether another host uses its node \
             ID, or its /var/lib/plinth was restored from an old copy."
        ),
        _ => format!(
            "{peer} is absent: no packets with this cluster's key arrive from {}. It is powered off, unreachable, or has a different key.",
            addresses.join(" or ")
        ),
    })
}

/// Explains how many votes are missing and where they could come from.
fn explain_missing_votes(node: &Node) -> Option<String> {
    let quorum = node.quorum();
    let missing = quorum.quorum.checked_sub(quorum.total).filter(|&n| n > 0 && !quorum.quorate)?;
    let is_active = |id| node.view().is_some_and(|v| v.active().any(|m| m == id));
    let absent = node.conf().nodes.iter().filter(|n| n.votes > 0 && !is_active(n.id));
    let mut absent: Vec<String> = absent.map(|n| format!("{} ({})", n.name, n.votes)).collect();

    if !node.excluded_voters().is_empty() {
        return Some(format!(
            "Start the nodes that ran last; absent: {}. If they are permanently down and you accept losing their last writes, run \
             `cman_tool expected -e 1`.",
            absent.join(", ")
        ));
    }

    absent.extend(quorum.device.filter(|&votes| votes == 0).map(|_| "the quorum device".into()));
    Some(format!("Missing votes: {missing}. They can come from {}.", absent.join(", ")))
}

/// Explains what the other members could do if member `id` failed now.
fn explain_failure_impact(node: &Node, id: NodeId) -> Option<String> {
    let conf = node.conf();
    let quorum = node.quorum();
    let name = &conf.node(id)?.name;
    let view = node.view()?;
    let others: Vec<NodeId> = view.active().filter(|&m| m != id).collect();
    if others.len() == view.active().count() {
        return None;
    }
    if others.is_empty() {
        return Some(format!("If {name} failed now, no member would be left."));
    }
    if !quorum.quorate {
        return Some(format!("If {name} failed now, the cluster would remain blocked."));
    }

    // The node's own votes are lost immediately. If the node holds the quorum device, the device's votes are lost too, until another
    // member takes over the device.
    let device = quorum.device.unwrap_or(0);
    let after_takeover = quorum.total.saturating_sub(conf.node(id)?.votes);
    let remaining =
        if node.device_holder() == Some(id) { after_takeover.saturating_sub(device) } else { after_takeover };
    let is_half = quorum.expected.is_multiple_of(2) && remaining == quorum.expected / 2;
    let lowest = conf.nodes.iter().filter(|n| n.votes > 0).map(|n| n.id).min();
    let tie = conf.cman.auto_tie_breaker && is_half && lowest.is_some_and(|l| others.contains(&l));
    let outcome = if remaining >= quorum.quorum || tie {
        format!("{remaining} of {} votes would remain, and the other nodes would continue", quorum.expected)
    } else if after_takeover >= quorum.quorum {
        "the other nodes would continue as soon as one of them holds the quorum device".into()
    } else if conf.cman.two_node {
        "its peer would continue after fencing it".into()
    } else {
        format!(
            "{remaining} of {} votes would remain, but {} are needed, so the cluster would block",
            quorum.expected, quorum.quorum
        )
    };

    Some(format!("If {name} failed now, {outcome}."))
}

/// Explains how the other members would fence member `id`.
fn explain_fence_methods(node: &Node, id: NodeId) -> Option<String> {
    let entry = node.conf().node(id)?;
    node.view().filter(|v| v.quorate && v.active().any(|m| m == id) && v.active().count() > 1)?;

    let devices = |m: &ha_conf::Method| {
        let mut names: Vec<&str> = m.devices.iter().map(|d| d.name.as_str()).collect();
        names.dedup();
        format!("{} ({})", m.name, names.join(", "))
    };

    let methods: Vec<String> = entry.methods.iter().map(devices).collect();
    Some(if methods.is_empty() {
        format!(
            "It has no fence method, so takeover of its resources would wait until you run `{}`.",
            shell_command!("fence_ack_manual {}", entry.name)
        )
    } else {
        format!(
            "The other nodes would fence it with {}; test this with `plinth fence --drill`.",
            methods.join(", then ")
        )
    })
}
