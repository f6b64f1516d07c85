//! This node's links to its peers, the peers' addresses, and what each peer has said about itself on its link.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use base::{Incarnation, Mono, NodeId};
use ha_conf::ClusterConf;

use crate::link::{LinkConfig, LinkEvent, LinkSendError, Links, PeerConfig, PeerStatus};
use crate::node::configuration::Addresses;
use crate::node::outbox::Outbox;
use crate::node::version::{self, PeerReleases};
use crate::node::{ClusterKey, Cx, Datagram, NodeConfig, Release, Timing};

/// A node's links. [`crate::node::Node::network`] gives read access.
pub struct Network {
    me: NodeId,
    /// The other nodes, in the order of cluster.conf.
    peers: Vec<NodeId>,
    addresses: Addresses,
    links: Links,
    /// Peers that refuse this incarnation, because they have seen a later one.
    refused_by: BTreeSet<NodeId>,
    releases: PeerReleases,
}

fn link_cx<'a>(cx: &'a mut Cx<'_>) -> crate::link::Cx<'a> {
    crate::link::Cx { now: cx.now, entropy: &mut *cx.entropy }
}

fn other_nodes(me: NodeId, conf: &ClusterConf) -> Vec<NodeId> {
    conf.nodes.iter().map(|n| n.id).filter(|id| *id != me).collect()
}

fn peer_configs(peers: &[NodeId], addresses: &Addresses) -> Vec<PeerConfig> {
    peers
        .iter()
        .map(|&id| PeerConfig { id, addresses: addresses.get(&id).cloned().unwrap_or_default() })
        .collect()
}

impl Network {
    /// Returns the status of the links to the other nodes.
    pub fn links(&self) -> Vec<PeerStatus> {
        self.links.status()
    }

    /// Returns the addresses of all nodes.
    pub fn addresses(&self) -> &BTreeMap<NodeId, Vec<SocketAddr>> {
        &self.addresses
    }

    /// Counts the datagrams that came from no peer: from another cluster, with another key, or garbage.
    pub fn foreign_datagrams(&self) -> u64 {
        self.links.foreign_datagrams()
    }

    /// Counts the handshakes computed. Only a sender that has the key can cause one.
    pub fn handshakes(&self) -> u64 {
        self.links.handshakes()
    }

    pub(crate) fn new(cx: &mut Cx<'_>, config: &NodeConfig, timing: &Timing) -> Network {
        let NodeConfig { me, incarnation, .. } = *config;
        let peers = other_nodes(me, &config.conf);
        let link_config = LinkConfig {
            cluster: config.conf.name.clone(),
            me,
            incarnation,
            key: config.key.clone(),
            peers: peer_configs(&peers, &config.addresses),
            timers: timing.timers,
        };

        Network {
            me,
            peers,
            addresses: config.addresses.clone(),
            links: Links::new(&mut link_cx(cx), link_config),
            refused_by: BTreeSet::new(),
            releases: PeerReleases::default(),
        }
    }

    pub(crate) fn handle_datagram(&mut self, cx: &mut Cx<'_>, path: usize, from: SocketAddr, bytes: &[u8]) {
        self.links.handle_datagram(&mut link_cx(cx), path, from, bytes);
    }

    /// Records that nothing listens at `to`. Returns the node that has this address.
    pub(crate) fn port_unreachable(
        &mut self,
        cx: &mut Cx<'_>,
        path: usize,
        to: SocketAddr,
    ) -> Option<NodeId> {
        self.links.refused(&mut link_cx(cx), path, to);
        self.addresses.iter().find(|(_, addresses)| addresses.get(path) == Some(&to)).map(|(node, _)| *node)
    }

    pub(crate) fn tick(&mut self, cx: &mut Cx<'_>) {
        self.links.tick(&mut link_cx(cx));
    }

    pub(crate) fn next_deadline(&self) -> Mono {
        self.links.next_deadline()
    }

    pub(crate) fn poll_datagram(&mut self, cx: &mut Cx<'_>) -> Option<Datagram> {
        self.links.poll_datagram(&mut link_cx(cx))
    }

    /// Returns the next event. The announcements of releases are sent and received here.
    pub(crate) fn poll_event(&mut self, cx: &mut Cx<'_>, out: &mut Outbox) -> Option<LinkEvent> {
        loop {
            match self.links.poll_event()? {
                LinkEvent::Message { peer, bytes } if version::is_announcement(&bytes) => {
                    self.releases.handle_announcement(peer, &bytes);
                }
                event @ LinkEvent::Up { peer, incarnation } => {
                    self.refused_by.remove(&peer);
                    self.releases.handle_link_up(peer, incarnation);
                    self.send(cx, out, peer, &PeerReleases::ANNOUNCEMENT);
                    return Some(event);
                }
                event => return Some(event),
            }
        }
    }

    /// Sends a message that must arrive unless the link goes down, as the membership layer requires. If the link cannot accept the
    /// message, this node therefore resets the link.
    pub(crate) fn send(&mut self, cx: &mut Cx<'_>, out: &mut Outbox, to: NodeId, bytes: &[u8]) {
        match self.links.send(&mut link_cx(cx), to, bytes) {
            // The membership layer learns of a lost link anyway.
            Ok(()) | Err(LinkSendError::Down(_)) => {}
            Err(reason @ (LinkSendError::Full(_) | LinkSendError::TooLong(_))) => {
                out.log(format!("[TOTEM] {reason}; resetting the link"));
                let all = peer_configs(&self.peers, &self.addresses);
                let others = all.iter().filter(|p| p.id != to).cloned().collect();
                self.links.set_peers(&mut link_cx(cx), others);
                self.links.set_peers(&mut link_cx(cx), all);
            }
        }
    }

    /// Sends a message that the peer requests again if it is lost.
    pub(crate) fn send_unreliably(&mut self, cx: &mut Cx<'_>, to: NodeId, bytes: &[u8]) {
        let _ = self.links.send(&mut link_cx(cx), to, bytes);
    }

    /// Whether all messages have arrived.
    pub(crate) fn is_flushed(&self) -> bool {
        self.links.is_flushed()
    }

    pub(crate) fn close(&mut self, cx: &mut Cx<'_>) {
        self.links.close(&mut link_cx(cx));
    }

    pub(crate) fn set_key(&mut self, key: ClusterKey) {
        self.links.set_key(key);
    }

    /// Switches to the nodes of a new cluster.conf.
    pub(crate) fn configure(&mut self, cx: &mut Cx<'_>, conf: &ClusterConf, addresses: Addresses) {
        self.peers = other_nodes(self.me, conf);
        self.addresses = addresses;
        self.links.set_peers(&mut link_cx(cx), peer_configs(&self.peers, &self.addresses));
    }

    /// Takes the addresses of each peer for which more names have resolved.
    pub(crate) fn update_addresses(&mut self, cx: &mut Cx<'_>, found: Addresses) {
        for (id, addresses) in found.into_iter().filter(|(id, _)| *id != self.me) {
            if let Some(current) = self.addresses.get_mut(&id).filter(|known| known.len() < addresses.len()) {
                *current = addresses;
            }
        }

        self.links.set_peers(&mut link_cx(cx), peer_configs(&self.peers, &self.addresses));
    }

    /// See [`Links::last_acked_by_peer`].
    pub(crate) fn last_acked_by_peer(&self, peer: NodeId) -> Option<(Mono, Duration)> {
        self.links.last_acked_by_peer(peer)
    }

    /// See [`Links::dead_at`].
    pub(crate) fn dead_at(&self, peer: NodeId, incarnation: Incarnation) -> Option<Mono> {
        self.links.dead_at(peer, incarnation)
    }

    /// Records that `peer` refuses this incarnation. Returns whether that is new.
    pub(crate) fn record_refusal(&mut self, peer: NodeId) -> bool {
        self.refused_by.insert(peer)
    }

    pub(crate) fn refusing_peers(&self) -> impl Iterator<Item = NodeId> {
        self.refused_by.iter().copied()
    }

    /// Returns the lowest release among this node and `nodes`.
    pub(crate) fn lowest_release(&self, nodes: impl Iterator<Item = NodeId>) -> Release {
        self.releases.lowest(self.me, nodes)
    }
}
