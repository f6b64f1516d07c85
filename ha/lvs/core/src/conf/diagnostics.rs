//! Errors and notices, with their locations.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::rc::Rc;

use base::text::escape_unprintable;

use crate::conf::host_access::HostAccess;

const NOTICES_MAX: usize = 200;
/// Maximum number of characters quoted from a word.
const QUOTE_MAX: usize = 60;

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

/// Why a file is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{location}: {message}")]
pub struct Error {
    /// `FILE:LINE:COLUMN`, or as much of it as is known.
    pub location: String,
    /// What is wrong, on one line.
    pub message: String,
}

#[derive(Clone, Debug)]
pub(crate) struct SourceLocation {
    pub file: Rc<str>,
    /// Counted from 1. 0 means the whole file.
    pub line: usize,
    pub column: usize,
}

impl SourceLocation {
    pub fn whole_file(file: &str) -> SourceLocation {
        SourceLocation { file: escape_unprintable(file).into(), line: 0, column: 0 }
    }

    pub fn at(&self, line: usize, column: usize) -> SourceLocation {
        SourceLocation { file: self.file.clone(), line, column }
    }

    /// The location after `text`, which starts at this location.
    pub fn after(&self, text: &str) -> SourceLocation {
        self.at(self.line, self.column + text.chars().count())
    }

    /// `FILE:LINE`
    pub fn short(&self) -> String {
        format!("{}:{}", self.file, self.line)
    }

    pub fn error(&self, message: impl Display) -> Error {
        let location =
            if self.line == 0 { self.file.to_string() } else { format!("{}:{}", self.short(), self.column) };
        Error { location, message: escape_unprintable(&message.to_string()).into_owned() }
    }
}

#[derive(Default)]
pub(crate) struct Notices {
    /// The notice texts and no-effect reasons that have already been reported.
    reported: BTreeSet<String>,
    pub lines: Vec<String>,
}

impl Notices {
    /// Records a notice. A repeated notice is reported only at its first location.
    pub fn record(&mut self, location: &SourceLocation, text: impl Into<String>) {
        let text = text.into();
        if self.lines.len() <= NOTICES_MAX && self.reported.insert(text.clone()) {
            let text = if self.lines.len() == NOTICES_MAX { "further notices are omitted" } else { &text };
            self.lines.push(format!("{}: {}", location.short(), escape_unprintable(text)));
        }
    }

    /// Warns if users other than root can write the file, because they could add a script to it.
    pub fn warn_if_non_root_writable(&mut self, path: &str, files: &mut dyn HostAccess) {
        if files.is_non_root_writable(path) {
            self.record(
                &SourceLocation::whole_file(path).at(1, 1),
                format!("{path} is writable by non-root users, who can use it to run programs as root"),
            );
        }
    }

    /// Reports a keyword that has no effect. Only the first keyword for each reason is reported.
    pub fn warn_no_effect(&mut self, location: &SourceLocation, word: &str, reason: &str) {
        if self.reported.insert(reason.into()) {
            self.record(location, format!("{word} has no effect: {reason}"));
        }
    }
}

/// Quotes a word for a message, and truncates it after [`QUOTE_MAX`] characters.
pub(crate) fn quoted(word: &str) -> String {
    let ellipsis = if word.chars().nth(QUOTE_MAX).is_some() { "..." } else { "" };
    format!("\"{}{ellipsis}\"", word.chars().take(QUOTE_MAX).collect::<String>())
}

/// Returns a "did you mean" suffix for an error about a word that is not in `known`.
pub(crate) fn hint<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    base::nearest(word, known).map(|near| format!("; did you mean {near}?")).unwrap_or_default()
}
