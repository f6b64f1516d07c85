//! What passes between a node and what drives it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

pub use base::cluster::{Member, Standing, View};
use base::{Entropy, Epoch, Incarnation, Life, Mono, NodeId};
use ha_conf::{ClusterConf, Parameters};
pub use ha_fence::{Check, Verb};
pub use ha_link::{ClusterKey, Datagram};
pub use ha_membership::Stored;

use crate::Mark;
use crate::configuration::{Change, ConfigurationJob, File, Objection};
use crate::group::News;

/// What every call gets from outside.
pub struct Cx<'a> {
    /// Now.
    pub now: Mono,
    /// Now by the calendar, seconds since 1970: for histories, nothing is decided by it.
    pub unix: u64,
    /// Unpredictable bytes.
    pub entropy: &'a mut dyn Entropy,
}

/// How a node is set up.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Which of the configured nodes this is.
    pub me: NodeId,
    /// Its present life: greater than all before, and on stable storage already.
    pub incarnation: Incarnation,
    /// The cluster's key.
    pub key: ClusterKey,
    /// cluster.conf.
    pub conf: ClusterConf,
    /// The addresses of every configured node, this one included, in the order of its names.
    pub addresses: BTreeMap<NodeId, Vec<SocketAddr>>,
    /// What was on stable storage.
    pub stored: Stored,
    /// And what was beside it for this start.
    pub mark: Mark,
    /// The text of cluster.conf, and what was beside it.
    pub file: File,
}

/// What the driver does next, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Put this on stable storage in place of what was there, then call `persisted` with the number.
    Persist {
        /// Comes back.
        number: u64,
        /// What.
        stored: Stored,
    },
    /// Put this beside what is on stable storage, for the next start. Nothing waits for it.
    Mark(Mark),
    /// Have the quorum device, which this node holds, remember this in place of what it did, then call `remembered` with the
    /// number. At most [`ha_quorum::disk::MEMORY_BYTES_MAX`] bytes.
    Remember {
        /// Comes back.
        number: u64,
        /// What.
        memory: Vec<u8>,
    },
    /// Ask a fence device; `device_done` with the same id follows, however late.
    Run(Run),
    /// Look up names, or write cluster.conf; `configured` with the same number follows.
    Configure(ConfigurationJob),
    /// How a wish for another cluster.conf ended ([`crate::Node::propose`]).
    Answer {
        /// Whose.
        ticket: u64,
        /// What changed, or why nothing did.
        result: Result<Change, Objection>,
    },
    /// Something that those who use the cluster want to know.
    Event(Event),
    /// A line for the log.
    Log(String),
}

/// What a fence device is to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// Comes back.
    pub id: u64,
    /// The device's name.
    pub device: String,
    /// Its parameters; `agent` says what runs.
    pub parameters: Parameters,
    /// What to do.
    pub verb: Verb,
    /// About whom.
    pub node: NodeId,
    /// For the storage: it refuses each life of the node that came at this epoch or before, and does nothing for a node that
    /// it refuses itself.
    pub epoch: Epoch,
    /// For the storage, too: later incarnations are not meant, whatever epoch they name; none: all are.
    pub incarnation: Option<Incarnation>,
    /// Power fencing: the node has to be off then. An agent that only cuts it off from storage or network fails, and does nothing.
    pub power: bool,
    /// This node, as it names itself to storage: one that is refused there itself may not fence others.
    pub by: Life,
    /// A longer time is a failure.
    pub limit: Duration,
    /// For `fence_scsi`: the keys of the other nodes. `None` stands for a node's default key.
    pub other_keys: Vec<(NodeId, Option<String>)>,
}

impl Run {
    /// The latest life that is to end, as storage understands it.
    pub fn last(&self) -> Life {
        Life {
            cluster: self.by.cluster.clone(),
            node: self.node,
            incarnation: self.incarnation.unwrap_or(Incarnation(u64::MAX)),
            epoch: self.epoch,
        }
    }
}

/// What happened in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The view is being replaced: from here on nobody begins anything that needs the quorum, until the next [`Event::View`]
    /// that is quorate.
    Interrupted,
    /// Another view.
    View(View),
    /// Whether this side may go on changed.
    Quorum {
        /// It may.
        quorate: bool,
        /// In words: the votes.
        why: String,
    },
    /// This life of a node can do nothing any more: what it had may be taken over, in a quorate view.
    Fenced {
        /// Who.
        node: NodeId,
        /// Which life; none where it was never seen since the cluster started.
        incarnation: Option<Incarnation>,
        /// When that life came.
        epoch: Epoch,
    },
    /// The node may be used from now on.
    Unfenced {
        /// Who.
        node: NodeId,
        /// Which life.
        incarnation: Incarnation,
        /// When that life came: it names this epoch to the storage for as long as it lasts.
        epoch: Epoch,
    },
    /// Others went on without this node: it gives up all that it has from the cluster (services, locks, mounts), then
    /// [`crate::Node::gave_up`] is called. It takes part in nothing until then.
    Evicted {
        /// In words.
        why: String,
    },
    /// What a member of a group hears ([`crate::Node::join`]).
    News {
        /// Which group.
        group: String,
        /// What.
        news: News,
    },
    /// The end of a drill.
    Drilled(Vec<Check>),
    /// The node left the cluster, and everybody who could be reached knows. There is no way back in this life.
    Left,
}
