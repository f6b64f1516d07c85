//! Support for tests and benchmarks. Runs the lock managers of several nodes in one process, with real threads and encrypted
//! loopback connections. There is no real cluster, so the caller declares which nodes have failed and which are fenced. The crate
//! also has [`services`]: a generator of random service configurations.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::{Epoch, Incarnation, Mono, NodeId, NodeIncarnation, lock};
use ha_cluster::link::ClusterKey;
use ha_cluster::node::group::{GroupEvent, GroupMembers, GroupSendError};
use ha_engine::locks::{Cluster, ClusterError, GroupMember, LockManager};
use ha_stream::{Cipher, HandshakeParams, NodeIdentity};

/// Counts the addresses that this process has used. They are not reused, because a lock manager listens until the process exits.
static ADDRESSES_USED: AtomicU32 = AtomicU32::new(1);

fn incarnation_of(node: NodeId) -> NodeIncarnation {
    NodeIncarnation { cluster: "kit".into(), node, incarnation: Incarnation(1), epoch: Epoch(1) }
}

/// The total order that all groups share.
#[derive(Default)]
struct TotalOrder {
    position: u64,
    groups: BTreeMap<String, BTreeMap<NodeId, Sender<GroupEvent>>>,
    /// The event channels of the failed nodes. [`Nodes::evict`] uses them to notify those nodes.
    evicted: Vec<(NodeId, Sender<GroupEvent>)>,
    awaiting_fence: BTreeSet<NodeId>,
}

impl TotalOrder {
    fn publish(&self, group: &str, event: &GroupEvent) {
        for member in self.groups.get(group).into_iter().flat_map(BTreeMap::values) {
            // A member that has left receives nothing.
            drop(member.send(event.clone()));
        }
    }

    fn publish_membership(&mut self, group: &str, joined: Vec<NodeIncarnation>, left: Vec<NodeId>) {
        self.position += 1;
        let all = self.groups[group].keys().copied().collect();
        let awaiting_fence = self.awaiting_fence.iter().copied().map(incarnation_of).collect();
        self.publish(
            group,
            &GroupEvent::Members(GroupMembers { position: self.position, all, joined, left, awaiting_fence }),
        );
    }
}

struct Node {
    me: NodeId,
    first_address: u32,
    order: Arc<Mutex<TotalOrder>>,
    has_released: Arc<AtomicBool>,
}

struct MockGroupMember {
    me: NodeId,
    group: String,
    events: Mutex<Receiver<GroupEvent>>,
    order: Arc<Mutex<TotalOrder>>,
    has_released: Arc<AtomicBool>,
}

impl GroupMember for MockGroupMember {
    fn next(&self, timeout: Duration) -> Option<GroupEvent> {
        let event = lock(&self.events).recv_timeout(timeout).ok();
        if matches!(event, Some(GroupEvent::Active { .. })) {
            // On a loaded host, activation can arrive well after the join. Delay it, so that every test covers that case.
            std::thread::sleep(Duration::from_millis(20));
        }
        event
    }

    fn send(&self, bytes: &[u8]) -> Result<(), GroupSendError> {
        let order = lock(&self.order);
        if order.groups[&self.group].contains_key(&self.me) {
            order.publish(&self.group, &GroupEvent::Message { from: self.me, bytes: bytes.to_vec().into() });
        }
        Ok(())
    }

    fn released(&self) {
        self.has_released.store(true, Ordering::Release);
    }

    fn lease_expiry(&self) -> Mono {
        if lock(&self.order).groups[&self.group].contains_key(&self.me) { Mono::NEVER } else { Mono::ZERO }
    }
}

impl Cluster for Node {
    fn me(&self) -> Result<NodeId, ClusterError> {
        Ok(self.me)
    }

    fn join(&self, group: &str) -> Result<Arc<dyn GroupMember>, ClusterError> {
        let me = self.me;
        let (sender, receiver) = channel();
        let mut order = lock(&self.order);
        order.groups.entry(group.to_owned()).or_default().insert(me, sender.clone());
        order.publish_membership(group, vec![incarnation_of(me)], Vec::new());
        sender
            .send(GroupEvent::Active { incarnation: incarnation_of(me), epoch: Epoch(1) })
            .map_err(|_| ClusterError::Exiting)?;

        let order = Arc::clone(&self.order);
        let has_released = Arc::clone(&self.has_released);
        Ok(Arc::new(MockGroupMember {
            me,
            group: group.to_owned(),
            events: Mutex::new(receiver),
            order,
            has_released,
        }))
    }

    fn terms(&self, peer: NodeId) -> Result<HandshakeParams, ClusterError> {
        Ok(HandshakeParams {
            key: ClusterKey::new([1; 32]),
            local: NodeIdentity { incarnation: incarnation_of(self.me), name: format!("node{}", self.me) },
            peer: (peer, format!("node{peer}")),
            ended: None,
            ciphers: Cipher::preferred_on_this_host().to_vec(),
        })
    }

    fn addresses(&self, node: NodeId) -> Vec<IpAddr> {
        // Include the PID, so that other processes on this host get different addresses.
        let [high, low] = (std::process::id() as u16).to_be_bytes();
        vec![Ipv4Addr::new(127, (self.first_address + node.0) as u8, high, low).into()]
    }
}

/// A set of in-process lock managers. Nodes are numbered from 1.
pub struct Nodes {
    all: Vec<(LockManager, Arc<AtomicBool>)>,
    order: Arc<Mutex<TotalOrder>>,
}

impl Nodes {
    /// Starts `count` nodes that have not joined any lockspace.
    pub fn start(count: u32) -> anyhow::Result<Nodes> {
        let first_address = ADDRESSES_USED.fetch_add(count, Ordering::Relaxed);
        let order = Arc::default();
        anyhow::ensure!(
            first_address + count < u32::from(u8::MAX),
            "this process has used all of its addresses"
        );

        let start = |node| {
            let has_released = Arc::<AtomicBool>::default();
            let me = NodeId(node);
            let order = Arc::clone(&order);
            let node = Node { me, first_address, order, has_released: Arc::clone(&has_released) };

            Ok((LockManager::start(Arc::new(node))?, has_released))
        };

        Ok(Nodes { all: (1..=count).map(start).collect::<anyhow::Result<_>>()?, order })
    }

    /// Returns a node's lock manager.
    pub fn node(&self, node: u32) -> &LockManager {
        &self.all[node as usize - 1].0
    }

    /// Simulates the failure of `node`. The other nodes continue without it, and `node` itself is not notified.
    pub fn lose(&self, node: u32) {
        let node = NodeId(node);
        let mut order = lock(&self.order);
        order.awaiting_fence.insert(node);

        for group in order.groups.keys().cloned().collect::<Vec<_>>() {
            if let Some(member) = order.groups.get_mut(&group).and_then(|all| all.remove(&node)) {
                order.evicted.push((node, member));
                order.publish_membership(&group, Vec::new(), vec![node]);
            }
        }
    }

    /// Notifies a failed node of its eviction.
    pub fn evict(&self, node: u32) {
        for (_, member) in lock(&self.order).evicted.iter().filter(|(failed, _)| failed.0 == node) {
            drop(
                member.send(GroupEvent::Evicted {
                    reason: "the other nodes continued without this node".into(),
                }),
            );
        }
    }

    /// Whether the evicted node has confirmed that nothing on it uses its locks.
    pub fn has_released(&self, node: u32) -> bool {
        self.all[node as usize - 1].1.load(Ordering::Acquire)
    }

    /// Reports that a failed node is fenced.
    pub fn fence(&self, node: u32) {
        let mut order = lock(&self.order);
        order.awaiting_fence.remove(&NodeId(node));

        for group in order.groups.keys() {
            order.publish(group, &GroupEvent::Fenced(incarnation_of(NodeId(node))));
        }
    }
}
