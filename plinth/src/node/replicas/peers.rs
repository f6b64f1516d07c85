//! Determines which resources have a cluster node as their peer, from the current cluster.conf and drbd.conf. It also provides
//! the terms for the replicator's handshake with that node.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use base::{Epoch, Incarnation, NodeId, NodeIncarnation, Root, lock};
use ha_conf::ClusterConf;
use ha_node::group::GroupEvent;
use ha_stream::{Cipher, HandshakeParams, NodeIdentity};
use replicator_conf::HostAddress;

use crate::node::membership::Membership;

/// Maps the peers of resources to cluster nodes.
pub struct PeerResolver {
    root: Root,
    membership: Arc<Membership>,
    /// The last peer address and node found for each resource.
    known: Mutex<BTreeMap<String, (HostAddress, NodeId)>>,
    /// The latest incarnation of each node that has ended.
    ended: Mutex<BTreeMap<NodeId, NodeIncarnation>>,
    /// The peers outside this cluster for which a warning has been logged.
    strangers: Mutex<BTreeMap<String, HostAddress>>,
}

impl PeerResolver {
    pub fn new(root: &Root, membership: Arc<Membership>) -> PeerResolver {
        PeerResolver {
            root: root.clone(),
            membership,
            known: Mutex::default(),
            ended: Mutex::default(),
            strangers: Mutex::default(),
        }
    }

    /// Returns the node that is a resource's peer, and whether it was newly found. `None` if the peer is not in this cluster, or
    /// there is no cluster. Fails if that cannot be determined, because a name service outage must not result in an unencrypted
    /// connection.
    pub fn find(&self, resource: &str, peer: &HostAddress) -> Result<Option<(NodeId, bool)>, String> {
        if !ha_engine::is_configured(&self.root) {
            return Ok(None);
        }
        let conf = ha_engine::configured(&self.root).map_err(|e| e.to_string())?;
        let before =
            lock(&self.known).get(resource).filter(|(address, _)| address == peer).map(|(_, id)| *id);
        let found = match self.named(&conf, resource, peer) {
            Some(node) => Some(node),
            // Keep an earlier result as long as the files do not contradict it.
            None => match before.filter(|id| conf.nodes.iter().any(|node| node.id == *id)) {
                Some(node) => Some(node),
                None => find_node_by_address(&conf, peer)?,
            },
        };
        let Some(node) = found else {
            lock(&self.known).remove(resource);
            self.is_unknown_peer(resource, peer);
            return Ok(None);
        };
        lock(&self.strangers).remove(resource);
        lock(&self.known).insert(resource.to_owned(), (peer.clone(), node));
        Ok(Some((node, before != Some(node))))
    }

    /// Whether [`PeerResolver::find`] has found a node at this address.
    pub fn knows(&self, resource: &str, peer: &HostAddress) -> bool {
        lock(&self.known).get(resource).is_some_and(|(address, _)| address == peer)
    }

    /// Whether cluster.conf sets `two_node`.
    pub fn is_two_node(&self) -> bool {
        ha_engine::configured(&self.root).is_ok_and(|conf| conf.cman.two_node)
    }

    /// Warns once about a peer outside the cluster, because the administrator may have meant a cluster node.
    fn is_unknown_peer(&self, resource: &str, peer: &HostAddress) {
        if lock(&self.strangers).insert(resource.to_owned(), peer.clone()).as_ref() == Some(peer) {
            return;
        }
        let [names, _] = replicator_ctl::host_names(&self.root, resource, peer);
        tracing::warn!(
            "drbd {resource}: its peer {peer} ({}) is no node of cluster.conf, by name or address: their connection is not encrypted, and the \
             cluster does not say who goes on when it breaks",
            names.join(", ")
        );
    }

    /// Finds the node whose name in cluster.conf matches the host name in drbd.conf, with or without its domain.
    fn named(&self, conf: &ClusterConf, resource: &str, at: &HostAddress) -> Option<NodeId> {
        let [names, others] = replicator_ctl::host_names(&self.root, resource, at);
        let node = names.iter().find_map(|name| conf.node_of_host(name))?;
        // Reject an ambiguous match: `db` may be this cluster's db.north, while its replica is on db.south.
        let is_exact = names.iter().any(|name| conf.node_named(name) == Some(node));
        let is_other = others.iter().any(|name| conf.node_of_host(name) == Some(node));
        (is_exact || !is_other).then_some(node.id)
    }

    /// The handshake terms for a resource's connection to `peer`.
    pub fn terms(
        &self,
        resource: &str,
        local: &HostAddress,
        peer: NodeId,
    ) -> Result<HandshakeParams, String> {
        let conf = ha_engine::configured(&self.root).map_err(|e| e.to_string())?;
        let key = ha_engine::read_key(&self.root).map_err(|e| e.to_string())?;
        let evicted =
            |_| "this node was evicted from its cluster, and connects again once it is back".to_owned();
        let life = match self.membership.for_session().map_err(evicted)? {
            Some(life) => life,
            None => {
                let found = self
                    .named(&conf, resource, local)
                    .map_or_else(|| find_node_by_address(&conf, local), |id| Ok(Some(id)));
                let node = found?.ok_or_else(|| {
                    format!("{local}: cluster.conf names the peer, and no node with this address: add this node to it")
                })?;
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
            own: NodeIdentity { name: name(life.node), life },
            peer: (peer, name(peer)),
            ended: self.ended(peer),
            ciphers: Cipher::preferred_on_this_host().to_vec(),
        })
    }

    /// Whether the administrator allows unencrypted connections to a node that cannot encrypt yet.
    pub fn allows_plaintext(&self, name: &str) -> bool {
        self.permission(name).is_some_and(|file| file.exists())
    }

    /// The path of the empty file that grants this permission for the node `name`.
    fn permission(&self, name: &str) -> Option<PathBuf> {
        (!name.contains('/')).then(|| self.root.join(format!("/etc/cluster/{name}.plain")))
    }

    /// Removes a node's permission for unencrypted connections once it has proven that it can encrypt, so that the administrator
    /// need not remember to.
    pub fn encrypts(&self, node: NodeId) {
        let Ok(conf) = ha_engine::configured(&self.root) else { return };
        let node = conf.nodes.iter().find(|known| known.id == node);
        let Some(file) = node.and_then(|node| self.permission(&node.name)).filter(|file| file.exists())
        else {
            return;
        };
        match std::fs::remove_file(&file) {
            Ok(()) => tracing::info!("{} is removed: that node encrypts now", file.display()),
            Err(e) => {
                tracing::error!("{}: {e}: remove it, or that node may be met in the clear", file.display());
            }
        }
    }

    /// The latest incarnation of a node that has ended.
    pub fn ended(&self, node: NodeId) -> Option<NodeIncarnation> {
        lock(&self.ended).get(&node).cloned()
    }

    /// Records the ended incarnations that a cluster event implies.
    pub fn hear(&self, news: &GroupEvent) {
        match news {
            GroupEvent::Harmless(life) => self.is_over(life.clone()),
            // If a node joins as a new incarnation, all of its earlier ones have ended.
            GroupEvent::Members(members) => members.joined.iter().for_each(|life| {
                let incarnation = Incarnation(life.incarnation.0.saturating_sub(1));
                self.is_over(NodeIncarnation { incarnation, epoch: Epoch(u64::MAX), ..life.clone() });
            }),
            _ => {}
        }
    }

    fn is_over(&self, life: NodeIncarnation) {
        let mut ended = lock(&self.ended);
        let is_later = |old: &NodeIncarnation| (old.incarnation, old.epoch) < (life.incarnation, life.epoch);
        if ended.get(&life.node).is_none_or(is_later) {
            ended.insert(life.node, life);
        }
    }
}

/// Finds the node with a name that resolves to this address.
fn find_node_by_address(conf: &ClusterConf, at: &HostAddress) -> Result<Option<NodeId>, String> {
    let Ok(ip) = at.ip.parse::<IpAddr>() else { return Ok(None) };
    let mut unknown = None;
    for node in &conf.nodes {
        for name in std::iter::once(&node.name).chain(&node.alternatives) {
            match (name.as_str(), 0).to_socket_addrs() {
                Ok(mut all) => {
                    if all.any(|address| address.ip() == ip) {
                        return Ok(Some(node.id));
                    }
                }
                Err(e) => unknown = Some(format!("{name}: {e}")),
            }
        }
    }
    let advice =
        "name the peer behind `on` in drbd.conf as cluster.conf does, or put that name into /etc/hosts";
    unknown.map_or(Ok(None), |e| {
        Err(format!("whether {at} is a node of the cluster cannot be known ({e}): {advice}"))
    })
}

#[cfg(test)]
mod tests {
    use ha_node::group::GroupMembers;

    use super::*;

    fn peers(root: &Root) -> PeerResolver {
        PeerResolver::new(root, Arc::default())
    }

    fn address(ip: &str) -> HostAddress {
        HostAddress { family: replicator_conf::TransportFamily::Ipv4, ip: ip.into(), port: 7789 }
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
        write(root, ha_engine::CONF_PATH, text.as_bytes());
    }

    const DRBD_CONF: &str = "resource r0 { device minor 0; disk /dev/null; meta-disk internal;\n\
                             on alice { address 10.1.0.1:7789; }\n on bob { address 10.1.0.2:7789; } }\n";

    #[test]
    fn peer_handshake_uses_the_current_config_files() {
        let folder = tempfile::tempdir().unwrap();
        let root = Root::new(folder.path());
        let (peers, [local, peer]) = (peers(&root), ["10.1.0.1", "10.1.0.2"].map(address));
        write(&root, "/etc/drbd.conf", DRBD_CONF.as_bytes());
        assert_eq!(peers.find("r0", &peer), Ok(None), "no cluster");
        configure(&root, ["127.0.0.8", "127.0.0.9"]);
        assert_eq!(peers.find("r0", &peer), Ok(None), "a cluster.conf without a key");
        write(&root, ha_engine::KEY_PATH, &[7; 32]);
        assert_eq!(peers.find("r0", &peer), Ok(None), "a peer outside");
        configure(&root, ["alice.north", "Bob.example.com"]);
        assert_eq!(peers.find("r0", &peer), Ok(Some((NodeId(2), true))), "the same name with a domain");
        configure(&root, ["alice", "bob"]);
        assert_eq!(peers.find("r0", &peer), Ok(Some((NodeId(2), false))));
        let terms = peers.terms("r0", &local, NodeId(2)).unwrap();
        assert_eq!((terms.own.to_string(), terms.peer.1.as_str()), ("alice (c/1/0/0)".into(), "bob"));
        assert_eq!((terms.key.0, terms.ended), ([7; 32], None));
        write(&root, ha_engine::KEY_PATH, &[8; 32]);
        assert_eq!(peers.terms("r0", &local, NodeId(2)).unwrap().key.0, [8; 32]);
        // The administrator's permission applies to one node, until that node encrypts.
        write(&root, "/etc/cluster/bob.plain", b"");
        assert!(
            peers.allows_plaintext("bob")
                && !peers.allows_plaintext("alice")
                && !peers.allows_plaintext("../cluster/bob")
        );
        peers.encrypts(NodeId(1));
        assert!(peers.allows_plaintext("bob"));
        peers.encrypts(NodeId(2));
        assert!(!peers.allows_plaintext("bob"));
        peers.membership.end("c/1/4/9".parse().unwrap(), "others went on");
        assert!(peers.terms("r0", &local, NodeId(2)).is_err_and(|why| why.contains("evicted")));
        peers.membership.begin(&"c/1/4/12".parse().unwrap());
        assert_eq!(peers.terms("r0", &local, NodeId(2)).unwrap().own.to_string(), "alice (c/1/4/12)");
        // A broken file must not result in an unencrypted connection.
        write(&root, ha_engine::KEY_PATH, &[8; 31]);
        assert!(peers.terms("r0", &local, NodeId(2)).is_err());
        write(&root, ha_engine::CONF_PATH, b"<cluster");
        assert!(peers.find("r0", &peer).is_err());
    }

    #[test]
    fn incarnations_end_on_fence_and_membership_events() {
        let folder = tempfile::tempdir().unwrap();
        let peers = peers(&Root::new(folder.path()));
        let over =
            |text: &str| lock(&peers.ended).get(&NodeId(2)).map(ToString::to_string).as_deref() == Some(text);
        peers.hear(&GroupEvent::Harmless("c/2/4/9".parse().unwrap()));
        assert!(over("c/2/4/9"));
        let joined = vec!["c/2/5/12".parse().unwrap()];
        peers.hear(&GroupEvent::Members(GroupMembers {
            place: 1,
            all: vec![NodeId(2)],
            joined,
            left: vec![],
            feared: vec![],
        }));
        assert!(over(&format!("c/2/4/{}", u64::MAX)));
        peers.hear(&GroupEvent::Harmless("c/2/4/11".parse().unwrap()));
        assert!(!over("c/2/4/11"), "an earlier one changes nothing");
    }
}
