//! The state that the cluster thread shares with the volume engine, and requests to the other nodes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use base::{NodeId, lock};
use clvm_cluster::{BroadcastError, BroadcastId, VolumeTask};
use clvm_engine::{JoinError, VolumeError};
use clvm_metadata::Uuid;
use ha_engine::Group;
use ha_locks::HandoverGuard;
use ha_node::group::GroupEvent;

use super::host::{ClusterHost, ClusterMembership};

/// How long a change waits for other nodes, including one that is being fenced.
pub const PEER_REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// A node that is suspended for longer than this has lost quorum. Every membership change suspends it briefly.
pub const SUSPENSION_TIMEOUT: Duration = Duration::from_secs(5);
/// The poll interval during such waits.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a task did not run on the other nodes, or has an unknown result.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error(transparent)]
    NotJoined(JoinError),
    #[error(transparent)]
    Rejected(BroadcastError),
    #[error("this node is disconnected from its cluster")]
    Disconnected,
    #[error("the volume manager's cluster thread has exited")]
    Stopped,
    #[error(
        "no reply from node {} within {} s; a failed node must be fenced first (see `fence_tool ls`)",
        .missing.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", "),
        PEER_REPLY_TIMEOUT.as_secs()
    )]
    TimedOut { missing: Vec<NodeId> },
}

pub type NodeErrors = Vec<(NodeId, String)>;

pub enum DriverInput {
    Event(GroupEvent),
    Request(VolumeTask, SyncSender<Result<NodeErrors, RequestError>>),
    Done(BroadcastId, Result<(), VolumeError>),
    /// The node has joined its cluster.
    Joined,
    Stop,
}

/// This node's lock on a volume, and whether it is exclusive.
#[derive(Clone)]
pub struct VolumeLock {
    pub lock: (String, u64),
    pub is_exclusive: bool,
}

/// The volume engine's interface to the cluster.
pub struct VolumeClusterLink {
    pub host: Arc<dyn ClusterHost>,
    pub inbox: SyncSender<DriverInput>,
    /// `None` while no other node can be reached through the group.
    pub group: RwLock<Option<Arc<Group>>>,
    /// Whether the volume engine has been connected to the other nodes.
    pub is_connected: AtomicBool,
    /// Counts this node's memberships in the group. Tasks from an earlier one are discarded.
    pub epoch: AtomicU64,
    pub claims: Mutex<BTreeMap<(Uuid, Uuid), VolumeLock>>,
    /// Held while there may be claims. It ensures that this node has no I/O in flight when another node takes over their locks.
    pub handover_guard: Mutex<Option<HandoverGuard>>,
    /// When this node was suspended, if it is not currently allowed to act.
    pub suspended: Mutex<Option<Instant>>,
    /// This node's ID, and those of all group members.
    pub nodes: Mutex<(u32, Vec<u32>)>,
}

impl VolumeClusterLink {
    pub fn send(&self, input: DriverInput) {
        // This fails only if the thread has exited.
        let _ = self.inbox.send(input);
    }

    /// Wakes the thread, so that it joins the group unless it is already a member.
    pub fn wake(&self) {
        // If the queue is full, the thread is awake and will check anyway.
        let _ = self.inbox.try_send(DriverInput::Joined);
    }

    pub fn is_disconnected(&self) -> bool {
        self.group.read().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    pub fn set_group(&self, group: Option<Arc<Group>>) {
        *self.group.write().unwrap_or_else(PoisonError::into_inner) = group;
    }

    pub fn has_lease(&self) -> bool {
        let group = self.group.read().unwrap_or_else(PoisonError::into_inner);
        group.as_ref().is_some_and(|group| group.has_lease())
    }

    /// Whether the node holds a valid lease, after waiting out a brief suspension.
    pub fn wait_for_valid_lease(&self) -> bool {
        let started = Instant::now();
        while !self.has_lease() {
            if started.elapsed() >= SUSPENSION_TIMEOUT {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }

    /// Runs a task on all nodes, and returns those that failed. It polls instead of blocking, because the thread reads no input
    /// while it is releasing all volumes, and may then be waiting for the very change that called this.
    pub fn request(&self, task: VolumeTask) -> Result<NodeErrors, RequestError> {
        self.wait_for_valid_lease();
        let (reply_sender, replies) = sync_channel(1);
        let mut input = DriverInput::Request(task, reply_sender);
        while let Err(refused) = self.inbox.try_send(input) {
            let TrySendError::Full(unsent) = refused else { return Err(RequestError::Stopped) };
            if self.is_disconnected() {
                return Err(RequestError::Disconnected);
            }
            input = unsent;
            std::thread::sleep(POLL_INTERVAL);
        }
        loop {
            match replies.recv_timeout(POLL_INTERVAL) {
                Ok(reply) => return reply,
                Err(RecvTimeoutError::Disconnected) => return Err(RequestError::Stopped),
                Err(RecvTimeoutError::Timeout) if self.is_disconnected() => {
                    return Err(RequestError::Disconnected);
                }
                // The thread enforces the timeout, whatever the other nodes do.
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    pub fn broadcast_and_report(&self, task: VolumeTask) -> Vec<String> {
        match self.request(task) {
            Ok(errors) => {
                errors.into_iter().map(|(node, reason)| format!("Error on node {node}: {reason}")).collect()
            }
            Err(error) => vec![error.to_string()],
        }
    }

    /// Implements [`clvm_engine::VolumeHost::meet`].
    pub fn wait_until_connected(&self, timeout: Duration) -> Result<bool, JoinError> {
        let started = Instant::now();
        while !self.is_connected.load(Ordering::Acquire) {
            let has_lost_quorum =
                lock(&self.suspended).is_some_and(|since| since.elapsed() >= SUSPENSION_TIMEOUT);
            let error = match self.host.membership() {
                ClusterMembership::NoCluster => return Ok(false),
                ClusterMembership::NoQuorum(reason) if has_lost_quorum => {
                    return Err(JoinError::NoQuorum(reason));
                }
                ClusterMembership::NoQuorum(reason) => JoinError::NoQuorum(reason),
                ClusterMembership::Quorate => JoinError::NotAdmitted,
            };
            self.wake();
            if started.elapsed() >= timeout {
                return Err(error);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(true)
    }
}
