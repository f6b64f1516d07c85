//! A target's portals and portal groups.
//!
//! The portals of a failover target form one group. A clone lists the portals of all of its nodes, each in its own group, because
//! two logins with the same ISID in the same group count as one session (RFC 7143 4.4.3).

use std::net::{IpAddr, SocketAddr, UdpSocket};

use target_config::backend::Portal;

/// The default iSCSI port.
const PORT: u16 = 3260;

/// Why the `portals` parameter is invalid, or does not fit this node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PortalError {
    #[error(
        "invalid entry '{0}' in portals: expected a form such as 10.0.0.5, 10.0.0.5:3260, [fd00::5]:3260 or, with a portal group from \
         1 to 255, 10.0.0.5:3260,2"
    )]
    Syntax(String),
    #[error("portals lists {0} twice")]
    Duplicate(SocketAddr),
    #[error("portals of a clone must list an address for each of its nodes, as in \"10.0.0.1 10.0.0.2\"")]
    CloneNeedsNodeAddresses,
    #[error("portals lists no address of this node; a clone needs an address for each node")]
    NoLocalAddress,
    #[error(
        "all portals are addresses of this node, or ip_nonlocal_bind is enabled; a clone needs an address for each node"
    )]
    AllLocal,
    #[error("portals: group {} contains both {} and an address of this node; a portal group must belong to a single node", .0.tag, .0.address)]
    SharedGroup(Portal),
}

/// Parses `ADDRESS[:PORT][,TAG]`.
fn portal(text: &str, default_tag: u16) -> Option<Portal> {
    let (at, tag) = match text.split_once(',') {
        Some((at, tag)) => (at, tag.parse().ok()?),
        None => (text, default_tag),
    };

    let bare = at.trim_start_matches('[').trim_end_matches(']');
    let address = at.parse().or_else(|_| bare.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, PORT))).ok()?;

    // The tag is limited to 255, because the upper bits of a target port's number distinguish the nodes that serve a LUN.
    (address.port() != 0 && (1..=255).contains(&tag)).then_some(Portal::new(address, tag))
}

/// Parses the words of the `portals` parameter.
pub fn read<'w>(words: impl Iterator<Item = &'w str>, is_clone: bool) -> Result<Vec<Portal>, PortalError> {
    let mut all: Vec<Portal> = Vec::new();
    for (word, number) in words.zip(1..=u16::MAX) {
        let portal = portal(word, if is_clone { number } else { 1 })
            .ok_or_else(|| PortalError::Syntax(word.to_owned()))?;
        if all.iter().any(|other| other.address == portal.address) {
            return Err(PortalError::Duplicate(portal.address));
        }

        all.push(portal);
    }

    if is_clone && (all.len() < 2 || all.iter().any(|portal| portal.address.ip().is_unspecified())) {
        return Err(PortalError::CloneNeedsNodeAddresses);
    }

    Ok(all)
}

/// Whether this host has the address.
pub fn is_local(mut address: SocketAddr) -> bool {
    address.set_port(0);
    UdpSocket::bind(address).is_ok()
}

/// Splits a clone's portals into those of this node and those of other nodes.
pub fn split_local_remote_portals(
    all: &[Portal],
    is_local: impl Fn(SocketAddr) -> bool,
) -> Result<(Vec<Portal>, Vec<Portal>), PortalError> {
    let (local, remote): (Vec<Portal>, Vec<Portal>) = all.iter().partition(|portal| is_local(portal.address));
    if local.is_empty() {
        return Err(PortalError::NoLocalAddress);
    }
    if remote.is_empty() {
        return Err(PortalError::AllLocal);
    }

    match remote
        .iter()
        .find(|remote_portal| local.iter().any(|local_portal| local_portal.tag == remote_portal.tag))
    {
        Some(remote_portal) => Err(PortalError::SharedGroup(*remote_portal)),
        None => Ok((local, remote)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(portals: &[Portal]) -> Vec<u16> {
        portals.iter().map(|portal| portal.tag).collect()
    }

    /// The local and remote tags, as seen from the node that has the addresses 10.0.N.1.
    fn clone_portal_tags(text: &str) -> Result<[Vec<u16>; 2], PortalError> {
        let is_local = |address: SocketAddr| address.ip().to_string().rsplit('.').next() == Some("1");
        let (local, remote) = split_local_remote_portals(&read(text.split_whitespace(), true)?, is_local)?;
        Ok([tags(&local), tags(&remote)])
    }

    #[test]
    fn failover_target_has_one_portal_group_and_clone_one_per_portal() {
        assert_eq!(tags(&read("10.0.0.5 [fd00::5] fd00::6,3".split(' '), false).unwrap()), [1, 1, 3]);
        assert_eq!(clone_portal_tags("10.0.0.2 10.0.0.1 10.0.1.1").unwrap(), [vec![2, 3], vec![1]]);
        assert_eq!(clone_portal_tags("10.0.0.1:3261,7 10.0.1.1,7 10.0.0.2").unwrap(), [vec![7, 7], vec![3]]);
    }

    #[test]
    fn clone_requires_distinct_portal_groups_on_each_node() {
        for (text, expected) in [
            ("", "each of its nodes"),
            ("0.0.0.0 10.0.0.2", "each of its nodes"),
            ("10.0.0.2 10.0.0.3", "no address of this node"),
            ("10.0.0.1 10.0.1.1", "all portals"),
            ("10.0.0.1 10.0.0.2,1", "group 1"),
            ("10.0.0.1 10.0.0.1:3260", "twice"),
            ("10.0.0.1,0 10.0.0.2", "1 to 255"),
            ("10.0.0.1,10.0.0.2", "expected a form such as"),
        ] {
            let message = clone_portal_tags(text).unwrap_err().to_string();
            assert!(message.contains(expected), "{text}: {message}");
        }
    }
}
