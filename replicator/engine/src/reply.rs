//! The replies to drbdsetup requests, with drbdsetup's messages and exit codes.

use std::fmt;
use std::net::SocketAddr;
use std::sync::mpsc::Receiver;

use base::invariant::Violation;
use reactor::ReactorCallError;
use replicator_formats::conf::HostAddress;
use replicator_formats::conf::request::{FailureCause, ReplicatorReply};
use replicator_formats::wire::state::StateChangeReply;

use crate::{error_code, violations};

/// Why a request was refused: DRBD's error number, exit code and message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequestRefusal {
    /// The object that the refusal concerns. It is `??` in the cases where DRBD prints `??`.
    subject: String,
    number: i32,
    exit: u8,
    message: String,
    is_timeout: bool,
}

impl RequestRefusal {
    pub fn new(number: i32, message: String) -> RequestRefusal {
        RequestRefusal { subject: "??".into(), number, exit: 10, message, is_timeout: false }
    }

    /// Records whether a timeout caused the refusal, in which case a retry may succeed.
    pub fn with_timeout(self, is_timeout: bool) -> RequestRefusal {
        RequestRefusal { is_timeout, ..self }
    }

    pub fn unknown_minor() -> RequestRefusal {
        RequestRefusal::new(error_code::MINOR_INVALID, "Device minor not allocated".into())
    }

    pub fn no_disk() -> RequestRefusal {
        RequestRefusal::new(error_code::NO_DISK, "Device does not have a disk-config".into())
    }

    pub fn invalid_request() -> RequestRefusal {
        RequestRefusal::new(error_code::INVALID_REQUEST, "Invalid configuration request".into())
    }

    pub fn minor_exists(minor: u32) -> RequestRefusal {
        let message = "Minor or volume exists already (delete it first)";

        RequestRefusal::new(error_code::MINOR_OR_VOLUME_EXISTS, message.into()).of(minor)
    }

    pub fn peer_is_restarting(minor: u32) -> RequestRefusal {
        let message =
            "The peer's daemon is restarting, and its host may still use the device; try again in a moment";

        RequestRefusal { message: message.into(), ..state_refused(minor, StateChangeReply::TWO_PRIMARIES) }
    }

    pub fn already_attached_error() -> RequestRefusal {
        RequestRefusal::new(
            error_code::DISK_CONFIGURED,
            "Device is attached to a disk (use detach first)".into(),
        )
    }

    pub fn of(self, subject: impl fmt::Display) -> RequestRefusal {
        RequestRefusal { subject: subject.to_string(), ..self }
    }

    /// The error that `status` reports for an unknown resource.
    pub fn status_unknown_resource(name: &str) -> RequestRefusal {
        RequestRefusal::new(0, "No such resource".into()).of(name)
    }

    pub fn at(self, minor: u32) -> RequestRefusal {
        self.of(minor)
    }

    pub fn to_reply(&self) -> ReplicatorReply {
        // The device or its resource does not exist.
        let absent = matches!(self.number, error_code::MINOR_INVALID | error_code::RES_NOT_KNOWN);
        let cause = match self.number {
            _ if self.is_timeout => Some(FailureCause::Timeout),
            error_code::LOCAL_ADDR => Some(FailureCause::AddressUnavailable),
            error_code::OPEN_DISK => Some(FailureCause::DiskUnavailable),
            error_code::DISK_CONFIGURED => Some(FailureCause::AlreadyAttached),
            _ => None,
        };

        ReplicatorReply {
            code: self.exit,
            stdout: String::new(),
            stderr: format!("{self}\n"),
            is_device_absent: absent,
            cause,
        }
    }
}

impl From<Violation> for RequestRefusal {
    fn from(violation: Violation) -> RequestRefusal {
        violations::report::<()>(Err(violation));
        RequestRefusal::new(error_code::INVALID_REQUEST, violation.to_string())
    }
}

impl From<ReactorCallError> for RequestRefusal {
    fn from(error: ReactorCallError) -> RequestRefusal {
        RequestRefusal::new(error_code::NOMEM, error.to_string())
            .with_timeout(error == ReactorCallError::TimedOut)
    }
}

impl fmt::Display for RequestRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.number {
            0 => return write!(f, "{}: {}", self.subject, self.message),
            1.. => "Failure",
            _ => "State change failed",
        };
        write!(f, "{}: {kind}: ({}) {}", self.subject, self.number, self.message)
    }
}

/// The error for a refused state change.
pub(crate) fn state_refused(minor: u32, reply: StateChangeReply) -> RequestRefusal {
    let (exit, message) = match reply {
        StateChangeReply::TWO_PRIMARIES => (11, "Multiple primaries not allowed by config"),
        StateChangeReply::NO_UP_TO_DATE_DISK => (17, "Need access to UpToDate data"),
        StateChangeReply::NO_LOCAL_DISK => (16, "Can not resync without local disk"),
        StateChangeReply::NO_REMOTE_DISK => (11, "Can not resync without remote disk"),
        StateChangeReply::CONNECTED_OUTDATES => (11, "Refusing to be Outdated while Connected"),
        StateChangeReply::PRIMARY_NOP => (11, "Refusing to be Primary while peer is not outdated"),
        StateChangeReply::DEVICE_IN_USE => (11, "Device is held open by someone"),
        StateChangeReply::NEED_CONNECTION => (11, "Need a connection to start verify or resync"),
        StateChangeReply::RESYNC_RUNNING => (11, "Can not start OV/resync since it is already active"),
        StateChangeReply::NO_VERIFY_ALG => (11, "Need a verify algorithm to start online verify"),
        StateChangeReply::IS_DISKLESS => (11, "Device is diskless, the requested operation requires a disk"),
        StateChangeReply::LOWER_THAN_OUTDATED => (5, "Disk state is lower than outdated"),
        StateChangeReply::IN_TRANSIENT_STATE => (11, "In transient state, retry after next state change"),
        StateChangeReply::CONCURRENT_CHANGE => (11, "Concurrent state changes detected and aborted"),
        _ => (11, "State change was refused by peer node"),
    };
    RequestRefusal {
        subject: minor.to_string(),
        number: reply.0,
        exit,
        message: message.into(),
        is_timeout: false,
    }
}

pub(crate) fn ok(output: String) -> ReplicatorReply {
    ReplicatorReply { code: 0, stdout: output, stderr: String::new(), is_device_absent: false, cause: None }
}

/// The outcome of a request: a reply, or a channel on which to wait for one.
pub(crate) enum RequestOutcome {
    Done(ReplicatorReply),
    Deferred(Receiver<DeferredReply>),
    /// Another change is in progress, so the caller must retry.
    Retry,
}

impl RequestOutcome {
    /// The request has succeeded, and prints nothing.
    pub fn success() -> RequestOutcome {
        RequestOutcome::Done(ok(String::new()))
    }
}

/// The reply to a waiting caller.
#[derive(Clone, Debug)]
pub(crate) enum DeferredReply {
    Done(ReplicatorReply),
    /// A concurrent change interfered, so the caller must retry.
    Retry,
}

impl From<Result<RequestOutcome, RequestRefusal>> for RequestOutcome {
    fn from(result: Result<RequestOutcome, RequestRefusal>) -> RequestOutcome {
        result.unwrap_or_else(|refused| RequestOutcome::Done(refused.to_reply()))
    }
}

impl From<Result<(), RequestRefusal>> for RequestOutcome {
    fn from(result: Result<(), RequestRefusal>) -> RequestOutcome {
        result.map(|()| RequestOutcome::success()).into()
    }
}

/// Converts a configured address to a socket address.
pub(crate) fn socket_address(address: &HostAddress) -> Result<SocketAddr, RequestRefusal> {
    let ip = address.ip.parse();
    let ip = ip.map_err(|_| {
        RequestRefusal::new(
            error_code::LOCAL_ADDR,
            format!("{address}: invalid address for this type of connection"),
        )
    })?;

    Ok(SocketAddr::new(ip, address.port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_cause_follows_the_error_number() {
        let cause = |number| RequestRefusal::new(number, "Failure: (104)".into()).to_reply().cause;
        assert_eq!(cause(102), Some(FailureCause::AddressUnavailable));
        assert_eq!(cause(104), Some(FailureCause::DiskUnavailable));
        assert_eq!(cause(124), Some(FailureCause::AlreadyAttached));
        assert_eq!(cause(130), None);
    }
}
