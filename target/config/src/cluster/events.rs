//! The inputs and outputs of [`LedgerMachine`](crate::cluster::LedgerMachine).

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use base::NodeId;
use ha_cluster::node::group::GroupEvent;
use target_core::scsi::cluster::ClusterRequest;
use target_core::scsi::{AbortScope, LogicalUnit};

use crate::admission::FencedNode;
use crate::cluster::fence_table::{FenceChange, FenceTable};
use crate::cluster::ledger::LedgerError;
use crate::cluster::wire::PersistedLedger;

/// Callback that receives the result of an administrator's request.
pub type ResultCallback = Box<dyn FnOnce(Result<(), LedgerError>) + Send>;

/// Queues an event for [`LedgerMachine::handle`](crate::cluster::LedgerMachine::handle). Can be called from any thread, and never blocks.
pub type EventSender = Arc<dyn Fn(LedgerEvent) + Send + Sync>;

/// Identifies a local LUN from opening to closing. The driver chooses the number, and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LocalLunId(pub u64);

/// A request for this node to serve a LUN.
pub struct OpenLunRequest {
    /// The LUN's ID in events and actions.
    pub lun_id: LocalLunId,
    /// The LUN's name in the cluster. It is unique among this node's LUNs.
    pub name: String,
    /// Whether other nodes may serve the LUN at the same time.
    pub is_shared: bool,
    /// The logical unit, already connected to the cluster by [`LogicalUnit::attach_to_cluster`].
    pub unit: Arc<LogicalUnit>,
    /// Set while the LUN has its cluster state and may respond to commands.
    pub is_served: Arc<AtomicBool>,
    /// Called once, as soon as the LUN is served, has to wait, or is refused. A refusal does not cancel the request: until the LUN is
    /// closed, the node keeps waiting for its turn to serve it.
    pub on_result: ResultCallback,
}

/// Identifies a member's request for confirmations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceRequestId {
    pub(crate) origin: NodeId,
    pub(crate) request: u64,
}

/// An input to the state machine.
pub enum LedgerEvent {
    /// An event from the cluster group.
    Group(GroupEvent),
    /// The state from [`LedgerAction::Store`] is durable.
    Stored,
    /// Start serving a LUN as soon as that is allowed.
    Open(OpenLunRequest),
    /// This node has stopped serving the LUN, and none of its tasks is running. The callback runs once the other nodes have been
    /// notified.
    Close(LocalLunId, ResultCallback),
    /// A request from a LUN.
    LunRequest(LocalLunId, ClusterRequest),
    /// This node has finished its part of the given round.
    Done(LocalLunId, u64),
    /// [`LedgerAction::DropSessions`] has finished.
    SessionsDropped,
    /// Delete the persisted state of the named LUN.
    DeleteState(String, ResultCallback),
    /// Use the latest state file among the current members, without waiting for absent nodes.
    Accept,
    /// This node's target has fenced or unfenced a node. The callback runs once every member has enforced the change.
    Fence(FenceChange, Option<ResultCallback>),
    /// This node's target has started, and has these fences in its own file.
    TargetStarted(Vec<FencedNode>),
    /// [`LedgerAction::Enforce`] has finished.
    Enforced,
    /// [`LedgerAction::StoreInPools`] has succeeded.
    StoredInPools(FenceRequestId),
}

/// An action that the driver must perform. Actions are performed in order.
#[derive(Debug, PartialEq, Eq)]
pub enum LedgerAction {
    /// Send a message to the group.
    Send(Vec<u8>),
    /// Replace the state file, however long that takes, and then report [`LedgerEvent::Stored`].
    Store(PersistedLedger),
    /// Persist the table, make the target refuse the listed nodes and drain their commands, and then report [`LedgerEvent::Enforced`].
    Enforce(FenceTable),
    /// Wait until the pools in which the node sees a volume have stored its fence, and then report [`LedgerEvent::StoredInPools`]. If they
    /// do not, report nothing: the requesting node asks again.
    StoreInPools(FencedNode, FenceRequestId),
    /// Abort tasks of a LUN, and report [`LedgerEvent::Done`] with the given round once they have ended.
    Abort(LocalLunId, AbortScope, u64),
    /// Drop the sessions that use a LUN without sending any response, and report [`LedgerEvent::SessionsDropped`] once none of its tasks is
    /// running.
    DropSessions(LocalLunId),
    /// Notify the group that this node has released its sessions and locks after [`GroupEvent::Evicted`].
    Released,
    /// Leave the group. This node has released its sessions and locks. The state machine can be reused for a later membership.
    LeaveGroup,
}
