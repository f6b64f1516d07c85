//! The inputs and outputs of the link state machine.

use std::net::SocketAddr;
use std::time::Duration;

use base::{Entropy, Incarnation, Mono, NodeId};

/// The maximum size of a message.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The maximum number of bytes queued for one peer. Beyond it, sending fails with [`LinkSendError::Full`].
pub const QUEUE_BYTES_MAX: usize = 16 << 20;

/// The context that every call receives.
pub struct Cx<'a> {
    /// The current monotonic time.
    pub now: Mono,
    /// A source of unpredictable random bytes.
    pub entropy: &'a mut dyn Entropy,
}

/// The cluster's shared key. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey {
    /// The key with which this host starts handshakes.
    pub current: [u8; 32],
    /// A second key that it accepts during a rotation.
    pub alternate: Option<[u8; 32]>,
}

impl ClusterKey {
    /// A key that is not being rotated.
    pub const fn new(current: [u8; 32]) -> ClusterKey {
        ClusterKey { current, alternate: None }
    }

    /// The keys with which a peer may start a handshake.
    pub fn accepted(&self) -> impl Iterator<Item = ClusterKey> {
        std::iter::once(self.current).chain(self.alternate).map(ClusterKey::new)
    }

    /// Whether a peer that presents `other` is accepted.
    pub fn accepts(&self, other: &ClusterKey) -> bool {
        self.accepted().any(|key| key.current == other.current)
    }
}

impl std::fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterKey(***)")
    }
}

/// A node that this node may communicate with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerConfig {
    /// The peer's node ID.
    pub id: NodeId,
    /// The peer's addresses. Path n connects this node's nth address to the peer's nth address.
    pub addresses: Vec<SocketAddr>,
}

/// The link timers, named as in Heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timers {
    /// The heartbeat interval on each path.
    pub keepalive: Duration,
    /// How long a peer may be silent before it is logged as late.
    pub warntime: Duration,
    /// How long a peer may be silent on all paths before it is declared dead.
    pub deadtime: Duration,
}

impl Default for Timers {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Timers { keepalive: ms(50), warntime: ms(250), deadtime: ms(500) }
    }
}

impl Timers {
    /// Returns the larger value of each timer. Two nodes with different settings both use the larger values, so that neither declares
    /// the other dead prematurely.
    pub(crate) fn max_per_timer(self, other: Timers) -> Timers {
        Timers {
            keepalive: self.keepalive.max(other.keepalive),
            warntime: self.warntime.max(other.warntime),
            deadtime: self.deadtime.max(other.deadtime),
        }
    }
}

/// The configuration of a node's links.
#[derive(Clone, Debug)]
pub struct LinkConfig {
    /// The cluster's name. Nodes of a cluster with another name get no reply.
    pub cluster: String,
    /// The local node.
    pub me: NodeId,
    /// The local node's incarnation.
    pub incarnation: Incarnation,
    /// The cluster's key.
    pub key: ClusterKey,
    /// The other nodes.
    pub peers: Vec<PeerConfig>,
    /// The heartbeat timers.
    pub timers: Timers,
}

/// A datagram to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datagram {
    /// The index of the local address to send from.
    pub path: usize,
    /// The destination address.
    pub to: SocketAddr,
    /// The payload, of at most 1400 bytes.
    pub bytes: Vec<u8>,
}

/// An event from the links.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkEvent {
    /// An association with this incarnation of the peer has been established.
    Up {
        /// The peer's node ID.
        peer: NodeId,
        /// The peer's incarnation.
        incarnation: Incarnation,
    },
    /// The association and all its paths have ended. Unacknowledged messages may or may not have arrived.
    Down {
        /// The peer's node ID.
        peer: NodeId,
        /// The reason, for the log.
        reason: String,
    },
    /// A message has arrived.
    Message {
        /// The sender.
        peer: NodeId,
        /// The message's content.
        bytes: Vec<u8>,
    },
    /// The peer tried to connect with an incarnation that is older than the latest one seen. Either its incarnation did not increase
    /// across a restart, or two nodes have the same ID. Reported once per incarnation.
    Refused {
        /// The peer's node ID.
        peer: NodeId,
        /// The incarnation that tried to connect.
        incarnation: Incarnation,
        /// The latest incarnation seen.
        latest: Incarnation,
    },
    /// The peer refuses this node, because it has seen a later incarnation of this node. Repeated for each attempt to connect.
    Outdated {
        /// The peer that refuses.
        peer: NodeId,
        /// The latest incarnation of this node that the peer has seen.
        latest: Incarnation,
    },
    /// The peer has been silent for `warntime`.
    HeartbeatLate {
        /// The peer's node ID.
        peer: NodeId,
        /// How long the peer has been silent.
        silence: Duration,
    },
    /// A path has come up or gone down, while the association continues. After [`LinkEvent::Up`], each path is reported once it
    /// works.
    Path {
        /// The peer's node ID.
        peer: NodeId,
        /// The path's index.
        path: usize,
        /// Whether the path works.
        is_up: bool,
    },
}

/// The status of a path, for display.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathStatus {
    /// Whether datagrams pass in both directions.
    pub is_up: bool,
    /// Whether messages are sent on this path.
    pub active: bool,
    /// The smoothed round-trip time, once it has been measured.
    pub round_trip: Option<Duration>,
}

/// The status of a peer, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer's node ID.
    pub id: NodeId,
    /// The peer's incarnation, if there is an association.
    pub incarnation: Option<Incarnation>,
    /// The last incarnation that was refused because a later one had been seen. Either the peer's incarnation did not increase
    /// across a restart, or two nodes have the same ID.
    pub refused: Option<Incarnation>,
    /// How long the peer may be silent before it is declared dead, if there is an association.
    pub deadtime: Option<Duration>,
    /// The peer's paths, if there is an association.
    pub paths: Vec<PathStatus>,
    /// The number of bytes that the peer has not acknowledged.
    pub waiting_bytes: usize,
    /// The number of message datagrams retransmitted in this association.
    pub retransmit_count: u64,
}

/// Why a message was not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkSendError {
    /// There is no association with the peer.
    #[error("node {0} is not connected")]
    Down(NodeId),
    /// The peer's send queue is full.
    #[error("the send queue for node {0} is full")]
    Full(NodeId),
    /// The message is longer than [`MESSAGE_BYTES_MAX`].
    #[error("message of {0} bytes exceeds the limit of {MESSAGE_BYTES_MAX}")]
    TooLong(usize),
}
