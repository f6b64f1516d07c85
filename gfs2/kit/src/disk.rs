//! A file as a disk.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use block::{IoError, IoErrorKind};
use gfs2_formats::ondisk::Disk;

/// A disk that is backed by a regular file.
#[derive(Debug)]
pub struct FileDisk {
    file: File,
    size: u64,
}

impl FileDisk {
    /// Opens an existing file. Writes fail unless `writable` is set.
    pub fn open(path: &Path, writable: bool) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(writable).open(path)?;
        let size = file.metadata()?.len();
        Ok(FileDisk { file, size })
    }

    /// Creates a sparse file of `size` bytes.
    pub fn create(path: &Path, size: u64) -> io::Result<Self> {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
        file.set_len(size)?;
        Ok(FileDisk { file, size })
    }
}

fn error(at: u64) -> impl FnOnce(io::Error) -> IoError {
    move |error| IoError { kind: IoErrorKind::Medium, offset: Some(at), errno: error.raw_os_error() }
}

impl Disk for FileDisk {
    fn size_bytes(&self) -> u64 {
        self.size
    }

    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        self.file.read_exact_at(bytes, at).map_err(error(at))
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> Result<(), IoError> {
        if at.saturating_add(bytes.len() as u64) > self.size {
            return Err(IoError::at(IoErrorKind::OutOfRange, at));
        }
        self.file.write_all_at(bytes, at).map_err(error(at))
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.file.sync_data().map_err(error(0))
    }
}
