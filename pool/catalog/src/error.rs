//! The error of every pool request.

use std::fmt::Display;

use base::invariant::Violation;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The class of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// A name or value is malformed.
    Invalid,
    /// The credentials are missing or invalid.
    Login,
    /// The caller's role does not permit the request.
    Forbidden,
    /// The object does not exist.
    NotFound,
    /// An object with this name exists, and differs from the request.
    Exists,
    /// A host or another object still uses the object.
    InUse,
    /// The request conflicts with the pool's state in another way.
    Refused,
    /// The request would exceed a limit.
    Limit,
    /// The pool is too full.
    NoSpace,
    /// The request body is too large.
    TooLarge,
    /// The pool is not being served. The request may have taken effect, and can be repeated.
    Unavailable,
    /// The pool's disk or metadata has failed.
    #[serde(other)]
    Storage,
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, thiserror::Error)]
#[error("{message}")]
pub struct PoolError {
    /// The class, for programs.
    pub kind: ErrorKind,
    /// The cause and the next step, for people.
    pub message: String,
}

/// The result of a pool request.
pub type PoolResult<T = ()> = Result<T, PoolError>;

impl ErrorKind {
    /// Creates an error of this kind.
    pub fn error(self, message: impl Display) -> PoolError {
        PoolError { kind: self, message: message.to_string() }
    }
}

impl From<Violation> for PoolError {
    fn from(violation: Violation) -> PoolError {
        ErrorKind::Storage.error(violation)
    }
}

/// Fails if `count` of the objects `what` are more than `max`.
pub(crate) fn check_limit(count: usize, max: usize, what: &str) -> PoolResult {
    if count > max {
        Err(ErrorKind::Limit.error(format!("too many {what}: the limit is {max}")))
    } else {
        Ok(())
    }
}
