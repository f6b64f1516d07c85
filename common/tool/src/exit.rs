//! The error that ends a command early.

use std::io::ErrorKind;

use runtime::control::{CallError, Failure};

/// An exit code with a message for standard error. The message is empty if the error has already been reported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ExitError {
    /// The exit code.
    pub code: i32,
    /// The message, which says what failed, where, and how to correct it.
    pub message: String,
}

impl ExitError {
    /// Creates an error with an exit code and a message.
    pub fn new(code: i32, message: impl Into<String>) -> ExitError {
        ExitError { code, message: message.into() }
    }

    /// Creates an error without a message, for a failure that has already been reported.
    pub fn already_reported(code: i32) -> ExitError {
        ExitError::new(code, "")
    }

    /// Returns the exit code for a failed request. As in `iscsiadm`, it is 20 if no daemon is running and 28 if something is in
    /// use. Otherwise it is 1.
    pub fn exit_code_for(e: &CallError) -> i32 {
        match e {
            CallError::NoDaemon { source, .. } if source.kind() != ErrorKind::PermissionDenied => 20,
            CallError::Refused(failure) if failure.kind == Failure::BUSY => 28,
            _ => 1,
        }
    }
}

impl From<String> for ExitError {
    fn from(message: String) -> ExitError {
        ExitError::new(1, message)
    }
}

impl From<&str> for ExitError {
    fn from(message: &str) -> ExitError {
        ExitError::new(1, message)
    }
}

impl From<CallError> for ExitError {
    fn from(e: CallError) -> ExitError {
        ExitError::new(ExitError::exit_code_for(&e), e.to_string())
    }
}

impl From<anyhow::Error> for ExitError {
    fn from(e: anyhow::Error) -> ExitError {
        ExitError::new(1, format!("{e:#}"))
    }
}

impl From<serde_json::Error> for ExitError {
    fn from(e: serde_json::Error) -> ExitError {
        ExitError::new(1, e.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_match_iscsiadm() {
        let absent = |kind: ErrorKind| CallError::NoDaemon { path: "/run/x".into(), source: kind.into() };
        let refused = |kind| CallError::Refused(Failure::new(kind, "no"));
        let code = |e: CallError| ExitError::from(e).code;
        assert_eq!([code(absent(ErrorKind::NotFound)), code(absent(ErrorKind::PermissionDenied))], [20, 1]);
        assert_eq!([code(refused(Failure::BUSY)), code(refused(Failure::OTHER))], [28, 1]);
    }
}
