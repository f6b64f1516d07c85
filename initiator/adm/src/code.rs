//! The exit codes of `iscsiadm`, with open-iscsi's message for each.

use initiator_engine::api::ErrorKind;

use crate::db::DbError;

/// An exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Code {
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
    /// No session has the given ID. EINVAL, which open-iscsi returns in one place, has the same value.
    Sysfs = 22,
    HostNotFound = 23,
    Authentication = 24,
    Busy = 28,
    RequestTimeout = 33,
}

impl Code {
    /// Returns open-iscsi's message for the code.
    pub fn text(self) -> &'static str {
        match self {
            Code::Done => "",
            Code::Other => "unknown error",
            Code::NoSession => "session not found",
            Code::NoMemory => "no available memory",
            Code::Transport => "encountered connection failure",
            Code::Login => "encountered iSCSI login failure",
            Code::Database => "encountered iSCSI database failure",
            Code::Invalid => "invalid parameter",
            Code::TransportTimeout => "connection timed out",
            Code::Internal => "internal error",
            Code::Logout => "encountered iSCSI logout failure",
            Code::PduTimeout => "iSCSI PDU timed out",
            Code::NoTransport => {
                "iSCSI driver not found. Please make sure it is loaded, and retry the operation"
            }
            Code::Access => "daemon access denied",
            Code::SessionExists => "session exists",
            Code::Isns => "iSNS service not supported",
            Code::Communication => "could not communicate to iscsid",
            Code::FatalLogin => "encountered non-retryable iSCSI login failure",
            Code::NoDaemon => "could not connect to iscsid",
            Code::NothingFound => "no objects found",
            Code::Sysfs => "sysfs lookup failure",
            Code::HostNotFound => "host not found",
            Code::Authentication => "iSCSI login failed due to authorization failure",
            Code::Busy => "device or resource in use",
            Code::RequestTimeout => "iscsid request timed out",
        }
    }
}

impl From<ErrorKind> for Code {
    fn from(kind: ErrorKind) -> Code {
        match kind {
            ErrorKind::Other => Code::Other,
            ErrorKind::NoSession => Code::NoSession,
            ErrorKind::Transport => Code::Transport,
            ErrorKind::Login => Code::Login,
            ErrorKind::Invalid => Code::Invalid,
            ErrorKind::TransportTimeout => Code::TransportTimeout,
            ErrorKind::Logout => Code::Logout,
            ErrorKind::PduTimeout => Code::PduTimeout,
            ErrorKind::SessionExists => Code::SessionExists,
            ErrorKind::FatalLogin => Code::FatalLogin,
            ErrorKind::HostNotFound => Code::HostNotFound,
            ErrorKind::Authentication => Code::Authentication,
            ErrorKind::Busy => Code::Busy,
        }
    }
}

/// A failure, with its exit code and message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Fault {
    /// The exit code.
    pub code: Code,
    /// The message, which says what failed, where, and how to correct it.
    pub message: String,
}

impl Fault {
    /// Creates a failure with `code`.
    pub fn new(code: Code, message: impl Into<String>) -> Fault {
        Fault { code, message: message.into() }
    }

    /// Creates a failure for an invalid argument or setting.
    pub fn invalid(message: impl Into<String>) -> Fault {
        Fault::new(Code::Invalid, message)
    }
}

impl From<DbError> for Fault {
    fn from(e: DbError) -> Fault {
        let code = match e {
            DbError::Name(_) => Code::Invalid,
            _ => Code::Database,
        };
        Fault::new(code, e.to_string())
    }
}
