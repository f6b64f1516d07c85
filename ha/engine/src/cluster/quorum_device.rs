//! The interface to the quorum device, which is a disk or a witness. A dedicated thread tries to hold the device for this node.
//!
//! The cluster thread sends the device the state that it needs. The device replies by queueing calls for the cluster thread:
//! [`Node::adopt_device_record`] and [`Node::set_device`] while this node holds the device, and [`Node::record_stored`] once the
//! device has persisted a record.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use base::{Incarnation, NodeId, NodeIncarnation, Root};
use block::Registry;
use ha_cluster::node::api::QuorumDeviceStatus;
use ha_cluster::node::{ClusterKey, Cx, Node};
use ha_cluster::quorum::disk::LocalPartition;

use super::liveness::Liveness;
use super::qdisk_device::AttachedAs;

/// The cluster thread's handle to a quorum device. Only `stop` may block, and only briefly.
pub(super) trait QuorumDeviceHandle: Send {
    /// Reports this node's partition and incarnation.
    fn set_partition(&self, partition: LocalPartition, incarnation: NodeIncarnation);
    /// Asks the device to persist `record` while this node holds the device. The device confirms by calling [`Node::record_stored`]
    /// with the same number. A newer request supersedes older ones.
    fn store_record(&self, number: u64, record: Vec<u8>);
    /// Reports that `node` is fenced up to `incarnation`. `None` means all its incarnations so far.
    fn fenced(&self, node: NodeId, incarnation: Option<Incarnation>);
    /// Returns the device's status for display.
    fn status(&self) -> QuorumDeviceStatus;
    /// Returns the members that have not been writing to the device during the time that this node could access it.
    fn absent_members(&self) -> Vec<NodeId> {
        Vec::new()
    }
    /// Prepares for this node to leave. If its departure would make the other nodes wait for the device's votes, hands the master role
    /// to one of them now. Drops `done` when it has finished.
    fn hand_over_master(&self, _done: SyncSender<()>) {}
    /// Releases the device. The node no longer holds it, and continues without it.
    fn stop(self: Box<Self>);
}

/// A device's call on the cluster thread. It gets no node while the cluster thread is stopping a device.
pub(super) type DeviceCall = Box<dyn FnOnce(Option<&mut Node>, &mut Cx<'_>) + Send>;
/// Queues calls for the cluster thread, which runs them in order.
pub(super) type CallQueue = Arc<dyn Fn(DeviceCall) + Send + Sync>;

/// The context that a quorum device is started with.
pub(crate) struct QuorumDeviceContext {
    pub root: Root,
    pub key: Arc<std::sync::Mutex<ClusterKey>>,
    pub registry: Arc<Registry>,
    pub attached_as: AttachedAs,
    pub liveness: Arc<Liveness>,
    pub cluster_thread: CallQueue,
}
