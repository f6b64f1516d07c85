//! Why a handshake failed, and what to do next.

use std::time::Duration;

use replicator_formats::wire::auth::AuthError;
use replicator_formats::wire::hello::HelloError;
use replicator_formats::wire::{Command, ProtocolVersion, WireError};

use super::SettingMismatch;

/// What to do after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReconnectDecision {
    /// Retry after this delay.
    Retry(Duration),
    /// Stop, because every attempt would fail until a configuration changes.
    StandAlone,
}

/// Why a handshake failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeFailure {
    /// A connection ended.
    #[error("connection closed while waiting for the peer's {0} packet")]
    Closed(&'static str),
    /// The peer did not respond in time.
    #[error("timed out waiting for the peer's {0} packet")]
    Timeout(&'static str),
    /// The nodes have no protocol version in common.
    #[error("no common protocol version: this node supports {}-{}, the peer supports {}-{}", ours.0, ours.1, theirs.0, theirs.1)]
    VersionMismatch {
        /// This node's lowest and highest version.
        ours: (u32, u32),
        /// The peer's lowest and highest version.
        theirs: (u32, u32),
    },
    /// The peer's first packet is malformed.
    #[error(transparent)]
    Hello(#[from] HelloError),
    /// A packet is malformed.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The peer sent a packet out of order.
    #[error("the peer sent {found} instead of {expected}")]
    Unexpected {
        /// The packet that it sent.
        found: Command,
        /// The expected packet.
        expected: &'static str,
    },
    /// This node requires a secret, but the peer has none.
    #[error("this node requires a shared-secret, but the peer has none")]
    PeerWithoutSecret,
    /// The peer requires a secret, but this node has none.
    #[error("the peer requires a shared-secret, but this node has none")]
    PeerRequiresSecret,
    /// The secret is wrong.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// A setting differs between the nodes.
    #[error(transparent)]
    Settings(#[from] SettingMismatch),
    /// The configuration names an unsupported algorithm.
    #[error(
        "unsupported data-integrity-alg {0}: expected crc32c, md5, sha1, sha224, sha256, sha384 or sha512"
    )]
    Integrity(String),
    /// The peer is too old to support a dry run.
    #[error("a dry run requires protocol version 92, but version {0} was negotiated")]
    DryRun(ProtocolVersion),
}

impl HandshakeFailure {
    /// Whether the failure persists until a configuration changes. As in DRBD, the node that rejects its peer goes to StandAlone.
    /// The rejected node keeps retrying, so you only need to reconfigure the node that rejected it.
    pub fn is_final(&self) -> bool {
        match self {
            HandshakeFailure::Closed(_)
            | HandshakeFailure::Timeout(_)
            | HandshakeFailure::PeerRequiresSecret
            | HandshakeFailure::Unexpected { .. } => false,
            HandshakeFailure::Hello(error) => !matches!(error, HelloError::Magic(_)),
            // An unknown value in the PROTOCOL packet means that a setting differs between the nodes.
            HandshakeFailure::Wire(error) => {
                matches!(error, WireError::Field { command: Command::Protocol, .. })
            }
            HandshakeFailure::Auth(_)
            | HandshakeFailure::VersionMismatch { .. }
            | HandshakeFailure::PeerWithoutSecret
            | HandshakeFailure::Settings(_)
            | HandshakeFailure::Integrity(_)
            | HandshakeFailure::DryRun(_) => true,
        }
    }
}
