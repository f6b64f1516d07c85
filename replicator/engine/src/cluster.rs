//! Resources whose peer is a node of the same cluster. If the nodes lose contact, the cluster decides which one continues.
//!
//! ```text
//!   connection lost ─▶ requests wait ─▶ ReplicaEvent::PeerLost ─▶ the cluster ─┬─▶ ClusterVerdict::Fenced ─▶ they resume without the peer
//!                                                                           └─▶ ClusterVerdict::Demote ───▶ they fail, the I/O gate closes
//!   the peer is a member ─▶ ClusterVerdict::PeerIsMember ─▶ connected ─▶ both are in sync ─▶ primary again, the I/O gate opens
//! ```
//!
//! Each resource has a `ResourceGuard` from `replicator/core/src/cluster`, which decides what a verdict requires. The resource executes the
//! guard's steps.

use std::net::IpAddr;

use base::{NodeId, NodeIncarnation};
use ha_stream::HandshakeParams;
pub use replicator_core::cluster::ClusterVerdict;
use replicator_formats::conf::HostAddress;

/// An error of the [`ClusterInterface`]'s implementation. The replicator only reports it.
pub type ClusterError = Box<dyn std::error::Error + Send + Sync>;

/// The interface to this node's cluster, if it has one.
pub trait ClusterInterface: Send + Sync {
    /// The local and the peer's address on each other network that the two nodes share. It may block.
    fn alternate_paths(&self, _local: &HostAddress, _peer: &HostAddress) -> Vec<(IpAddr, IpAddr)> {
        Vec::new()
    }

    /// Whether the other end of a resource's connection is a node of this node's cluster. May read files.
    fn has_peer(&self, resource: &str, peer: &HostAddress) -> bool;
    /// Like `has_peer`, for a connection that exists already: it does not disturb a pending verdict.
    fn is_cluster_peer(&self, resource: &str, peer: &HostAddress) -> bool {
        self.has_peer(resource, peer)
    }

    /// Whether the cluster's configuration makes a resource a service. May read files.
    fn is_service(&self, _resource: &str) -> bool {
        false
    }
    /// How a resource connects from `local` to `peer`. On an error, no connection is made. Called before each attempt; may read
    /// files.
    fn encryption_mode(
        &self,
        resource: &str,
        local: &HostAddress,
        peer: &HostAddress,
    ) -> Result<EncryptionMode, ClusterError>;
    /// The latest incarnation of `node` that is known to have ended. Does not block.
    fn ended(&self, node: NodeId) -> Option<NodeIncarnation>;
    /// Whether this node holds a valid lease, and so may complete requests for a guarded resource. Called for each request; does
    /// not block.
    fn has_lease(&self) -> bool;
    /// Whether this daemon is resuming after a planned restart that was announced to the cluster.
    fn is_resuming(&self) -> bool {
        false
    }
    /// Whether a resource's peer is in a planned restart, during which its host keeps the users of its devices. Does not block.
    fn is_peer_restarting(&self, _resource: &str) -> bool {
        false
    }
    /// Reports an event to the cluster. Does not block.
    fn report_event(&self, event: ReplicaEvent);
}

/// Whether a connection is encrypted.
#[derive(Clone, Debug)]
pub enum EncryptionMode {
    /// Plain DRBD, because the peer is not a node of this cluster.
    Unencrypted,
    /// Encryption is required, with these parameters.
    Encrypted(HandshakeParams),
    /// Plain DRBD, which an administrator has allowed for a node that cannot encrypt yet. As soon as the peer can encrypt, the
    /// connection uses these parameters.
    PlainUntilPeerEncrypts(HandshakeParams),
}

impl EncryptionMode {
    /// Whether the peer is a node of this node's cluster.
    pub fn is_cluster_peer(&self) -> bool {
        !matches!(self, EncryptionMode::Unencrypted)
    }
}

/// Whether the cluster decides which replica of a service continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceFencing {
    /// The cluster does not decide.
    Off,
    /// The cluster decides.
    On,
    /// The cluster decides from now on, and the nodes are reconnecting to enable fencing.
    Reconnecting,
}

/// A node without a cluster.
impl ClusterInterface for () {
    fn has_peer(&self, _: &str, _: &HostAddress) -> bool {
        false
    }

    fn encryption_mode(
        &self,
        _: &str,
        _: &HostAddress,
        _: &HostAddress,
    ) -> Result<EncryptionMode, ClusterError> {
        Ok(EncryptionMode::Unencrypted)
    }

    fn ended(&self, _: NodeId) -> Option<NodeIncarnation> {
        None
    }

    fn has_lease(&self) -> bool {
        true
    }

    fn report_event(&self, _: ReplicaEvent) {}
}

/// An event that the replicator reports to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaEvent {
    /// This node is primary and has lost its peer. I/O waits for a [`ClusterVerdict`].
    PeerLost {
        /// The resource's name.
        resource: String,
    },
    /// A write is waiting for a promotion, or a promoting device was fenced. See [`crate::auto_promote`].
    AutoPromote {
        /// The resource's name.
        resource: String,
    },
    /// An encrypted connection to a node was established.
    Encrypted {
        /// The peer.
        peer: NodeId,
    },
    /// The device's properties have changed, and its users must reread them: [`block::BlockDevice::common`].
    Changed {
        /// Its name in the registry.
        device: String,
    },
    /// The device now has a size, so users that wait for it can open it.
    DeviceReady {
        /// Its minor number.
        minor: u32,
    },
    /// The device's disk is no longer used, and the next daemon will not attach it either.
    DiskFailed {
        /// The device's minor number.
        minor: u32,
    },
    /// This node may use the device. Handles that were opened earlier stay invalid.
    Opened {
        /// Its name in the registry.
        device: String,
    },
    /// The device's users may have stale caches. The device stays closed until [`crate::Replicator::revoke_stale_users`] has succeeded.
    StaleUsers {
        /// The device's minor number.
        minor: u32,
    },
    /// This node may no longer use the device.
    Closed {
        /// Its name in the registry.
        device: String,
    },
}
