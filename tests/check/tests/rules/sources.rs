//! The source files of a crate.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::imports::Module;

/// A source file.
#[derive(Clone, Debug)]
pub struct Source {
    /// The crate's folder.
    folder: String,
    /// The file below it.
    pub path: String,
    pub text: String,
}

impl Source {
    /// A file `path` of the crate in `folder`.
    pub fn new(folder: &str, path: &str, text: String) -> Self {
        Self { folder: folder.to_owned(), path: path.to_owned(), text }
    }

    /// Its path, as messages have it.
    pub fn shown(&self) -> String {
        format!("{}/{}", self.folder, self.path)
    }

    /// Whether it is there for tests alone.
    pub fn is_test(&self) -> bool {
        self.path.split(['/', '.']).any(|part| part == "tests")
    }

    /// Its text without the test module at its end.
    pub fn product(&self) -> &str {
        self.text.find("#[cfg(test)]\nmod tests {").map_or(&self.text, |at| &self.text[..at])
    }

    /// The module that it is; none for a test, and for the root of a crate, which only says what there is.
    pub fn module(&self) -> Option<Result<Module>> {
        let inner = self.path.strip_prefix("src/")?.strip_suffix(".rs")?;
        if self.is_test() || inner.starts_with("bin/") || ["lib", "main"].contains(&inner) {
            return None;
        }
        let path = inner.strip_suffix("/mod").unwrap_or(inner).split('/').map(str::to_owned).collect();
        Some(Module::parse(path, self.product()).with_context(|| self.shown()))
    }
}

/// All of the crate in `folder`, by path.
pub fn sources(root: &Path, folder: &Path) -> Result<Vec<Source>> {
    let shown = folder.strip_prefix(root).unwrap_or(folder).display().to_string();
    let mut sources = Vec::new();
    for part in ["src", "tests", "benches", "examples"] {
        walk(folder, part, &shown, &mut sources)?;
    }
    sources.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(sources)
}

fn walk(folder: &Path, below: &str, shown: &str, found: &mut Vec<Source>) -> Result<()> {
    let at = folder.join(below);
    if !at.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(&at).with_context(|| at.display().to_string())? {
        let entry = entry?;
        let path = format!("{below}/{}", entry.file_name().to_string_lossy());
        if entry.file_type()?.is_dir() {
            walk(folder, &path, shown, found)?;
        } else if path.ends_with(".rs") {
            let text = fs::read_to_string(entry.path()).with_context(|| path.clone())?;
            found.push(Source::new(shown, &path, text));
        }
    }
    Ok(())
}
