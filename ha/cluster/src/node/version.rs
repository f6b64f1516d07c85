//! The cluster version: the lowest release among the nodes. A feature that an older node would misread asks for it, as in
//! `version.all_nodes >= Release::V0_5`.
//!
//! Each node announces its release whenever a link comes up. Release 0.4 announces nothing and ignores the message, so a node counts
//! as [`Release::OLDEST`] until it has announced. Nothing is stored, because a node may be downgraded while this one is off.
//!
//! The version is this node's own knowledge and is not agreed on, so replicated state must not depend on it. It may be too low, and
//! it falls again if a node returns with an older release.

use std::collections::BTreeMap;

use base::{Incarnation, NodeId};

/// The first byte of an announcement. No membership message or cluster.conf message starts with it.
const ANNOUNCEMENT_TAG: u8 = 0xfe;
/// The second byte of an announcement. The major and minor number follow, and later releases may append more.
const ANNOUNCEMENT_FORMAT: u8 = 1;

/// A release of Plinth. Patch releases change no format, so they are not distinguished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    major: u8,
    minor: u8,
}

impl Release {
    /// The oldest release that may run in a cluster with this one.
    pub const OLDEST: Release = Release { major: 0, minor: 4 };
    /// Adds borrowed pool metadata, and sector sizes for each volume.
    pub const V0_5: Release = Release { major: 0, minor: 5 };
    /// The release of this program.
    pub const CURRENT: Release = match (
        u8::from_str_radix(env!("CARGO_PKG_VERSION_MAJOR"), 10),
        u8::from_str_radix(env!("CARGO_PKG_VERSION_MINOR"), 10),
    ) {
        (Ok(major), Ok(minor)) => Release { major, minor },
        _ => panic!("the major and minor version must each fit in a byte"),
    };
}

/// The lowest releases in the cluster. The default allows no new feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterVersion {
    /// The lowest release among the members. Ask for this before sending a new kind of message.
    pub members: Release,
    /// The lowest release among all nodes in cluster.conf. Ask for this before storing anything that another node must read later.
    /// A node that is down counts with the release that it last announced to this one.
    pub all_nodes: Release,
}

impl Default for ClusterVersion {
    fn default() -> Self {
        ClusterVersion { members: Release::OLDEST, all_nodes: Release::OLDEST }
    }
}

/// The release of each peer's latest incarnation.
#[derive(Debug, Default)]
pub(crate) struct PeerReleases(BTreeMap<NodeId, (Incarnation, Release)>);

/// Whether a link message announces a release.
pub(crate) fn is_announcement(bytes: &[u8]) -> bool {
    bytes.first() == Some(&ANNOUNCEMENT_TAG)
}

impl PeerReleases {
    /// The message to send on each new link.
    pub const ANNOUNCEMENT: [u8; 4] =
        [ANNOUNCEMENT_TAG, ANNOUNCEMENT_FORMAT, Release::CURRENT.major, Release::CURRENT.minor];

    /// Forgets the release of a peer that has restarted, because it may have been downgraded.
    pub fn handle_link_up(&mut self, peer: NodeId, incarnation: Incarnation) {
        if self.0.get(&peer).is_none_or(|(known, _)| *known != incarnation) {
            self.0.insert(peer, (incarnation, Release::OLDEST));
        }
    }

    /// Records an announcement. One in an unknown format is ignored.
    pub fn handle_announcement(&mut self, peer: NodeId, bytes: &[u8]) {
        if let [ANNOUNCEMENT_TAG, ANNOUNCEMENT_FORMAT, major, minor, ..] = *bytes
            && let Some((_, release)) = self.0.get_mut(&peer)
        {
            *release = Release { major, minor };
        }
    }

    /// Returns the lowest release among this node, which is `me`, and `nodes`.
    pub fn lowest(&self, me: NodeId, nodes: impl Iterator<Item = NodeId>) -> Release {
        let release_of = |node| self.0.get(&node).map_or(Release::OLDEST, |(_, release)| *release);
        nodes.filter(|node| *node != me).map(release_of).fold(Release::CURRENT, Release::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);
    const PEER: NodeId = NodeId(2);

    fn lowest(releases: &PeerReleases) -> Release {
        releases.lowest(ME, [ME, PEER].into_iter())
    }

    #[test]
    fn peer_counts_as_release_0_4_until_its_incarnation_announces() {
        let mut releases = PeerReleases::default();
        assert_eq!(lowest(&releases), Release::OLDEST, "never seen");

        releases.handle_link_up(PEER, Incarnation(1));
        assert_eq!(lowest(&releases), Release::OLDEST, "release 0.4 announces nothing");

        releases.handle_link_up(PEER, Incarnation(2));
        releases.handle_announcement(PEER, &PeerReleases::ANNOUNCEMENT);
        releases.handle_link_up(PEER, Incarnation(2));
        assert_eq!(lowest(&releases), Release::CURRENT, "upgraded, and then reconnected");

        releases.handle_link_up(PEER, Incarnation(3));
        assert_eq!(lowest(&releases), Release::OLDEST, "downgraded");
    }

    #[test]
    fn later_release_is_understood_and_unknown_format_is_ignored() {
        let mut releases = PeerReleases::default();
        releases.handle_link_up(PEER, Incarnation(1));

        releases.handle_announcement(PEER, &[ANNOUNCEMENT_TAG, ANNOUNCEMENT_FORMAT + 1, 9, 0]);
        releases.handle_announcement(PEER, &[ANNOUNCEMENT_TAG, ANNOUNCEMENT_FORMAT, 9]);
        assert_eq!(lowest(&releases), Release::OLDEST);

        releases.handle_announcement(PEER, &[ANNOUNCEMENT_TAG, ANNOUNCEMENT_FORMAT, 9, 0, 7]);
        assert_eq!(lowest(&releases), Release::CURRENT);
    }

    /// Release 0.4 passes the announcement to its membership layer, which ignores a variant that it does not have.
    #[test]
    fn announcement_is_no_message_of_release_0_4() {
        let (variant, _) = postcard::take_from_bytes::<u32>(&PeerReleases::ANNOUNCEMENT).unwrap();
        assert_eq!(variant, 254);
        assert!(!crate::node::configuration::is_conf_message(&PeerReleases::ANNOUNCEMENT));
    }
}
