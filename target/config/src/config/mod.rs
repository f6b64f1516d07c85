//! targets.conf: the configuration file of tgt-admin.
//!
//! ```text
//!   source: files, includes, comments ──▶ lines with locations ──▶ tree: blocks and options ──▶ model: targets
//!                          grammar: parses each line ◀─────────────────────┘
//! ```
//!
//! The syntax is Apache's, as Config::General parses it for tgt-admin:
//!
//! - An option is `option value` or `option = value`. A block runs from `<block name>` to `</block>`.
//! - Comments are `/* */`, or `#` to the end of the line (`\#` is a literal `#`).
//! - A backslash at the end of a line continues the line.
//! - `include` takes a file, a directory or a pattern.
//!
//! tgt-admin ignores unknown options, but this parser rejects them. Every error names the file and line, and says what was expected.

mod files;
mod glob;
mod grammar;
mod model;
mod normalize;
mod source;
mod tree;

use std::fmt;
use std::path::Path;
use std::sync::Arc;

pub use files::ConfigFileSource;
pub use model::{StoreConf, TargetConf, TargetsConf};
pub use normalize::{AccountConf, LocatedValue};
pub use source::BYTES_MAX;

pub use crate::lun_spec::ALLOW_IN_USE;

/// A location in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceLocation {
    /// The file.
    pub file: Arc<Path>,
    /// The line number, from 1.
    pub line: usize,
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file.display(), self.line)
    }
}

/// An error in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{at}: {message}")]
pub struct ConfigError {
    /// The location of the error.
    pub at: SourceLocation,
    /// What is wrong, and what was expected.
    pub message: String,
}

impl ConfigError {
    pub(crate) fn new(at: &SourceLocation, message: impl Into<String>) -> Self {
        ConfigError { at: at.clone(), message: message.into() }
    }
}

/// A parsed configuration and its warnings.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The parsed configuration.
    pub conf: TargetsConf,
    /// Warnings, each with its location.
    pub warnings: Vec<String>,
}

/// Reads `path` and everything that it includes.
pub fn load(path: &Path, files: &dyn ConfigFileSource) -> Result<LoadedConfig, ConfigError> {
    let (lines, mut warnings) = source::read(path, files)?;
    let (conf, model_warnings) = model::build(&tree::parse(&lines)?)?;
    warnings.extend(model_warnings);
    Ok(LoadedConfig { conf, warnings })
}

#[cfg(test)]
mod tests;
