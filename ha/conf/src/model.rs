//! The types that represent cluster.conf. Omitted settings are filled in with their defaults.

use std::collections::BTreeMap;

use base::NodeId;
use serde::{Deserialize, Serialize};

/// A device's attributes, which fence agents receive as `key=value` lines.
pub type Parameters = BTreeMap<String, String>;

/// A whole cluster.conf.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterConf {
    /// `cluster/@name`.
    pub name: String,
    /// `cluster/@config_version`.
    pub version: u64,
    /// The nodes in file order.
    pub nodes: Vec<ClusterNode>,
    /// `fencedevices`, by name. The parameters include `agent` but not `name`.
    pub devices: BTreeMap<String, Parameters>,
    /// `cman`.
    pub cman: Cman,
    /// `cman/multicast/@addr`. Only displayed, because Plinth does not use multicast.
    pub multicast: Option<String>,
    /// `totem` and `heartbeat`. Omitted timers are `None`.
    pub timers: Timers,
    /// `fence_daemon`.
    pub fence_daemon: FenceDaemon,
    /// `quorumd`.
    pub quorumd: Option<Quorumd>,
    /// The verbatim `rm` section, for the service manager.
    pub rm: Option<String>,
}

/// `clusternode`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNode {
    /// `@nodeid`.
    pub id: NodeId,
    /// `@name`: a host name or an address.
    pub name: String,
    /// `@votes`, 1 by default.
    pub votes: u32,
    /// Additional addresses (`altname/@name`).
    pub alternatives: Vec<String>,
    /// `@resolve="0"`: the name only identifies the node, and `alternatives` has all of its addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_name_a_label: bool,
    /// `fence/method`, in order. If a method fails, the next one is tried.
    pub methods: Vec<Method>,
    /// `unfence/device`: run with `on` when the node joins.
    pub unfence: Vec<MethodDevice>,
}

/// `method`: all of its devices have to succeed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Method {
    /// `@name`.
    pub name: String,
    /// The devices in the order in which they run.
    pub devices: Vec<MethodDevice>,
}

/// `device` within a method: a fence device with node-specific parameters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MethodDevice {
    /// `@name`: refers to an entry in `fencedevices`.
    pub name: String,
    /// All of its other attributes.
    pub parameters: Parameters,
}

/// `cman` and votequorum's options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs)]
pub struct Cman {
    /// Includes the quorum device's votes.
    pub expected_votes: Option<u32>,
    pub two_node: bool,
    pub wait_for_all: Option<bool>,
    pub last_man_standing: bool,
    /// Milliseconds.
    pub last_man_standing_window: Option<u32>,
    pub auto_tie_breaker: bool,
    /// Whether quorum is recalculated from the remaining votes after a node is fenced, which is the behavior that published
    /// guides describe. A Plinth extension, on by default.
    pub lower_after_fence: Option<bool>,
    pub port: Option<u16>,
    /// Overrides the ID that is derived from the cluster name.
    pub cluster_id: Option<u16>,
}

/// Membership timers, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs)]
pub struct Timers {
    pub token: Option<u32>,
    pub consensus: Option<u32>,
    pub join: Option<u32>,
    pub keepalive: Option<u32>,
    pub warntime: Option<u32>,
    pub deadtime: Option<u32>,
    pub initdead: Option<u32>,
}

impl Timers {
    /// The timeout after which a silent node is declared dead. Heartbeat's `deadtime` and totem's `token` are equivalent. The
    /// default is cman's token timeout.
    pub fn dead_after(&self) -> u32 {
        self.deadtime.or(self.token).unwrap_or(TOKEN_DEFAULT_MS).max(1)
    }

    /// The upper limit for the heartbeat interval. At this interval, three heartbeats can be lost before a node is declared dead.
    pub fn keepalive_max(&self) -> u32 {
        (self.dead_after() / 4).max(1)
    }

    /// Returns a message if `keepalive` exceeds [`Timers::keepalive_max`].
    pub fn keepalive_warning(&self) -> Option<String> {
        let dead_after = self.dead_after();
        let max_interval = self.keepalive_max();
        let keepalive = self.keepalive.filter(|&keepalive| keepalive > max_interval)?;
        Some(format!(
            "keepalive is {keepalive} ms, but a node is declared dead after {dead_after} ms; heartbeats are sent every {max_interval} ms instead, to \
             tolerate the loss of some"
        ))
    }
}

/// `fence_daemon`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FenceDaemon {
    /// Seconds between a node's failure and its fencing.
    pub post_fail_delay: u32,
    /// Seconds that nodes have to join at cluster startup before they are fenced. `-1` is stored as [`FenceDaemon::FOREVER`].
    pub post_join_delay: u32,
    /// Seconds between a failed attempt and the next, during which an operator can acknowledge the fence manually.
    pub override_time: u32,
    /// `clean_start`: nodes that have never been seen are assumed to be off.
    pub clean_start: bool,
    /// `skip_undefined`: like `clean_start`, for nodes without a method.
    pub skip_undefined: bool,
}

impl FenceDaemon {
    /// Wait indefinitely for nodes that have never joined.
    pub const FOREVER: u32 = u32::MAX;
}

impl Default for FenceDaemon {
    fn default() -> Self {
        FenceDaemon {
            post_fail_delay: 0,
            post_join_delay: 6,
            override_time: 3,
            clean_start: false,
            skip_undefined: false,
        }
    }
}

/// `quorumd`, the quorum disk (qdisk(5)), or a witness.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Quorumd {
    /// `@interval`: seconds between read/write cycles.
    pub interval: u32,
    /// `@tko`: the number of missed intervals after which a node is declared dead.
    pub tko: u32,
    /// `@tko_up`: the number of intervals in which a node must be seen before it is declared online.
    pub tko_up: u32,
    /// `@upgrade_wait`: intervals with a sufficient score before a node bids to be master.
    pub upgrade_wait: u32,
    /// `@master_wait`: intervals for which a node that bids to be master waits for the other nodes' votes.
    pub master_wait: u32,
    /// `@votes`. Defaults to the number of nodes minus one ([`ClusterConf::device_votes`]).
    pub votes: Option<u32>,
    /// `@min_score`. Defaults to (sum of scores + 1) / 2 ([`Quorumd::score_needed`]).
    pub min_score: Option<u32>,
    /// `@label`.
    pub label: Option<String>,
    /// `@device`: any device in the device registry.
    pub device: Option<String>,
    /// `@witness`: the `HOST` or `HOST:PORT` of a witness that assigns the votes instead of a disk. With a witness, `votes` is
    /// the only other attribute that applies.
    pub witness: Option<String>,
    /// `altname/@name`: the witness's addresses on other networks, in the same form.
    pub witness_alternatives: Vec<String>,
    /// `@master_wins`: only the master's partition gets the device's votes. Plinth behaves this way regardless.
    pub master_wins: bool,
    /// `@allow_kill`: nodes that stop writing to the disk are evicted.
    pub allow_kill: bool,
    /// `@reboot`: a node whose score falls too low stops.
    pub reboot: bool,
    /// The `heuristic` elements.
    pub heuristics: Vec<Heuristic>,
}

impl Default for Quorumd {
    fn default() -> Self {
        Quorumd::timed(1, Quorumd::default_tko(1, TOKEN_DEFAULT_MS))
    }
}

/// cman's token timeout (cman(5)), which applies if cluster.conf sets none. qdiskd's defaults are also derived from it.
pub const TOKEN_DEFAULT_MS: u32 = 10_000;

/// The upper limit for quorum disk settings that are counted in intervals.
pub(crate) const INTERVALS_MAX: u32 = 10_000;

impl Quorumd {
    /// Creates settings with the given `interval` and `tko`, and the defaults derived from them (qdisk(5), 3.1).
    pub fn timed(interval: u32, tko: u32) -> Quorumd {
        let tko_up = (tko / 3).max(2);
        Quorumd {
            interval,
            tko,
            tko_up,
            upgrade_wait: 2,
            master_wait: (tko / 2).max(tko_up.saturating_add(1)),
            votes: None,
            min_score: None,
            label: None,
            device: None,
            witness: None,
            witness_alternatives: Vec::new(),
            master_wins: false,
            allow_kill: true,
            reboot: true,
            heuristics: Vec::new(),
        }
    }

    /// Returns qdiskd's default `tko`: half the number of intervals that fit in the token timeout. qdiskd itself counts seconds
    /// instead of intervals, which is correct only for an interval of 1 s.
    pub(crate) fn default_tko(interval: u32, token_ms: u32) -> u32 {
        let intervals = token_ms / interval.max(1).saturating_mul(1000).max(1);
        (intervals.saturating_sub(1) / 2).max(1)
    }

    /// Milliseconds from the master's death until another node is master. The token timeout must be longer.
    pub fn recovery_ms(&self) -> u64 {
        let intervals = u64::from(self.tko) + u64::from(self.master_wait) + u64::from(self.upgrade_wait);
        u64::from(self.interval) * intervals * 1000
    }

    /// The score that a node needs.
    pub fn score_needed(&self) -> u32 {
        let sum = self.heuristics.iter().fold(0u32, |sum, h| sum.saturating_add(h.score));
        self.min_score.unwrap_or(sum.saturating_add(1) / 2)
    }
}

/// `heuristic`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heuristic {
    /// `@program`, run by a shell. Exit code 0 means alive.
    pub program: String,
    /// `@score`.
    pub score: u32,
    /// `@interval`, seconds.
    pub interval: u32,
    /// `@tko`.
    pub tko: u32,
}

impl Heuristic {
    /// Returns the default `interval` and `tko`, which allow as many attempts as fit in `tolerance_s` seconds. `tolerance_s` is how
    /// long a node may go without writing to the quorum disk (qdisk(5), 3.2).
    pub(crate) fn timed(tolerance_s: u32) -> (u32, u32) {
        let interval = match tolerance_s {
            0..=4 => 1,
            5..=22 => 2,
            23..=39 => 3,
            40..=50 => 4,
            _ => 5,
        };
        (interval, (tolerance_s / interval).clamp(1, INTERVALS_MAX))
    }
}

impl ClusterNode {
    /// Creates a node with one vote, one address and no fence method.
    pub fn new(id: u32, name: &str) -> ClusterNode {
        ClusterNode {
            id: NodeId(id),
            name: name.to_owned(),
            votes: 1,
            alternatives: Vec::new(),
            is_name_a_label: false,
            methods: Vec::new(),
            unfence: Vec::new(),
        }
    }

    /// The host names and addresses at which the node is reached, one for each network.
    pub fn hosts(&self) -> impl Iterator<Item = &String> {
        (!self.is_name_a_label).then_some(&self.name).into_iter().chain(&self.alternatives)
    }
}

/// Whether two names refer to the same host. Ignores case, and allows one name to omit the domain.
pub fn is_same_host(one: &str, other: &str) -> bool {
    let is_address = |name: &str| name.parse::<std::net::IpAddr>().is_ok();
    if is_address(one) || is_address(other) {
        return one == other;
    }

    let [(one, domain), (other, other_domain)] =
        [one, other].map(|name| name.split_once('.').unwrap_or((name, "")));
    let domains_match =
        domain.is_empty() || other_domain.is_empty() || domain.eq_ignore_ascii_case(other_domain);

    one.eq_ignore_ascii_case(other) && domains_match
}

impl ClusterConf {
    /// Looks up a node by ID.
    pub fn node(&self, id: NodeId) -> Option<&ClusterNode> {
        self.nodes.iter().find(|n| n.id == id)
    }

    /// Returns a node's name for messages, even if the node is not listed.
    pub fn node_name(&self, id: NodeId) -> String {
        self.node(id).map_or_else(|| format!("node {id}"), |n| n.name.clone())
    }

    /// Looks up a node by name or address.
    pub fn node_by_name(&self, name: &str) -> Option<&ClusterNode> {
        self.nodes.iter().find(|n| n.name == name || n.alternatives.iter().any(|a| a == name))
    }

    /// Looks up a node by host name. The domain may be omitted if the result is unambiguous.
    pub fn node_of_host(&self, host: &str) -> Option<&ClusterNode> {
        self.node_by_name(host).or_else(|| {
            let mut matching = self.nodes.iter().filter(|node| {
                is_same_host(&node.name, host)
                    || node.alternatives.iter().any(|name| is_same_host(name, host))
            });
            matching.next().filter(|_| matching.next().is_none())
        })
    }

    /// Returns the quorum disk's votes, or `None` if there is no quorum disk.
    pub fn device_votes(&self) -> Option<u32> {
        let others = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX).saturating_sub(1);
        self.quorumd.as_ref().map(|q| q.votes.unwrap_or(others))
    }

    /// Votes of all nodes and of the quorum disk.
    pub fn all_votes(&self) -> u32 {
        let nodes = self.nodes.iter().fold(0u32, |sum, n| sum.saturating_add(n.votes));
        nodes.saturating_add(self.device_votes().unwrap_or(0))
    }

    /// Returns cman's cluster ID: the configured one, or else a hash of the name.
    pub fn cluster_id(&self) -> u16 {
        let hash_name =
            |name: &str| name.bytes().fold(0u32, |v, c| (v << 1).wrapping_add(u32::from(c))) as u16;
        self.cman.cluster_id.unwrap_or_else(|| hash_name(&self.name))
    }

    /// The multicast address that cman would use, as its tools show it.
    pub fn multicast_address(&self) -> String {
        let id = self.cluster_id();
        self.multicast.clone().unwrap_or_else(|| format!("239.192.{}.{}", id >> 8, id % 255))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_id_and_multicast_address_match_cman() {
        let mut conf = ClusterConf { name: "mycluster".into(), ..ClusterConf::default() };
        assert_eq!((conf.cluster_id(), conf.multicast_address().as_str()), (56756, "239.192.221.146"));
        conf.cman.cluster_id = Some(669);
        assert_eq!((conf.cluster_id(), conf.multicast_address().as_str()), (669, "239.192.2.159"));
    }

    #[test]
    fn defaults_of_the_quorum_disk_fit_in_the_token_timeout() {
        // qdisk(5): tko_up is floor(tko/3). master_wait is floor(tko/2), and greater than tko_up.
        let Quorumd { tko, tko_up, master_wait, upgrade_wait, .. } = Quorumd::timed(1, 10);
        assert_eq!((tko, tko_up, master_wait, upgrade_wait), (10, 3, 5, 2));
        assert_eq!(
            [0, 9, 20, 30, 45, 60].map(Heuristic::timed),
            [(1, 1), (2, 4), (2, 10), (3, 10), (4, 11), (5, 12)]
        );

        for interval in 1..=20 {
            for tokens in 10..60 {
                let token_ms = interval * tokens * 1000;
                let q = Quorumd::timed(interval, Quorumd::default_tko(interval, token_ms));
                assert!(q.recovery_ms() < u64::from(token_ms), "{interval} s, token {token_ms} ms: {q:?}");
            }
        }
    }
}
