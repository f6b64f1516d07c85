//! Why disks lack their multipath names.

use std::io;
use std::path::{Path, PathBuf};

use runtime::state::StateError;

use crate::api::InitiatorError;

#[derive(Debug, thiserror::Error)]
pub enum NamingError {
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
    #[error("{}, line {line}: {problem}", path.display())]
    Syntax { path: PathBuf, line: usize, problem: SyntaxProblem },
    #[error("the name {name} is bound to {wwid} in {}; choose another alias, or delete that line", bindings.display())]
    Bound { name: String, wwid: String, bindings: PathBuf },
    #[error("the name {name} is the alias of {wwid} in multipath.conf")]
    Aliased { name: String, wwid: String },
    #[error("/dev/mapper/{0} belongs to another device")]
    Taken(String),
    #[error("{0:?} is not a valid name in /dev/mapper")]
    InvalidName(String),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Initiator(#[from] InitiatorError),
}

impl NamingError {
    /// Returns a function that adds `path` to an I/O error.
    pub fn in_file(path: &Path) -> impl Fn(io::Error) -> NamingError {
        move |error| NamingError::File { path: path.to_owned(), error }
    }
}

/// What is wrong with a line of multipath.conf.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxProblem {
    #[error("this brace closes no section")]
    UnmatchedBrace,
    #[error("a section is not closed")]
    UnclosedSection,
    #[error("invalid value {value:?} for {keyword}")]
    InvalidValue { keyword: String, value: String },
}
