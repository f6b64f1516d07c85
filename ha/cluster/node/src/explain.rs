//! Implements `cluster.explain`: why there is or is not quorum, why a node was or was not fenced, and what its failure would
//! mean.

use base::NodeId;

use crate::{Cx, MemberStanding, Node};

fn name(node: &Node, id: NodeId) -> String {
    node.conf().node(id).map_or_else(|| format!("node {id}"), |n| n.name.clone())
}

/// Explains the quorum, and the node `about` if given, as a list of sentences.
pub fn explain(cx: &Cx<'_>, node: &Node, about: Option<NodeId>) -> Vec<String> {
    let quorum = node.quorum();
    let state = if quorum.quorate { "There is quorum" } else { "There is no quorum" };
    let mut said = vec![format!("{state}: {}.", quorum.why)];
    let Some(id) = about else {
        let away = node.conf().nodes.iter().map(|n| n.id);
        said.extend(away.filter_map(|id| explain_absence(node, id)));
        said.extend(node.problems().iter().map(|problem| format!("Problem: {problem}.")));
        said.extend(explain_missing_votes(node));
        let victims = node.victims(cx);
        said.extend(victims.iter().map(|v| format!("{} is to be fenced: {}.", name(node, v.node), v.state)));
        said.extend(node.used_version_warning().map(|why| format!("About cluster.conf: {why}.")));
        return said;
    };
    said.extend(explain_absence(node, id));
    said.extend(node.explain_fencing(cx, id));
    said.extend(explain_own_failure(node, id));
    said.extend(explain_own_fencing(node, id));
    said
}

/// Explains what keeps a configured node out of the view.
fn explain_absence(node: &Node, id: NodeId) -> Option<String> {
    let member = node.view().and_then(|v| v.member(id));
    let who = name(node, id);
    if member.is_some_and(|m| m.standing == MemberStanding::Stale) {
        return Some(format!("{who} is here with old state, and takes part once it has given that up."));
    }
    if member.is_some() || id == node.me() {
        return None;
    }
    let links = node.links();
    let link = links.iter().find(|l| l.id == id);
    let all: Vec<String> =
        node.addresses().get(&id).into_iter().flatten().map(|a| a.ip().to_string()).collect();
    Some(match link {
        Some(link) if link.incarnation.is_some() => {
            format!(
                "{who} is not a member: this node reaches it, but not all members do, or it does not join."
            )
        }
        Some(link) if link.refused.is_some() => format!(
            "{who} is refused: it calls with an earlier start than its last one. Does another machine have its id, or was its \
             /var/lib/plinth put back?"
        ),
        _ => format!(
            "{who} is not here: nothing with this cluster's key comes from {}. It is off, cut off, or has another key.",
            all.join(" or ")
        ),
    })
}

/// Explains how many votes are missing and where they could come from.
fn explain_missing_votes(node: &Node) -> Option<String> {
    let quorum = node.quorum();
    let missing = quorum.quorum.checked_sub(quorum.total).filter(|&n| n > 0 && !quorum.quorate)?;
    let here = |id| node.view().is_some_and(|v| v.active().any(|m| m == id));
    let away = node.conf().nodes.iter().filter(|n| n.votes > 0 && !here(n.id));
    let mut away: Vec<String> = away.map(|n| format!("{} ({})", n.name, n.votes)).collect();
    if !node.excluded_voters().is_empty() {
        return Some(format!(
            "Start the nodes that ran last; not here: {}. If they are off for good and you accept losing their last writes, run \
             `cman_tool expected -e 1`.",
            away.join(", ")
        ));
    }
    away.extend(quorum.device.filter(|&votes| votes == 0).map(|_| "the quorum device".into()));
    Some(format!("Votes that are missing: {missing}. They can come from {}.", away.join(", ")))
}

/// Explains what the other members could do if this one died now.
fn explain_own_failure(node: &Node, id: NodeId) -> Option<String> {
    let (conf, quorum) = (node.conf(), node.quorum());
    let name = &conf.node(id)?.name;
    let view = node.view()?;
    let others: Vec<NodeId> = view.active().filter(|&m| m != id).collect();
    if others.len() == view.active().count() {
        return None;
    }
    if others.is_empty() {
        return Some(format!("If {name} died now, nobody would be left."));
    }
    if !quorum.quorate {
        return Some(format!("If {name} died now, everything would wait as it does already."));
    }
    // The node's own votes are lost immediately. If it holds the device, so are the device's votes, until another member takes
    // it.
    let device = quorum.device.unwrap_or(0);
    let later = quorum.total.saturating_sub(conf.node(id)?.votes);
    let rest = if node.device_holder() == Some(id) { later.saturating_sub(device) } else { later };
    let half = quorum.expected.is_multiple_of(2) && rest == quorum.expected / 2;
    let lowest = conf.nodes.iter().filter(|n| n.votes > 0).map(|n| n.id).min();
    let tie = conf.cman.auto_tie_breaker && half && lowest.is_some_and(|l| others.contains(&l));
    let what = if rest >= quorum.quorum || tie {
        format!("{rest} of {} votes would be left, and the others would go on", quorum.expected)
    } else if later >= quorum.quorum {
        "the others would go on as soon as one of them has the quorum device".into()
    } else if conf.cman.two_node {
        "the other one would go on once it has fenced it".into()
    } else {
        format!(
            "{rest} of {} votes would be left, {} are needed: everything would wait",
            quorum.expected, quorum.quorum
        )
    };
    Some(format!("If {name} died now, {what}."))
}

/// Explains how the other members would fence this one.
fn explain_own_fencing(node: &Node, id: NodeId) -> Option<String> {
    let known = node.conf().node(id)?;
    node.view().filter(|v| v.quorate && v.active().any(|m| m == id) && v.active().count() > 1)?;
    let devices = |m: &ha_conf::Method| {
        let mut all: Vec<&str> = m.devices.iter().map(|d| d.name.as_str()).collect();
        all.dedup();
        format!("{} ({})", m.name, all.join(", "))
    };
    let methods: Vec<String> = known.methods.iter().map(devices).collect();
    Some(if methods.is_empty() {
        format!(
            "It has no fence method: what it had would wait until somebody says `fence_ack_manual {}`.",
            known.name
        )
    } else {
        format!("They would fence it by {}; `plinth fence --drill` tries that.", methods.join(", then "))
    })
}
