//! The addresses at which a node offers a pool.

use std::net::IpAddr;

use linux::interfaces::Address;

/// This node's address in the subnet of each of a pool's floating addresses, so that other networks stay out of the pool as they do
/// with iSCSI. Without one, hosts have to follow the floating address. `floating` has those of all services.
pub(super) fn fixed_addresses(portals: &[IpAddr], own: &[Address], floating: &[IpAddr]) -> Vec<IpAddr> {
    let is_fixed = |address: &&Address| !floating.contains(&address.ip) && !portals.contains(&address.ip);
    let beside = |portal: &IpAddr| {
        own.iter()
            .filter(is_fixed)
            .find(|address| address.covers(*portal))
            .map_or(*portal, |address| address.ip)
    };

    let mut addresses = Vec::from_iter(portals.iter().map(beside));
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_offers_a_pool_only_in_the_subnets_of_its_floating_addresses() {
        let ips = |texts: &[&str]| Vec::from_iter(texts.iter().map(|text| text.parse::<IpAddr>().unwrap()));
        let own =
            [("192.168.0.1", 24), ("10.0.1.5", 24), ("10.0.1.6", 24), ("10.0.1.1", 24), ("fd00::1", 64)].map(
                |(ip, prefix)| Address {
                    link: 1,
                    ip: ip.parse().unwrap(),
                    prefix,
                    adds_prefix_route: true,
                    broadcast: None,
                    label: None,
                },
            );

        assert_eq!(
            fixed_addresses(&ips(&["10.0.1.5", "fd00::5", "10.0.2.5"]), &own, &ips(&["10.0.1.6"])),
            ips(&["10.0.1.1", "10.0.2.5", "fd00::1"])
        );
    }
}
