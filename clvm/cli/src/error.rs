//! The failure of a command: its exit code and its messages.

use clvm_formats::volume::VgChangeError;
use runtime::control;

/// A command failure: lvm2's exit code, and lines for standard error.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommandError {
    /// 3 for invalid arguments, 5 for any other failure.
    pub code: i32,
    /// The lines that have not been printed yet.
    pub lines: Vec<String>,
}

impl CommandError {
    /// Creates a general failure (exit code 5) with this message.
    pub fn failed(message: impl Into<String>) -> CommandError {
        CommandError { code: 5, lines: vec![message.into()] }
    }

    /// Creates a failure whose messages have already been printed.
    pub fn already_reported(code: i32) -> CommandError {
        CommandError { code, lines: Vec::new() }
    }
}

impl From<VgChangeError> for CommandError {
    fn from(refusal: VgChangeError) -> CommandError {
        let message = refusal.to_string();
        // When resizing, lvm2 ends this message with a period.
        CommandError::failed(if matches!(refusal, VgChangeError::SameSize(..)) {
            format!("{message}.")
        } else {
            message
        })
    }
}

impl From<clvm_api::store::conf::ConfError> for CommandError {
    fn from(error: clvm_api::store::conf::ConfError) -> CommandError {
        CommandError::failed(error.to_string())
    }
}

impl From<clvm_api::store::conf::ProfileError> for CommandError {
    fn from(error: clvm_api::store::conf::ProfileError) -> CommandError {
        CommandError { code: 5, lines: error.to_string().lines().map(str::to_owned).collect() }
    }
}

impl From<clvm_api::store::lock::LockError> for CommandError {
    fn from(error: clvm_api::store::lock::LockError) -> CommandError {
        CommandError::failed(error.to_string())
    }
}

impl From<attach::AttachError> for CommandError {
    fn from(error: attach::AttachError) -> CommandError {
        CommandError::failed(error.to_string())
    }
}

impl From<control::CallError> for CommandError {
    fn from(error: control::CallError) -> CommandError {
        CommandError::failed(error.to_string())
    }
}

pub type CommandResult<T = ()> = Result<T, CommandError>;
