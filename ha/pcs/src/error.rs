//! The errors that stop a command.

use control::CallError;
use ha_ctl::conf_file::is_not_in_cluster;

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
    pub(crate) fn refused(problems: Vec<String>) -> Error {
        Error::Refused { line: None, problems }
    }

    /// Attributes the error to a script line, unless it already has one. Line 0 is the command line.
    pub(crate) fn at(mut self, number: usize) -> Error {
        if let Error::Refused { line, .. } = &mut self
            && number != 0
        {
            line.get_or_insert(number);
        }
        self
    }

    /// Appends another sentence.
    pub(crate) fn and(mut self, problem: &str) -> Error {
        if let Error::Refused { problems, .. } = &mut self {
            problems.push(problem.into());
        }
        self
    }

    /// The problems, each prefixed with the script line if there is one. A usage error has none.
    pub(crate) fn messages(&self) -> Vec<String> {
        match self {
            Error::Usage => Vec::new(),
            Error::Refused { line: None, problems } => problems.clone(),
            Error::Refused { line: Some(line), problems } => {
                problems.iter().map(|problem| format!("{line}: {problem}")).collect()
            }
        }
    }
}

pub type Result<T = (), E = Error> = std::result::Result<T, E>;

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

impl From<ha_ctl::conf_file::ConfFileError> for Error {
    fn from(e: ha_ctl::conf_file::ConfFileError) -> Error {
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
