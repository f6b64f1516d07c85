//! The errors that stop a command.

use control::CallError;
use ha_ctl::conf_file::is_not_in_cluster;

/// Other programs match on this exact text.
pub const NOT_RUNNING: &str = "cluster is not currently running on this node";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The arguments do not match the command's syntax.
    Usage,
    /// All problems, one sentence each.
    Said(Vec<String>),
}

impl Error {
    /// Prefixes each message with a script's line number, unless it already has one. Line 0 is the command line.
    pub fn at(self, line: usize) -> Error {
        let placed = |one: String| match one.split_once(": ").map(|(first, _)| first.parse::<usize>()) {
            Some(Ok(_)) => one,
            _ if line == 0 => one,
            _ => format!("{line}: {one}"),
        };
        match self {
            Error::Said(all) => Error::Said(all.into_iter().map(placed).collect()),
            Error::Usage => Error::Usage,
        }
    }

    /// Appends another sentence.
    pub fn and(self, more: &str) -> Error {
        match self {
            Error::Said(all) => Error::Said([all, vec![more.into()]].concat()),
            Error::Usage => Error::Usage,
        }
    }
}

pub type Result<T = ()> = std::result::Result<T, Error>;

pub fn refuse<T>(why: impl Into<String>) -> Result<T> {
    Err(Error::Said(vec![why.into()]))
}

/// Fails with all messages in `all`, or succeeds if there are none.
pub fn refuse_all(all: Vec<String>) -> Result {
    if all.is_empty() { Ok(()) } else { Err(Error::Said(all)) }
}

impl From<String> for Error {
    fn from(why: String) -> Error {
        Error::Said(vec![why])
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
    let all: std::collections::BTreeSet<String> = words.into_iter().map(|word| format!("'{word}'")).collect();
    Vec::from_iter(all).join(", ")
}

/// The plural suffix for `count`.
pub fn plural(count: usize) -> &'static str {
    if count == 1 { "" } else { "s" }
}
