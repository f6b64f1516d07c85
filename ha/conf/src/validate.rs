//! Checks that span several settings of a cluster.conf: contradictions, dangling references, and settings that would give quorum
//! to two partitions at once, or never to any.

use std::collections::{BTreeMap, BTreeSet};

use base::NODES_MAX;
use roxmltree::Node as Xml;

use crate::diagnostics::{Diagnostics, place, shown, start};
use crate::qdisk::{LABEL_BYTES_MAX, SLOTS};
use crate::schema::QUORUMD;
use crate::xml::{named, part};
use crate::{ClusterConf, Quorumd, fence_devices};

/// The maximum length of a cluster name. cman stores 16 bytes, including the terminating NUL.
pub const NAME_BYTES_MAX: usize = 15;
/// The maximum length of a node name (RFC 1035 2.3.4).
const HOST_BYTES_MAX: usize = 255;
/// The maximum number of heuristics of a quorum disk (qdisk(5), 2.2).
const HEURISTICS_MAX: usize = 10;

pub(crate) fn check(found: &mut Diagnostics, root: Xml, conf: &ClusterConf) {
    let section = |name| named(root, name).next();
    name(found, root, &conf.name);
    match section("clusternodes") {
        Some(nodes) => cluster_nodes(found, nodes, conf),
        None => found.problem(start(root), "cluster needs clusternodes with a clusternode for each node"),
    }
    fence_devices::unused(found, root, conf);
    votes(found, root, conf);
    two_nodes(found, root, conf);
    tie_breakers(found, root, conf);
    if let (Some(disk), Some(read)) = (section("quorumd"), &conf.quorumd) {
        if read.witness.is_some() {
            witness(found, disk, conf, read);
        } else {
            quorum_disk(found, disk, conf, read);
            timings(found, root, disk, conf, read);
        }
    }
    if let Some(heartbeat) = section("heartbeat") {
        heartbeats(found, heartbeat, conf);
    }
}

fn name(found: &mut Diagnostics, root: Xml, name: &str) {
    let at = place(root, "name");
    if name.len() > NAME_BYTES_MAX {
        found.problem(
            at,
            format!("the cluster's name has {} bytes; {NAME_BYTES_MAX} is the most", name.len()),
        );
    }
    if name.contains([':', '/']) {
        found.problem(at, "the cluster's name has : or / in it: locks are named CLUSTER:FILESYSTEM");
    }
}

fn cluster_nodes(found: &mut Diagnostics, section: Xml, conf: &ClusterConf) {
    let nodes: Vec<Xml> = named(section, "clusternode").collect();
    if nodes.is_empty() {
        found.problem(start(section), "there is no clusternode: a cluster has one at least");
    }
    if !nodes.is_empty() && conf.nodes.iter().all(|n| n.votes == 0) {
        found.problem(start(section), "no node has a vote: there would never be quorum");
    }
    if nodes.len() > NODES_MAX {
        let message = format!("{} nodes are too many; {NODES_MAX} is the most", nodes.len());
        found.problem(start(section), message);
    }
    fence_devices::lost(found, section, conf);
    let (mut ids, mut names) = (BTreeMap::new(), BTreeSet::new());
    for (xml, node) in nodes.iter().zip(&conf.nodes) {
        if node.id.0 > 0 && ids.insert(node.id, &node.name).is_some() {
            found.problem(place(*xml, "nodeid"), format!("a second node with nodeid {}", node.id));
        }
        let aliases = named(*xml, "altname").map(|a| (place(a, "name"), a.attribute("name")));
        for (at, name) in std::iter::once((place(*xml, "name"), xml.attribute("name"))).chain(aliases) {
            let name = name.unwrap_or_default();
            let letter = |c: char| c.is_ascii_alphanumeric() || ".-_:%".contains(c);
            if !name.chars().all(letter) || name.len() > HOST_BYTES_MAX {
                found.problem(at, format!("{} is no host name and no address", shown(name)));
            } else if !name.is_empty() && !names.insert(name) {
                found.problem(at, format!("a second node or address {}", shown(name)));
            }
        }
        fence_devices::node(found, *xml, node, conf);
    }
}

/// Returns the byte offset of an attribute in a section.
fn spot(root: Xml, section: &str, name: &str) -> usize {
    part(root, section, name).map_or_else(|| start(root), |s| place(s, name))
}

/// Checks `expected_votes`. Too few would let both halves of a cluster continue, and too many would make quorum impossible.
fn votes(found: &mut Diagnostics, root: Xml, conf: &ClusterConf) {
    let Some(expected) = conf.cman.expected_votes.filter(|_| !conf.cman.two_node) else { return };
    if found.spoiled(&["votes"]) {
        return;
    }
    let (at, all) = (spot(root, "cman", "expected_votes"), conf.all_votes());
    let disk = if conf.quorumd.is_some() { " and quorumd" } else { "" };
    if expected < all {
        let message = format!(
            "expected_votes has no effect: it is {expected}, and the nodes{disk} have {all}, which are expected; with fewer, two \
             sides could go on at a time"
        );
        found.note(at, message);
    } else if expected / 2 + 1 > all {
        let message = format!(
            "expected_votes is {expected}, and the nodes{disk} have {all}: there would never be quorum; \
             {all} is right, or nothing"
        );
        found.problem(at, message);
    }
}

/// Checks `two_node`. See cman(5), Two node clusters; qdisk(5), 1.4; and votequorum(5), two_node.
fn two_nodes(found: &mut Diagnostics, root: Xml, conf: &ClusterConf) {
    if !conf.cman.two_node {
        return;
    }
    let at = spot(root, "cman", "two_node");
    if conf.device_votes().is_some_and(|v| v > 0) {
        let expected = conf.cman.expected_votes.map_or("", |_| " and expected_votes");
        let message = format!(
            "two_node and the votes of quorumd exclude each other: these decide who goes on; take two_node{expected} out, or give \
             quorumd votes=\"0\""
        );
        found.problem(at, message);
        return;
    }
    if conf.nodes.len() != 2 {
        found.problem(at, format!("two_node is for two nodes, and there are {}", conf.nodes.len()));
    } else if conf.nodes.iter().any(|n| n.votes != 1) {
        found.problem(at, "with two_node, each node has one vote");
    }
    if conf.cman.expected_votes.is_some_and(|e| e != 1) {
        let at = spot(root, "cman", "expected_votes");
        found.problem(at, "with two_node, expected_votes is 1, or left out");
    }
    if conf.cman.auto_tie_breaker {
        let at = spot(root, "cman", "auto_tie_breaker");
        found.problem(at, "two_node and auto_tie_breaker exclude each other");
    }
}

/// Checks which quorum options may be combined, according to votequorum(5).
fn tie_breakers(found: &mut Diagnostics, root: Xml, conf: &ClusterConf) {
    let set = &conf.cman;
    let odd = conf.nodes.len() % 2 == 1;
    if set.last_man_standing {
        let at = spot(root, "cman", "last_man_standing");
        if conf.quorumd.is_some() {
            found.problem(at, "last_man_standing and quorumd exclude each other");
        }
        if conf.nodes.windows(2).any(|pair| matches!(pair, [a, b] if a.votes != b.votes)) {
            found.problem(at, "last_man_standing needs the same votes for all nodes");
        }
        if set.auto_tie_breaker && odd {
            found.problem(
                at,
                "last_man_standing and auto_tie_breaker exclude each other with an odd number of nodes",
            );
        }
    } else if set.last_man_standing_window.is_some() {
        let at = spot(root, "cman", "last_man_standing_window");
        found.note(at, "last_man_standing_window has no effect: last_man_standing is off");
    }
    if set.auto_tie_breaker {
        let at = spot(root, "cman", "auto_tie_breaker");
        if conf.quorumd.is_some() {
            found.problem(at, "auto_tie_breaker and quorumd exclude each other");
        }
        if odd && set.wait_for_all != Some(true) && !set.last_man_standing {
            found.problem(at, "auto_tie_breaker needs wait_for_all=\"1\" with an odd number of nodes");
        }
    }
}

/// Checks the settings of a witness, which is a host outside the cluster that replaces the quorum disk.
fn witness(found: &mut Diagnostics, section: Xml, conf: &ClusterConf, read: &Quorumd) {
    let server = read.witness.as_deref().unwrap_or_default();
    let at = place(section, "witness");
    match crate::server(server) {
        None => {
            found.problem(
                at,
                format!("witness is {}; HOST, HOST:PORT or [IPV6]:PORT is right", shown(server)),
            );
        }
        Some((host, _)) if conf.node_named(host).is_some() => {
            found.problem(at, format!("witness is {}, a node: it has to be another machine", shown(host)));
        }
        Some(_) => {}
    }
    let others = section.attributes().filter(|a| !["witness", "votes"].contains(&a.name()));
    for other in others.filter(|a| QUORUMD.read.contains(&a.name())) {
        let message = format!("{} is about a quorum disk, and has no place beside witness", other.name());
        found.problem(other.range().start, message);
    }
    if let Some(heuristic) = named(section, "heuristic").next() {
        found.problem(
            start(heuristic),
            "heuristics are about a quorum disk, and have no place beside witness",
        );
    }
    device_votes(found, section, conf, read);
}

/// Checks that the default for the device's votes, the number of nodes minus one, is applicable.
fn device_votes(found: &mut Diagnostics, section: Xml, conf: &ClusterConf, read: &Quorumd) {
    if read.votes.is_none() && conf.nodes.iter().any(|n| n.votes != 1) {
        found.problem(start(section), "quorumd needs votes=\"...\" where not all nodes have one vote");
    }
}

/// Checks the quorum disk's settings. See qdisk(5), 1.4 and 3.1.
fn quorum_disk(found: &mut Diagnostics, disk: Xml, conf: &ClusterConf, read: &Quorumd) {
    let at = |name| place(disk, name);
    match (&read.label, &read.device) {
        // The label wins, as in qdiskd. `ccs --setquorumd` and luci write both attributes.
        (Some(_), Some(_)) => found.note(at("device"), "device has no effect: label says which disk it is"),
        (None, None) => {
            found.problem(start(disk), "quorumd needs label=\"...\", device=\"...\" or witness=\"HOST\"");
        }
        _ => {}
    }
    if read.label.as_ref().is_some_and(|l| l.len() > LABEL_BYTES_MAX) {
        found.problem(at("label"), format!("label is longer than {LABEL_BYTES_MAX} bytes"));
    }
    if let Some(node) = conf.nodes.iter().find(|n| usize::try_from(n.id.0).is_ok_and(|id| id > SLOTS)) {
        let message =
            format!("a quorum disk has places for nodeid 1 to {SLOTS}, and {} has {}", node.name, node.id);
        found.problem(start(disk), message);
    }
    device_votes(found, disk, conf, read);
    // Without heuristics, every node scores 1 out of 1.
    let sum = read.heuristics.iter().fold(0u32, |sum, h| sum.saturating_add(h.score)).max(1);
    if read.heuristics.len() > HEURISTICS_MAX {
        let message =
            format!("{} heuristics are too many; {HEURISTICS_MAX} is the most", read.heuristics.len());
        found.problem(start(disk), message);
    }
    if read.min_score.is_some_and(|needed| needed > sum) && !found.spoiled(&["score"]) {
        found.problem(
            at("min_score"),
            format!("no node can reach min_score: {sum} is the most that one has here"),
        );
    }
}

/// Checks the timings of qdisk(5), 3.3.1. Plinth does not require a new master to be elected within the token timeout, because
/// nodes that need the disk's votes wait for them.
fn timings(found: &mut Diagnostics, root: Xml, disk: Xml, conf: &ClusterConf, read: &Quorumd) {
    if found.spoiled(&["interval", "tko", "tko_up", "upgrade_wait", "master_wait", "token"]) {
        return;
    }
    for (name, value) in [("master_wait", read.master_wait), ("upgrade_wait", read.upgrade_wait)] {
        if disk.attribute(name).is_some() && value > read.tko {
            let message =
                format!("{name} is {value}, more than tko, {}: a new master takes that long", read.tko);
            found.note(place(disk, name), message);
        }
    }
    let Some(token) = conf.timers.token else { return };
    if u64::from(token) <= read.recovery_ms() {
        let message = format!(
            "token is {token} ms, and the quorum disk needs up to {} ms to have a master again: where the master dies, those who \
             need the disk's votes wait for that",
            read.recovery_ms(),
        );
        found.note(spot(root, "totem", "token"), message);
    }
}

/// Checks the rules of Heartbeat's ha.cf: the warning about a late heartbeat must come before the node is declared dead, and
/// `initdead` must be at least twice `deadtime`.
fn heartbeats(found: &mut Diagnostics, heartbeat: Xml, conf: &ClusterConf) {
    let t = &conf.timers;
    let mut less = |name: &str, a: Option<u32>, than: &str, b: Option<u32>| {
        if let Some((a, b)) = a.zip(b).filter(|(a, b)| a >= b) {
            let message = format!("{name} is {a} ms, and has to be less than {than}, {b} ms");
            found.problem(place(heartbeat, name), message);
        }
    };
    less("keepalive", t.keepalive, "warntime", t.warntime);
    less("keepalive", t.keepalive, "deadtime", t.deadtime);
    less("warntime", t.warntime, "deadtime", t.deadtime);
    if let Some(message) = t.rare().filter(|_| t.deadtime.is_none_or(|dead| t.keepalive < Some(dead))) {
        found.note(place(heartbeat, "keepalive"), message);
    }
    if let Some((dead, init)) = t.deadtime.zip(t.initdead).filter(|(dead, init)| *init / 2 < *dead) {
        let message = format!("initdead is {init} ms, and has to be twice deadtime, {dead} ms, at least");
        found.problem(place(heartbeat, "initdead"), message);
    }
    if t.token.is_some() && t.deadtime.is_some() {
        let at = place(heartbeat, "deadtime");
        found.problem(at, "deadtime and totem's token both say when a node is dead: one of them is right");
    }
}
