//! Access control lists, which decide who may discover a target and log in to it.
//!
//! An address rule (`-I`) is `ALL`, an address, or a network as address/bits. IPv6 may be written with or without brackets. A
//! name rule (`-Q`) is an iSCSI initiator name, compared case-insensitively.
//!
//! A target without rules admits nobody. If it has rules of one kind, one of them must match. If it has both kinds, one rule of each
//! kind must match. tgt combines the kinds with OR instead, so in tgt, a target with a name rule and the usual `ALL` is open to
//! everyone (docs/migration/tgt.md).

use std::net::IpAddr;

use base::text::same_name;

use super::error::TgtError;

/// The rules of one target, in the order in which they were added.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acl {
    addresses: Vec<AddressRule>,
    names: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct AddressRule {
    text: String,
    matcher: AddressMatcher,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AddressMatcher {
    All,
    Network(IpAddr, u8),
    /// A rule that can never match. tgt accepts any text as a rule, and invalid text matches nothing.
    Never,
}

impl Acl {
    /// Adds an address rule.
    pub fn add_address(&mut self, text: &str) -> Result<(), TgtError> {
        if self.addresses.iter().any(|r| r.text == text) {
            return Err(TgtError::AclExists);
        }

        self.addresses.push(AddressRule { text: text.to_owned(), matcher: AddressMatcher::parse(text) });
        Ok(())
    }

    /// Adds a name rule.
    pub fn add_name(&mut self, name: &str) -> Result<(), TgtError> {
        if self.names.iter().any(|n| n == name) {
            return Err(TgtError::AclExists);
        }

        self.names.push(name.to_owned());
        Ok(())
    }

    /// Removes an address rule.
    pub fn remove_address(&mut self, text: &str) -> Result<(), TgtError> {
        let at = self.addresses.iter().position(|r| r.text == text).ok_or(TgtError::NoAcl)?;
        self.addresses.remove(at);
        Ok(())
    }

    /// Removes a name rule.
    pub fn remove_name(&mut self, name: &str) -> Result<(), TgtError> {
        let at = self.names.iter().position(|n| n == name).ok_or(TgtError::NoAcl)?;
        self.names.remove(at);
        Ok(())
    }

    /// The address rules as they were given.
    pub fn addresses(&self) -> impl Iterator<Item = &str> {
        self.addresses.iter().map(|r| r.text.as_str())
    }

    /// The name rules.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(String::as_str)
    }

    /// Whether the rules admit `initiator` from the address `peer`.
    pub fn admits(&self, initiator: &str, peer: IpAddr) -> bool {
        if self.addresses.is_empty() && self.names.is_empty() {
            return false;
        }

        let by_address = self.addresses.is_empty() || self.addresses.iter().any(|r| r.matcher.admits(peer));
        let by_name = self.names.is_empty() || self.names.iter().any(|n| same_name(n, initiator));
        by_address && by_name
    }
}

/// Whether `text` is an address rule that can match at all.
pub fn is_address_rule(text: &str) -> bool {
    AddressMatcher::parse(text) != AddressMatcher::Never
}

/// Whether the address rule `wide` admits every address that `narrow` does.
pub fn covers(wide: &str, narrow: &str) -> bool {
    match (AddressMatcher::parse(wide), AddressMatcher::parse(narrow)) {
        (AddressMatcher::All, _) | (_, AddressMatcher::Never) => true,
        (wide @ AddressMatcher::Network(_, wide_bits), AddressMatcher::Network(address, bits)) => {
            wide_bits <= bits && wide.admits(address)
        }
        _ => false,
    }
}

impl AddressMatcher {
    fn parse(text: &str) -> AddressMatcher {
        if text == "ALL" {
            return AddressMatcher::All;
        }

        let (address, rest) = match text.strip_prefix('[') {
            Some(inner) => match inner.split_once(']') {
                Some((address, rest)) => (address, rest),
                None => return AddressMatcher::Never,
            },
            None => match text.find('/') {
                Some(at) => text.split_at(at),
                None => (text, ""),
            },
        };

        let Ok(address) = address.parse::<IpAddr>() else { return AddressMatcher::Never };
        let width: u8 = if address.is_ipv4() { 32 } else { 128 };
        let bits = match rest.strip_prefix('/') {
            None if rest.is_empty() => width,
            Some(bits) => match bits.parse::<u8>() {
                Ok(bits) if bits <= width => bits,
                _ => return AddressMatcher::Never,
            },
            None => return AddressMatcher::Never,
        };

        // Host bits are set, which is a typo. tgt never matches such an IPv4 rule, and neither do we.
        if value(address) & !mask(bits, width) != 0 {
            return AddressMatcher::Never;
        }

        AddressMatcher::Network(address, bits)
    }

    fn admits(self, peer: IpAddr) -> bool {
        match self {
            AddressMatcher::All => true,
            AddressMatcher::Never => false,
            AddressMatcher::Network(network, bits) => {
                let peer = peer.to_canonical();
                let width = if network.is_ipv4() { 32 } else { 128 };
                network.is_ipv4() == peer.is_ipv4() && value(peer) & mask(bits, width) == value(network)
            }
        }
    }
}

fn value(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(a) => u128::from(a.to_bits()),
        IpAddr::V6(a) => a.to_bits(),
    }
}

fn mask(bits: u8, width: u8) -> u128 {
    let ones = if width == 128 { u128::MAX } else { (1 << width) - 1 };
    let host = width.saturating_sub(bits);
    if host >= 128 { 0 } else { ones & !((1 << host) - 1) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(addresses: &[&str], names: &[&str]) -> Acl {
        let mut acl = Acl::default();
        for a in addresses.iter() {
            acl.add_address(a).unwrap();
        }

        for n in names.iter() {
            acl.add_name(n).unwrap();
        }
        acl
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn empty_acl_admits_no_initiator() {
        assert!(!acl(&[], &[]).admits("iqn.a", ip("127.0.0.1")));
    }

    #[test]
    fn address_and_name_rules_must_both_match() {
        let names = acl(&[], &["iqn.a"]);
        assert!(names.admits("iqn.a", ip("10.0.0.1")) && !names.admits("iqn.b", ip("10.0.0.1")));
        assert!(
            names.admits("IQN.A", ip("10.0.0.1")) && acl(&[], &["iqn.A"]).admits("iqn.a", ip("10.0.0.1"))
        );

        let both = acl(&["10.0.0.0/8", "ALL"], &["iqn.a"]);
        assert!(both.admits("iqn.a", ip("11.0.0.1")) && !both.admits("iqn.b", ip("10.0.0.1")));

        let both = acl(&["10.0.0.0/8"], &["iqn.a"]);
        assert!(!both.admits("iqn.a", ip("11.0.0.1")));
    }

    #[test]
    fn address_rules_match_hosts_and_networks() {
        let admits = |rule: &str, peer: &str| acl(&[rule], &[]).admits("", ip(peer));
        assert!(admits("192.168.0.0/16", "192.168.7.9") && !admits("192.168.0.0/16", "192.169.0.1"));
        assert!(admits("10.1.2.3", "10.1.2.3") && !admits("10.1.2.3", "10.1.2.4"));
        assert!(admits("10.1.2.3/32", "10.1.2.3") && !admits("10.1.2.3/32", "10.1.2.2"));
        assert!(admits("0.0.0.0/0", "1.2.3.4") && !admits("0.0.0.0/0", "::1") && admits("::/0", "fe80::1"));
        assert!(admits("10.0.0.0/8", "::ffff:10.1.1.1"), "an IPv4 peer on a dual-stack socket must match");
        assert!(admits("[2001:db8::]/32", "2001:db8:1::2") && admits("2001:db8::/32", "2001:db8:1::2"));
        assert!(admits("[::1]", "::1") && admits("::1", "::1") && !admits("[::1", "::1"));

        for invalid in ["", "host", "10.0.0.1/8", "10.0.0.0/33", "10.0.0.0/x", "[::1]x", "10.0.0"] {
            assert!(!admits(invalid, "10.0.0.1"), "{invalid}");
        }
    }

    #[test]
    fn rules_are_unique_and_keep_their_order() {
        let mut a = acl(&["b", "a"], &["n"]);
        assert_eq!(a.add_address("a"), Err(TgtError::AclExists));
        assert_eq!(a.add_name("n"), Err(TgtError::AclExists));
        assert_eq!(a.remove_address("x"), Err(TgtError::NoAcl));
        assert_eq!(a.remove_name("x"), Err(TgtError::NoAcl));
        assert_eq!(a.addresses().collect::<Vec<_>>(), ["b", "a"]);

        a.remove_address("b").unwrap();
        a.remove_name("n").unwrap();
        assert_eq!((a.addresses().count(), a.names().count()), (1, 0));
    }
}
