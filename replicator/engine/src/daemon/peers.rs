//! Determines which resources have a cluster node as their peer, from the current cluster.conf and drbd.conf. It also provides
//! the parameters for the replicator's handshake with that node.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Mutex;

use base::{Epoch, Incarnation, NodeId, NodeIncarnation, Root, lock};
use ha_cluster::node::group::GroupEvent;
use ha_conf::ClusterConf;
use ha_engine::cluster::SetupError;
use ha_stream::{Cipher, HandshakeParams, NodeIdentity};
use replicator_formats::conf::HostAddress;

use crate::daemon::host::{Evicted, IncarnationSource};

/// Why a resource's peer, or the parameters of the handshake with it, cannot be determined.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// cluster.conf or the cluster key is unreadable or invalid.
    #[error(transparent)]
    Cluster(#[from] SetupError),
    /// drbd.conf is unreadable or invalid, or does not have the resource.
    #[error("{0:#}")]
    DrbdConf(anyhow::Error),
    /// This node may not connect until it has rejoined.
    #[error(transparent)]
    Evicted(#[from] Evicted),
    /// No node of cluster.conf has the resource's local address.
    #[error(
        "cluster.conf lists the peer, but no node with the local address {0}; add this node to cluster.conf"
    )]
    UnknownLocalAddress(HostAddress),
    /// The name of a cluster node does not resolve, so the address might belong to that node.
    #[error(
        "cannot determine whether {address} is a cluster node: cannot resolve {name}: {cause}; use the peer's name from cluster.conf \
         after `on` in drbd.conf, or add that name to /etc/hosts"
    )]
    Unresolved {
        /// The address in drbd.conf.
        address: HostAddress,
        /// The name in cluster.conf.
        name: String,
        /// The resolver's error.
        cause: io::Error,
    },
}

/// Maps the peers of resources to cluster nodes.
pub struct PeerResolver {
    root: Root,
    incarnation: IncarnationSource,
    /// The last peer address and node found for each resource.
    last_resolved: Mutex<BTreeMap<String, (HostAddress, NodeId)>>,
    /// For each node, the latest incarnation that is known to have ended.
    ended: Mutex<BTreeMap<NodeId, NodeIncarnation>>,
    /// The current members of the replicas' group.
    members: Mutex<Vec<NodeId>>,
    /// The peers outside this cluster for which a warning has been logged.
    foreign_peers: Mutex<BTreeMap<String, HostAddress>>,
}

impl PeerResolver {
    pub fn new(root: &Root, incarnation: IncarnationSource) -> PeerResolver {
        PeerResolver {
            root: root.clone(),
            incarnation,
            last_resolved: Mutex::default(),
            ended: Mutex::default(),
            members: Mutex::default(),
            foreign_peers: Mutex::default(),
        }
    }

    /// Returns the cluster node that is a resource's peer, and whether the result differs from the previous lookup. Returns `None` if
    /// the peer is not in this cluster, or if there is no cluster. Fails if the peer's membership cannot be determined, because a name
    /// service outage must not result in an unencrypted connection.
    pub fn find(&self, resource: &str, peer: &HostAddress) -> Result<Option<(NodeId, bool)>, PeerError> {
        if !ha_engine::cluster::is_configured(&self.root) {
            return Ok(None);
        }

        let conf = ha_engine::cluster::configured(&self.root)?;
        let cached =
            lock(&self.last_resolved).get(resource).filter(|(address, _)| address == peer).map(|(_, id)| *id);

        let found = match self.find_node_by_name(&conf, resource, peer) {
            Some(node) => Some(node),
            // Keep an earlier result as long as the files do not contradict it.
            None => match cached.filter(|id| conf.nodes.iter().any(|node| node.id == *id)) {
                Some(node) => Some(node),
                None => find_node_by_address(&conf, peer)?,
            },
        };

        let Some(node) = found else {
            lock(&self.last_resolved).remove(resource);
            self.warn_about_foreign_peer(resource, peer);
            return Ok(None);
        };

        lock(&self.foreign_peers).remove(resource);
        lock(&self.last_resolved).insert(resource.to_owned(), (peer.clone(), node));
        Ok(Some((node, cached != Some(node))))
    }

    /// Whether [`PeerResolver::find`] has found a node at this address.
    pub fn is_known_peer(&self, resource: &str, peer: &HostAddress) -> bool {
        lock(&self.last_resolved).get(resource).is_some_and(|(address, _)| address == peer)
    }

    /// The peer that [`PeerResolver::find`] has found for a resource.
    pub fn known_node(&self, resource: &str) -> Option<NodeId> {
        lock(&self.last_resolved).get(resource).map(|(_, node)| *node)
    }

    /// Whether a resource's known peer is running in the cluster now.
    pub fn is_peer_member(&self, resource: &str) -> bool {
        self.known_node(resource).is_some_and(|node| lock(&self.members).contains(&node))
    }

    /// The two nodes' addresses on the cluster's other networks. `None` unless the resource uses one of the cluster's networks, because a
    /// dedicated replication link is the administrator's choice.
    pub fn alternate_paths(&self, local: &HostAddress, peer: &HostAddress) -> Option<Vec<(IpAddr, IpAddr)>> {
        let local: IpAddr = local.ip.parse().ok()?;
        let peer: IpAddr = peer.ip.parse().ok()?;
        let nodes =
            ha_engine::cluster::redundant_addresses(&ha_engine::cluster::configured(&self.root).ok()?);

        let own = nodes.iter().find(|node| node.contains(&local))?;
        let other = nodes.iter().find(|node| node.contains(&peer) && *node != own)?;

        Some(own.iter().copied().zip(other.iter().copied()).filter(|path| path.1 != peer).collect())
    }

    /// Whether cluster.conf sets `two_node`.
    pub fn is_two_node(&self) -> bool {
        ha_engine::cluster::configured(&self.root).is_ok_and(|conf| conf.cman.two_node)
    }

    /// Warns once about a peer outside the cluster, because the administrator may have meant a cluster node.
    fn warn_about_foreign_peer(&self, resource: &str, peer: &HostAddress) {
        if lock(&self.foreign_peers).insert(resource.to_owned(), peer.clone()).as_ref() == Some(peer) {
            return;
        }

        let [names, _] = crate::local::host_names(&self.root, resource, peer);
        tracing::warn!(
            %resource, %peer, host_names = %names.join(", "),
            "the peer matches no node in cluster.conf by name or address; replication is not encrypted, and the cluster does not \
             decide which node continues if the connection fails"
        );
    }

    /// Finds the node whose name in cluster.conf matches the host name in drbd.conf, with or without its domain.
    fn find_node_by_name(
        &self,
        conf: &ClusterConf,
        resource: &str,
        host_address: &HostAddress,
    ) -> Option<NodeId> {
        let [names, others] = crate::local::host_names(&self.root, resource, host_address);
        let node = names.iter().find_map(|name| conf.node_of_host(name))?;

        // Reject an ambiguous match: `db` may be this cluster's db.north, while its replica is on db.south.
        let is_exact = names.iter().any(|name| conf.node_by_name(name) == Some(node));
        let is_other = others.iter().any(|name| conf.node_of_host(name) == Some(node));
        (is_exact || !is_other).then_some(node.id)
    }

    /// The handshake parameters for a resource's connection to `peer`.
    pub fn handshake_params(
        &self,
        resource: &str,
        local: &HostAddress,
        peer: NodeId,
    ) -> Result<HandshakeParams, PeerError> {
        let conf = ha_engine::cluster::configured(&self.root)?;
        let key = ha_engine::cluster::read_key(&self.root)?;
        let local_incarnation = match (self.incarnation)()? {
            Some(local_incarnation) => local_incarnation,
            None => {
                let found = self
                    .find_node_by_name(&conf, resource, local)
                    .map_or_else(|| find_node_by_address(&conf, local), |id| Ok(Some(id)));
                let node = found?.ok_or_else(|| PeerError::UnknownLocalAddress(local.clone()))?;

                NodeIncarnation {
                    cluster: conf.name.clone(),
                    node,
                    incarnation: Incarnation(0),
                    epoch: Epoch(0),
                }
            }
        };

        let name = |id| {
            let node = conf.nodes.iter().find(|node| node.id == id);
            node.map_or_else(|| format!("node {id}"), |node| node.name.clone())
        };

        Ok(HandshakeParams {
            key,
            local: NodeIdentity { name: name(local_incarnation.node), incarnation: local_incarnation },
            peer: (peer, name(peer)),
            ended: self.ended(peer),
            ciphers: Cipher::preferred_on_this_host().to_vec(),
        })
    }

    /// Whether the administrator allows unencrypted connections to a node that cannot encrypt yet.
    pub fn allows_plaintext(&self, name: &str) -> bool {
        self.plaintext_permit_path(name).is_some_and(|file| file.exists())
    }

    /// The path of the empty file that permits unencrypted connections to the node `name`.
    fn plaintext_permit_path(&self, name: &str) -> Option<PathBuf> {
        (!name.contains('/')).then(|| self.root.join(format!("/etc/cluster/{name}.plain")))
    }

    /// Removes a node's permission for unencrypted connections after the node has proven that it can encrypt. The administrator then
    /// does not have to remove the permission by hand.
    pub fn revoke_plaintext(&self, node: NodeId) {
        let Ok(conf) = ha_engine::cluster::configured(&self.root) else { return };
        let node = conf.nodes.iter().find(|known| known.id == node);
        let Some(file) =
            node.and_then(|node| self.plaintext_permit_path(&node.name)).filter(|file| file.exists())
        else {
            return;
        };

        match std::fs::remove_file(&file) {
            Ok(()) => tracing::info!(
                path = %file.display(),
                "removed the permission for unencrypted replication, because the node now encrypts"
            ),
            Err(e) => {
                tracing::error!(
                    path = %file.display(), error = %e,
                    "cannot remove the permission for unencrypted replication; remove the file, or connections to that node may be \
                     unencrypted"
                );
            }
        }
    }

    /// The latest of a node's incarnations that have ended.
    pub fn ended(&self, node: NodeId) -> Option<NodeIncarnation> {
        lock(&self.ended).get(&node).cloned()
    }

    /// Records the members and the ended incarnations that a cluster event implies.
    pub fn handle_group_event(&self, event: &GroupEvent) {
        match event {
            GroupEvent::Fenced(fenced) => self.record_ended(fenced.clone()),
            // If a node joins as a new incarnation, all of its earlier ones have ended.
            GroupEvent::Members(members) => {
                *lock(&self.members) = members.all.to_vec();

                for joined in members.joined.iter() {
                    // It had only left the group.
                    lock(&self.ended).retain(|_, ended| ended != joined);

                    let incarnation = Incarnation(joined.incarnation.0.saturating_sub(1));
                    self.record_ended(NodeIncarnation {
                        incarnation,
                        epoch: Epoch(u64::MAX),
                        ..joined.clone()
                    });
                }
            }
            _ => {}
        }
    }

    fn record_ended(&self, latest: NodeIncarnation) {
        let mut ended = lock(&self.ended);
        let is_later =
            |old: &NodeIncarnation| (old.incarnation, old.epoch) < (latest.incarnation, latest.epoch);
        if ended.get(&latest.node).is_none_or(is_later) {
            ended.insert(latest.node, latest);
        }
    }
}

/// Finds the node whose name, or one of whose alternative names, resolves to `host_address`.
fn find_node_by_address(conf: &ClusterConf, host_address: &HostAddress) -> Result<Option<NodeId>, PeerError> {
    let Ok(ip) = host_address.ip.parse::<IpAddr>() else { return Ok(None) };
    let mut unresolved = None;

    for node in &conf.nodes {
        for name in node.hosts() {
            match (name.as_str(), 0).to_socket_addrs() {
                Ok(mut all) => {
                    if all.any(|address| address.ip() == ip) {
                        return Ok(Some(node.id));
                    }
                }
                Err(e) => unresolved = Some((name.clone(), e)),
            }
        }
    }

    unresolved.map_or(Ok(None), |(name, cause)| {
        Err(PeerError::Unresolved { address: host_address.clone(), name, cause })
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ha_cluster::node::group::GroupMembers;

    use super::*;

    /// What the membership reports about this node.
    enum MembershipState {
        Outside,
        Evicted,
        Member(&'static str),
    }

    fn resolver(root: &Root) -> (PeerResolver, Arc<Mutex<MembershipState>>) {
        let membership = Arc::new(Mutex::new(MembershipState::Outside));
        let current = Arc::clone(&membership);
        let incarnation = move || match *lock(&current) {
            MembershipState::Outside => Ok(None),
            MembershipState::Evicted => Err(Evicted),
            MembershipState::Member(text) => Ok(Some(text.parse().unwrap())),
        };

        (PeerResolver::new(root, Box::new(incarnation)), membership)
    }

    fn address(ip: &str) -> HostAddress {
        HostAddress { family: replicator_formats::conf::TransportFamily::Ipv4, ip: ip.into(), port: 7789 }
    }

    fn write(root: &Root, file: &str, text: &[u8]) {
        let path = root.join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn configure(root: &Root, names: [&str; 2]) {
        let node = |n: usize| format!("<clusternode name=\"{}\" nodeid=\"{}\"/>", names[n], n + 1);
        let text = format!(
            "<cluster name=\"c\" config_version=\"1\"><cman two_node=\"1\" expected_votes=\"1\"/>\
             <clusternodes>{}{}</clusternodes></cluster>",
            node(0),
            node(1)
        );

        write(root, ha_engine::cluster::CONF_PATH, text.as_bytes());
    }

    const DRBD_CONF: &str = "resource r0 { device minor 0; disk /dev/null; meta-disk internal;\n\
                             on alice { address 10.1.0.1:7789; }\n on bob { address 10.1.0.2:7789; } }\n";

    #[test]
    fn peer_handshake_uses_the_current_config_files() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let (peers, membership) = resolver(&root);
        let [local, peer] = ["10.1.0.1", "10.1.0.2"].map(address);

        write(&root, "/etc/drbd.conf", DRBD_CONF.as_bytes());
        assert_eq!(peers.find("r0", &peer).unwrap(), None, "no cluster");

        configure(&root, ["127.0.0.8", "127.0.0.9"]);
        assert_eq!(peers.find("r0", &peer).unwrap(), None, "a cluster.conf without a key");

        write(&root, ha_engine::cluster::KEY_PATH, &[7; 32]);
        assert_eq!(peers.find("r0", &peer).unwrap(), None, "a peer outside the cluster");

        configure(&root, ["alice.north", "Bob.example.com"]);
        assert_eq!(peers.find("r0", &peer).unwrap(), Some((NodeId(2), true)), "the same name with a domain");

        configure(&root, ["alice", "bob"]);
        assert_eq!(peers.find("r0", &peer).unwrap(), Some((NodeId(2), false)));

        let params = peers.handshake_params("r0", &local, NodeId(2)).unwrap();
        assert_eq!((params.local.to_string(), params.peer.1.as_str()), ("alice (c/1/0/0)".into(), "bob"));
        assert_eq!((params.key.current, params.ended), ([7; 32], None));

        write(&root, ha_engine::cluster::KEY_PATH, &[8; 32]);
        assert_eq!(peers.handshake_params("r0", &local, NodeId(2)).unwrap().key.current, [8; 32]);

        // The administrator's permission applies to one node, until that node encrypts.
        write(&root, "/etc/cluster/bob.plain", b"");
        assert!(
            peers.allows_plaintext("bob")
                && !peers.allows_plaintext("alice")
                && !peers.allows_plaintext("../cluster/bob")
        );

        peers.revoke_plaintext(NodeId(1));
        assert!(peers.allows_plaintext("bob"));

        peers.revoke_plaintext(NodeId(2));
        assert!(!peers.allows_plaintext("bob"));

        *lock(&membership) = MembershipState::Evicted;
        assert!(
            peers
                .handshake_params("r0", &local, NodeId(2))
                .is_err_and(|error| error.to_string().contains("evicted"))
        );

        *lock(&membership) = MembershipState::Member("c/1/4/12");
        assert_eq!(
            peers.handshake_params("r0", &local, NodeId(2)).unwrap().local.to_string(),
            "alice (c/1/4/12)"
        );

        // A broken file must not result in an unencrypted connection.
        write(&root, ha_engine::cluster::KEY_PATH, &[8; 31]);
        assert!(peers.handshake_params("r0", &local, NodeId(2)).is_err());

        write(&root, ha_engine::cluster::CONF_PATH, b"<cluster");
        assert!(peers.find("r0", &peer).is_err());
    }

    #[test]
    fn incarnations_end_on_fence_and_membership_events() {
        let directory = tempfile::tempdir().unwrap();
        let (peers, _) = resolver(&Root::new(directory.path()));
        let has_ended =
            |text: &str| lock(&peers.ended).get(&NodeId(2)).map(ToString::to_string).as_deref() == Some(text);

        peers.handle_group_event(&GroupEvent::Fenced("c/2/4/9".parse().unwrap()));
        assert!(has_ended("c/2/4/9"));

        let joined = vec!["c/2/5/12".parse().unwrap()];
        peers.handle_group_event(&GroupEvent::Members(GroupMembers {
            position: 1,
            all: vec![NodeId(2)],
            joined,
            left: vec![],
            awaiting_fence: vec![],
        }));
        assert!(has_ended(&format!("c/2/4/{}", u64::MAX)));

        peers.handle_group_event(&GroupEvent::Fenced("c/2/4/11".parse().unwrap()));
        assert!(!has_ended("c/2/4/11"), "an earlier incarnation must be ignored");

        let current: NodeIncarnation = "c/2/5/12".parse().unwrap();
        peers.handle_group_event(&GroupEvent::Fenced(current.clone()));
        peers.handle_group_event(&GroupEvent::Members(GroupMembers {
            joined: vec![current],
            ..GroupMembers::default()
        }));
        assert!(has_ended(&format!("c/2/4/{}", u64::MAX)), "an incarnation that joins again has not ended");
    }
}
