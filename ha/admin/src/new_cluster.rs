//! The description of a new cluster, and the cluster.conf that it yields.

use std::net::IpAddr;

use ha_conf::NewClusterSpec;
use ha_conf::draft::{Draft, Element};

use crate::error::diagnostics_to_error;
use crate::error::{Result, refuse};
use crate::ssh::check_host;

/// The default token timeout of Corosync 3.
const DEFAULT_TOKEN_MS: &str = "3000";
/// The token timeout of a cluster that `plinth cluster` creates. RHCS files without `token` use 10 s.
pub const INITIAL_TOKEN_MS: u32 = 500;
/// The name of the fence device that a tiebreaker provides.
pub const TIEBREAKER_DEVICE: &str = "third";

/// A node, with the addresses of its links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSpec {
    /// Its name.
    pub name: String,
    /// Empty if the node has only the address of its name.
    pub addresses: Vec<String>,
}

impl NodeSpec {
    /// A node with one link.
    pub fn named(name: &str) -> NodeSpec {
        NodeSpec { name: name.into(), addresses: Vec::new() }
    }

    /// Checks the syntax of its name and addresses.
    pub fn check(&self) -> Result {
        let mut names = std::iter::once(&self.name).chain(&self.addresses);
        Ok(names.try_for_each(|name| check_host(name)).map_err(|e| e.to_string())?)
    }

    /// The addresses that the node needs in addition to that of its name, which cluster.conf always uses.
    pub fn alternatives(&self, resolve: &dyn Fn(&str) -> Vec<IpAddr>) -> Vec<String> {
        let is_own_address = |address: &String| {
            *address == self.name || {
                // Debian maps a host's own name to 127.0.1.1. The daemon then uses the address that faces the other nodes.
                let own = resolve(&self.name);
                let given = resolve(address);
                own.first().is_some_and(|ip| {
                    given.contains(ip) || ip.is_loopback() && Some(address) == self.addresses.first()
                })
            }
        };
        self.addresses.iter().filter(|address| !is_own_address(address)).cloned().collect()
    }
}

/// Something outside the nodes that has a vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tiebreaker {
    /// A host.
    Witness(String),
    /// A shared disk.
    QuorumDisk(String),
}

impl Tiebreaker {
    fn quorum_device(&self) -> Element {
        match self {
            Tiebreaker::Witness(host) => Element::new("quorumd").with("witness", host),
            Tiebreaker::QuorumDisk(path) => {
                Element::new("quorumd").with("device", path).with("interval", "1").with("tko", "3")
            }
        }
    }

    fn add_fence_device(&self, conf: &mut Draft) {
        let named = |tag: &str| Element::new(tag).with("name", TIEBREAKER_DEVICE);
        let device = match self {
            Tiebreaker::Witness(host) => {
                named("fencedevice").with("agent", ha_conf::STORAGE_AGENT).with("ipaddr", host)
            }
            Tiebreaker::QuorumDisk(path) => {
                named("fencedevice").with("agent", ha_conf::SCSI_AGENT).with("devices", path)
            }
        };
        conf.cluster_mut().section("fencedevices").push(device);

        for node in conf.cluster_mut().section("clusternodes").children_mut() {
            node.section("fence").push(Element::new("method").with("name", "1").with_child(named("device")));
            if matches!(self, Tiebreaker::QuorumDisk(_)) {
                node.section("unfence").push(named("device").with("action", "on"));
            }
        }
    }
}

/// A cluster to create.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterSpec {
    /// Its name.
    pub name: String,
    /// Its nodes, in the order of their IDs.
    pub nodes: Vec<NodeSpec>,
    /// The attributes of `totem`.
    pub totem: Vec<(String, String)>,
    /// The attributes of `cman`.
    pub cman: Vec<(String, String)>,
    /// The third vote.
    pub tiebreaker: Option<Tiebreaker>,
    /// Whether the tiebreaker is also the fence device.
    pub fences_with_tiebreaker: bool,
    /// Whether one of two nodes may start alone, as with cman. Corosync waits for both.
    pub starts_alone: bool,
}

impl ClusterSpec {
    /// Generates and validates cluster.conf. The same description always yields the same text.
    pub fn text(
        &self,
        resolve: &dyn Fn(&str) -> Vec<IpAddr>,
        warn: &mut dyn FnMut(String),
    ) -> Result<String> {
        self.nodes.iter().try_for_each(NodeSpec::check)?;
        let skeleton = NewClusterSpec { name: self.name.clone(), ..NewClusterSpec::default() };
        let skeleton = ha_conf::create(&skeleton).map_err(|e| e.to_string())?;
        let mut conf = Draft::open(&skeleton).map_err(|problem| problem.to_string())?;
        let alternatives: Vec<Vec<String>> =
            self.nodes.iter().map(|node| node.alternatives(resolve)).collect();
        if alternatives.windows(2).any(|pair| pair[0].len() != pair[1].len()) {
            return refuse(
                "All nodes must have the same number of addresses; the address that a node's name resolves to always counts as one",
            );
        }
        for (node, alternatives) in self.nodes.iter().zip(&alternatives) {
            let element = push_node(&mut conf, &node.name, alternatives);
            let has_only_other_addresses =
                !alternatives.is_empty() && alternatives.len() == node.addresses.len();
            if has_only_other_addresses && resolve(&node.name).is_empty() {
                element.set("resolve", "0");
            } else if has_only_other_addresses {
                warn(format!("the cluster also uses the address that the name '{}' resolves to", node.name));
            }
        }
        conf.cluster_mut().section("totem").set("token", DEFAULT_TOKEN_MS);
        for (section, pairs) in [("totem", &self.totem), ("cman", &self.cman)] {
            for (name, value) in pairs.iter() {
                conf.cluster_mut().section(section).set(name, value);
            }
        }
        if let Some(tiebreaker) = &self.tiebreaker {
            conf.cluster_mut().insert(0, tiebreaker.quorum_device());
            if self.fences_with_tiebreaker {
                tiebreaker.add_fence_device(&mut conf);
            }
        }

        update_two_node(&mut conf);
        if self.starts_alone && has_cman_option(&conf, "two_node") {
            conf.cluster_mut().section("cman").unset("wait_for_all");
        }

        let text = conf.text()?;
        let parsed = ha_conf::read(&text).map_err(diagnostics_to_error)?;
        for note in parsed.notes {
            warn(note.message);
        }
        Ok(text)
    }
}

/// Whether a boolean attribute of `cman` is on.
pub fn has_cman_option(conf: &Draft, name: &str) -> bool {
    conf.cluster().children_named("cman").any(|cman| cman.is_on(name))
}

fn has_one_vote(node: &Element) -> bool {
    node.get("votes").is_none_or(|votes| votes.trim() == "1")
}

/// Turns `two_node` on or off as pcs does. In Corosync, it implies `wait_for_all`.
pub fn update_two_node(conf: &mut Draft) {
    let has_device =
        conf.cluster().children_named("quorumd").any(|device| device.text("votes").trim() != "0");
    let is_needed = conf.nodes().count() == 2
        && conf.nodes().all(has_one_vote)
        && !has_device
        && !has_cman_option(conf, "auto_tie_breaker");

    let was_on = has_cman_option(conf, "two_node");
    let has_wait_for_all =
        conf.cluster().children_named("cman").any(|cman| cman.get("wait_for_all").is_some());

    for cman in conf.cluster_mut().children_mut().filter(|child| child.tag() == "cman") {
        cman.unset("two_node");
        cman.unset("expected_votes");

        if was_on && !is_needed {
            cman.unset("wait_for_all");
        }
    }

    if is_needed {
        let cman = conf.cluster_mut().section("cman");
        cman.set("two_node", "1");
        cman.set("expected_votes", "1");

        if !has_wait_for_all {
            cman.set("wait_for_all", "1");
        }
    }
}

/// Appends a `clusternode` with the next ID.
pub fn push_node<'a>(conf: &'a mut Draft, name: &str, alternatives: &[String]) -> &'a mut Element {
    let ids = conf.nodes().filter_map(|node| node.text("nodeid").trim().parse::<u32>().ok());
    let id = ids.max().unwrap_or(0).saturating_add(1);
    let mut node = Element::new("clusternode").with("name", name).with("nodeid", &id.to_string());

    for name in alternatives.iter() {
        node.push(Element::new("altname").with("name", name));
    }

    conf.cluster_mut().section("clusternodes").child_or_insert(|_| false, node)
}
