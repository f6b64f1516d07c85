//! What passes between the links and the node that drives them.

use std::net::SocketAddr;
use std::time::Duration;

use base::{Entropy, Incarnation, Mono, NodeId};

/// Bytes of one message at most.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Bytes that wait for one peer at most; [`SendError::Full`] beyond.
pub const QUEUE_BYTES_MAX: usize = 16 << 20;

/// What every call gets from outside.
pub struct Cx<'a> {
    /// Now.
    pub now: Mono,
    /// Unpredictable bytes.
    pub entropy: &'a mut dyn Entropy,
}

/// The cluster's shared key. It is in no `Debug`.
#[derive(Clone)]
pub struct ClusterKey(pub [u8; 32]);

impl std::fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterKey(***)")
    }
}

/// A node that may be talked to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Who.
    pub id: NodeId,
    /// Its addresses; path n leads from this node's nth to the peer's nth.
    pub addresses: Vec<SocketAddr>,
}

/// Heartbeat's words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timers {
    /// A sign of life on each path so often.
    pub keepalive: Duration,
    /// A peer that was silent for so long is late: a line for the log.
    pub warntime: Duration,
    /// A peer that was silent on every path for so long is dead.
    pub deadtime: Duration,
}

impl Default for Timers {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Timers { keepalive: ms(50), warntime: ms(250), deadtime: ms(500) }
    }
}

impl Timers {
    /// Those of the slower one in everything: what two nodes go by whose files say different things, so that neither is dead to
    /// the other one before its time.
    pub(crate) fn slower(self, other: Timers) -> Timers {
        Timers {
            keepalive: self.keepalive.max(other.keepalive),
            warntime: self.warntime.max(other.warntime),
            deadtime: self.deadtime.max(other.deadtime),
        }
    }
}

/// How the links are set up.
#[derive(Clone, Debug)]
pub struct LinkConfig {
    /// The cluster's name: nodes of clusters with other names are not answered.
    pub cluster: String,
    /// This node.
    pub me: NodeId,
    /// Its present life.
    pub incarnation: Incarnation,
    /// The cluster's key.
    pub key: ClusterKey,
    /// The others.
    pub peers: Vec<Peer>,
    /// Times.
    pub timers: Timers,
}

/// A datagram to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datagram {
    /// From this node's nth address.
    pub path: usize,
    /// Where to.
    pub to: SocketAddr,
    /// Its bytes, at most 1400.
    pub bytes: Vec<u8>,
}

/// What happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// There is an association with this life of the peer.
    Up {
        /// Who.
        peer: NodeId,
        /// Which life.
        incarnation: Incarnation,
    },
    /// The association is over, and so are its paths. What was sent and not acknowledged may have arrived or not.
    Down {
        /// Who.
        peer: NodeId,
        /// Why, in words for a log.
        why: String,
    },
    /// A message.
    Message {
        /// From whom.
        peer: NodeId,
        /// Its bytes.
        bytes: Vec<u8>,
    },
    /// An earlier life of the peer calls than was seen already: its incarnation did not grow over a start, or two nodes have
    /// the same id. Told once for a life.
    Refused {
        /// Who.
        peer: NodeId,
        /// The life that calls.
        incarnation: Incarnation,
        /// The latest one that was seen.
        latest: Incarnation,
    },
    /// The peer refuses this node, because it has seen a later incarnation of it. Repeated for each attempt to connect.
    Outdated {
        /// Who refuses.
        peer: NodeId,
        /// The latest incarnation of this node that it has seen.
        latest: Incarnation,
    },
    /// The peer has not been heard for the warntime.
    Late {
        /// Who.
        peer: NodeId,
        /// For how long.
        silent: Duration,
    },
    /// A path came or went; the association stays. After [`Event::Up`] each path is told of once it works.
    Path {
        /// Who.
        peer: NodeId,
        /// Which.
        path: usize,
        /// Whether it works.
        works: bool,
    },
}

/// A path, for an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathStatus {
    /// Whether datagrams pass in both directions.
    pub works: bool,
    /// Whether messages go here.
    pub active: bool,
    /// The smoothed round trip, once it was measured.
    pub round_trip: Option<Duration>,
}

/// A peer, for an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// Who.
    pub id: NodeId,
    /// The life that there is an association with.
    pub incarnation: Option<Incarnation>,
    /// A life that was refused last, since a later one was seen: its incarnation did not grow over a start, or two nodes have
    /// the same id.
    pub refused: Option<Incarnation>,
    /// The silence after which it counts as dead, while there is one.
    pub deadtime: Option<Duration>,
    /// Its paths, while there is one.
    pub paths: Vec<PathStatus>,
    /// Bytes that it has not acknowledged.
    pub waiting_bytes: usize,
    /// Datagrams of messages that were sent again within this association.
    pub repetitions: u64,
}

/// Why a message was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// No association.
    #[error("node {0} is not connected")]
    Down(NodeId),
    /// Too much waits already.
    #[error("too much waits for node {0}")]
    Full(NodeId),
    /// Longer than [`MESSAGE_BYTES_MAX`].
    #[error("a message of {0} bytes is longer than {MESSAGE_BYTES_MAX}")]
    TooLong(usize),
}
