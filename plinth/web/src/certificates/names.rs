//! The names and addresses under which clients reach this node.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use base::Root;
use ha_conf::rm::Resource;
use linux::interfaces::RtnetlinkSocket;
use rustls::pki_types::ServerName;

use super::scope::Scope;

const FLOATING_ADDRESSES_MAX: usize = 256;
const INTERFACE_ADDRESSES_MAX: usize = 64;

/// What cluster.conf contributes to the certificates.
#[derive(Default)]
pub struct ClusterNames {
    pub cluster: Option<String>,
    /// This node's names.
    pub node: Vec<String>,
    /// The names of all nodes.
    pub nodes: Vec<String>,
    pub floating: BTreeSet<IpAddr>,
}

fn floating_address(resource: &Resource) -> Option<IpAddr> {
    let parameter = match resource.agent.as_str() {
        "ip" => "address",
        agent if agent.contains("IPaddr") => "ip",
        _ => return None,
    };

    let (_, value) = resource.parameters.iter().find(|(name, _)| name == parameter)?;
    value.split('/').next()?.parse().ok()
}

impl ClusterNames {
    /// Returns `None` if cluster.conf is invalid, which the node's status reports.
    pub fn read(root: &Root, node: &str) -> Option<ClusterNames> {
        if !ha_api::local::is_configured(root) {
            return Some(ClusterNames::default());
        }

        let (text, conf) = ha_api::local::read_configuration(root).ok()?;
        let resources = ha_conf::rm::read(&text).ok()?.rm.resources;

        Some(ClusterNames {
            node: conf.node_of_host(node).iter().flat_map(|node| node.hosts()).cloned().collect(),
            nodes: conf.nodes.iter().flat_map(|node| node.hosts()).cloned().collect(),
            floating: resources.iter().filter_map(floating_address).take(FLOATING_ADDRESSES_MAX).collect(),
            cluster: Some(conf.name),
        })
    }
}

/// The names for which this node needs certificates.
pub struct NeededNames {
    /// Its host names, and the addresses at which it listens, without the link-local and the floating ones.
    pub own: BTreeSet<String>,
    /// The CA must cover these names too, and those of the other nodes.
    pub scope: Scope,
}

impl NeededNames {
    pub fn read(host: &str, listen_address: IpAddr, cluster: &ClusterNames) -> io::Result<NeededNames> {
        let is_link_local = |ip: IpAddr| match ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        let mut interfaces = RtnetlinkSocket::open()?.addresses()?;
        interfaces.retain(|address| !is_link_local(address.ip) && !cluster.floating.contains(&address.ip));
        interfaces.truncate(INTERFACE_ADDRESSES_MAX);

        let addresses: Vec<IpAddr> = if listen_address.is_unspecified() {
            let all = interfaces.iter().map(|address| address.ip);
            all.filter(|ip| ip.is_ipv4() || listen_address.is_ipv6()).collect()
        } else {
            vec![listen_address]
        };
        let host_names = [host.to_owned(), "localhost".into()].into_iter().chain(cluster.node.clone());
        let own = valid(host_names.chain(addresses.iter().map(IpAddr::to_string)));

        let mut scope = Scope::default();
        interfaces.iter().for_each(|address| scope.add_interface(address.ip, address.prefix));
        let shared = cluster.nodes.iter().cloned().chain(cluster.floating.iter().map(IpAddr::to_string));
        own.iter().chain(&valid(shared)).for_each(|name| scope.add_name(name));

        Ok(NeededNames { own, scope })
    }
}

/// Drops the names that a certificate cannot contain.
pub fn valid(names: impl IntoIterator<Item = String>) -> BTreeSet<String> {
    names.into_iter().filter(|name| ServerName::try_from(name.as_str()).is_ok()).collect()
}
