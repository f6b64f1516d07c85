//! Why a handshake failed or a stream ended, worded for the logs of both ends.

use base::NodeIncarnation;

/// A handshake or stream failure.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecureStreamError {
    /// The peer speaks unencrypted DRBD.
    #[error(
        "{0} speaks plain DRBD, and the connection with a node of this cluster is encrypted: \
         {0} needs the cluster's key (/etc/cluster/key) and a cluster.conf that names both nodes. \
         Where it cannot encrypt yet, `touch /etc/cluster/{0}.plain` on this node allows that until it can"
    )]
    Plain(String),
    /// The peer closed the connection instead of replying.
    #[error(
        "{0} ends each encrypted connection without an answer, as a DRBD does that knows of none: \
         it needs `plinthd`, the cluster's key (/etc/cluster/key) and a cluster.conf that names both nodes. \
         Where it cannot encrypt yet, `touch /etc/cluster/{0}.plain` on this node allows that until it can"
    )]
    Unanswered(String),
    /// The first bytes match no supported protocol.
    #[error("a connection began with {0:02x?}: that is neither a Plinth nor a DRBD")]
    Foreign([u8; 4]),
    /// The keys differ.
    #[error("{0} has another cluster key: copy /etc/cluster/key from one node to the other")]
    OtherKey(String),
    /// The peer uses an unsupported protocol version.
    #[error("{0} encrypts by version {1}, and this node by version {ours}: install the same Plinth on both nodes", ours = crate::handshake::VERSION)]
    Version(String, u8),
    /// The two ends have no cipher in common.
    #[error("{0} has no cipher that this node has: install the same Plinth on both nodes")]
    Cipher(String),
    /// The peer is not the expected node.
    #[error(
        "a node is there that calls itself {found}, where drbd.conf means {wanted}: correct the addresses in drbd.conf, \
         or the names and ids in cluster.conf"
    )]
    OtherNode {
        /// The peer's name and incarnation.
        found: String,
        /// The name and ID of the expected node.
        wanted: String,
    },
    /// The peer's incarnation was fenced, or the node has restarted since.
    #[error(
        "{name} is there as {life}, and that life of it is over since {ended}: it has to join the cluster again"
    )]
    Over {
        /// The node's name.
        name: String,
        /// The incarnation that the peer presents.
        life: Box<NodeIncarnation>,
        /// The last incarnation that is known to have ended.
        ended: Box<NodeIncarnation>,
    },
    /// The peer refuses this node.
    #[error("{0} refuses this node: {1}")]
    Refused(String, String),
    /// The peer's handshake message is malformed.
    #[error(
        "{0} does not keep to the protocol of encrypted connections: install the same Plinth on both nodes"
    )]
    Malformed(String),
    /// A record is not the next one that the peer encrypted.
    #[error("what came on the encrypted connection was changed on its way")]
    Changed,
}
