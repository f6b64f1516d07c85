//! Error replies.

use std::borrow::Cow;
use std::fmt::Display;

use serde::{Deserialize, Serialize};

/// The kind of a [`Failure`]. A subsystem declares its kinds as constants next to its operations.
///
/// This is not an enum, because the peer may be another release with kinds that this one does not know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FailureKind(Cow<'static, str>);

impl FailureKind {
    /// Declares the kind that has the snake-case `name` on the wire.
    pub const fn new(name: &'static str) -> FailureKind {
        FailureKind(Cow::Borrowed(name))
    }

    /// The name on the wire and in `--json` output.
    pub fn name(&self) -> &str {
        &self.0
    }
}

/// An error reply, with a kind for programs and a message for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The error kind.
    pub kind: FailureKind,
    /// The message, which says what failed, where, and how to correct it.
    pub message: String,
    /// The version that is already in use. It is set if an update was refused because the update is not newer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current_version: Option<u64>,
}

impl Failure {
    /// The client lacks permission.
    pub const ACCESS: FailureKind = FailureKind::new("access");
    /// The client uses a different [`VERSION`](crate::control::VERSION).
    pub const VERSION: FailureKind = FailureKind::new("version");
    /// The daemon has no such operation.
    pub const UNKNOWN_OP: FailureKind = FailureKind::new("unknown_op");
    /// Something is in use.
    pub const BUSY: FailureKind = FailureKind::new("busy");
    /// The request's arguments are invalid.
    pub const INVALID: FailureKind = FailureKind::new("invalid");
    /// The named device does not exist.
    pub const NO_DEVICE: FailureKind = FailureKind::new("no_device");
    /// A system call failed.
    pub const SYSTEM: FailureKind = FailureKind::new("system");
    /// The daemon is shutting down.
    pub const STOPPING: FailureKind = FailureKind::new("stopping");
    /// No other kind applies.
    pub const OTHER: FailureKind = FailureKind::new("other");

    /// Creates a failure of the given `kind`.
    pub fn new(kind: FailureKind, message: impl Display) -> Self {
        Failure { kind, message: message.to_string(), current_version: None }
    }
}
