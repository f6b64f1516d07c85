//! Resolves the nodes' names to addresses, and reports problems with them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use base::NodeId;
use ha_cluster::node::Addresses;
use ha_conf::ClusterConf;

use super::resolver;

/// The default UDP port, which is the same as Corosync's.
pub const DEFAULT_PORT: u16 = 5405;
/// The total timeout for resolving all names.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node cannot be reached by its name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressProblem {
    /// The name does not resolve.
    #[error("cannot resolve node {name}: {reason}; add the name to /etc/hosts or DNS, or use an IP address")]
    Unknown {
        /// The node that has the name.
        node: NodeId,
        /// The host name.
        name: String,
        /// The resolver's error message.
        reason: String,
    },
    /// The name resolves to a loopback address, although other nodes have external addresses.
    #[error(
        "node {name} resolves to the loopback address {address}, which other hosts cannot reach; in /etc/hosts, map it to the address \
         that the other nodes use"
    )]
    Loopback {
        /// The node that has the name.
        node: NodeId,
        /// The host name.
        name: String,
        /// The loopback address.
        address: IpAddr,
    },
}

impl AddressProblem {
    fn node(&self) -> NodeId {
        match self {
            AddressProblem::Unknown { node, .. } | AddressProblem::Loopback { node, .. } => *node,
        }
    }
}

/// The resolved addresses of all nodes, and any problems with them.
#[derive(Clone, Debug, Default)]
pub struct NodeAddresses {
    /// Each node's addresses in the order of its names, up to the first name that does not resolve.
    pub addresses: Addresses,
    /// Why some names have no usable address.
    pub problems: Vec<AddressProblem>,
}

impl NodeAddresses {
    /// Resolves all names. `me` is the local node, if that is already known.
    pub fn find(conf: &ClusterConf, me: Option<NodeId>) -> NodeAddresses {
        let port = conf.cman.port.unwrap_or(DEFAULT_PORT);
        let deadline = Instant::now() + RESOLVE_TIMEOUT;
        resolver::prefetch(conf.nodes.iter().flat_map(ha_conf::ClusterNode::hosts));
        let resolve = |name: &str| {
            let candidates = resolver::find(name, port, deadline.saturating_duration_since(Instant::now()));
            candidates
                .and_then(|candidates| candidates.first().copied().ok_or(resolver::ResolveError::NoAddress))
                .map_err(|error| error.to_string())
        };
        let mut resolved = NodeAddresses::default();
        for node in &conf.nodes {
            let mut addresses = Vec::new();
            for name in node.hosts() {
                match resolve(name) {
                    Ok(address) => addresses.push(address),
                    Err(reason) => {
                        resolved.problems.push(AddressProblem::Unknown {
                            node: node.id,
                            name: name.clone(),
                            reason,
                        });
                        break;
                    }
                }
            }

            resolved.addresses.insert(node.id, addresses);
        }
        if let Some(me) = me {
            resolved.replace_loopback_address(conf, me, source_address_for);
        }

        // An altname may repeat the address of the node's name.
        for addresses in resolved.addresses.values_mut() {
            let mut seen = BTreeSet::new();
            addresses.retain(|address| seen.insert(*address));
        }
        resolved
    }

    /// Replaces this node's loopback address with the source address of its route to the other nodes. Debian's installer maps the
    /// host name to 127.0.1.1, which can neither reach other hosts nor be reached by them.
    fn replace_loopback_address(
        &mut self,
        conf: &ClusterConf,
        me: NodeId,
        source_address_for: impl Fn(SocketAddr) -> Option<IpAddr>,
    ) {
        let is_external = |a: &SocketAddr| !a.ip().is_loopback();
        for node in &conf.nodes {
            let addresses = self.addresses.get(&node.id).cloned().unwrap_or_default();
            for (path, (address, name)) in addresses.iter().zip(node.hosts()).enumerate() {
                let others = || {
                    self.addresses.iter().filter(|(id, _)| **id != node.id).map(|(_, addresses)| addresses)
                };
                let peer = others().filter_map(|addresses| addresses.get(path)).copied().find(is_external);
                let Some(peer) = peer.filter(|_| !is_external(address)) else { continue };
                let is_taken = |ip: &IpAddr| others().flatten().any(|a| a.ip() == *ip);
                let replacement =
                    source_address_for(peer).filter(|ip| node.id == me && !ip.is_loopback() && !is_taken(ip));

                let ip = address.ip();
                let Some(addresses) = self.addresses.get_mut(&node.id) else { continue };

                if let Some(replacement) = replacement {
                    tracing::warn!(node = %name, loopback = %ip, address = %replacement, "the node's name maps to a loopback address in /etc/hosts; using the address that faces the other nodes");
                    addresses[path].set_ip(replacement);
                } else {
                    addresses.truncate(path);
                    self.problems.push(AddressProblem::Loopback {
                        node: node.id,
                        name: name.clone(),
                        address: ip,
                    });

                    break;
                }
            }
        }
    }

    /// Returns the reason why this node cannot listen at the address that the others expect.
    pub fn local_address_error(&self, me: NodeId) -> Option<&AddressProblem> {
        self.problems.iter().find(|p| p.node() == me)
    }

    /// Returns the node that has the most addresses on this host, if there is exactly one.
    pub fn sole_local_node(&self) -> Option<NodeId> {
        let local_count =
            |addresses: &Vec<SocketAddr>| addresses.iter().filter(|address| is_local(address)).count();
        let most = self.addresses.values().map(local_count).max().filter(|count| *count > 0)?;

        let mut local_nodes = self.addresses.iter().filter(|(_, addresses)| local_count(addresses) == most);
        local_nodes.next().filter(|_| local_nodes.next().is_none()).map(|(&id, _)| id)
    }
}

/// Whether this host has the address now.
pub fn is_local(address: &SocketAddr) -> bool {
    let mut any_port = *address;
    any_port.set_port(0);
    UdpSocket::bind(any_port).is_ok()
}

/// The addresses of each node that is on several networks, in the order of those networks.
pub fn redundant_addresses(conf: &ClusterConf) -> Vec<Vec<IpAddr>> {
    if conf.nodes.iter().all(|node| node.alternatives.is_empty()) {
        return Vec::new();
    }

    let me = NodeAddresses::find(conf, None).sole_local_node();
    let nodes = NodeAddresses::find(conf, me).addresses.into_values();
    nodes
        .filter(|addresses| addresses.len() > 1)
        .map(|addresses| addresses.iter().map(SocketAddr::ip).collect())
        .collect()
}

/// Returns this host's source address for the route to `peer`. Sends nothing.
fn source_address_for(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;

    socket.local_addr().ok().map(|a| a.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conf(names: &[&str]) -> ClusterConf {
        let nodes = (1..).zip(names).map(|(id, name)| ha_conf::ClusterNode::new(id, name)).collect();
        ClusterConf { name: "mycluster".into(), nodes, ..ClusterConf::default() }
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn resolve(conf: &ClusterConf, source: &str) -> NodeAddresses {
        let mut resolved = NodeAddresses::find(conf, None);
        resolved.replace_loopback_address(conf, NodeId(1), |_| Some(ip(source)));
        resolved
    }

    #[test]
    fn loopback_node_address_is_replaced_or_reported() {
        let conf = conf(&["127.0.1.1", "192.168.7.2", "192.168.7.3"]);
        let found = resolve(&conf, "192.168.7.1");
        assert_eq!((found.addresses[&NodeId(1)][0].ip(), found.problems.len()), (ip("192.168.7.1"), 0));

        for unusable in ["192.168.7.2", "127.0.0.1"] {
            let found = resolve(&conf, unusable);
            let message = found.local_address_error(NodeId(1)).unwrap().to_string();
            assert!(found.addresses[&NodeId(1)].is_empty() && message.contains("127.0.1.1"), "{message}");
        }
    }

    #[test]
    fn name_that_is_only_a_label_is_not_resolved() {
        let conf = |altname: &str| {
            ha_conf::parse(&format!(
                r#"<cluster name="c" config_version="1"><clusternodes>
                   <clusternode name="192.168.7.1" nodeid="1" resolve="0">{altname}</clusternode></clusternodes></cluster>"#
            ))
        };
        assert!(conf("").is_err());
        let conf = conf(r#"<altname name="192.168.8.1"/>"#).unwrap();

        let found = NodeAddresses::find(&conf, None);
        let addresses = Vec::from_iter(found.addresses[&NodeId(1)].iter().map(SocketAddr::ip));
        assert_eq!(addresses, [ip("192.168.8.1")]);
    }

    #[test]
    fn repeated_address_counts_once() {
        let mut conf = conf(&["192.168.7.1"]);
        conf.nodes[0].alternatives = vec!["192.168.7.1".into(), "192.168.8.1".into()];

        let found = NodeAddresses::find(&conf, None);
        let addresses = Vec::from_iter(found.addresses[&NodeId(1)].iter().map(SocketAddr::ip));
        assert_eq!(addresses, [ip("192.168.7.1"), ip("192.168.8.1")]);
    }

    #[test]
    fn loopback_peer_is_reported_unless_all_nodes_are_local() {
        let found = resolve(&conf(&["192.168.7.1", "127.0.1.1"]), "192.168.7.1");
        assert!(
            found.local_address_error(NodeId(1)).is_none() && found.local_address_error(NodeId(2)).is_some()
        );

        let all = ["127.0.0.1", "127.0.0.2"];
        assert!(resolve(&conf(&all), "127.0.0.1").problems.is_empty(), "all nodes are on one host");
    }
}
