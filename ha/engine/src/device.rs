//! The quorum device, a disk or a witness: a thread of its own that holds it for this node where it can.
//!
//! The node's thread tells the device what it has use for; the device answers by work in the node's inbox: `recall` and
//! `set_device` while it is held, `remembered` once something is kept there.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use base::{Incarnation, Life, NodeId, Root};
use block::Registry;
use ha_node::api::QuorumDisk;
use ha_node::{ClusterKey, Node};
use ha_quorum::disk::Side;

use super::driver::Inbox;
use super::liveness::Liveness;
use super::qdisk::QuorumDiskThread;
use super::quorum_disk::AttachedAs;
use super::witness::vote::Witness;

/// A device as the node's thread sees it. Only `stop` may wait, and not for long.
pub(super) trait QuorumDevice: Send {
    /// What this node is a side of, and as whom.
    fn side(&self, side: Side, life: Life);
    /// To be kept by the device while this node holds it; `remembered` with that number follows. Of several, the last counts.
    fn remember(&self, number: u64, memory: Vec<u8>);
    /// These lives of a node can do nothing any more; all that there were, where none is named.
    fn fenced(&self, node: NodeId, incarnation: Option<Incarnation>);
    /// As people are told.
    fn status(&self) -> QuorumDisk;
    /// Members that have not been writing to it, although this node can.
    fn absent_members(&self) -> Vec<NodeId> {
        Vec::new()
    }
    /// The node is about to leave. Where the others would have to wait for the device then, one of them gets it now; `done` is dropped
    /// after that.
    fn give_way(&self, _done: SyncSender<()>) {}
    /// The node does not hold it any more, and goes on without it: it is given back.
    fn stop(self: Box<Self>);
}

/// What a device is started with.
pub(super) struct Around {
    pub root: Root,
    pub key: ClusterKey,
    pub registry: Arc<Registry>,
    pub attached_as: AttachedAs,
    pub liveness: Arc<Liveness>,
    pub inbox: Arc<Inbox>,
}

/// The device of the node's configuration.
pub(super) fn start(node: &Node, around: &Around) -> Option<Box<dyn QuorumDevice>> {
    let settings = node.conf().quorumd.as_ref()?;
    match &settings.witness {
        Some(server) => Some(Box::new(Witness::start(server, node, around))),
        None => Some(Box::new(QuorumDiskThread::start(settings, node, around))),
    }
}
