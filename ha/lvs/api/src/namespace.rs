//! Identifies network namespaces.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// A namespace's file cannot be examined.
#[derive(Debug, thiserror::Error)]
#[error("{}: {error}", path.display())]
pub struct NamespaceError {
    /// The file.
    pub path: PathBuf,
    /// The operating system's error.
    pub error: io::Error,
}

/// The identity of a network namespace: the device and inode of its file in nsfs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceId(u64, u64);

impl NamespaceId {
    /// The calling thread's namespace.
    pub fn current() -> Result<NamespaceId, NamespaceError> {
        NamespaceId::at(Path::new("/proc/thread-self/ns/net"))
    }

    /// The namespace that the file at `path` refers to.
    pub fn at(path: &Path) -> Result<NamespaceId, NamespaceError> {
        let metadata = path.metadata().map_err(|error| NamespaceError { path: path.into(), error })?;
        Ok(NamespaceId(metadata.dev(), metadata.ino()))
    }
}

/// The file of the namespace that `ip netns` lists as `name`.
pub fn namespace_path(name: &str) -> PathBuf {
    Path::new("/run/netns").join(name)
}
