//! Reads configuration files into lines, handling includes, comments and line continuations.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::text::{DecodedText, INVALID_LINE};

use super::files::ConfigFileSource;
use super::grammar::{included, without_comment};
use super::{ConfigError, SourceLocation, glob};

const INCLUDE_DEPTH_MAX: usize = 16;
const FILES_MAX: usize = 4096;
/// Maximum total size of all files, in bytes.
pub const BYTES_MAX: usize = 16 << 20;
const LINES_MAX: usize = 1 << 20;
const NUL_BYTES: &str =
    "the file contains NUL bytes, so it is binary or UTF-16 without a byte order mark; save it as UTF-8";

/// A line without comments, trimmed and not empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SourceLine {
    pub at: SourceLocation,
    pub text: String,
}

/// Returns the lines of `path` and its includes in order, and any warnings.
pub(super) fn read(
    path: &Path,
    files: &dyn ConfigFileSource,
) -> Result<(Vec<SourceLine>, Vec<String>), ConfigError> {
    let mut reader =
        SourceReader { files, lines: Vec::new(), warnings: Vec::new(), visited: BTreeSet::new(), bytes: 0 };
    let top = SourceLocation { file: Arc::from(path), line: 0 };
    reader.file(path, &top, 0)?;

    Ok((reader.lines, reader.warnings))
}

struct SourceReader<'a> {
    files: &'a dyn ConfigFileSource,
    lines: Vec<SourceLine>,
    warnings: Vec<String>,
    visited: BTreeSet<PathBuf>,
    bytes: usize,
}

impl SourceReader<'_> {
    fn file(&mut self, path: &Path, included_at: &SourceLocation, depth: usize) -> Result<(), ConfigError> {
        let failed = |reason: String| {
            let at = if included_at.line == 0 {
                SourceLocation { file: Arc::from(path), line: 1 }
            } else {
                included_at.clone()
            };

            let prefix =
                if included_at.line == 0 { String::new() } else { format!("include {}: ", path.display()) };
            ConfigError { at, message: format!("{prefix}{reason}") }
        };

        if depth > INCLUDE_DEPTH_MAX {
            return Err(failed(format!("includes are nested more than {INCLUDE_DEPTH_MAX} levels deep")));
        }

        if !self.visited.insert(path.to_owned()) {
            self.warnings.push(format!(
                "{included_at}: {} was already included; ignoring the duplicate",
                path.display()
            ));
            return Ok(());
        }

        let bytes = self.files.read(path).map_err(|e| failed(e.to_string()))?;
        self.bytes += bytes.len();

        if self.visited.len() > FILES_MAX || self.bytes > BYTES_MAX {
            return Err(failed(format!(
                "the configuration exceeds {FILES_MAX} files or {BYTES_MAX} bytes in total"
            )));
        }

        let text = base::text::decode(&bytes).with_lf_line_ends();
        if text.text.contains('\0') {
            return Err(failed(NUL_BYTES.into()));
        }

        self.text(&Arc::from(path), &text, depth)
    }

    fn text(&mut self, file: &Arc<Path>, text: &DecodedText, depth: usize) -> Result<(), ConfigError> {
        let mut comment_from: Option<usize> = None;
        let mut joined: Option<(usize, String)> = None;

        for (index, raw) in text.text.lines().enumerate() {
            let number = index + 1;
            let at = SourceLocation { file: file.clone(), line: number };
            let Some(line) = without_c_comment(raw, number, &mut comment_from, &at)? else { continue };
            let line = without_comment(&line);
            if text.has_invalid_bytes_in(line) {
                return Err(ConfigError::new(&at, INVALID_LINE));
            }
            if line.trim().is_empty() && joined.is_none() {
                continue;
            }

            let (is_continued, line) = continued(line);
            let (begin, whole) = match joined.take() {
                Some((begin, before)) => (begin, before + line.trim_start()),
                None => (number, line.trim_start().to_owned()),
            };

            if is_continued {
                joined = Some((begin, whole));
                continue;
            }

            self.process_line(
                SourceLine {
                    at: SourceLocation { file: file.clone(), line: begin },
                    text: whole.trim().to_owned(),
                },
                depth,
            )?;
        }

        if let Some(line) = comment_from {
            let at = SourceLocation { file: file.clone(), line };
            return Err(ConfigError::new(&at, "unterminated comment: missing */"));
        }

        match joined {
            Some((line, text)) => self.process_line(
                SourceLine { at: SourceLocation { file: file.clone(), line }, text: text.trim().to_owned() },
                depth,
            ),
            None => Ok(()),
        }
    }

    fn process_line(&mut self, line: SourceLine, depth: usize) -> Result<(), ConfigError> {
        if line.text.is_empty() {
            return Ok(());
        }
        if let Some(argument) = included(&line.text) {
            return self.include(argument, &line.at, depth);
        }

        if self.lines.len() >= LINES_MAX {
            return Err(ConfigError::new(
                &line.at,
                format!("the configuration exceeds {LINES_MAX} lines in total"),
            ));
        }

        self.lines.push(line);
        Ok(())
    }

    /// Includes a file, the files of a directory in ASCII order, or the matches of a pattern (possibly none). A relative path is
    /// resolved against the including file's directory.
    fn include(&mut self, argument: &str, at: &SourceLocation, depth: usize) -> Result<(), ConfigError> {
        let base = at.file.parent().unwrap_or(Path::new(""));
        let path = if Path::new(argument).is_absolute() {
            self.files.absolute(Path::new(argument))
        } else {
            base.join(argument)
        };

        let failed = |e: io::Error| ConfigError::new(at, format!("include {argument}: {e}"));
        if glob::is_pattern(argument) {
            let found = glob::expand(&path, self.files)
                .map_err(|reason| ConfigError::new(at, format!("include {argument}: {reason}")))?;
            for file in found {
                self.file(&file, at, depth + 1)?;
            }

            return Ok(());
        }

        if self.files.is_dir(&path) {
            let mut names = self.files.list(&path).map_err(failed)?;
            names.sort_unstable();

            for name in names {
                let file = path.join(name);
                if !self.files.is_dir(&file) {
                    self.file(&file, at, depth + 1)?;
                }
            }

            return Ok(());
        }

        self.file(&path, at, depth + 1)
    }
}

/// Strips `/* */` comments. Returns `None` if the whole line is inside one.
fn without_c_comment(
    raw: &str,
    number: usize,
    open: &mut Option<usize>,
    at: &SourceLocation,
) -> Result<Option<String>, ConfigError> {
    if open.is_some() {
        return Ok(raw.find("*/").map(|end| {
            *open = None;
            raw.get(end + 2..).unwrap_or_default().to_owned()
        }));
    }

    if let Some(begin) = raw.find("/*")
        && let Some(end) = raw.get(begin + 2..).and_then(|rest| rest.rfind("*/"))
    {
        let after = raw.get(begin + 2 + end + 2..).unwrap_or_default();
        return Ok(Some(format!(
            "{}{}",
            raw.get(..begin).unwrap_or_default().trim_end(),
            after.trim_start()
        )));
    }

    if raw.trim_start().starts_with("/*") {
        *open = Some(number);
        return Ok(None);
    }

    if raw.trim_start().starts_with("*/") {
        return Err(ConfigError::new(at, "*/ without a matching /*"));
    }

    Ok(Some(raw.to_owned()))
}

/// Returns whether the line continues on the next one, and the line without its backslash.
fn continued(line: &str) -> (bool, &str) {
    match line.strip_suffix('\\') {
        Some(rest) if !rest.ends_with('\\') => (true, rest),
        _ => (false, line),
    }
}
