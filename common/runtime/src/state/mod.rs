//! Small state files for daemons and commands. They are replaced atomically, and have a version and a checksum.
//!
//! ```text
//! {"version":2,"epoch":7}
//! crc32c 5b9a1c0e
//! ```
//!
//! A persisted type declares its version, and how to upgrade from earlier ones ([`Stored`]). A file without a version has version
//! 0. A file without a checksum is accepted, because it may have been written by hand.

mod durable;
mod spare_files;

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

pub use base::stored::{DecodeError, Stored, UpgradeError, checksum, from_bytes, to_bytes};
pub use durable::{make_dir, remove_if_exists, with_suffix, write_durably};
pub use spare_files::write_with_reserve;

/// The maximum size of a state file.
const BYTES_MAX: u64 = 256 << 20;

/// An error while reading or writing a state file.
// Spelling a field `r#source` keeps thiserror from exposing a cause that the message includes, which anyhow would print twice.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// A file system operation failed.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The operation that failed.
        operation: &'static str,
        /// The underlying error.
        r#source: io::Error,
    },
    /// The file's content is invalid. The file was left unchanged.
    #[error("{}: {damage}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        damage: DecodeError,
    },
}

impl StateError {
    /// Returns the underlying I/O error, if there is one.
    pub fn io(&self) -> Option<&io::Error> {
        match self {
            StateError::Io { source, .. } => Some(source),
            StateError::Corrupt { .. } => None,
        }
    }
}

impl From<StateError> for io::Error {
    fn from(e: StateError) -> io::Error {
        let kind = e.io().map_or(io::ErrorKind::InvalidData, io::Error::kind);
        io::Error::new(kind, e)
    }
}

/// Reads a file of this or an earlier version. Returns `None` if the file does not exist.
pub fn read<T: Stored>(path: &Path) -> Result<Option<T>, StateError> {
    let io = |operation, source| StateError::Io { path: path.to_owned(), operation, source };
    let file = match File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(io("open", e)),
    };

    let mut bytes = Vec::new();
    file.take(BYTES_MAX).read_to_end(&mut bytes).map_err(|e| io("read", e))?;
    from_bytes(&bytes).map(Some).map_err(|damage| StateError::Corrupt { path: path.to_owned(), damage })
}

/// Durably replaces the file's content with `value`. Creates its directory if necessary.
pub fn write<T: Stored>(path: &Path, value: &T, mode: u32) -> Result<(), StateError> {
    encode_and_replace(path, value, |bytes| write_durably(path, bytes, mode))
}

/// Like `write`, but also works on a full disk ([`write_with_reserve`]). Use it for state that a failover waits for.
pub fn write_reserved<T: Stored>(path: &Path, value: &T, mode: u32) -> Result<(), StateError> {
    encode_and_replace(path, value, |bytes| write_with_reserve(path, bytes, mode))
}

fn encode_and_replace<T: Stored>(
    path: &Path,
    value: &T,
    replace: impl FnOnce(&[u8]) -> io::Result<()>,
) -> Result<(), StateError> {
    let io = |source| StateError::Io { path: path.to_owned(), operation: "write", source };
    let bytes = to_bytes(value).map_err(|e| io(e.into()))?;
    path.parent().map_or(Ok(()), make_dir).and_then(|()| replace(&bytes)).map_err(io)
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Number {
        number: u32,
    }

    impl Stored for Number {
        const VERSION: u32 = 1;
    }

    #[test]
    fn file_round_trips_and_corrupt_file_is_reported_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b/number");
        assert_eq!(read::<Number>(&path).unwrap(), None);

        write(&path, &Number { number: 7 }, 0o600).unwrap();
        assert_eq!(read(&path).unwrap(), Some(Number { number: 7 }));

        let text = std::fs::read_to_string(&path).unwrap().replace('7', "8");
        std::fs::write(&path, &text).unwrap();

        let e = read::<Number>(&path).unwrap_err();
        assert!(e.to_string().contains("a/b/number: checksum mismatch"), "{e}");
        assert_eq!(io::Error::from(e).kind(), io::ErrorKind::InvalidData);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), text);

        let below = write(&path.join("below"), &Number { number: 1 }, 0o600).unwrap_err();
        assert!(below.io().is_some(), "{below}");
    }
}
