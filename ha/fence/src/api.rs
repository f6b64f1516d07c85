//! What passes between the machine and the node that drives it.

use std::time::Duration;

pub use base::cluster::{Member, Standing, View};
use base::{Epoch, Incarnation, Mono, NodeId};
use ha_conf::Parameters;
use serde::{Deserialize, Serialize};

/// What every call gets from outside.
#[derive(Clone, Copy, Debug)]
pub struct Cx {
    /// Now.
    pub now: Mono,
    /// Now by the calendar, seconds since 1970: for the history, nothing is decided by it.
    pub unix: u64,
}

/// One of two nodes is alone at its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alone {
    /// Beyond `post_join_delay`, how long it waits before it turns the other one off; none: until that comes, or a person says that
    /// it is off.
    pub patience: Option<Duration>,
}

/// Why a node that is missing at a cluster's start may only be slower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slower {
    /// Its machine answers.
    Boots,
    /// It was stopped in order, or this node was.
    Stopped,
}

impl Slower {
    /// How long it is waited for beyond `post_join_delay`.
    pub(crate) fn patience(self) -> Duration {
        Duration::from_secs(if self == Slower::Boots { 20 } else { 60 })
    }

    pub(crate) fn why(self) -> &'static str {
        match self {
            Slower::Boots => "its machine answers",
            Slower::Stopped => "it was not lost before this start",
        }
    }
}

/// What a device is asked to do (the fence agents' API).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verb {
    /// Make the node harmless.
    Off,
    /// Let it in again.
    On,
    /// Off, then on; it succeeds where off did.
    Reboot,
    /// Does the device work?
    Status,
}

/// What the node does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Ask a device; `device_done` with the same id follows, however late.
    Run {
        /// Comes back. Grows.
        id: u64,
        /// The device's name.
        device: String,
        /// Its parameters: those of `fencedevices`, then those of the method. `agent` says what runs: `fence_plinth` is the
        /// storage itself, `fence_scsi` persistent reservations, anything else a program.
        parameters: Parameters,
        /// What to do.
        verb: Verb,
        /// About whom.
        node: NodeId,
        /// For the storage: it refuses each life of the node that came at this epoch or before ([`Output::Unfenced`] says
        /// when a life came), for ever, and does nothing for a node that it refuses itself: that one learns so that it was
        /// fenced, and gives up its state. A request that arrives late does not hurt a later life.
        epoch: Epoch,
        /// For the storage, too: later incarnations of the node are not meant, whatever epoch they name. None where the
        /// victim's is not known: all are meant that came at `epoch` or before.
        incarnation: Option<Incarnation>,
        /// Power fencing: the node has to be off then. A device that only cuts it off from storage or network fails, and does
        /// nothing. A node of a two-node cluster requests this if its peer may keep running services.
        power: bool,
        /// A longer time is a failure.
        limit: Duration,
    },
    /// Broadcast to the group `fence`; each member hands it to [`crate::Fence::delivered`]. It must not be dropped: where the
    /// group does not take it yet, it is kept and offered again, in order.
    Broadcast(Vec<u8>),
    /// This life of the node, and all before it, can do nothing any more. On every member, once for a life.
    Fenced {
        /// Who.
        node: NodeId,
        /// Which life; none where it was never seen since the cluster started.
        incarnation: Option<Incarnation>,
        /// When that life came ([`Output::Unfenced`] said it). A node that gave its state up lives on in the same
        /// incarnation, but in another life.
        epoch: Epoch,
    },
    /// This node was fenced, and still runs: it gives up all that it does, and comes back without state.
    Evicted,
    /// The node may be used, from now on: it is let in by all devices that it needs. On every member.
    Unfenced {
        /// Who.
        node: NodeId,
        /// Which life.
        incarnation: Incarnation,
        /// When that life came: it names this epoch to the storage for as long as it lasts.
        epoch: Epoch,
    },
    /// After [`crate::Fence::leave`]: nobody fences this node when it goes now.
    Released,
    /// The end of a drill.
    Drilled(Vec<Check>),
    /// A line for the log, in fenced's words (`fenced: ` is the program's name, and not in it).
    Log(String),
}

/// A victim as `fence_tool` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Victim {
    /// Who.
    pub node: NodeId,
    /// What is being done or waited for, in words.
    pub state: String,
    /// How often a method failed.
    pub attempts: u32,
}

/// How a victim was, or was to be, proven harmless.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Proof {
    /// The devices of a method.
    Devices,
    /// A person who says that it is off.
    Acknowledged,
    /// The node itself: it is back without state, so that nothing of its earlier life runs.
    Returned,
}

/// Something that was done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Who.
    pub node: NodeId,
    /// Who did it, or heard the acknowledgement.
    pub master: NodeId,
    /// Seconds since 1970, by that node's clock.
    pub unix: u64,
    /// What counts as the proof.
    pub proof: Proof,
    /// By which node, method and devices, or by whose acknowledgement.
    pub by: String,
    /// Whether it worked.
    pub success: bool,
    /// Why not.
    pub why: Option<String>,
    /// How long it took, milliseconds.
    pub took_ms: u64,
}

/// What a drill found out about one device of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// Whom the device would fence.
    pub node: NodeId,
    /// In which method.
    pub method: String,
    /// Its name; empty where the node has none.
    pub device: String,
    /// What is wrong, where something is.
    pub problem: Option<String>,
    /// How long it took to answer, milliseconds.
    pub took_ms: u64,
}

/// Why something that was asked for by hand is not done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// This node does not know what goes on.
    #[error("this node is not in a quorate view yet: fencing runs only there")]
    NotThere,
    /// Nobody fences it.
    #[error("{0} is not being fenced: there is nothing to acknowledge")]
    NoVictim(String),
    /// It is not a member.
    #[error("{0} is not a member: nothing of it is left to fence")]
    NoMember(String),
    /// It is in the view, but has not announced itself yet.
    #[error("cannot fence {0} while it is joining the cluster: try again in a moment")]
    Joining(String),
    /// Fencing it would leave nobody.
    #[error(
        "nobody would be left to fence {0}: another member has to be there that is not being fenced itself"
    )]
    NobodyLeft(String),
    /// One is running.
    #[error("a drill is already running: wait for its end")]
    Drilling,
}
