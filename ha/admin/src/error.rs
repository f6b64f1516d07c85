//! The errors that stop a command.

use std::io::ErrorKind;

use ha_engine::cluster::operations::NOT_JOINED;
use runtime::control::Failure;
use runtime::control::{self, CallError};

/// Other programs match on this exact text.
pub const NOT_RUNNING: &str = "cluster is not currently running on this node";

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The arguments do not match the command's syntax.
    #[error("unknown command or invalid arguments")]
    Usage,
    /// The command was refused.
    #[error("{}", self.messages().join("; "))]
    Refused {
        /// The script line that has the command, or `None` for the command line.
        line: Option<usize>,
        /// All problems, one sentence each.
        problems: Vec<String>,
    },
}

impl Error {
    /// A refusal for these reasons.
    pub fn refused(problems: Vec<String>) -> Error {
        Error::Refused { line: None, problems }
    }

    /// Attributes the error to a script line, unless it already has one. Line 0 is the command line.
    pub fn at(mut self, number: usize) -> Error {
        if let Error::Refused { line, .. } = &mut self
            && number != 0
        {
            line.get_or_insert(number);
        }
        self
    }

    /// Appends another sentence.
    pub fn and(mut self, problem: &str) -> Error {
        if let Error::Refused { problems, .. } = &mut self {
            problems.push(problem.into());
        }
        self
    }

    /// The problems, each prefixed with the script line if there is one. A usage error has none.
    pub fn messages(&self) -> Vec<String> {
        match self {
            Error::Usage => Vec::new(),
            Error::Refused { line: None, problems } => problems.clone(),
            Error::Refused { line: Some(line), problems } => {
                problems.iter().map(|problem| format!("{line}: {problem}")).collect()
            }
        }
    }
}

/// The result of a command.
pub type Result<T = (), E = Error> = std::result::Result<T, E>;

/// Fails with one problem.
pub fn refuse<T>(reason: impl Into<String>) -> Result<T> {
    Err(Error::refused(vec![reason.into()]))
}

/// Fails with all of `problems`, or succeeds if there are none.
pub fn refuse_all(problems: Vec<String>) -> Result {
    if problems.is_empty() { Ok(()) } else { Err(Error::refused(problems)) }
}

impl From<String> for Error {
    fn from(reason: String) -> Error {
        Error::refused(vec![reason])
    }
}

impl From<ha_conf::draft::DraftError> for Error {
    fn from(e: ha_conf::draft::DraftError) -> Error {
        e.to_string().into()
    }
}

impl From<crate::conf_file::ConfFileError> for Error {
    fn from(e: crate::conf_file::ConfFileError) -> Error {
        e.to_string().into()
    }
}

impl From<CallError> for Error {
    fn from(e: CallError) -> Error {
        if is_not_in_cluster(&e) { NOT_RUNNING.to_owned().into() } else { e.to_string().into() }
    }
}

/// Formats words as `'a', 'b'`, sorted.
pub fn quoted<'a>(words: impl IntoIterator<Item = &'a str>) -> String {
    let sorted: std::collections::BTreeSet<String> =
        words.into_iter().map(|word| format!("'{word}'")).collect();
    Vec::from_iter(sorted).join(", ")
}

/// The plural suffix for `count`.
pub fn plural(count: usize) -> &'static str {
    if count == 1 { "" } else { "s" }
}

/// Whether the error means that this host is not a cluster member: plinthd is not running, or is not in a cluster.
pub fn is_not_in_cluster(e: &CallError) -> bool {
    match e {
        CallError::NoDaemon { source, .. } => source.kind() != ErrorKind::PermissionDenied,
        CallError::Refused(failure) => is_not_joined(&failure.kind),
        _ => false,
    }
}

/// Reports all problems of a cluster.conf.
pub fn diagnostics_to_error(all: Vec<ha_conf::Diagnostic>) -> Error {
    Error::refused(all.into_iter().map(|problem| problem.to_string()).collect())
}

/// Whether the failure means that the daemon is not in a cluster, or has no cluster engine.
pub fn is_not_joined(kind: &control::FailureKind) -> bool {
    *kind == NOT_JOINED || *kind == Failure::UNKNOWN_OP
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn innermost_line_is_reported_regardless_of_the_text() {
        let error = Error::refused(vec!["7: No such command".into(), "other".into()]);
        assert_eq!(error.clone().at(0), error);
        assert_eq!(error.at(2).at(5).to_string(), "2: 7: No such command; 2: other");
    }
}
