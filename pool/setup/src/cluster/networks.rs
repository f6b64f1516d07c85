//! Puts a cluster's own traffic on its storage networks too, so that no single switch stops it.
use std::io;
use std::net::{IpAddr, SocketAddr};

use ha_conf::draft::{Draft, Element};
use linux::interfaces::{Address, RtnetlinkSocket};
use serde::{Deserialize, Serialize};

/// An address of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceAddress {
    /// The address.
    pub ip: IpAddr,
    /// The length of its subnet's prefix.
    pub prefix: u8,
    /// The interface's name.
    pub interface: String,
    /// The interface's MTU.
    pub mtu: u32,
    /// The interface's MAC address.
    pub mac: Option<[u8; 6]>,
}

impl InterfaceAddress {
    /// The addresses of this host.
    pub fn all() -> io::Result<Vec<InterfaceAddress>> {
        let kernel = RtnetlinkSocket::open()?;
        let links = kernel.links()?;

        let describe = |Address { link, ip, prefix, .. }| {
            let link = links.iter().find(|known| known.index == link)?;
            Some(InterfaceAddress { ip, prefix, interface: link.name.clone(), mtu: link.mtu, mac: link.mac })
        };
        Ok(kernel.addresses()?.into_iter().filter_map(describe).collect())
    }

    /// Whether `ip` is in this address's subnet.
    pub fn covers(&self, ip: IpAddr) -> bool {
        Address {
            link: 0,
            ip: self.ip,
            prefix: self.prefix,
            adds_prefix_route: false,
            broadcast: None,
            label: None,
        }
        .covers(ip)
    }

    /// Whether `ip` is the network or broadcast address of this address's subnet.
    pub fn reserves(&self, ip: IpAddr) -> bool {
        let IpAddr::V4(v4) = ip else { return false };
        let host_mask = u32::MAX.checked_shr(self.prefix.into()).unwrap_or(0);

        // A /31 has neither (RFC 3021).
        self.covers(ip) && host_mask > 1 && [0, host_mask].contains(&(v4.to_bits() & host_mask))
    }
}

/// The addresses that a cluster moves between its nodes.
pub fn floating_addresses(cluster_conf: &str) -> Vec<IpAddr> {
    let resources = ha_conf::rm::read(cluster_conf).into_iter().flat_map(|parsed| parsed.rm.resources);
    let parameters = resources
        .filter(|resource| resource.agent.contains("IPaddr") || resource.agent == "ip")
        .flat_map(|resource| resource.parameters);

    parameters
        .filter(|(name, _)| name == "ip" || name == "address")
        .filter_map(|(_, value)| value.split('/').next()?.parse().ok())
        .collect()
}

/// A node or the witness.
pub struct Attachment<'a> {
    /// All of its addresses.
    pub interfaces: &'a [InterfaceAddress],
    /// Those that its names in cluster.conf resolve to.
    pub in_use: Vec<IpAddr>,
}

impl Attachment<'_> {
    /// Its fixed address in the subnet of `ip`, unless the cluster already uses that interface.
    fn new_address(&self, element: &Element, ip: IpAddr, floating: &[IpAddr]) -> Option<IpAddr> {
        let added: Vec<IpAddr> = element.children_named("altname").filter_map(literal_address).collect();
        let used: Vec<_> = self
            .interfaces
            .iter()
            .filter(|own| self.in_use.contains(&own.ip) || added.contains(&own.ip))
            .collect();
        let found = self
            .interfaces
            .iter()
            .find(|own| own.covers(ip) && own.ip != ip && !floating.contains(&own.ip))?;

        (!used.is_empty() && used.iter().all(|own| own.interface != found.interface)).then_some(found.ip)
    }
}

fn literal_address(altname: &Element) -> Option<IpAddr> {
    let name = altname.text("name");
    name.parse().ok().or_else(|| ha_conf::server(name)?.0.parse().ok())
}

/// Adds the network of `ip` for `nodes`, which are in the order of cluster.conf, if all of them are on it. The same applies to the witness.
pub fn add(
    draft: &mut Draft,
    ip: IpAddr,
    floating: &[IpAddr],
    nodes: &[Attachment<'_>],
    witness: Option<&Attachment<'_>>,
) {
    let altname = |name: String| Element::new("altname").with("name", &name);
    let addresses: Option<Vec<IpAddr>> =
        draft.nodes().zip(nodes).map(|(element, node)| node.new_address(element, ip, floating)).collect();

    // Equal addresses show that the nodes only have separate networks with the same subnet.
    let addresses = addresses.filter(|all| std::collections::BTreeSet::from_iter(all).len() == all.len());

    for (element, address) in
        draft.cluster_mut().section("clusternodes").children_mut().zip(addresses.unwrap_or_default())
    {
        element.push(altname(address.to_string()));
    }

    let Some(witness) = witness else { return };
    let element = draft.cluster_mut().section("quorumd");
    let is_unique =
        |address: &IpAddr| nodes.iter().flat_map(|node| node.interfaces).all(|own| own.ip != *address);
    if let Some(address) = witness.new_address(element, ip, floating).filter(is_unique) {
        let port = ha_conf::server(element.text("witness")).and_then(|(_, port)| port);
        element.push(altname(
            SocketAddr::new(address, port.unwrap_or(ha_engine::cluster::witness::PORT)).to_string(),
        ));
    }
}

/// Removes the alternative addresses in the subnet of `network`. Returns whether there were any.
pub fn remove(draft: &mut Draft, network: &InterfaceAddress) -> bool {
    let is_in_network = |child: &Element| {
        child.tag() == "altname" && literal_address(child).is_some_and(|ip| network.covers(ip))
    };
    let mut removed = Vec::new();

    for section in draft.cluster_mut().children_mut() {
        removed.extend(section.remove_children(is_in_network));
        for node in section.children_mut() {
            removed.extend(node.remove_children(is_in_network));
        }
    }
    !removed.is_empty()
}
