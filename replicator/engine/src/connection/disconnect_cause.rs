//! Why a connection ended or an attempt failed: a message for people and a kind for programs.

use replicator_core::peer::handshake::HandshakeFailure;

use crate::api::DisconnectKind;

/// The reason that a resource has no connection.
#[derive(Clone, Debug)]
pub(crate) struct DisconnectCause {
    pub kind: DisconnectKind,
    pub text: String,
}

impl DisconnectCause {
    /// An administrator requested the disconnect.
    pub fn requested() -> DisconnectCause {
        DisconnectCause { kind: DisconnectKind::Requested, text: "disconnect requested".to_owned() }
    }

    /// The connection closed or timed out.
    pub fn inconclusive(text: &str) -> DisconnectCause {
        DisconnectCause { kind: DisconnectKind::Inconclusive, text: text.to_owned() }
    }
}

impl From<String> for DisconnectCause {
    fn from(text: String) -> DisconnectCause {
        DisconnectCause { kind: DisconnectKind::Other, text }
    }
}

impl From<&str> for DisconnectCause {
    fn from(text: &str) -> DisconnectCause {
        text.to_owned().into()
    }
}

impl From<HandshakeFailure> for DisconnectCause {
    fn from(failure: HandshakeFailure) -> DisconnectCause {
        let kind = match failure {
            HandshakeFailure::Closed(_) | HandshakeFailure::Timeout(_) => DisconnectKind::Inconclusive,
            _ => DisconnectKind::Other,
        };
        DisconnectCause { kind, text: failure.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_failure_is_inconclusive_unless_the_peer_replied() {
        let kind = |failure| DisconnectCause::from(failure).kind;
        assert_eq!(kind(HandshakeFailure::Closed("features")), DisconnectKind::Inconclusive);
        assert_eq!(kind(HandshakeFailure::Timeout("features")), DisconnectKind::Inconclusive);
        assert_eq!(kind(HandshakeFailure::PeerRequiresSecret), DisconnectKind::Other);
    }
}
