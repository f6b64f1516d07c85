//! targets.conf and what it includes, from the machine's file systems.

use std::io;
use std::path::{Path, PathBuf};

use base::Root;
use target_control::config::{BYTES_MAX, Files};

/// The machine's files. Absolute paths of includes are taken from the configuration root.
#[derive(Clone, Debug)]
pub struct SystemFiles(pub Root);

impl Files for SystemFiles {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let size = std::fs::metadata(path)?.len();
        if size > BYTES_MAX as u64 {
            return Err(io::Error::other(format!("{size} bytes, at most {BYTES_MAX} are read")));
        }
        std::fs::read(path)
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
