//! The interface through which the parser reads files and directories.

use std::io;
use std::path::{Path, PathBuf};

/// Access to the configuration files.
pub trait ConfigFileSource {
    /// Reads a whole file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// Whether `path` is a directory.
    fn is_dir(&self, path: &Path) -> bool;
    /// Lists the names in a directory.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Maps the absolute path of an include to its actual location.
    fn absolute(&self, path: &Path) -> PathBuf {
        path.to_owned()
    }
}
