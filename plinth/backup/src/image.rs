//! Sparse files that get their name only when they are complete.

use std::fs::{self, File};
use std::io::{self};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base::bytes::is_zero;
use runtime::state::{self, with_suffix};
use rustix::fs::{Advice, AtFlags, CWD};
use sha2::{Digest, Sha256};
use tool::Progress;

use crate::api::IO_CHUNK_BYTES;

/// The size of the smallest hole that is left in an image.
const HOLE_BYTES: usize = 4096;
/// The maximum amount of data to write between syncs. A large amount of dirty data delays the host's other writers, and the file
/// system may not report a full disk until the sync.
const UNSYNCED_BYTES_MAX: u64 = 256 << 20;

/// Returns the directory that contains a file.
pub fn parent_directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// A sparse file that is being written and does not have its final name yet.
pub struct SparseImage {
    pub file: File,
    /// The file's temporary name. If the file system does not support `O_TMPFILE`, the file has this name from its creation.
    partial_path: Option<PathBuf>,
    pub bytes: u64,
    unsynced_bytes: u64,
}

impl SparseImage {
    /// Creates an empty file that will be named `path`. Like the volume, it is readable only by its owner.
    pub fn create(path: &Path) -> io::Result<SparseImage> {
        let mut options = File::options();
        options.read(true).write(true).mode(0o600);

        let (file, partial_path) =
            match options.clone().custom_flags(libc::O_TMPFILE).open(parent_directory(path)) {
                Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                    let partial_path = with_suffix(path, ".partial");
                    let file = options.create(true).custom_flags(libc::O_NOFOLLOW).open(&partial_path)?;
                    let busy = |_| {
                        io::Error::other(format!("another command is writing {}", partial_path.display()))
                    };

                    file.try_lock().map_err(busy)?;
                    let metadata = file.metadata()?;
                    if metadata.nlink() != 1 || metadata.uid() != rustix::process::geteuid().as_raw() {
                        return Err(io::Error::other(format!(
                            "{} belongs to another user or has hard links",
                            partial_path.display()
                        )));
                    }

                    file.set_len(0)?;
                    (file, Some(partial_path))
                }
                opened => (opened?, None),
            };

        Ok(SparseImage { file, partial_path, bytes: 0, unsynced_bytes: 0 })
    }

    /// Appends bytes, leaving holes for zeroes.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let holes: Vec<bool> = bytes.chunks(HOLE_BYTES).map(is_zero).collect();
        let mut rest = bytes;

        for run in holes.chunk_by(|one, next| one == next) {
            let (part, more) = rest.split_at(rest.len().min(run.len() * HOLE_BYTES));
            if !run[0] {
                self.file.write_all_at(part, self.bytes)?;
                self.unsynced_bytes += part.len() as u64;
            }

            self.bytes += part.len() as u64;
            rest = more;
        }

        if self.unsynced_bytes >= UNSYNCED_BYTES_MAX { self.sync() } else { Ok(()) }
    }

    /// Syncs the file and drops it from the page cache, so that the next read comes from stable storage.
    pub fn sync(&mut self) -> io::Result<()> {
        self.unsynced_bytes = 0;
        self.file.set_len(self.bytes)?;
        self.file.sync_all()?;
        Ok(rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed)?)
    }

    /// Gives the file a temporary name next to `path`, unless it has one.
    pub fn link(&mut self, path: &Path) -> io::Result<()> {
        if self.partial_path.is_none() {
            let partial_path = with_suffix(path, ".partial");
            state::remove_if_exists(&partial_path)?;

            let fd_path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
            rustix::fs::linkat(CWD, fd_path, CWD, &partial_path, AtFlags::SYMLINK_FOLLOW)?;
            self.partial_path = Some(partial_path);
        }
        Ok(())
    }

    /// Renames the file to `path`, replacing any existing file.
    pub fn rename_to(mut self, path: &Path) -> io::Result<()> {
        self.link(path)?;
        fs::rename(with_suffix(path, ".partial"), path)?;
        self.partial_path = None;
        File::open(parent_directory(path))?.sync_all()
    }
}

impl Drop for SparseImage {
    fn drop(&mut self) {
        // If this fails, the next run reuses the file.
        let _ = self.partial_path.as_ref().map(fs::remove_file);
    }
}

/// Passes the first `bytes` of a file to `consume` in chunks, and returns their checksum.
pub fn read(
    file: &File,
    bytes: u64,
    quiet: bool,
    mut consume: impl FnMut(&[u8]) -> anyhow::Result<()>,
) -> anyhow::Result<String> {
    let mut hash = Sha256::new();
    let mut piece = vec![0; IO_CHUNK_BYTES];
    let progress = Progress::bytes(Some(bytes), quiet);

    for offset in (0..bytes).step_by(IO_CHUNK_BYTES) {
        let piece = &mut piece[..(bytes - offset).min(IO_CHUNK_BYTES as u64) as usize];
        file.read_exact_at(piece, offset)
            .map_err(|e| anyhow::anyhow!("cannot read the image at byte {offset}: {e}"))?;
        hash.update(&*piece);
        consume(piece)?;
        progress.at(offset);
    }

    progress.done();
    Ok(base::hex::encode(&hash.finalize()))
}

#[test]
fn image_is_sparse_and_gets_its_name_only_when_complete() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("image");
    let mut bytes = vec![0; 3 << 20];
    bytes[5000..9000].fill(7);
    SparseImage::create(&path)?.append(&bytes)?;

    let mut image = SparseImage::create(&path)?;
    bytes.chunks(IO_CHUNK_BYTES - 512).try_for_each(|piece| image.append(piece))?;
    image.sync()?;
    assert!(!path.exists());

    image.rename_to(&path)?;
    assert!(fs::read(&path)? == bytes && path.metadata()?.blocks() < 1024);
    assert_eq!(fs::read_dir(dir.path())?.count(), 1);
    Ok(())
}
