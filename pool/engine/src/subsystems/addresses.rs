//! The addresses at which a node offers a pool.

use std::collections::BTreeSet;
use std::net::IpAddr;

use linux::interfaces::Address;

/// This node's own addresses in the subnet of `portal`. `floating` has the floating addresses of all services.
fn in_subnet(portal: IpAddr, portals: &[IpAddr], own: &[Address], floating: &[IpAddr]) -> Vec<IpAddr> {
    let covering = own.iter().filter(|address| address.covers(portal)).map(|address| address.ip);

    covering.filter(|ip| !floating.contains(ip) && !portals.contains(ip)).collect()
}

/// This node's oldest address in the subnet of each of a pool's floating addresses. Without one, hosts have to follow the floating
/// address.
pub(super) fn advertised(portals: &[IpAddr], own: &[Address], floating: &[IpAddr]) -> Vec<IpAddr> {
    let oldest = |portal: &IpAddr| {
        let candidates = in_subnet(*portal, portals, own, floating);

        // Linux lists a new IPv4 address last, and a new IPv6 address first.
        *(if portal.is_ipv4() { candidates.first() } else { candidates.last() }).unwrap_or(portal)
    };

    BTreeSet::from_iter(portals.iter().map(oldest)).into_iter().collect()
}

/// Any address in those subnets, because a host keeps the one that was advertised when it connected. Other networks stay out of the
/// pool, as they do with iSCSI.
pub(super) fn accepted(portals: &[IpAddr], own: &[Address], floating: &[IpAddr]) -> Vec<IpAddr> {
    let fixed = portals.iter().flat_map(|portal| in_subnet(*portal, portals, own, floating));

    BTreeSet::from_iter(fixed.chain(portals.iter().copied())).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_offers_a_pool_only_in_the_subnets_of_its_floating_addresses() {
        let ips = |texts: &[&str]| Vec::from_iter(texts.iter().map(|text| text.parse::<IpAddr>().unwrap()));
        let own = [
            ("192.168.0.1", 24),
            ("10.0.1.5", 24),
            ("10.0.1.6", 24),
            ("10.0.1.1", 24),
            ("fd00::7", 64),
            ("fd00::1", 64),
        ]
        .map(|(ip, prefix)| Address {
            link: 1,
            ip: ip.parse().unwrap(),
            prefix,
            adds_prefix_route: true,
            broadcast: None,
            label: None,
        });

        let (portals, floating) = (ips(&["10.0.1.5", "fd00::5", "10.0.2.5"]), ips(&["10.0.1.6"]));

        assert_eq!(advertised(&portals, &own, &floating), ips(&["10.0.1.1", "10.0.2.5", "fd00::1"]));
        assert_eq!(
            accepted(&portals, &own, &floating),
            ips(&["10.0.1.1", "10.0.1.5", "10.0.2.5", "fd00::1", "fd00::5", "fd00::7"])
        );
    }
}
