//! A host's disks, which lose unflushed writes on power failure.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use base::random::SeededRandom;
use base::{Entropy, lock};
use block::Bufs;
use linux::fuse::wire::{AttributeChanges, Attributes, OpenOut, Operation, Range, Request, StatfsOut};
use linux::fuse::{self, DetachedMount, FileSystem, FuseServer, Reply};
use reactor::ReactorThread;
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, move_mount};
use testkit::command::TestCommand;
use testkit::wait::DEFAULT_TIMEOUT;

/// The size that the hosts' boot script gives their data disk.
pub const DATA_BYTES: usize = 64 << 20;
const SECTOR_BYTES: usize = 512;

/// How a data disk treats requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskCondition {
    Working,
    Failing,
    Hung,
}

struct WriteCache {
    /// What reads return.
    visible: Vec<u8>,
    /// What survives a power loss.
    durable: Vec<u8>,
    unflushed: Vec<std::ops::Range<usize>>,
    condition: DiskCondition,
    /// The boot number, which each power loss increments. It is also the handle of newly opened files, so requests on a file that was
    /// opened before the last power loss fail.
    boot: u64,
}

#[derive(Clone)]
struct DiskFile(Arc<(Mutex<WriteCache>, Condvar)>);

impl DiskFile {
    /// Waits while the disk is hung, then runs `work` unless the disk is failing.
    fn request<T>(&self, handle: u64, work: impl FnOnce(&mut WriteCache) -> Option<T>) -> Option<T> {
        let is_hung = |cache: &mut WriteCache| cache.condition == DiskCondition::Hung && cache.boot == handle;
        let mut cache = self.0.1.wait_while(lock(&self.0.0), is_hung).unwrap_or_else(PoisonError::into_inner);
        (cache.condition == DiskCondition::Working && cache.boot == handle).then(|| work(&mut cache))?
    }
}

fn flush(cache: &mut WriteCache) -> Option<()> {
    for bytes in cache.unflushed.drain(..) {
        cache.durable[bytes.clone()].copy_from_slice(&cache.visible[bytes]);
    }
    Some(())
}

fn grow(cache: &mut WriteCache, bytes: usize) {
    let bytes = bytes.max(cache.visible.len());
    cache.visible.resize(bytes, 0);
    cache.durable.resize(bytes, 0);
}

impl FileSystem for DiskFile {
    fn handle_request(&self, request: &Request<'_>, reply: Reply) {
        match request.operation {
            Operation::Getattr | Operation::Setattr(_) => {
                if let Operation::Setattr(AttributeChanges { size: Some(size), .. }) = request.operation {
                    grow(&mut lock(&self.0.0), size as usize);
                }

                let (size, mode) = (lock(&self.0.0).visible.len() as u64, libc::S_IFREG | 0o600);
                let attributes =
                    Attributes { ino: 1, size, mode, nlink: 1, blksize: 4096, ..Attributes::default() };
                reply.attributes(&attributes, Duration::from_secs(1 << 20));
            }
            Operation::Open { .. } => {
                let flags = OpenOut::DIRECT_IO | OpenOut::NOFLUSH | OpenOut::PARALLEL_DIRECT_WRITES;
                reply.opened(&OpenOut { handle: lock(&self.0.0).boot, flags, backing: 0 });
            }
            Operation::Read(Range { handle, offset, len, .. }) => {
                let end = lock(&self.0.0).visible.len().min(offset as usize + len as usize);
                match self
                    .request(handle, |cache| Some(cache.visible[end.min(offset as usize)..end].to_vec()))
                {
                    Some(bytes) => reply.bytes(&bytes),
                    None => reply.error(libc::EIO),
                }
            }
            Operation::Fsync { handle, .. } => match self.request(handle, flush) {
                Some(()) => reply.done(),
                None => reply.error(libc::EIO),
            },
            Operation::Statfs => {
                reply.space(&StatfsOut { bsize: 4096, frsize: 4096, ..StatfsOut::default() });
            }
            Operation::Flush { .. } | Operation::Release { .. } => reply.done(),
            _ => reply.error(libc::ENOSYS),
        }
    }

    fn write(&self, _: &Request<'_>, range: Range, data: Bufs, reply: Reply) {
        let data = data.iter().map(|buf| &buf[..]).collect::<Vec<_>>().concat();
        let bytes = range.offset as usize..range.offset as usize + data.len();
        let write = |cache: &mut WriteCache| {
            cache.visible.get_mut(bytes.clone())?.copy_from_slice(&data);
            if range.flags & libc::O_DSYNC as u32 == 0 {
                cache.unflushed.push(bytes);
            } else {
                cache.durable[bytes].copy_from_slice(&data);
            }
            Some(())
        };

        match self.request(range.handle, write) {
            Some(()) => reply.written(range.len),
            None => reply.error(libc::EIO),
        }
    }
}

/// A file that behaves like a disk with a volatile write cache, and can fail or hang. Truncating it to a larger size enlarges it.
pub struct DataDisk {
    file: DiskFile,
    mounted: DetachedMount,
    server: ReactorThread,
}

impl DataDisk {
    /// Mounts an empty disk at the new file `path`.
    pub fn mount(path: &Path, bytes: usize) -> Result<DataDisk> {
        let cache = WriteCache {
            visible: vec![0; bytes],
            durable: vec![0; bytes],
            unflushed: Vec::new(),
            condition: DiskCondition::Working,
            boot: 1,
        };

        let file = DiskFile(Arc::new((Mutex::new(cache), Condvar::new())));
        let server = ReactorThread::start("data-disk")?;
        let mounted = fuse::mount("disk", libc::S_IFREG | 0o600, &["allow_other"])?;
        let connection = Arc::clone(&mounted.fuse);
        let served = file.clone();

        let add = move |server: &mut FuseServer| {
            server
                .add(connection, false, |_, _| Ok::<_, std::io::Error>(Rc::new(served) as Rc<dyn FileSystem>))
        };

        let handler = server
            .install(DEFAULT_TIMEOUT, |context, token_range| Ok(FuseServer::new(context, token_range)))?;
        handler.call(DEFAULT_TIMEOUT, add).map_err(|error| anyhow!("{error}"))??;
        File::create(path)?;
        move_mount(&*mounted.root, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;

        Ok(DataDisk { file, mounted, server })
    }

    pub fn set(&self, condition: DiskCondition) {
        lock(&self.file.0.0).condition = condition;
        self.file.0.1.notify_all();
    }

    /// Simulates a power loss that preserves none, about half, or most of the unflushed sectors.
    pub fn lose_power(&self, random: &mut SeededRandom) {
        let cache = &mut *lock(&self.file.0.0);
        let kept_percent = [0, 0, 50, 90][random.below(4) as usize];

        for start in cache.unflushed.drain(..).flat_map(|bytes| bytes.step_by(SECTOR_BYTES)) {
            let sector = start..cache.visible.len().min(start + SECTOR_BYTES);
            if random.below(100) < kept_percent {
                cache.durable[sector.clone()].copy_from_slice(&cache.visible[sector]);
            } else {
                cache.visible[sector.clone()].copy_from_slice(&cache.durable[sector]);
            }
        }

        cache.boot += 1;
        self.file.0.1.notify_all();
    }

    /// Returns the first `bytes` bytes as a read would see them.
    pub fn content(&self, bytes: usize) -> Vec<u8> {
        lock(&self.file.0.0).visible[..bytes].to_vec()
    }
}

impl Drop for DataDisk {
    fn drop(&mut self) {
        self.set(DiskCondition::Failing);
        if let Err(error) = self.mounted.abort() {
            eprintln!("cannot unmount a data disk: {error}");
        }

        self.server.stop();
    }
}

/// An ext4 file system for everything that a host changes below `/`: its configuration and the daemon's state.
pub struct RootDisk {
    image: PathBuf,
    at: PathBuf,
}

impl RootDisk {
    /// Creates the file system and mounts it on the new directory `at`.
    pub fn create(at: &Path) -> Result<RootDisk> {
        let disk = RootDisk { image: at.with_extension("img"), at: at.to_owned() };
        std::fs::create_dir(at)?;
        File::create(&disk.image)?.set_len(48 << 20)?;
        TestCommand::new("mkfs.ext4").args(["-q", "-m", "0", "-b", "4096"]).arg(&disk.image).success()?;

        disk.mount().map(|()| disk)
    }

    fn mount(&self) -> Result<()> {
        // Always use a new loop device, because a booting host may still hold the previous device's file system.
        let script =
            r#"loop=$(losetup -f --show "$0"); mount $loop "$1"; code=$?; losetup -d $loop; exit $code"#;
        TestCommand::new("sh").args(["-c", script]).args([&self.image, &self.at]).success().map(drop)
    }

    /// Discards what is not in the journal yet. Every later access fails until [`RootDisk::recover`].
    #[allow(unsafe_code)]
    pub fn lose_power(&self) -> Result<()> {
        const EXT4_IOC_SHUTDOWN: libc::Ioctl = libc::_IOR::<u32>(b'X' as u32, 125);
        const NO_LOG_FLUSH: u32 = 2;

        let root = File::open(&self.at).context("cannot open a root disk")?;
        let flags = NO_LOG_FLUSH;

        // SAFETY: the descriptor is open, and the request reads one u32.
        let result = unsafe { libc::ioctl(root.as_raw_fd(), EXT4_IOC_SHUTDOWN, &raw const flags) };
        ensure!(result == 0, "cannot shut a root disk down: {}", std::io::Error::last_os_error());
        Ok(())
    }

    /// Remounts the file system, which replays its journal.
    pub fn recover(&self) -> Result<()> {
        TestCommand::new("umount").arg("-l").arg(&self.at).success()?;
        self.mount()
    }
}
