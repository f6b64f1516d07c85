//! Why a connection ended or an attempt failed: a message for people and a kind for programs.

use replicator_peer::handshake::HandshakeFailure;

use crate::api::ComplaintKind;

/// The reason that a resource has no connection.
#[derive(Clone, Debug)]
pub(crate) struct Complaint {
    pub kind: ComplaintKind,
    pub text: String,
}

impl Complaint {
    /// An administrator requested the disconnect.
    pub fn requested() -> Complaint {
        Complaint { kind: ComplaintKind::Requested, text: "disconnect requested".to_owned() }
    }

    /// The connection closed or timed out.
    pub fn inconclusive(text: &str) -> Complaint {
        Complaint { kind: ComplaintKind::Inconclusive, text: text.to_owned() }
    }
}

impl From<String> for Complaint {
    fn from(text: String) -> Complaint {
        Complaint { kind: ComplaintKind::Other, text }
    }
}

impl From<&str> for Complaint {
    fn from(text: &str) -> Complaint {
        text.to_owned().into()
    }
}

impl From<HandshakeFailure> for Complaint {
    fn from(failure: HandshakeFailure) -> Complaint {
        let kind = match failure {
            HandshakeFailure::Closed(_) | HandshakeFailure::Silent(_) => ComplaintKind::Inconclusive,
            _ => ComplaintKind::Other,
        };
        Complaint { kind, text: failure.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_failure_is_inconclusive_unless_the_peer_replied() {
        let kind = |failure| Complaint::from(failure).kind;
        assert_eq!(kind(HandshakeFailure::Closed("features")), ComplaintKind::Inconclusive);
        assert_eq!(kind(HandshakeFailure::Silent("features")), ComplaintKind::Inconclusive);
        assert_eq!(kind(HandshakeFailure::SecretWanted), ComplaintKind::Other);
    }
}
