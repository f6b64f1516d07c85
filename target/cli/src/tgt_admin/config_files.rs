//! Reads targets.conf and its includes from the host's file systems.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use base::Root;
use target_config::config::{BYTES_MAX, ConfigFileSource};

/// The host's files. Absolute include paths are resolved against the configuration root.
#[derive(Clone, Debug)]
pub struct SystemFiles(pub Root);

impl ConfigFileSource for SystemFiles {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        // A device or a pipe has no size to check beforehand.
        let mut bytes = Vec::new();
        if std::fs::File::open(path)?.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes)? > BYTES_MAX {
            return Err(io::Error::other(format!("the file exceeds the limit of {BYTES_MAX} bytes")));
        }

        Ok(bytes)
    }

    fn is_dir(&self, path: &Path) -> bool {
        path.is_dir()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        std::fs::read_dir(dir)?
            .filter_map(|e| e.map(|e| e.file_name().into_string().ok()).transpose())
            .collect()
    }

    fn absolute(&self, path: &Path) -> PathBuf {
        self.0.join(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_file_is_refused() {
        let files = SystemFiles(Root::default());
        assert!(files.read(Path::new("/dev/zero")).is_err());
        assert_eq!(files.read(Path::new("/dev/null")).unwrap(), b"");
    }
}
