//! A file or kernel block device as a [`BlockDevice`], driven by each thread's ring.
//!
//! Durability: a flush is fdatasync, a FUA write carries RWF_DSYNC. When either fails, the kernel has dropped the dirty pages
//! that it could not write and forgets the error; this device does not: see [`block::Losses`].

mod about;
mod at_once;
pub(crate) mod channel;
mod disk;
pub(crate) mod job;
mod region;
mod window;
pub(crate) mod workers;
mod write_back;
pub(crate) mod writer;

use std::fmt;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use block::{
    BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, IoErrorKind, News, Op, ResizeWatcher,
    Watchers,
};
use rustix::fs::FlockOperation;

use crate::Ring;
use about::{Limits, Ways};
use channel::FileChannel;
use disk::Disk;

/// How to open a file.
#[derive(Clone, Debug)]
pub struct FileOptions {
    /// Bypass the page cache (O_DIRECT).
    pub direct: bool,
    /// Every write is on the medium before it completes (O_DSYNC): there is no volatile cache.
    pub sync: bool,
    /// Do not write.
    pub read_only: bool,
    /// Smallest unit that may be addressed, bytes: a power of two from 512 to 4096.
    pub block_bytes: u32,
    /// Refuse a file that another process has open as a device of ours, or a block device in use (mounted).
    pub exclusive: bool,
    /// Large reads may be given pages of the page cache in the place of a copy: see [`block::Loan`].
    pub lends: bool,
}

impl Default for FileOptions {
    fn default() -> Self {
        FileOptions {
            direct: false,
            sync: false,
            read_only: false,
            block_bytes: 512,
            exclusive: true,
            lends: false,
        }
    }
}

/// Why a file could not become a device.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The system refused.
    #[error("{}: {source}", path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// Another process uses it.
    #[error("{}: in use by another process", path.display())]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// It is a directory, a socket or the like.
    #[error("{}: neither a regular file nor a block device", path.display())]
    NotADisk {
        /// The file.
        path: PathBuf,
    },
    /// The block size is no power of two from 512 to 4096, or smaller than the device's own.
    #[error("{}: block size {bytes} does not fit (the device's own is {own}; a power of two from 512 to 4096 would)", path.display())]
    BlockSize {
        /// The file.
        path: PathBuf,
        /// What was asked for.
        bytes: u32,
        /// The device's logical block.
        own: u32,
    },
}

/// Who makes the system call of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// The kernel, for the ring: it does not wait.
    Ring,
    /// The ring's thread: the file is memory.
    Here,
    /// The ring's writer thread: the page cache takes it at once as a rule.
    Writer,
    /// The workers: it may wait.
    Workers,
}

pub(crate) struct FileShared {
    pub path: PathBuf,
    pub fd: Arc<OwnedFd>,
    pub options: FileOptions,
    pub features: Features,
    pub is_block_device: bool,
    ways: Ways,
    pub lane: Arc<workers::Lane>,
    /// Alignment of memory and offsets that O_DIRECT asks for; 1 where it is off.
    pub alignment: u32,
    physical: u32,
    optimal: u32,
    discard_granularity: u32,
    size: AtomicU64,
    pub disk: Disk,
    /// See [`FileDevice::set_zeroing_by_discard`].
    pub zeroes_by_discard: AtomicBool,
    /// Set if only a region of the disk is locked.
    region: Option<region::Claim>,
    watchers: Watchers,
}

/// See the module.
#[derive(Clone)]
pub struct FileDevice(Arc<FileShared>);

impl fmt::Debug for FileDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FileDevice({})", self.0.path.display())
    }
}

/// How long after its start a daemon waits for files of the one before it, which was killed: a ring outlives its process for a
/// moment, and holds what that had open.
pub const TAKEOVER_WAIT: Duration = Duration::from_secs(5);
/// Between two attempts.
const TAKEOVER_PAUSE: Duration = Duration::from_millis(50);

impl FileDevice {
    /// Opens `path` for a daemon that started at `started`: just after that it waits for a file that is in use.
    pub fn take_over(path: &Path, options: &FileOptions, started: Instant) -> Result<FileDevice, FileError> {
        loop {
            match FileDevice::open(path, options.clone()) {
                Err(FileError::InUse { .. }) if started.elapsed() < TAKEOVER_WAIT => {
                    std::thread::sleep(TAKEOVER_PAUSE);
                }
                done => return done,
            }
        }
    }

    /// Opens `path`.
    pub fn open(path: &Path, options: FileOptions) -> Result<FileDevice, FileError> {
        FileDevice::open_locking(path, options, None)
    }

    /// Opens `path` for the exclusive use of `bytes`. Others may open other regions in the same way, but not the whole disk. Offsets
    /// remain those of the whole disk, and the caller must stay within its region.
    pub fn open_region(
        path: &Path,
        options: &FileOptions,
        bytes: &Range<u64>,
    ) -> Result<FileDevice, FileError> {
        FileDevice::open_locking(path, FileOptions { exclusive: false, ..*options }, Some(bytes))
    }

    /// Lets a block device without WRITE ZEROES free the space of ranges that are zeroed with `unmap`. The range is discarded and read
    /// back, and only blocks that do not read as zeroes are written. This requires that discarded blocks keep reading the same.
    pub fn set_zeroing_by_discard(&self, enabled: bool) {
        let applies = self.0.is_block_device && self.0.features.discard;
        self.0.zeroes_by_discard.store(enabled && applies, Ordering::Relaxed);
    }

    /// Drops the file's clean pages from the page cache. After a failed write-back they hold data that the disk does not have.
    pub fn drop_cache(&self) -> io::Result<()> {
        Ok(rustix::fs::fadvise(&*self.0.fd, 0, None, rustix::fs::Advice::DontNeed)?)
    }

    fn open_locking(
        path: &Path,
        options: FileOptions,
        region: Option<&Range<u64>>,
    ) -> Result<FileDevice, FileError> {
        let fail = |source| FileError::Open { path: path.to_owned(), source };
        let meta = std::fs::metadata(path).map_err(fail)?;
        let is_block_device = meta.file_type().is_block_device();
        if !is_block_device && !meta.is_file() {
            return Err(FileError::NotADisk { path: path.to_owned() });
        }
        let file = open_file(path, &options, is_block_device)?;
        lock(&file, path, &options, is_block_device)?;
        let region = region.map(|bytes| region::acquire(&file, path, &options, bytes)).transpose()?;
        let mut limits =
            if is_block_device { Limits::of_device(meta.rdev()) } else { Limits::of_file(&meta) };
        if options.direct {
            limits.logical = limits.logical.max(direct_alignment(&file));
        }
        let bytes = options.block_bytes;
        if !bytes.is_power_of_two() || !(512..=4096).contains(&bytes) || bytes < limits.logical {
            return Err(FileError::BlockSize { path: path.to_owned(), bytes, own: limits.logical });
        }
        let features = Features {
            read_only: options.read_only,
            discard: limits.discard_granularity > 0 && !options.read_only,
            discard_zeroes: !is_block_device,
            volatile_cache: !options.sync,
            maps: !is_block_device,
            rotational: limits.rotational,
        };
        let size = size_of(file.as_fd()).map_err(fail)?;
        let ways = if options.direct { Ways::direct(&meta) } else { Ways::of(&file, &meta).map_err(fail)? };
        let disk = if options.read_only { Disk::unwritten() } else { Disk::of(&file, path).map_err(fail)? };
        Ok(FileDevice(Arc::new(FileShared {
            path: path.to_owned(),
            fd: Arc::new(file.into()),
            alignment: if options.direct { limits.logical.max(512) } else { 1 },
            physical: limits.physical.max(bytes),
            optimal: limits.optimal,
            discard_granularity: limits.discard_granularity,
            size: AtomicU64::new(whole_blocks(size, bytes)),
            is_block_device,
            ways,
            lane: Arc::default(),
            options,
            features,
            disk,
            zeroes_by_discard: AtomicBool::new(false),
            region,
            watchers: Watchers::default(),
        })))
    }

    /// Whether large reads are given pages of the page cache: [`FileOptions::lends`], where the file can.
    pub fn lends(&self) -> bool {
        self.0.lends()
    }

    /// The path it was opened by.
    pub fn path(&self) -> &Path {
        &self.0.path
    }
}

fn open_file(path: &Path, options: &FileOptions, is_block_device: bool) -> Result<File, FileError> {
    let mut flags = libc::O_CLOEXEC;
    if options.direct {
        flags |= libc::O_DIRECT;
    }
    if options.sync {
        flags |= libc::O_DSYNC;
    }
    // On a block device, O_EXCL without O_CREAT refuses what is mounted or held by the device mapper.
    if is_block_device && options.exclusive {
        flags |= libc::O_EXCL;
    }
    let open = |flags| {
        std::fs::OpenOptions::new().read(true).write(!options.read_only).custom_flags(flags).open(path)
    };
    // A time of access is a change of the file system, and a read that makes one may wait for a disk. Who does not own the file
    // cannot leave it out.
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

/// Two writers of one file would each believe what the other overwrote; readers may share.
fn lock(file: &File, path: &Path, options: &FileOptions, is_block_device: bool) -> Result<(), FileError> {
    if !options.exclusive || is_block_device {
        return Ok(());
    }
    let how = if options.read_only {
        FlockOperation::NonBlockingLockShared
    } else {
        FlockOperation::NonBlockingLockExclusive
    };
    match rustix::fs::flock(file, how) {
        Ok(()) => Ok(()),
        Err(e) if e == rustix::io::Errno::WOULDBLOCK => Err(FileError::InUse { path: path.to_owned() }),
        // Some network file systems have no locks at all.
        Err(e) if e == rustix::io::Errno::OPNOTSUPP || e == rustix::io::Errno::NOLCK => Ok(()),
        Err(e) => Err(FileError::Open { path: path.to_owned(), source: e.into() }),
    }
}

/// The unit in which the file system takes direct operations, bytes; 512 where it does not say.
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

fn whole_blocks(size: u64, block: u32) -> u64 {
    size - size % u64::from(block)
}

fn size_of(fd: impl AsFd) -> io::Result<u64> {
    Ok(rustix::fs::seek(fd, rustix::fs::SeekFrom::End(0))?)
}

impl Drop for FileShared {
    /// A ring that is going away may hold the open file for a while yet; its lock ends here.
    fn drop(&mut self) {
        // Without a lock there is nothing to undo.
        let _ = rustix::fs::flock(&*self.fd, FlockOperation::NonBlockingUnlock);
        if self.region.is_some() {
            region::release(self.fd.as_fd());
        }
    }
}

impl FileShared {
    pub fn way(&self, op: Op) -> Way {
        match op {
            Op::Read => self.ways.reads,
            Op::Write { .. } if self.options.direct => self.ways.writes,
            // What is memory has nothing to wait for.
            Op::Write { .. } | Op::Flush if self.is_memory() => Way::Here,
            Op::Write { fua } if fua || self.options.sync => Way::Workers,
            Op::Write { .. } if self.ways.writes == Way::Writer && self.lane.is_slow() => Way::Workers,
            Op::Write { .. } => self.ways.writes,
            Op::Flush | Op::Discard | Op::WriteZeroes { .. } | Op::Map => Way::Workers,
        }
    }

    pub fn lends(&self) -> bool {
        self.options.lends && self.ways.splices
    }

    pub fn is_memory(&self) -> bool {
        self.ways.writes == Way::Here
    }

    /// Whether data were lost since this was asked last.
    fn news(&self) -> Option<IoError> {
        let news = self.disk.write_back.news();
        if let Some(error) = &news {
            tracing::error!(
                "{}: data could not be written back: {error}. What was written since the last flush may be lost; flushes fail \
                 until it is written again, or the device opened anew",
                self.path.display()
            );
        }
        news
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
        let news: News = Box::new(move || shared.news());
        Ok(self.0.disk.losses.guard(channel, !self.0.options.sync, Some(news)))
    }

    fn lost(&self) -> Option<IoError> {
        self.0.disk.losses.pending()
    }

    fn accept_loss(&self) {
        self.0.disk.losses.accept();
    }

    fn put_away(&self, limit: Duration) {
        self.0.disk.put_away(&self.0.path, limit);
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        let size = size_of(&*self.0.fd)
            .map_err(|e| IoError { errno: e.raw_os_error(), ..IoError::new(IoErrorKind::Other) })?;
        let size = whole_blocks(size, self.0.options.block_bytes);
        let old = self.0.size.swap(size, Ordering::AcqRel);
        let geometry = self.0.geometry();
        if old != size {
            self.0.watchers.notify(geometry);
        }
        Ok(geometry)
    }

    fn watch(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.0.watchers.add(watcher);
    }
}
