//! The names for which clients accept a root's signature (RFC 5280 4.2.1.10).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rcgen::{CidrSubnet, GeneralSubtree, NameConstraints};
use serde::{Deserialize, Serialize};

/// Keeps a root certificate well below the 64 KiB that clients accept for a chain.
const ENTRIES_MAX: usize = 768;
/// An IPv6 network with this prefix length is one link.
const LINK_PREFIX: u8 = 64;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Entry {
    Host(String),
    Network(IpAddr, u8),
}

impl Entry {
    fn network(address: IpAddr, prefix: u8) -> Entry {
        let first = match address {
            IpAddr::V4(ip) => {
                Ipv4Addr::from_bits(ip.to_bits() & !u32::MAX.unbounded_shr(prefix.into())).into()
            }
            IpAddr::V6(ip) => {
                Ipv6Addr::from_bits(ip.to_bits() & !u128::MAX.unbounded_shr(prefix.into())).into()
            }
        };
        Entry::Network(first, prefix)
    }

    /// A host name, or a single address.
    fn name(name: &str) -> Entry {
        match name.parse::<IpAddr>() {
            Ok(address) => Entry::Network(address, if address.is_ipv4() { 32 } else { 128 }),
            Err(_) => Entry::Host(name.trim_end_matches('.').to_ascii_lowercase()),
        }
    }

    fn covers(&self, other: &Entry) -> bool {
        match (self, other) {
            (Entry::Network(_, prefix), Entry::Network(address, longer)) => {
                prefix <= longer && *self == Entry::network(*address, *prefix)
            }
            _ => self == other,
        }
    }
}

/// A set of host names and networks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Scope(BTreeSet<Entry>);

impl Default for Scope {
    /// Has a name and an address, because clients do not restrict a kind of name that the constraints do not mention.
    fn default() -> Scope {
        Scope(["localhost", "127.0.0.1"].map(Entry::name).into())
    }
}

impl Scope {
    fn add(&mut self, entry: Entry) {
        if self.0.len() < ENTRIES_MAX && !self.0.iter().any(|known| known.covers(&entry)) {
            self.0.retain(|known| !entry.covers(known));
            self.0.insert(entry);
        }
    }

    /// Adds a host name or an address.
    pub fn add_name(&mut self, name: &str) {
        self.add(Entry::name(name));
    }

    /// Adds an interface's network, so that clients also accept the floating addresses that it gets later. A public IPv4 network
    /// may contain other people's sites, so only the address itself is added.
    pub fn add_interface(&mut self, address: IpAddr, prefix: u8) {
        let is_local = |ip: Ipv4Addr| ip.is_private() || ip.is_loopback() || ip.is_documentation();

        match address {
            IpAddr::V4(ip) if is_local(ip) && prefix >= 8 => self.add(Entry::network(address, prefix)),
            IpAddr::V4(_) => self.add_name(&address.to_string()),
            IpAddr::V6(_) => self.add(Entry::network(address, prefix.max(LINK_PREFIX))),
        }
    }

    /// Whether names may have been dropped for lack of space.
    pub fn is_full(&self) -> bool {
        self.0.len() >= ENTRIES_MAX
    }

    pub fn extend(&mut self, other: &Scope) {
        other.0.iter().cloned().for_each(|entry| self.add(entry));
    }

    pub fn covers(&self, name: &str) -> bool {
        let name = Entry::name(name);
        self.0.iter().any(|known| known.covers(&name))
    }

    pub fn includes(&self, other: &Scope) -> bool {
        other.0.iter().all(|entry| self.0.iter().any(|known| known.covers(entry)))
    }

    pub fn constraints(&self) -> NameConstraints {
        let subtree = |entry: &Entry| match entry {
            Entry::Host(name) => GeneralSubtree::DnsName(name.clone()),
            Entry::Network(address, prefix) => {
                GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(*address, *prefix))
            }
        };

        // A permitted name includes its subdomains, and a host may be named like a top-level domain: `storage`, `dev` or `cloud`.
        let hosts = || {
            self.0.iter().filter_map(|entry| if let Entry::Host(name) = entry { Some(name) } else { None })
        };
        let foreign_subdomains = hosts()
            .map(|name| format!(".{name}"))
            .filter(|suffix| !hosts().any(|name| name.ends_with(suffix)));

        NameConstraints {
            permitted_subtrees: self.0.iter().map(subtree).collect(),
            excluded_subtrees: foreign_subdomains.map(GeneralSubtree::DnsName).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_private_networks_and_links_are_covered_whole() {
        let mut scope = Scope::default();
        for (address, prefix) in [("10.1.2.3", 24), ("198.18.0.7", 24), ("2001:db8:0:1::5", 48)] {
            scope.add_interface(address.parse().unwrap(), prefix);
        }

        for own in ["10.1.2.50", "198.18.0.7", "2001:db8:0:1::50", "LocalHost"] {
            assert!(scope.covers(own), "{own}");
        }
        for foreign in ["10.1.3.1", "198.18.0.8", "2001:db8:0:2::5", "example.org"] {
            assert!(!scope.covers(foreign), "{foreign}");
        }
    }
}
