//! The exit codes of `iscsiadm`, with open-iscsi's message for each.

use initiator_api::InitiatorErrorKind;

use crate::local::db::DbError;

/// An exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum AdmExitCode {
    Done = 0,
    Other = 1,
    NoSession = 2,
    NoMemory = 3,
    Transport = 4,
    Login = 5,
    Database = 6,
    Invalid = 7,
    TransportTimeout = 8,
    Internal = 9,
    Logout = 10,
    PduTimeout = 11,
    NoTransport = 12,
    Access = 13,
    SessionExists = 15,
    Isns = 17,
    Communication = 18,
    FatalLogin = 19,
    NoDaemon = 20,
    NothingFound = 21,
    /// No session has the given ID. This code is also used for EINVAL, which has the same value and which open-iscsi returns in one
    /// place.
    Sysfs = 22,
    HostNotFound = 23,
    Authentication = 24,
    Busy = 28,
    RequestTimeout = 33,
}

impl AdmExitCode {
    /// Returns open-iscsi's message for the code.
    pub fn text(self) -> &'static str {
        match self {
            AdmExitCode::Done => "",
            AdmExitCode::Other => "unknown error",
            AdmExitCode::NoSession => "session not found",
            AdmExitCode::NoMemory => "no available memory",
            AdmExitCode::Transport => "encountered connection failure",
            AdmExitCode::Login => "encountered iSCSI login failure",
            AdmExitCode::Database => "encountered iSCSI database failure",
            AdmExitCode::Invalid => "invalid parameter",
            AdmExitCode::TransportTimeout => "connection timed out",
            AdmExitCode::Internal => "internal error",
            AdmExitCode::Logout => "encountered iSCSI logout failure",
            AdmExitCode::PduTimeout => "iSCSI PDU timed out",
            AdmExitCode::NoTransport => {
                "iSCSI driver not found. Please make sure it is loaded, and retry the operation"
            }
            AdmExitCode::Access => "daemon access denied",
            AdmExitCode::SessionExists => "session exists",
            AdmExitCode::Isns => "iSNS service not supported",
            AdmExitCode::Communication => "could not communicate to iscsid",
            AdmExitCode::FatalLogin => "encountered non-retryable iSCSI login failure",
            AdmExitCode::NoDaemon => "could not connect to iscsid",
            AdmExitCode::NothingFound => "no objects found",
            AdmExitCode::Sysfs => "sysfs lookup failure",
            AdmExitCode::HostNotFound => "host not found",
            AdmExitCode::Authentication => "iSCSI login failed due to authorization failure",
            AdmExitCode::Busy => "device or resource in use",
            AdmExitCode::RequestTimeout => "iscsid request timed out",
        }
    }
}

impl From<InitiatorErrorKind> for AdmExitCode {
    fn from(kind: InitiatorErrorKind) -> AdmExitCode {
        match kind {
            InitiatorErrorKind::Other => AdmExitCode::Other,
            InitiatorErrorKind::NoSession => AdmExitCode::NoSession,
            InitiatorErrorKind::Transport => AdmExitCode::Transport,
            InitiatorErrorKind::Login => AdmExitCode::Login,
            InitiatorErrorKind::Invalid => AdmExitCode::Invalid,
            InitiatorErrorKind::TransportTimeout => AdmExitCode::TransportTimeout,
            InitiatorErrorKind::Logout => AdmExitCode::Logout,
            InitiatorErrorKind::PduTimeout => AdmExitCode::PduTimeout,
            InitiatorErrorKind::SessionExists => AdmExitCode::SessionExists,
            InitiatorErrorKind::FatalLogin => AdmExitCode::FatalLogin,
            InitiatorErrorKind::HostNotFound => AdmExitCode::HostNotFound,
            InitiatorErrorKind::Authentication => AdmExitCode::Authentication,
            InitiatorErrorKind::Busy => AdmExitCode::Busy,
        }
    }
}

/// A failure, with its exit code and message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct AdmError {
    /// The exit code.
    pub code: AdmExitCode,
    /// The message, which says what failed, where, and how to correct it.
    pub message: String,
}

impl AdmError {
    /// Creates a failure with `code`.
    pub fn new(code: AdmExitCode, message: impl Into<String>) -> AdmError {
        AdmError { code, message: message.into() }
    }

    /// Creates a failure for an invalid argument or setting.
    pub fn invalid(message: impl Into<String>) -> AdmError {
        AdmError::new(AdmExitCode::Invalid, message)
    }
}

impl From<DbError> for AdmError {
    fn from(e: DbError) -> AdmError {
        let code = match e {
            DbError::Name(_) => AdmExitCode::Invalid,
            _ => AdmExitCode::Database,
        };
        AdmError::new(code, e.to_string())
    }
}
