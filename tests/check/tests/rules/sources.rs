//! The source files of a crate.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::imports::Module;

/// A source file.
#[derive(Clone, Debug)]
pub struct SourceFile {
    /// The crate's directory.
    crate_directory: String,
    /// The path relative to the crate's directory.
    pub path: String,
    pub text: String,
}

impl SourceFile {
    /// Creates the source file `path` of the crate in `directory`.
    pub fn new(directory: &str, path: &str, text: String) -> Self {
        Self { crate_directory: directory.to_owned(), path: path.to_owned(), text }
    }

    /// Returns the path to show in messages.
    pub fn display_path(&self) -> String {
        format!("{}/{}", self.crate_directory, self.path)
    }

    /// Whether the file contains only tests.
    pub fn is_test(&self) -> bool {
        self.path.split(['/', '.']).any(|part| part == "tests")
    }

    /// Returns the text without the trailing test module.
    pub fn text_without_tests(&self) -> &str {
        self.text.find("#[cfg(test)]\nmod tests {").map_or(&self.text, |at| &self.text[..at])
    }

    /// Parses the file as a module. Returns `None` for tests and programs.
    pub fn module(&self) -> Option<Result<Module>> {
        let inner = self.path.strip_prefix("src/")?.strip_suffix(".rs")?;
        if self.is_test() || inner.starts_with("bin/") || inner == "main" {
            return None;
        }

        let name = if inner == "lib" { "" } else { inner.strip_suffix("/mod").unwrap_or(inner) };
        let path = name.split_terminator('/').map(str::to_owned).collect();
        Some(Module::parse(path, self.text_without_tests()).with_context(|| self.display_path()))
    }
}

/// Returns all source files of the crate in `directory`, sorted by path.
pub fn sources(root: &Path, directory: &Path) -> Result<Vec<SourceFile>> {
    let crate_directory_name = directory.strip_prefix(root).unwrap_or(directory).display().to_string();
    let mut sources = Vec::new();

    for part in ["src", "tests", "benches", "examples"] {
        walk(directory, part, &crate_directory_name, &mut sources)?;
    }

    sources.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(sources)
}

fn walk(
    directory: &Path,
    relative_dir: &str,
    crate_directory_name: &str,
    found: &mut Vec<SourceFile>,
) -> Result<()> {
    let at = directory.join(relative_dir);
    if !at.is_dir() {
        return Ok(());
    }

    for entry in fs::read_dir(&at).with_context(|| at.display().to_string())? {
        let entry = entry?;
        let path = format!("{relative_dir}/{}", entry.file_name().to_string_lossy());

        if entry.file_type()?.is_dir() {
            walk(directory, &path, crate_directory_name, found)?;
        } else if path.ends_with(".rs") {
            let text = fs::read_to_string(entry.path()).with_context(|| path.clone())?;
            found.push(SourceFile::new(crate_directory_name, &path, text));
        }
    }

    Ok(())
}
