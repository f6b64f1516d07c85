//! An open file or kernel block device, shared by all threads, and the threads that make its blocking system calls.

mod changes;
mod disk;
pub(crate) mod job;
mod properties;
mod region;
pub(crate) mod workers;
mod writeback;
pub(crate) mod writer;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use block::{Features, Geometry, IoError, IoErrorKind, Op, ResizeWatchers};
use changes::ChangeCounter;
use disk::DiskRef;
pub use properties::file_size;
use properties::{IoPaths, QueueLimits};
use runtime::own_devices;
use rustix::fs::FlockOperation;

/// How to open a file.
#[derive(Clone, Debug)]
pub struct FileOptions {
    /// Bypass the page cache (O_DIRECT).
    pub direct: bool,
    /// Every write is on stable storage before it completes (O_DSYNC), so there is no volatile cache.
    pub sync: bool,
    /// Open the file read-only.
    pub read_only: bool,
    /// The logical block size in bytes: a power of two from 512 to 4096.
    pub block_bytes: u32,
    /// Reject a file that another process has open as a Plinth device, or a block device that is in use (mounted).
    pub exclusive: bool,
    /// Large reads may return pages of the page cache instead of a copy (see [`block::PageLoan`]).
    pub zero_copy: bool,
    /// Nothing else writes to the disk, not even another host, so a flush that covers no change is skipped.
    pub sole_writer: bool,
}

impl Default for FileOptions {
    fn default() -> Self {
        FileOptions {
            direct: false,
            sync: false,
            read_only: false,
            block_bytes: 512,
            exclusive: true,
            zero_copy: false,
            sole_writer: false,
        }
    }
}

impl FileOptions {
    /// If `path` is a block device without a volatile cache, bypasses the page cache too, so that no write needs a flush. That stays
    /// safe if the cache is turned on later, because the kernel then sends each write with FUA.
    #[must_use]
    pub fn matching_disk_cache(self, path: &Path) -> FileOptions {
        let lacks_cache = own_devices::check(path).is_ok()
            && std::fs::metadata(path).is_ok_and(|meta| properties::is_write_through(&meta));

        FileOptions { direct: self.direct || lacks_cache, sync: self.sync || lacks_cache, ..self }
    }
}

/// An error while opening a file as a device.
// Spelling a field `r#source` keeps thiserror from exposing a cause that the message includes, which anyhow would print twice.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// A system call failed.
    #[error("{}: {source}", path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        r#source: io::Error,
    },
    /// Another process is using the file.
    #[error("{}: in use by another process", path.display())]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// The path is a directory, a socket or similar.
    #[error("{}: neither a regular file nor a block device", path.display())]
    NotADisk {
        /// The file.
        path: PathBuf,
    },
    /// The block size is not a power of two from 512 to 4096, or is smaller than the device's own.
    #[error("{}: invalid block size {bytes}: expected a power of two from 512 to 4096, and at least the device's own block size of {device_block_bytes}", path.display())]
    BlockSize {
        /// The file.
        path: PathBuf,
        /// The requested block size.
        bytes: u32,
        /// The device's logical block size.
        device_block_bytes: u32,
    },
}

/// The I/O path that executes an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IoPath {
    /// Through io_uring, without blocking.
    Ring,
    /// Directly on the reactor thread, because the file is in memory.
    Inline,
    /// On the ring's writer thread, because the page cache usually accepts the write immediately.
    Writer,
    /// On a worker thread, because the operation may block.
    Workers,
}

pub(crate) struct FileShared {
    pub path: PathBuf,
    pub fd: Arc<OwnedFd>,
    pub options: FileOptions,
    pub features: Features,
    pub is_block_device: bool,
    pub io_paths: IoPaths,
    pub queue: Arc<workers::FileQueue>,
    /// The alignment of memory and offsets that O_DIRECT requires, or 1 without O_DIRECT.
    pub alignment: u32,
    physical: u32,
    optimal: u32,
    discard_granularity: u32,
    size: AtomicU64,
    pub disk: DiskRef,
    /// Set for a sole writer.
    changes: Option<ChangeCounter>,
    /// See [`FileDevice::set_zeroing_by_discard`](crate::FileDevice::set_zeroing_by_discard).
    pub zeroes_by_discard: AtomicBool,
    /// Set if only a region of the disk is locked.
    region: Option<region::DiskClaim>,
    pub watchers: ResizeWatchers,
    #[cfg(test)]
    fdatasync_calls: AtomicU64,
    /// Simulates a file system without `fallocate`.
    #[cfg(test)]
    lacks_fallocate: AtomicBool,
}

fn open_file(path: &Path, options: &FileOptions, is_block_device: bool) -> Result<File, FileError> {
    let mut flags = libc::O_CLOEXEC;
    if options.direct {
        flags |= libc::O_DIRECT;
    }

    if options.sync {
        flags |= libc::O_DSYNC;
    }

    // On a block device, O_EXCL without O_CREAT fails if the device is mounted or held by the device mapper.
    if is_block_device && options.exclusive {
        flags |= libc::O_EXCL;
    }

    let open = |flags| {
        std::fs::OpenOptions::new().read(true).write(!options.read_only).custom_flags(flags).open(path)
    };

    // Updating the access time modifies the file system, so it could make a read block on the disk. O_NOATIME requires ownership
    // of the file.
    let opened = match open(flags | libc::O_NOATIME) {
        Err(e) if e.raw_os_error() == Some(libc::EPERM) => open(flags),
        opened => opened,
    };

    opened.map_err(|source| {
        if source.raw_os_error() == Some(libc::EBUSY) {
            FileError::InUse { path: path.to_owned() }
        } else {
            FileError::Open { path: path.to_owned(), source }
        }
    })
}

/// Locks the file. Readers may share the lock. A writer locks exclusively, because two writers would each rely on data that the other
/// has overwritten.
fn lock(file: &File, path: &Path, options: &FileOptions, is_block_device: bool) -> Result<(), FileError> {
    if !options.exclusive || is_block_device {
        return Ok(());
    }

    let operation = if options.read_only {
        FlockOperation::NonBlockingLockShared
    } else {
        FlockOperation::NonBlockingLockExclusive
    };

    match rustix::fs::flock(file, operation) {
        Ok(()) => Ok(()),
        Err(e) if e == rustix::io::Errno::WOULDBLOCK => Err(FileError::InUse { path: path.to_owned() }),
        // Some network file systems have no locks at all.
        Err(e) if e == rustix::io::Errno::OPNOTSUPP || e == rustix::io::Errno::NOLCK => Ok(()),
        Err(e) => Err(FileError::Open { path: path.to_owned(), source: e.into() }),
    }
}

/// Returns the alignment that the file system requires for direct I/O, or 512 if it does not report one.
fn direct_alignment(file: &File) -> u32 {
    use rustix::fs::{AtFlags, StatxFlags, statx};
    const DIOALIGN: StatxFlags = StatxFlags::from_bits_retain(0x2000);

    match statx(file, c"", AtFlags::EMPTY_PATH, DIOALIGN) {
        Ok(found) if found.stx_mask & DIOALIGN.bits() != 0 => {
            found.stx_dio_offset_align.max(found.stx_dio_mem_align).max(512)
        }
        _ => 512,
    }
}

fn round_down_to_block(size: u64, block: u32) -> u64 {
    size - size % u64::from(block)
}

impl Drop for FileShared {
    /// Unlocks explicitly, because a ring that is shutting down may keep the file open for a while.
    fn drop(&mut self) {
        // Without a lock there is nothing to undo.
        let _ = rustix::fs::flock(&*self.fd, FlockOperation::NonBlockingUnlock);
        if self.region.is_some() {
            region::release(self.fd.as_fd());
        }
    }
}

impl FileShared {
    /// Opens and locks `path`, or only its `region`.
    pub fn open(
        path: &Path,
        options: FileOptions,
        region: Option<&Range<u64>>,
    ) -> Result<FileShared, FileError> {
        let fail = |source| FileError::Open { path: path.to_owned(), source };
        own_devices::check(path).map_err(|waiting| fail(waiting.into()))?;

        let meta = std::fs::metadata(path).map_err(fail)?;
        let is_block_device = meta.file_type().is_block_device();
        if !is_block_device && !meta.is_file() {
            return Err(FileError::NotADisk { path: path.to_owned() });
        }

        let file = open_file(path, &options, is_block_device)?;
        lock(&file, path, &options, is_block_device)?;

        let region = region.map(|bytes| region::acquire(&file, path, &options, bytes)).transpose()?;
        let mut limits =
            if is_block_device { QueueLimits::of_device(&meta) } else { QueueLimits::of_file(&meta) };

        if options.direct {
            limits.logical = limits.logical.max(direct_alignment(&file));
        }

        let bytes = options.block_bytes;
        if !bytes.is_power_of_two() || !(512..=4096).contains(&bytes) || bytes < limits.logical {
            return Err(FileError::BlockSize {
                path: path.to_owned(),
                bytes,
                device_block_bytes: limits.logical,
            });
        }

        let features = Features {
            read_only: options.read_only,
            discard: limits.discard_granularity > 0 && !options.read_only,
            discard_zeroes: !is_block_device,
            zero_holes: false,
            volatile_cache: !options.sync,
            maps: !is_block_device,
            rotational: limits.rotational,
        };

        let size = file_size(file.as_fd()).map_err(fail)?;
        let io_paths = if options.direct {
            IoPaths::direct(&file, &meta)
        } else {
            IoPaths::of(&file, &meta).map_err(fail)?
        };
        let disk =
            if options.read_only { DiskRef::read_only() } else { DiskRef::of(&file, path).map_err(fail)? };

        Ok(FileShared {
            path: path.to_owned(),
            fd: Arc::new(file.into()),
            alignment: if options.direct { limits.logical.max(512) } else { 1 },
            physical: limits.physical.max(bytes),
            optimal: limits.optimal,
            discard_granularity: limits.discard_granularity,
            size: AtomicU64::new(round_down_to_block(size, bytes)),
            is_block_device,
            io_paths,
            queue: Arc::default(),
            changes: options.sole_writer.then(ChangeCounter::default),
            options,
            features,
            disk,
            zeroes_by_discard: AtomicBool::new(false),
            region,
            watchers: ResizeWatchers::default(),
            #[cfg(test)]
            fdatasync_calls: AtomicU64::new(0),
            #[cfg(test)]
            lacks_fallocate: AtomicBool::new(false),
        })
    }

    pub fn io_path(&self, op: Op) -> IoPath {
        match op {
            Op::Read => self.io_paths.reads,
            Op::Write { .. } if self.options.direct => self.io_paths.writes,
            // An in-memory file never blocks.
            Op::Write { .. } | Op::Flush if self.is_memory() => IoPath::Inline,
            Op::Write { fua } if fua || self.options.sync => IoPath::Workers,
            Op::Write { .. } if self.io_paths.writes == IoPath::Writer && self.queue.is_slow() => {
                IoPath::Workers
            }
            Op::Write { .. } => self.io_paths.writes,
            Op::Flush | Op::Discard | Op::WriteZeroes { .. } | Op::Map | Op::Share { .. } => IoPath::Workers,
        }
    }

    /// Records the end of an operation, before its request completes.
    pub fn record_result(&self, op: Op, is_ok: bool) {
        let is_durable = is_ok && matches!(op, Op::Write { fua } if fua || self.options.sync);
        let is_change = matches!(op, Op::Write { .. } | Op::WriteZeroes { .. } | Op::Discard);

        if let Some(changes) = self.changes.as_ref().filter(|_| is_change && !is_durable) {
            changes.record_change();
        }
    }

    /// Whether a flush would cover no change.
    pub fn is_flushed(&self) -> bool {
        self.changes.as_ref().is_some_and(ChangeCounter::is_flushed)
    }

    pub fn is_zero_copy(&self) -> bool {
        self.options.zero_copy && self.io_paths.splices
    }

    pub fn is_memory(&self) -> bool {
        self.io_paths.writes == IoPath::Inline
    }

    /// Returns any writeback error since the last call, and logs it.
    pub fn writeback_error(&self) -> Option<IoError> {
        let writeback_error = self.disk.writeback_monitor.writeback_error();
        if let Some(error) = &writeback_error {
            tracing::error!(path = %self.path.display(), %error, "data could not be written back; writes since the last flush may be lost, and flushes fail until the data is rewritten \
                 or the loss is accepted");
        }

        writeback_error
    }

    pub fn geometry(&self) -> Geometry {
        Geometry {
            size_bytes: self.size.load(Ordering::Acquire),
            logical_block_bytes: self.options.block_bytes,
            physical_block_bytes: self.physical,
            optimal_io_bytes: self.optimal,
            discard_granularity_bytes: self.discard_granularity,
        }
    }

    pub fn refresh(&self) -> Result<Geometry, IoError> {
        let size = file_size(&*self.fd)
            .map_err(|e| IoError { errno: e.raw_os_error(), ..IoError::new(IoErrorKind::Other) })?;
        let size = round_down_to_block(size, self.options.block_bytes);
        let old = self.size.swap(size, Ordering::AcqRel);
        let geometry = self.geometry();

        if old != size {
            self.watchers.notify(geometry);
        }
        Ok(geometry)
    }
}
