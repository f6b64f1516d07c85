//! The inputs and outputs that pass between a node and its driver.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

pub use base::cluster::{Member, MemberStanding, View};
use base::{Entropy, Epoch, Incarnation, Mono, NodeId, NodeIncarnation};
use ha_conf::{ClusterConf, Parameters};

pub use crate::fence::{DeviceAction, DrillCheck, Registrations};
pub use crate::link::{ClusterKey, Datagram};
pub use crate::membership::PersistedMembership;
use crate::node::StartupRecord;
use crate::node::configuration::{ConfChange, ConfRejection, ConfigurationJob, StoredConf};
use crate::node::group::GroupEvent;

/// The context that every call receives.
pub struct Cx<'a> {
    /// The current monotonic time.
    pub now: Mono,
    /// The wall-clock time in seconds since 1970. It is used only for histories, never for decisions.
    pub unix: u64,
    /// A source of unpredictable random bytes.
    pub entropy: &'a mut dyn Entropy,
}

/// The initial configuration and state of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The local node.
    pub me: NodeId,
    /// The node's incarnation, which must be higher than all earlier ones and already persisted.
    pub incarnation: Incarnation,
    /// The cluster's key.
    pub key: ClusterKey,
    /// The parsed cluster.conf.
    pub conf: ClusterConf,
    /// The addresses of every configured node, including this one, in the order of its names.
    pub addresses: BTreeMap<NodeId, Vec<SocketAddr>>,
    /// The state read from stable storage.
    pub stored: PersistedMembership,
    /// The startup record that the previous incarnation persisted for this start.
    pub mark: StartupRecord,
    /// The text of cluster.conf and its accompanying record.
    pub file: StoredConf,
}

/// An action for the driver to perform. Actions must be performed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeOutput {
    /// Replace the state on stable storage, then call `persisted` with the number.
    Persist {
        /// The number to pass to `persisted`.
        number: u64,
        /// The state to write.
        stored: PersistedMembership,
    },
    /// Persist the startup record alongside the membership state, for the next start. Nothing waits for this write.
    Mark(StartupRecord),
    /// Replace the record on the quorum device, which this node holds, then call `record_stored` with the number. The record has at
    /// most [`crate::quorum::disk::RECORD_PAYLOAD_MAX`] bytes.
    StoreRecord {
        /// The number to pass to `record_stored`.
        number: u64,
        /// The record to write.
        memory: Vec<u8>,
    },
    /// Run a fence device. The driver must eventually call `device_done` with the same ID, however late.
    Run(FenceRun),
    /// Resolve names or write cluster.conf, then call `configured` with the same number.
    Configure(ConfigurationJob),
    /// The outcome of a proposed cluster.conf ([`crate::node::Node::propose`]).
    ProposalResult {
        /// The proposal's ticket.
        ticket: u64,
        /// What changed, or why the proposal was not adopted.
        result: Result<ConfChange, ConfRejection>,
    },
    /// An event for the users of the cluster.
    Event(NodeEvent),
    /// A log line.
    Log(String),
    /// A log line of the fencing state machine. [`crate::node::StatusReporter`] retains these lines.
    FenceLog(String),
}

/// A request to a fence device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FenceRun {
    /// The ID to pass to `device_done`.
    pub id: u64,
    /// The device's name.
    pub device: String,
    /// The device's parameters. `agent` selects what runs.
    pub parameters: Parameters,
    /// The action to perform.
    pub verb: DeviceAction,
    /// The target node.
    pub node: NodeId,
    /// For storage fencing: the storage refuses every incarnation of the node that joined at or before this epoch. The storage also
    /// rejects fence requests from a node that it has fenced.
    pub epoch: Epoch,
    /// For storage fencing: later incarnations are unaffected, whatever epoch they claim. `None` covers all incarnations.
    pub incarnation: Option<Incarnation>,
    /// Whether the node must end up powered off. If set, an agent that only cuts off storage or the network fails without doing
    /// anything.
    pub power: bool,
    /// The incarnation that this node presents to storage. A node that the storage refuses may not fence others.
    pub by: NodeIncarnation,
    /// The timeout, after which the request counts as failed.
    pub limit: Duration,
    /// For `fence_scsi`: cman's cluster ID, from which the default keys for kernel disks are derived.
    pub cluster_id: u16,
    /// For `fence_scsi`: whether every node in cluster.conf has been a member since the cluster started.
    pub has_seen_all: bool,
    /// For `fence_scsi`: the keys of the other nodes. `None` stands for a node's default key.
    pub other_keys: Vec<(NodeId, Option<String>)>,
    /// For `fence_scsi`: which of those keys have been registered by their owners.
    pub registrations: Registrations,
}

impl FenceRun {
    /// Returns the disks that the `devices` parameter of `fence_scsi` lists.
    pub fn devices(&self) -> Vec<&str> {
        ha_conf::reserved_disks(&self.parameters)
    }

    /// Returns the latest incarnation to fence, in the form that storage uses.
    pub fn last(&self) -> NodeIncarnation {
        NodeIncarnation {
            cluster: self.by.cluster.clone(),
            node: self.node,
            incarnation: self.incarnation.unwrap_or(Incarnation(u64::MAX)),
            epoch: self.epoch,
        }
    }
}

/// A cluster event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeEvent {
    /// The view is being replaced. Nothing that needs quorum may start until the next quorate [`NodeEvent::View`].
    Interrupted,
    /// A new view is installed.
    View(View),
    /// This partition has gained or lost quorum.
    Quorum {
        /// Whether the partition has quorum.
        quorate: bool,
        /// A description of the votes.
        reason: String,
    },
    /// This incarnation of a node is fenced. Its resources may be taken over in a quorate view.
    Fenced {
        /// The fenced node.
        node: NodeId,
        /// The fenced incarnation, or `None` if the node has not been seen since the cluster started.
        incarnation: Option<Incarnation>,
        /// The epoch at which that incarnation joined.
        epoch: Epoch,
    },
    /// The node may be used from now on.
    Unfenced {
        /// The unfenced node.
        node: NodeId,
        /// The node's incarnation.
        incarnation: Incarnation,
        /// The epoch at which it joined. The node presents this epoch to storage until it leaves or is evicted.
        epoch: Epoch,
    },
    /// The other nodes have continued without this one. It must release everything that it holds in the cluster (services, locks,
    /// mounts) and then call [`crate::node::Node::confirm_state_discarded`]. Until then, it stays inactive.
    Evicted {
        /// A human-readable reason.
        reason: String,
    },
    /// An event for a member of a group ([`crate::node::Node::join`]).
    Group {
        /// The group's name.
        group: String,
        /// The event.
        event: GroupEvent,
    },
    /// The results of a finished fence drill.
    DrillFinished(Vec<DrillCheck>),
    /// The node has left the cluster, and all reachable nodes know. This incarnation cannot rejoin.
    Left,
}
