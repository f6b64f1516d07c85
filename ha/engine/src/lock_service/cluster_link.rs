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
    departures: Mutex<Departures>,
    ended: Arc<Mutex<BTreeMap<NodeId, NodeIncarnation>>>,
}

impl GroupMembership {
    fn record_ended(&self, latest: NodeIncarnation) {
        let mut ended = lock(&self.ended);
        let is_later =
            |old: &NodeIncarnation| (old.incarnation, old.epoch) < (latest.incarnation, latest.epoch);

        if ended.get(&latest.node).is_none_or(is_later) {
            ended.insert(latest.node, latest);
        }
    }
}

/// Tells the end of an incarnation from its departure from one group. Both are [`GroupEvent::Fenced`].
#[derive(Default)]
struct Departures {
    /// The nodes that have just left without a fence. They may still be in other lockspaces, or join this one again.
    voluntary: Vec<NodeId>,
}

impl Departures {
    /// Returns the latest incarnations that an event shows to have ended.
    fn ended_by(&mut self, event: &GroupEvent) -> Vec<NodeIncarnation> {
        match event {
            GroupEvent::Fenced(incarnation) if self.voluntary.contains(&incarnation.node) => {
                self.voluntary.retain(|node| *node != incarnation.node);
                Vec::new()
            }
            GroupEvent::Fenced(incarnation) => vec![incarnation.clone()],
            GroupEvent::Members(members) => {
                let awaits_fence =
                    |node: &NodeId| members.awaiting_fence.iter().any(|lost| lost.node == *node);
                self.voluntary = members.left.iter().copied().filter(|node| !awaits_fence(node)).collect();

                // If a node joins as a new incarnation, all of its earlier ones have ended.
                let previous = |joined: &NodeIncarnation| NodeIncarnation {
                    incarnation: Incarnation(joined.incarnation.0.saturating_sub(1)),
                    epoch: base::Epoch(u64::MAX),
                    ..joined.clone()
                };
                members.joined.iter().map(previous).collect()
            }
            _ => Vec::new(),
        }
    }
}

impl GroupMember for GroupMembership {
    fn next(&self, timeout: Duration) -> Option<GroupEvent> {
        let event = self.group.next(timeout)?;
        for incarnation in lock(&self.departures).ended_by(&event) {
            self.record_ended(incarnation);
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
        Ok(Arc::new(GroupMembership { group, departures: Mutex::default(), ended: Arc::clone(&self.ended) }))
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

#[cfg(test)]
mod tests {
    use ha_cluster::node::group::GroupMembers;

    use super::*;

    #[test]
    fn node_that_leaves_a_lockspace_may_connect_again_until_it_is_fenced() {
        let incarnation: NodeIncarnation = "c/3/7/14".parse().unwrap();
        let fenced = GroupEvent::Fenced(incarnation.clone());
        let left = |awaiting_fence| {
            GroupEvent::Members(GroupMembers {
                left: vec![NodeId(3)],
                awaiting_fence,
                ..GroupMembers::default()
            })
        };
        let ended = |events: &[GroupEvent]| {
            let mut departures = Departures::default();
            Vec::from_iter(events.iter().flat_map(|event| departures.ended_by(event)))
        };

        assert_eq!(ended(&[left(vec![]), fenced.clone()]), []);
        assert_eq!(
            ended(&[left(vec![]), fenced.clone(), fenced.clone()]),
            std::slice::from_ref(&incarnation)
        );
        assert_eq!(ended(&[left(vec![incarnation.clone()]), fenced]), [incarnation]);
    }
}
