//! Collects the problems found while parsing, so that all are reported together, each with its file and line.

use std::fmt;
use std::sync::Arc;

use crate::conf::grammar::is_word;

/// Maximum number of problems reported.
pub const PROBLEMS_MAX: usize = 100;
/// Maximum number of characters of an invalid value that are shown.
const SHOWN_CHARS_MAX: usize = 40;
/// The option whose value must never appear in a diagnostic.
pub(crate) const SECRET_KEYWORD: &str = "shared-secret";

/// A line of a file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceLocation {
    /// The file, as it was named when it was read.
    pub file: Arc<str>,
    /// The line number, starting at 1.
    pub line: u32,
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", base::text::escape_unprintable(&self.file), self.line)
    }
}

/// An error, or a warning about something that has no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{location}: {message}")]
pub struct ConfigDiagnostic {
    /// The location.
    pub location: SourceLocation,
    /// What is wrong, and what was expected.
    pub message: String,
}

/// Collects errors and warnings.
#[derive(Debug, Default)]
pub(crate) struct DiagnosticSink {
    pub(crate) problems: Vec<ConfigDiagnostic>,
    pub(crate) warnings: Vec<ConfigDiagnostic>,
}

impl DiagnosticSink {
    /// Records an error at `location`.
    pub fn problem(&mut self, location: &SourceLocation, message: impl Into<String>) {
        match self.problems.len() {
            0..PROBLEMS_MAX => push(&mut self.problems, location, message.into()),
            PROBLEMS_MAX => {
                push(&mut self.problems, location, "too many errors; the rest are not shown".into());
            }
            _ => {}
        }
    }

    /// Warns that the statement at `location` is accepted but does not have its intended effect.
    pub fn warn(&mut self, location: &SourceLocation, message: impl Into<String>) {
        if self.warnings.len() < PROBLEMS_MAX {
            push(&mut self.warnings, location, message.into());
        }
    }

    /// Returns a hint such as `; did you mean votes?` if a known keyword is similar. Skips the search once the problem limit is reached.
    pub fn hint<'a>(&self, name: &str, known: impl Iterator<Item = &'a str>) -> String {
        let near = if self.problems.len() < PROBLEMS_MAX { base::nearest(name, known) } else { None };
        near.map_or(String::new(), |near| format!("; did you mean {near}?"))
    }

    /// Whether the problem limit is exceeded, so that parsing can stop.
    pub fn is_full(&self) -> bool {
        self.problems.len() > PROBLEMS_MAX
    }
}

fn push(list: &mut Vec<ConfigDiagnostic>, location: &SourceLocation, message: String) {
    let problem = ConfigDiagnostic { location: location.clone(), message };
    if !list.contains(&problem) {
        list.push(problem);
    }
}

/// A value in quotes, shortened, on one line.
///
/// Text after `shared-secret` is cut off, because a string without a closing quote can include the statements that follow it.
pub(crate) fn quote_for_display(value: &str) -> String {
    let secret = value.split_once(SECRET_KEYWORD).map(|(_, after)| after).filter(|after| !is_word(after));
    let public = secret.and_then(|secret| value.strip_suffix(secret)).unwrap_or(value);
    let mut chars = public.chars();
    let mut head: String = chars.by_ref().take(SHOWN_CHARS_MAX).collect();

    if chars.next().is_some() || public.len() < value.len() {
        head.push_str("...");
    }

    format!("'{}'", base::text::escape_unprintable(&head))
}
