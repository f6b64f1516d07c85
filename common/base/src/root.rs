//! The configuration root: a prefix for every /etc, /var and /run path, so that several nodes can run on one host.

use std::path::{Path, PathBuf};

/// The directory that replaces `/` in all configuration and state paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Root(PathBuf);

/// The environment variable that sets the root. `--root` overrides it.
pub const ROOT_VARIABLE: &str = "PLINTH_ROOT";

impl Default for Root {
    fn default() -> Self {
        Root(PathBuf::from("/"))
    }
}

impl Root {
    /// Creates a root at `dir`. An empty path, as from an empty variable, means `/`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        let dir = dir.into();
        if dir.as_os_str().is_empty() { Root::default() } else { Root(dir) }
    }

    /// Resolves `path` (absolute, as in the documentation) under this root.
    pub fn join(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        self.0.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Whether this is the host's real root directory.
    pub fn is_system(&self) -> bool {
        self.0 == Path::new("/")
    }

    /// Returns the root directory.
    pub fn dir(&self) -> &Path {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joins_absolute_paths_below_the_root() {
        assert_eq!(
            Root::new("/tmp/n1").join("/etc/tgt/targets.conf"),
            Path::new("/tmp/n1/etc/tgt/targets.conf")
        );
        assert_eq!(Root::default().join("/etc/tgt"), Path::new("/etc/tgt"));
        assert_eq!(Root::new(""), Root::default());
    }
}
