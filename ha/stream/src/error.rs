//! Why a handshake failed or a stream ended, worded for the logs of both ends.

use base::{NodeIncarnation, shell_command};

/// A handshake or stream failure.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecureStreamError {
    /// The peer speaks unencrypted DRBD.
    #[error(
        "{0} uses unencrypted DRBD, but connections between nodes of this cluster are encrypted: {0} needs the cluster key \
         (/etc/cluster/key) and a cluster.conf that lists both nodes. If it cannot encrypt yet, run `{command}` on \
         this node to allow plaintext until it can", command = shell_command!("touch /etc/cluster/{}.plain", .0))]
    PeerUnencrypted(String),
    /// The peer closed the connection instead of replying.
    #[error(
        "{0} closes every encrypted connection without replying, like a DRBD peer that does not support encryption: it needs \
         `plinthd`, the cluster key (/etc/cluster/key) and a cluster.conf that lists both nodes. If it cannot encrypt yet, run `{command}` on this node to allow plaintext until it can", command = shell_command!("touch /etc/cluster/{}.plain", .0))]
    ClosedWithoutReply(String),
    /// The first bytes match no supported protocol.
    #[error("unknown protocol: the connection started with {0:02x?}, which is neither Plinth nor DRBD")]
    UnknownProtocol([u8; 4]),
    /// The keys differ.
    #[error("{0} has a different cluster key; copy /etc/cluster/key from one node to the other")]
    KeyMismatch(String),
    /// The peer uses an unsupported protocol version.
    #[error(
        "{0} uses encryption protocol version {1}, but this node uses version {ours}; install the same Plinth release on both nodes",
        ours = crate::VERSION
    )]
    Version(String, u8),
    /// The two ends have no cipher in common.
    #[error("{0} has no cipher in common with this node; install the same Plinth release on both nodes")]
    Cipher(String),
    /// The peer is not the expected node.
    #[error(
        "the peer identifies itself as {found}, but drbd.conf expects {expected}; correct the addresses in drbd.conf, or the node names \
         and IDs in cluster.conf"
    )]
    OtherNode {
        /// The peer's name and incarnation.
        found: String,
        /// The name and ID of the expected node.
        expected: String,
    },
    /// The peer's incarnation was fenced, or the node has restarted since.
    #[error(
        "{name} connected as incarnation {incarnation}, but its incarnations up to {ended} have ended; it must rejoin the cluster"
    )]
    IncarnationEnded {
        /// The node's name.
        name: String,
        /// The incarnation that the peer presents.
        incarnation: Box<NodeIncarnation>,
        /// The last incarnation that is known to have ended.
        ended: Box<NodeIncarnation>,
    },
    /// The peer refuses this node.
    #[error("{0} rejected this node: {1}")]
    Refused(String, String),
    /// The peer's handshake message is malformed.
    #[error("{0} violated the encryption protocol; install the same Plinth release on both nodes")]
    Malformed(String),
    /// A record was modified, or is not the next record in the peer's sequence.
    #[error("data on the encrypted connection was modified in transit")]
    Changed,
}
