//! Connects the lock manager to the cluster engine's groups, key and configuration.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::{Incarnation, Mono, NodeId, NodeIncarnation, lock};
use ha_cluster::node::group::{GroupEvent, GroupSendError};
use ha_stream::{Cipher, HandshakeParams, NodeIdentity};

use crate::cluster::Group;
use crate::lock_service::host::LockHost;
use crate::locks::{Cluster, ClusterError, GroupMember};

/// The timeout for sending a message to a group.
const GROUP_SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// The lock manager's interface to the cluster.
pub(crate) struct ClusterLink {
    host: Arc<dyn LockHost>,
    /// For each node, the latest incarnation that has ended.
    ended: Arc<Mutex<BTreeMap<NodeId, NodeIncarnation>>>,
}

/// This node's membership in a group. It records the incarnations that the group reports as ended.
struct GroupMembership {
    group: Group,
    ended: Arc<Mutex<BTreeMap<NodeId, NodeIncarnation>>>,
}

fn record_ended(ended: &Mutex<BTreeMap<NodeId, NodeIncarnation>>, latest: &NodeIncarnation) {
    let mut ended = lock(ended);
    let is_later = |old: &NodeIncarnation| (old.incarnation, old.epoch) < (latest.incarnation, latest.epoch);
    if ended.get(&latest.node).is_none_or(is_later) {
        ended.insert(latest.node, latest.clone());
    }
}

impl GroupMember for GroupMembership {
    fn next(&self, timeout: Duration) -> Option<GroupEvent> {
        let event = self.group.next(timeout)?;
        match &event {
            GroupEvent::Fenced(node) => record_ended(&self.ended, node),
            GroupEvent::Members(members) => {
                for node in members.joined.iter() {
                    // If a node joins as a new incarnation, all of its earlier ones have ended.
                    let incarnation = Incarnation(node.incarnation.0.saturating_sub(1));
                    record_ended(
                        &self.ended,
                        &NodeIncarnation { incarnation, epoch: base::Epoch(u64::MAX), ..node.clone() },
                    );
                }
            }
            _ => {}
        }

        Some(event)
    }

    fn send(&self, bytes: &[u8]) -> Result<(), GroupSendError> {
        self.group.send(bytes, GROUP_SEND_TIMEOUT)
    }

    fn released(&self) {
        self.group.released();
    }

    fn lease_expiry(&self) -> Mono {
        self.group.lease_expiry()
    }
}

impl ClusterLink {
    pub fn new(host: Arc<dyn LockHost>) -> ClusterLink {
        ClusterLink { host, ended: Arc::default() }
    }
}

fn engine_error(error: impl Display) -> ClusterError {
    ClusterError::Engine(error.to_string())
}

impl Cluster for ClusterLink {
    fn me(&self) -> Result<NodeId, ClusterError> {
        Ok(self.host.incarnation()?.node)
    }

    fn join(&self, group: &str) -> Result<Arc<dyn GroupMember>, ClusterError> {
        let group = self.host.join_group(group)?;
        Ok(Arc::new(GroupMembership { group, ended: Arc::clone(&self.ended) }))
    }

    fn terms(&self, peer: NodeId) -> Result<HandshakeParams, ClusterError> {
        let conf = crate::cluster::configured(self.host.root()).map_err(engine_error)?;
        let key = crate::cluster::read_key(self.host.root()).map_err(engine_error)?;
        let local = self.host.incarnation()?;
        let name = |id| conf.nodes.iter().find(|node| node.id == id).map(|node| node.name.clone());

        Ok(HandshakeParams {
            key,
            local: NodeIdentity { name: name(local.node).unwrap_or_default(), incarnation: local },
            peer: (peer, name(peer).ok_or(ClusterError::UnknownNode(peer))?),
            ended: lock(&self.ended).get(&peer).cloned(),
            ciphers: Cipher::preferred_on_this_host().to_vec(),
        })
    }

    fn addresses(&self, node: NodeId) -> Vec<IpAddr> {
        let Ok(conf) = crate::cluster::configured(self.host.root()) else { return Vec::new() };
        let node = conf.nodes.iter().find(|known| known.id == node);
        let names = node.iter().flat_map(|node| std::iter::once(&node.name).chain(&node.alternatives));
        let mut all: Vec<IpAddr> = names
            .filter_map(|name| (name.as_str(), 0).to_socket_addrs().ok())
            .flatten()
            .map(|at| at.ip())
            .collect();

        all.dedup();
        all
    }
}
