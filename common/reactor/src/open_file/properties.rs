//! Queries the properties of a file or block device.

use std::fs::{File, Metadata};
use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use rustix::fs::{AtFlags, FileType, SeekFrom, StatxFlags, seek, statx};
use rustix::io::{Errno, ReadWriteFlags};
use rustix::ioctl::{Getter, Opcode, ioctl, opcode};

use super::IoPath;

/// The size of a file or block device. For a block device, lseek(2) would wait for a zeroing or discard that hangs.
///
/// # Errors
/// The descriptor has no size.
pub fn file_size(fd: impl AsFd) -> io::Result<u64> {
    const BLKGETSIZE64: Opcode = opcode::read::<usize>(0x12, 114);

    // SAFETY: the kernel writes one `u64`.
    let of_device = || unsafe { ioctl(&fd, Getter::<BLKGETSIZE64, u64>::new()) };
    let kind = statx(&fd, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE)?.stx_mode;
    let is_device = FileType::from_raw_mode(kind.into()) == FileType::BlockDevice;

    Ok(if is_device { of_device()? } else { seek(&fd, SeekFrom::End(0))? })
}

/// The I/O paths for reads, and for writes without FUA.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IoPaths {
    pub reads: IoPath,
    pub writes: IoPath,
    /// Whether cached pages can be spliced into a pipe without taking a lock that a blocked write may hold.
    pub splices: bool,
}

impl IoPaths {
    /// Selects the paths for O_DIRECT.
    pub fn direct(file: &File, meta: &Metadata) -> IoPaths {
        let lower = loop_backing_device(file, meta).unwrap_or(device(meta));
        let io_path = if is_userspace_backed(lower) { IoPath::Workers } else { IoPath::Ring };

        IoPaths { reads: io_path, writes: io_path, splices: false }
    }

    /// Selects the paths for buffered I/O.
    pub fn of(file: &File, meta: &Metadata) -> io::Result<IoPaths> {
        const EXT4: u64 = 0xef53;
        const XFS: u64 = 0x5846_5342;
        const BTRFS: u64 = 0x9123_683e;
        const TMPFS: u64 = 0x0102_1994;

        let kind =
            if meta.file_type().is_block_device() { 0 } else { rustix::fs::fstatfs(file)?.f_type as u64 };
        if kind == TMPFS {
            return Ok(IoPaths { reads: IoPath::Inline, writes: IoPath::Inline, splices: true });
        }

        if kind == EXT4 {
            // Cache the extent map. Otherwise a read that misses the page cache blocks while it looks up the block mapping on disk.
            // SAFETY: no memory is passed. Reads are still correct if this fails.
            let _ = unsafe { libc::ioctl(file.as_raw_fd(), EXT4_IOC_PRECACHE_EXTENTS) };
        }

        let reads = if supports_nowait_reads(file) && !is_userspace_backed(device(meta)) {
            IoPath::Ring
        } else {
            IoPath::Workers
        };

        // Only XFS and btrfs support non-blocking buffered writes.
        let writes = if matches!(kind, XFS | BTRFS) { IoPath::Ring } else { IoPath::Writer };

        // The kernel reports page residency only to users who may open the file with O_NOATIME. To other users, it reports every page
        // as cached.
        let reports_residency = rustix::fs::fcntl_getfl(file)?.contains(rustix::fs::OFlags::NOATIME);
        Ok(IoPaths {
            reads,
            writes,
            splices: reports_residency && reads == IoPath::Ring && matches!(kind, 0 | EXT4),
        })
    }
}

/// Returns the number of the block device itself, or of the device that contains the file.
fn device(meta: &Metadata) -> u64 {
    if meta.file_type().is_block_device() { meta.rdev() } else { meta.dev() }
}

/// If `file` is a loop device whose backing file is on a block device, returns that device's number.
fn loop_backing_device(file: &File, meta: &Metadata) -> Option<u64> {
    const LOOP_GET_STATUS64: libc::Ioctl = 0x4c05;
    /// The size of `struct loop_info64`, which begins with `lo_device`, `lo_inode` and `lo_rdevice`.
    const LOOP_INFO_WORDS: usize = 29;

    // The ioctl asks the backing file system for attributes. This daemon serves those whose file is the root.
    let backing_file = block_attribute(meta, "loop/backing_file")?;
    if backing_file == "/" {
        return None;
    }

    let mut info = [0_u64; LOOP_INFO_WORDS];
    // SAFETY: the kernel writes one `struct loop_info64`, which has the size of `info`.
    let status = unsafe { libc::ioctl(file.as_raw_fd(), LOOP_GET_STATUS64, info.as_mut_ptr()) };
    let [file_system, _, block_device, ..] = info;
    let lower = if block_device == 0 { file_system } else { block_device };

    // FUSE and network file systems have the major number 0.
    (status == 0 && rustix::fs::major(lower) != 0).then_some(lower)
}

/// Reads a sysfs attribute of a block device. A partition uses that of its disk, one level up.
fn block_attribute(meta: &Metadata, name: &str) -> Option<String> {
    let number = meta.file_type().is_block_device().then(|| meta.rdev())?;
    let major = rustix::fs::major(number);
    let minor = rustix::fs::minor(number);
    let read = |up: &str| std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/{up}{name}")).ok();

    read("").or_else(|| read("../")).map(|text| text.trim().to_owned())
}

/// Whether this is a block device to which the kernel sends no flushes.
pub(super) fn is_write_through(meta: &Metadata) -> bool {
    block_attribute(meta, "queue/write_cache").is_some_and(|mode| mode == "write through")
}

/// _IO('f', 18)
const EXT4_IOC_PRECACHE_EXTENTS: libc::Ioctl = 0x6612;

/// Whether the file supports non-blocking reads (RWF_NOWAIT).
fn supports_nowait_reads(file: &File) -> bool {
    let mut byte = [0];
    let nowait = ReadWriteFlags::NOWAIT;
    matches!(
        rustix::io::preadv2(file, &mut [IoSliceMut::new(&mut byte)], 0, nowait),
        Ok(_) | Err(Errno::AGAIN)
    )
}

/// Whether a user-space process serves the block device, or a device below it. The server may be this very process, in which case
/// even submitting a request could block forever.
fn is_userspace_backed(device: u64) -> bool {
    fn is_or_stacks_on_userspace(name: &str, depth_left: u8) -> bool {
        if ["loop", "nbd", "ublkb"].iter().any(|kind| name.starts_with(kind)) {
            return true;
        }

        let Some(depth_left) = depth_left.checked_sub(1) else { return false };
        let lower_devices = std::fs::read_dir(format!("/sys/class/block/{name}/slaves"));
        lower_devices.is_ok_and(|lower_devices| {
            lower_devices
                .flatten()
                .any(|p| is_or_stacks_on_userspace(&p.file_name().to_string_lossy(), depth_left))
        })
    }

    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let link = std::fs::read_link(format!("/sys/dev/block/{major}:{minor}"));
    link.is_ok_and(|l| {
        l.file_name().is_some_and(|name| is_or_stacks_on_userspace(&name.to_string_lossy(), 8))
    })
}

pub(super) struct QueueLimits {
    pub logical: u32,
    pub physical: u32,
    pub optimal: u32,
    pub discard_granularity: u32,
    pub rotational: bool,
}

impl QueueLimits {
    pub fn of_file(meta: &Metadata) -> QueueLimits {
        let block = u32::try_from(meta.blksize()).unwrap_or(4096).next_power_of_two().clamp(512, 4096);
        QueueLimits { logical: 512, physical: 512, optimal: 0, discard_granularity: block, rotational: false }
    }

    pub fn of_device(meta: &Metadata) -> QueueLimits {
        let number = |name: &str| block_attribute(meta, &format!("queue/{name}"))?.parse::<u32>().ok();

        let max = number("discard_max_bytes").unwrap_or(0);
        let logical = number("logical_block_size").unwrap_or(512);
        QueueLimits {
            logical,
            physical: number("physical_block_size").unwrap_or(logical),
            optimal: number("optimal_io_size").unwrap_or(0),
            discard_granularity: if max > 0 { number("discard_granularity").unwrap_or(logical) } else { 0 },
            rotational: number("rotational").unwrap_or(0) == 1,
        }
    }
}
