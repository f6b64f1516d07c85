//! The cman_tool operations that show the cluster's state.

use std::fmt::Write;

use ha_cluster::node::api::{
    ClusterStatus, FenceDomain, FenceProof, MembershipState, NodeStanding, NodeStatus,
};
use tool::{ExitError, Terminal, time};

use super::{CMAN_INTERFACE_VERSION, CmanToolArgs, connection_error};
use crate::{daemon_client, fence_tool};

pub fn status(args: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let cluster = daemon_client::cluster(&t.root).map_err(|e| connection_error(&e))?;
    if args.json {
        return Ok(t.json(&cluster)?);
    }

    t.print(&status_text(&cluster));
    Ok(())
}

fn status_text(c: &ClusterStatus) -> String {
    let state = match c.state {
        MembershipState::Joining => "Joining",
        MembershipState::Member => "Cluster-Member",
        MembershipState::Leaving => "Leaving",
    };

    let member_count = c.nodes.iter().filter(|n| n.standing == NodeStanding::Member).count();
    let me = c.nodes.iter().find(|n| n.id == c.me);
    let device = c.quorum.device.filter(|&votes| votes > 0);
    let stale: Vec<&NodeStatus> = c.nodes.iter().filter(|n| n.standing == NodeStanding::Stale).collect();
    let flags = [
        (c.two_node, " 2node"),
        (c.state == MembershipState::Leaving, " Shutdown"),
        (!stale.is_empty(), " DisallowedNodes"),
        (c.has_state, " HaveState"),
    ];

    let flags: String = flags.iter().filter(|(set, _)| *set).map(|(_, flag)| *flag).collect();

    // Match cman's output for two nodes: one node is enough once it has fenced the other.
    let (expected, quorum) = if c.two_node { (1, 1) } else { (c.quorum.expected, c.quorum.quorum) };
    let mut text = format!(
        "Version: {CMAN_INTERFACE_VERSION}\nConfig Version: {}\nCluster Name: {}\nCluster Id: {}\nCluster Member: Yes\n\
         Cluster Generation: {}\nMembership state: {state}\nNodes: {member_count}\nExpected votes: {}\n",
        c.config_version, c.name, c.id, c.generation, expected
    );

    if let Some(votes) = device {
        let _ = writeln!(text, "Quorum device votes: {votes}");
    }

    let _ = write!(
        text,
        "Total votes: {}\nNode votes: {}\nQuorum: {} {}\nActive subsystems: {}\nFlags:{flags} \nPorts Bound: 0  \n",
        c.quorum.total,
        me.map_or(0, |n| n.votes),
        quorum,
        if c.quorum.quorate { " " } else { "Activity blocked" },
        c.subsystems.len(),
    );

    if let Some(me) = me {
        let _ = writeln!(text, "Node name: {}\nNode ID: {}", me.name, me.id);
    }

    let _ = writeln!(text, "Multicast addresses: {} ", c.multicast);
    let _ = writeln!(text, "Node addresses: {}", me.map(|n| addresses(n, " ")).unwrap_or_default());

    if !stale.is_empty() {
        let names: String = stale.iter().map(|n| format!("{} ", n.name)).collect();
        let _ = writeln!(text, "Disallowed nodes: {names}");
    }
    text
}

/// Lists the node's addresses, each followed by `terminator`.
fn addresses(node: &NodeStatus, terminator: &str) -> String {
    node.paths.iter().map(|p| format!("{}{terminator}", p.address)).collect()
}

pub fn nodes(args: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let fields = args.format.iter().flat_map(|format| format.split(','));
    if let Some(word) = fields.into_iter().find(|word| !FIELDS.contains(word)) {
        return Err(format!("-F: unknown field {word:?}; valid fields: {}", FIELDS.join(", ")).into());
    }

    let cluster = daemon_client::cluster(&t.root).map_err(|e| connection_error(&e))?;
    let device = cluster.disk.iter().map(|d| &d.device);
    let names: Vec<&String> = cluster.nodes.iter().map(|n| &n.name).chain(device).collect();
    if let Some(name) = args.nodes.iter().find(|name| !names.contains(name)) {
        return Err(format!("unknown node {name}").into());
    }

    let fencing = args
        .fencing
        .then(|| daemon_client::fencing(&t.root))
        .transpose()
        .map_err(|e| connection_error(&e))?;

    if args.json {
        let selected: Vec<&NodeStatus> =
            cluster.nodes.iter().filter(|n| is_node_selected(args, &n.name)).collect();
        return Ok(t.json(&selected)?);
    }

    t.print(&nodes_text(args, &cluster, fencing.as_ref()));
    Ok(())
}

fn is_node_selected(args: &CmanToolArgs, name: &str) -> bool {
    args.nodes.is_empty() || args.nodes.iter().any(|n| n == name)
}

fn nodes_text(args: &CmanToolArgs, c: &ClusterStatus, fencing: Option<&FenceDomain>) -> String {
    let mut text = String::new();
    let stale = c.nodes.iter().filter(|n| n.standing == NodeStanding::Stale).count();
    if stale > 0 {
        let _ = writeln!(
            text,
            "NOTE: There are {stale} disallowed nodes,\n      members list may seem inconsistent across the cluster"
        );
    }

    let plain = args.format.is_none();
    if plain {
        text.push_str("Node  Sts   Inc   Joined               Name\n");
    }

    // cman shows the quorum disk as node 0.
    if let Some(disk) = c.disk.as_ref().filter(|d| plain && is_node_selected(args, &d.device)) {
        text.push_str(&row(0, if disk.online { 'M' } else { 'X' }, 0, None, &disk.device));
    }

    for node in c.nodes.iter().filter(|n| is_node_selected(args, &n.name)) {
        if let Some(format) = &args.format {
            text.push_str(&formatted(c, node, format));
            continue;
        }

        text.push_str(&row(node.id.0, status_letter(node), node.joined_at, node.joined_unix, &node.name));
        text.push_str(&fencing.map(|f| last_fenced(f, node)).unwrap_or_default());

        if args.addresses && !node.paths.is_empty() {
            let _ = writeln!(text, "       Addresses: {}", addresses(node, " "));
        }
    }

    text
}

fn status_letter(node: &NodeStatus) -> char {
    match node.standing {
        NodeStanding::Member => 'M',
        NodeStanding::Stale => 'd',
        NodeStanding::Absent => 'X',
    }
}

fn row(id: u32, letter: char, incarnation: u64, joined: Option<u64>, name: &str) -> String {
    let joined = joined.filter(|_| letter != 'X').map(time::iso).unwrap_or_default();
    format!("{id:>4}   {letter}  {incarnation:>5}   {joined:<19}  {name}\n")
}

fn last_fenced(fencing: &FenceDomain, node: &NodeStatus) -> String {
    let mut text = String::new();
    let mut successes = fencing.history.iter().filter(|r| r.node == node.id && r.success);
    let averted = successes.clone().next_back().filter(|r| r.proof == FenceProof::Returned);

    if let Some(last) = successes.rfind(|r| r.proof != FenceProof::Returned) {
        let _ = writeln!(text, "       Last fenced:   {:<15} by {}", time::iso(last.unix), last.by);
    }

    // For an averted fence, `by` holds the reason rather than a node or an operator.
    if let Some(last) = averted {
        let _ = writeln!(text, "       Fence averted: {:<15} because {}", time::iso(last.unix), last.by);
    }

    if fencing.victims.iter().any(|v| v.node == node.id) {
        text.push_str("       Node has not been fenced since it went down\n");
    }
    text
}

/// The fields that `-F` accepts.
const FIELDS: [&str; 7] = ["id", "name", "type", "addr", "votes", "exp", "state"];

/// Formats a node with the fields given by `-F`.
fn formatted(c: &ClusterStatus, node: &NodeStatus, format: &str) -> String {
    let mut text = String::new();
    for word in format.split(',') {
        let field = match word {
            "id" => node.id.to_string(),
            "name" => node.name.clone(),
            "type" => status_letter(node).to_string(),
            "addr" => addresses(node, ",").trim_end_matches(',').to_owned(),
            "votes" => node.votes.to_string(),
            "exp" => c.quorum.expected.to_string(),
            "state" => match node.standing {
                NodeStanding::Member => "Member".into(),
                NodeStanding::Stale => "Disallowed".into(),
                NodeStanding::Absent => "Dead".into(),
            },
            _ => continue,
        };

        text.push_str(&field);
        text.push(' ');
    }

    text.push('\n');
    text
}

/// Runs `cman_tool services`, which has the same output as `group_tool ls`.
pub fn services(args: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let domain = daemon_client::fencing(&t.root).map_err(|e| connection_error(&e))?;
    if args.json {
        return Ok(t.json(&domain)?);
    }

    t.print(&fence_tool::domain_text(&domain));
    t.print("\n");
    Ok(())
}

pub fn version(args: &CmanToolArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let cluster = daemon_client::cluster(&t.root).map_err(|e| connection_error(&e))?;
    if args.json {
        let version = serde_json::json!({ "version": CMAN_INTERFACE_VERSION, "config_version": cluster.config_version });
        return Ok(t.json(&version)?);
    }

    t.print(&format!("{CMAN_INTERFACE_VERSION} config {}\n", cluster.config_version));
    Ok(())
}
