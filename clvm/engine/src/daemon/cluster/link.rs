//! The state that the cluster thread shares with the volume engine, and requests to the other nodes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use base::{NodeId, lock};
use clvm_core::cluster::{BroadcastError, BroadcastId, VolumeTask};
use clvm_formats::metadata::Uuid;
use ha_cluster::node::group::GroupEvent;
use ha_engine::cluster::Group;
use ha_engine::locks::HandoverGuard;

use super::host::{ClusterHost, ClusterMembership};
use crate::{JoinError, VolumeError};

/// How long a change waits for other nodes, including one that is being fenced.
pub const PEER_REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// A node that is suspended for longer than this has lost quorum. Every membership change suspends it briefly.
pub const SUSPENSION_TIMEOUT: Duration = Duration::from_secs(5);
/// The poll interval while waiting for other nodes or for the end of a suspension.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a task did not run on the other nodes, or why its result is unknown.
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

/// The nodes on which a task failed, with their error messages.
pub type NodeErrors = Vec<(NodeId, String)>;

/// An input to the cluster thread.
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
    /// `None` while no other node can be reached through the process group.
    pub group: RwLock<Option<Arc<Group>>>,
    /// Whether the volume engine has been connected to the other nodes.
    pub is_connected: AtomicBool,
    /// Incremented each time this node is removed from the process group. Tasks that were queued before then are discarded.
    pub epoch: AtomicU64,
    /// The activation locks that this node holds, by VG and LV UUID.
    pub activation_locks: Mutex<BTreeMap<(Uuid, Uuid), VolumeLock>>,
    /// Held while this node may hold locks. It ensures that this node has no I/O in flight when another node takes the locks over.
    pub handover_guard: Mutex<Option<HandoverGuard>>,
    /// The time at which this node was suspended, or `None` while it is active.
    pub suspended: Mutex<Option<Instant>>,
    /// This node's ID, and the IDs of all members of the process group.
    pub nodes: Mutex<(u32, Vec<u32>)>,
}

impl VolumeClusterLink {
    pub fn send(&self, input: DriverInput) {
        // This fails only if the thread has exited.
        let _ = self.inbox.send(input);
    }

    /// Wakes the cluster thread, so that it joins the process group unless it is already a member.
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

    /// Runs a task on all nodes, and returns the nodes on which it failed. It waits out a brief suspension.
    pub fn request(&self, task: &VolumeTask) -> Result<NodeErrors, RequestError> {
        let started = Instant::now();
        self.wait_for_valid_lease();

        // A valid lease is not enough: the cluster thread learns of it later, and another suspension can start at any time.
        loop {
            match self.request_once(task.clone()) {
                Err(RequestError::Rejected(BroadcastError::Inactive))
                    if started.elapsed() < SUSPENSION_TIMEOUT =>
                {
                    std::thread::sleep(POLL_INTERVAL);
                }
                result => return result,
            }
        }
    }

    /// This function polls instead of blocking, to avoid a deadlock. While the cluster thread releases all volumes, it reads no input,
    /// and may be waiting for this function's caller to finish a change.
    fn request_once(&self, task: VolumeTask) -> Result<NodeErrors, RequestError> {
        let (reply_sender, replies) = sync_channel(1);
        let mut input = DriverInput::Request(task, reply_sender);
        while let Err(send_error) = self.inbox.try_send(input) {
            let TrySendError::Full(unsent) = send_error else { return Err(RequestError::Stopped) };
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
                // The cluster thread enforces the timeout, even if the other nodes never reply.
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    /// Runs a task on all nodes, and returns a message for each failure.
    pub fn broadcast_and_report(&self, task: &VolumeTask) -> Vec<String> {
        match self.request(task) {
            Ok(errors) => {
                errors.into_iter().map(|(node, reason)| format!("Error on node {node}: {reason}")).collect()
            }
            Err(error) => vec![error.to_string()],
        }
    }

    /// Implements [`crate::VolumeHost::wait_for_join`].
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
