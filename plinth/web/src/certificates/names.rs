//! The names and addresses under which clients reach this node.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use base::Root;
use ha_conf::rm::Resource;
use interfaces::RtnetlinkSocket;
use rustls::pki_types::ServerName;

const FLOATING_ADDRESSES_MAX: usize = 256;
const INTERFACE_ADDRESSES_MAX: usize = 64;

/// What cluster.conf contributes to the certificates.
#[derive(Default)]
pub struct ClusterNames {
    pub cluster: Option<String>,
    /// This node's names.
    pub node: Vec<String>,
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
        if !ha_local::is_configured(root) {
            return Some(ClusterNames::default());
        }

        let (text, conf) = ha_local::read_configuration(root).ok()?;
        let resources = ha_conf::rm::read(&text).ok()?.rm.resources;

        Some(ClusterNames {
            node: conf.node_of_host(node).iter().flat_map(|node| node.hosts()).cloned().collect(),
            floating: resources.iter().filter_map(floating_address).take(FLOATING_ADDRESSES_MAX).collect(),
            cluster: Some(conf.name),
        })
    }
}

/// The addresses at which a server on `listen_address` can be reached, without the link-local and the floating ones.
pub fn own_addresses(listen_address: IpAddr, floating: &BTreeSet<IpAddr>) -> io::Result<Vec<IpAddr>> {
    if !listen_address.is_unspecified() {
        return Ok(vec![listen_address]);
    }

    let is_reachable = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_link_local(),
        IpAddr::V6(ip) => listen_address.is_ipv6() && !ip.is_unicast_link_local(),
    };

    let all = RtnetlinkSocket::open()?.addresses()?.into_iter().map(|address| address.ip);
    Ok(all.filter(|ip| is_reachable(ip) && !floating.contains(ip)).take(INTERFACE_ADDRESSES_MAX).collect())
}

/// Drops the names that a certificate cannot contain.
pub fn valid(names: impl IntoIterator<Item = String>) -> BTreeSet<String> {
    names.into_iter().filter(|name| ServerName::try_from(name.as_str()).is_ok()).collect()
}
