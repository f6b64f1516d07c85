//! The inputs and outputs of the fencing state machine.

use std::time::Duration;

pub use base::cluster::{Member, MemberStanding, View};
use base::{Epoch, Incarnation, Mono, NodeId};
use ha_conf::Parameters;
use serde::{Deserialize, Serialize};

/// The context that every call receives.
#[derive(Clone, Copy, Debug)]
pub struct Cx {
    /// The current monotonic time.
    pub now: Mono,
    /// The wall-clock time in seconds since 1970. It is used only for the history, never for decisions.
    pub unix: u64,
}

/// The policy for a node of a two-node cluster that starts alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoneStartPolicy {
    /// How long the node waits, in addition to `post_join_delay`, before it powers off its peer. With `None`, it waits until the
    /// peer joins or an operator confirms that it is off.
    pub max_wait: Option<Duration>,
}

/// Why a node that is missing at cluster startup may merely be slow to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlowStartReason {
    /// Its host responds on the network.
    HostReachable,
    /// Either the missing node or the local node was shut down gracefully.
    Stopped,
}

impl SlowStartReason {
    /// How long to wait for the node in addition to `post_join_delay`.
    pub(crate) fn max_wait(self) -> Duration {
        Duration::from_secs(if self == SlowStartReason::HostReachable { 20 } else { 60 })
    }

    pub(crate) fn description(self) -> &'static str {
        match self {
            SlowStartReason::HostReachable => "its host is reachable",
            SlowStartReason::Stopped => "it did not fail before this start",
        }
    }
}

/// The action requested from a fence device, as in the fence agent API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeviceAction {
    /// Fence the node.
    Off,
    /// Unfence the node.
    On,
    /// Off, then on. The action succeeds if the off step does.
    Reboot,
    /// Check that the device works.
    Status,
}

/// An action for the node to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FenceOutput {
    /// Run a fence device. The node must eventually call `device_done` with the same ID, however late.
    Run {
        /// The request ID, which increases with each request.
        id: u64,
        /// The device's name.
        device: String,
        /// The parameters from `fencedevices`, overridden by those from the method. `agent` selects the mechanism: `fence_plinth`
        /// for Plinth storage, `fence_scsi` for persistent reservations, or else an external program.
        parameters: Parameters,
        /// The action to perform.
        verb: DeviceAction,
        /// The target node.
        node: NodeId,
        /// For storage fencing: the storage permanently refuses every incarnation of the node that joined at or before this epoch (see
        /// [`FenceOutput::Unfenced`]). A delayed request therefore cannot harm a later incarnation. The storage also rejects fence
        /// requests from a node that it has fenced. Such a rejection tells that node to discard its state.
        epoch: Epoch,
        /// For storage fencing: later incarnations of the node are unaffected, whatever epoch they claim. If the victim's
        /// incarnation is unknown, this is `None`, and all incarnations that joined at or before `epoch` are fenced.
        incarnation: Option<Incarnation>,
        /// Whether the node must end up powered off. A device that only cuts off storage or the network then fails without doing
        /// anything. A node of a two-node cluster requests this if its peer may still be running services.
        power: bool,
        /// The timeout, after which the request counts as failed.
        limit: Duration,
    },
    /// Broadcast this message to the group `fence`. Each member passes it to [`crate::fence::Fence::delivered`]. The message must not be
    /// dropped: if the group cannot accept it yet, queue it and retry in order.
    Broadcast(Vec<u8>),
    /// This incarnation of the node and all earlier ones are fenced. Emitted on every member, once per incarnation.
    Fenced {
        /// The fenced node.
        node: NodeId,
        /// The fenced incarnation, or `None` if the node has not been seen since the cluster started.
        incarnation: Option<Incarnation>,
        /// The epoch at which it joined, as reported by [`FenceOutput::Unfenced`]. A node that discards its state rejoins with the
        /// same incarnation number but a later epoch.
        epoch: Epoch,
    },
    /// This node was fenced but is still running. It must stop all activity and rejoin without state.
    Evicted,
    /// The node is usable from now on, because all its unfence devices have admitted it. Emitted on every member.
    Unfenced {
        /// The unfenced node.
        node: NodeId,
        /// The node's incarnation.
        incarnation: Incarnation,
        /// The epoch at which it joined. The node presents this epoch to storage until it leaves or is evicted.
        epoch: Epoch,
    },
    /// The reply to [`crate::fence::Fence::leave`]: this node can now leave without being fenced.
    Released,
    /// The results of a finished fence drill.
    DrillFinished(Vec<DrillCheck>),
    /// A log line in fenced's wording, without the `fenced: ` prefix.
    Log(String),
}

/// A victim as `fence_tool` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VictimStatus {
    /// The node to be fenced.
    pub node: NodeId,
    /// A description of what is being done or waited for.
    pub state: String,
    /// The number of failed attempts.
    pub attempts: u32,
}

/// How a victim was proven to be fenced, or how that was attempted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FenceProof {
    /// By the devices of a fence method.
    Devices,
    /// By an operator who confirmed that the node is off.
    Acknowledged,
    /// By the node itself, which rejoined without state, so nothing of its earlier incarnation is running.
    Returned,
}

/// An entry in the fence history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceRecord {
    /// The victim.
    pub node: NodeId,
    /// The node that fenced the victim or received the acknowledgement.
    pub master: NodeId,
    /// The time in seconds since 1970, by the master's clock.
    pub unix: u64,
    /// The kind of proof.
    pub proof: FenceProof,
    /// A description of the node, method and devices that were used, or of who acknowledged the fence.
    pub by: String,
    /// Whether the attempt succeeded.
    pub success: bool,
    /// The reason for a failure.
    #[serde(rename = "why")]
    pub error: Option<String>,
    /// The duration in milliseconds.
    pub took_ms: u64,
}

/// A drill's result for one fence device of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillCheck {
    /// The node that the device would fence.
    pub node: NodeId,
    /// The method that contains the device.
    pub method: String,
    /// The device's name. Empty if the node has no device.
    pub device: String,
    /// The problem, if the check failed.
    pub problem: Option<String>,
    /// The response time in milliseconds.
    pub took_ms: u64,
}

/// Why a manual request was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FenceRefusal {
    /// This node does not have the cluster's fencing state yet.
    #[error("this node has not joined a quorate view yet, and fencing requires quorum")]
    NoQuorateView,
    /// The node is not being fenced.
    #[error("{0} is not being fenced, so there is nothing to acknowledge")]
    NoVictim(String),
    /// The node is not a member.
    #[error("{0} is not a cluster member, so there is nothing to fence")]
    NoMember(String),
    /// The node is in the view, but has not announced itself yet.
    #[error("cannot fence {0} while it is joining the cluster: try again in a moment")]
    Joining(String),
    /// No other member would be left to fence the node.
    #[error("cannot fence {0}: fencing requires another member that is not being fenced itself")]
    NoExecutor(String),
    /// A drill is already running.
    #[error("a fence drill is already running; wait for it to finish")]
    DrillRunning,
}
