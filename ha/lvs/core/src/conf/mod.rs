//! Parsers for keepalived.conf and ldirectord.cf, with the same defaults as those programs.
//!
//! An unknown keyword is an error. A keyword that has no effect in Plinth produces one notice. An unsupported keyword is an error if
//! it would affect where traffic goes or the result of a check. That error names a workaround.

#[cfg(test)]
mod audit_context;
mod diagnostics;
mod glob;
mod host_access;
mod keepalived;
#[cfg(test)]
mod keyword_audit;
mod ldirectord;
mod perl_regex;
mod services;
mod source_text;
mod value;

pub use diagnostics::Error;
pub use host_access::{FILE_BYTES_MAX, FileError, HostAccess, InMemoryHost, ScriptProblem};

use crate::model::desired::{DesiredConfig, KeepalivedOptions};

/// Parses a file and its includes. The format is ldirectord's if the name ends in `.cf`, and keepalived's otherwise.
pub fn read(path: &str, files: &mut dyn HostAccess) -> Result<DesiredConfig, Error> {
    let location = diagnostics::SourceLocation::whole_file(path);
    let text = read_text(path, files)?;
    let is_ldirectord_line = |line: &str| {
        line.split_once('=').is_some_and(|(key, _)| matches!(key.trim_end(), "virtual" | "virtual6"))
    };

    if path.to_ascii_lowercase().ends_with(".cf") {
        ldirectord::read(path, &text, files)
    } else if text.lines().any(is_ldirectord_line) {
        Err(location.error("this is an ldirectord file, so its name must end in .cf"))
    } else {
        keepalived::read(path, &text, None, files)
    }
}

/// Parses the file of a `keepalived` command, and returns the parts that its options select.
pub fn read_for_keepalived(
    path: &str,
    options: &KeepalivedOptions,
    files: &mut dyn HostAccess,
) -> Result<DesiredConfig, Error> {
    let text = read_text(path, files)?;
    keepalived::read(path, &text, Some(options), files)
}

fn read_text(path: &str, files: &mut dyn HostAccess) -> Result<String, Error> {
    let location = diagnostics::SourceLocation::whole_file(path);
    let text = source_text::read(path, files).map_err(|error| location.error(error))?;
    text.ok_or_else(|| location.error("no such file"))
}
