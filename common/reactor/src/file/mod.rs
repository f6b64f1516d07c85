//! A file or kernel block device as a [`BlockDevice`], driven by each thread's ring.
//!
//! Durability: a flush is fdatasync, and a FUA write uses RWF_DSYNC. If either fails, the kernel drops the dirty pages that it
//! could not write, and forgets the error. This device remembers it (see [`block::WriteLossTracker`]).

mod channel;
mod fast_path;
mod residency;

use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fmt, io};

use block::{
    BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, IoErrorKind, ResizeWatcher,
    WritebackErrorCheck,
};
use channel::FileChannel;

use crate::Ring;
use crate::open_file::FileShared;
pub use crate::open_file::{FileError, FileOptions, file_size};

/// A block device backed by a regular file or a kernel block device. Clones share the open file.
#[derive(Clone)]
pub struct FileDevice(pub(crate) Arc<FileShared>);

impl fmt::Debug for FileDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FileDevice({})", self.0.path.display())
    }
}

/// How long a daemon waits for the files of a killed predecessor to be released, measured from the daemon's start. An io_uring briefly
/// outlives its process, and keeps that process's files open.
pub const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay between attempts to open such a file.
const TAKEOVER_RETRY_DELAY: Duration = Duration::from_millis(50);

impl FileDevice {
    /// Opens `path` for a daemon that started at `started`. If the file is in use, retries until [`TAKEOVER_TIMEOUT`] after the start.
    pub fn open_at_startup(
        path: &Path,
        options: &FileOptions,
        started: Instant,
    ) -> Result<FileDevice, FileError> {
        loop {
            match FileDevice::open(path, options.clone()) {
                Err(FileError::InUse { .. }) if started.elapsed() < TAKEOVER_TIMEOUT => {
                    std::thread::sleep(TAKEOVER_RETRY_DELAY);
                }
                done => return done,
            }
        }
    }

    /// Opens `path`.
    pub fn open(path: &Path, options: FileOptions) -> Result<FileDevice, FileError> {
        FileShared::open(path, options, None).map(|file| FileDevice(Arc::new(file)))
    }

    /// Opens `path` for the exclusive use of the range `bytes`. Others may open other regions in the same way, but not the whole
    /// disk. Offsets remain those of the whole disk, and the caller must stay within its region.
    pub fn open_region(
        path: &Path,
        options: &FileOptions,
        bytes: &Range<u64>,
    ) -> Result<FileDevice, FileError> {
        FileShared::open(path, FileOptions { exclusive: false, ..*options }, Some(bytes))
            .map(|file| FileDevice(Arc::new(file)))
    }

    /// Lets a block device without WRITE ZEROES free the space of ranges that are zeroed with `unmap`. The range is discarded and
    /// read back, and only blocks that do not read as zeroes are written. This is safe only if a discarded block returns the same
    /// data on every read.
    pub fn set_zeroing_by_discard(&self, enabled: bool) {
        let applies = self.0.is_block_device && self.0.features.discard;
        self.0.zeroes_by_discard.store(enabled && applies, Ordering::Relaxed);
    }

    /// Drops the file's clean pages from the page cache. After a failed writeback, they hold data that the disk does not have.
    pub fn drop_cache(&self) -> io::Result<()> {
        Ok(rustix::fs::fadvise(&*self.0.fd, 0, None, rustix::fs::Advice::DontNeed)?)
    }

    /// Whether large reads return pages of the page cache: [`FileOptions::zero_copy`] is set, and the file supports it.
    pub fn is_zero_copy(&self) -> bool {
        self.0.is_zero_copy()
    }

    /// Returns the path with which the file was opened.
    pub fn path(&self) -> &Path {
        &self.0.path
    }
}

impl BlockDevice for FileDevice {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }

    fn features(&self) -> Features {
        self.0.features
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let ring = context.host::<Ring>().ok_or(IoErrorKind::Unsupported)?;
        let channel = Rc::new(FileChannel::new(&ring, Arc::clone(&self.0)));
        if self.0.options.read_only {
            return Ok(channel);
        }

        let shared = Arc::clone(&self.0);
        let writeback_error: WritebackErrorCheck = Box::new(move || shared.writeback_error());
        Ok(self.0.disk.loss_tracker.guard(channel, !self.0.options.sync, Some(writeback_error)))
    }

    fn write_loss(&self) -> Option<IoError> {
        self.0.disk.loss_tracker.pending()
    }

    fn accept_loss(&self) {
        self.0.disk.loss_tracker.accept();
    }

    fn flush_and_release(&self, limit: Duration) {
        self.0.disk.flush_on_close(&self.0.path, limit);
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.0.refresh()
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.0.watchers.add(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}
