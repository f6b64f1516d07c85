//! The initiator's operations on the control socket. `iscsi.login` is in initiator/engine/src/local, because it also attaches disks.

use runtime::control::{self, Done, Failure, FailureKind};
use serde::{Deserialize, Serialize};

use crate::{
    ConnectParams, DiscoveredTarget, DiskView, InitiatorError, InitiatorErrorKind, SessionView, Sid,
};

/// The failure kind if the daemon does not run the initiator. The other failure kinds are the variants of [`InitiatorErrorKind`].
pub const NO_ENGINE: FailureKind = FailureKind::new("no_engine");

control::operations! {
    /// Lists a portal's targets.
    Discover = "iscsi.discover": ConnectParams => Vec<DiscoveredTarget>;
    /// Detaches a session's disks, and ends the session.
    Logout = "iscsi.logout": LogoutRequest => Done;
    /// Scans a session for new LUNs.
    Rescan = "iscsi.rescan": RescanRequest => Done;
    /// Lists the sessions.
    ListSessions = "iscsi.sessions": () => Vec<SessionView>;
    /// Lists the disks and their paths.
    ListDisks = "iscsi.disks": () => Vec<DiskView>;
}

/// The arguments of [`Logout`].
#[derive(Debug, Serialize, Deserialize)]
pub struct LogoutRequest {
    /// The session ID.
    pub sid: Sid,
    /// Whether to log out even if a disk that loses its last path is in use.
    #[serde(default)]
    pub force: bool,
}

/// The arguments of [`Rescan`].
#[derive(Debug, Serialize, Deserialize)]
pub struct RescanRequest {
    /// The session ID.
    pub sid: Sid,
}

/// Converts an engine error to an error reply.
pub fn failure_of(error: InitiatorError) -> Failure {
    let kind = serde_json::to_value(error.kind).and_then(serde_json::from_value::<FailureKind>);
    Failure::new(kind.unwrap_or(Failure::OTHER), error.message)
}

/// The engine's error kind in an error reply, if it has one.
pub fn error_kind_of(failure: &Failure) -> Option<InitiatorErrorKind> {
    serde_json::from_value(failure.kind.name().into()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_kind_survives_the_control_socket() {
        let failure = failure_of(InitiatorError { kind: InitiatorErrorKind::Busy, message: "in use".into() });
        assert_eq!(failure, Failure::new(Failure::BUSY, "in use"));
        assert_eq!(error_kind_of(&failure), Some(InitiatorErrorKind::Busy));
        assert_eq!(error_kind_of(&Failure::new(NO_ENGINE, "")), None);
    }
}
