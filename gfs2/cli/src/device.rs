//! The device that a command works on: a file, a kernel block device, or a device in the node's registry.
//!
//! Block devices bypass the page cache, because another node may have written to them. A registry device is accessed through its
//! block device if it is attached, and through the node daemon's control socket otherwise.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use attach::api::{DeviceView, ListDevices};
use base::Root;
use block::{IoError, IoErrorKind};
use clvm_engine::api::{self, DEVICE_IO_BYTES_MAX, DeviceRange};
use clvm_engine::hex_encoding;
use gfs2_engine::api::{AdminCommand, AdminRequest, Administer, ListMounts, ToolClaim};
use gfs2_formats::ondisk::{Disk, MetaType, SUPERBLOCK_OFFSET, Superblock};
use runtime::control::{CallError, ControlClient};
use rustix::fs::{FallocateFlags, FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use crate::read_cache::ReadCache;

/// The timeout for one read or write request to the daemon.
const DAEMON_IO_TIMEOUT: Duration = Duration::from_secs(60);
/// The alignment of buffers for direct I/O.
const PAGE_BYTES: usize = 4096;

/// The access that a command needs to a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceAccess {
    /// Read-only, even if the device is in use.
    Inspect,
    /// Read-only, while nothing else on this node uses the device.
    Check,
    /// Read-write, while nothing else in the cluster uses the device.
    Change,
}

/// The reason why a device cannot be opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceOpenError {
    /// The device is in use.
    pub is_busy: bool,
    /// The message, without the device's name.
    pub reason: String,
}

impl DeviceOpenError {
    fn busy(usage: &str) -> DeviceOpenError {
        DeviceOpenError {
            is_busy: true,
            reason: format!(
                "Device or resource busy: {usage}; unmount it on all nodes and stop anything else that uses it"
            ),
        }
    }

    fn other(reason: impl Into<String>) -> DeviceOpenError {
        DeviceOpenError { is_busy: false, reason: reason.into() }
    }
}

impl From<io::Error> for DeviceOpenError {
    fn from(error: io::Error) -> DeviceOpenError {
        DeviceOpenError::other(base::text::strerror(&error))
    }
}

/// Whether `name` refers to `device`.
fn matches_name(device: &DeviceView, name: &str) -> bool {
    let canonical = fs::canonicalize(name).ok();
    device.name == name
        || device.aliases.iter().any(|alias| alias == name)
        || device.links.iter().any(|link| link == Path::new(name))
        || device.attached.is_some() && device.attached == canonical
}

/// Whether two names are known to refer to the same device. Does not read from either.
pub(crate) fn is_same_device(root: &Root, first: &str, second: &str) -> bool {
    // A file and its loop devices count as one device.
    let is_view_of = |view: &str, device: &str| {
        let (Ok(view), Ok(device)) = (fs::metadata(view), fs::metadata(device)) else { return false };
        if !view.file_type().is_block_device() {
            return (view.dev(), view.ino()) == (device.dev(), device.ino());
        }

        let is_view = |path: &PathBuf| fs::metadata(path).is_ok_and(|other| other.rdev() == view.rdev());
        view.rdev() == device.rdev() || loop_devices_of(&device).iter().any(is_view)
    };

    let has_both_names = |device: &DeviceView| matches_name(device, first) && matches_name(device, second);
    Path::new(first) == Path::new(second)
        || is_view_of(first, second)
        || is_view_of(second, first)
        || tool::query::<ListDevices>(root).is_ok_and(|all| all.iter().any(has_both_names))
}

/// Waits until the daemon has closed an unmounted file system on the device `name`. umount(8) waits for that only if it runs its
/// helper, which it does not do for a bind mount or a lazy unmount.
fn wait_for_unmount(root: &Root, name: &str) {
    // If a request fails, the caller finds the device still in use, and reports that.
    let mounts = tool::query::<ListMounts>(root).unwrap_or_default();
    let on_device = mounts.iter().filter(|mount| is_same_device(root, name, &mount.options.device));
    for number in on_device.filter_map(|mount| mount.number) {
        let request = AdminRequest { number, order: AdminCommand::Await };
        let _ = tool::request::<Administer>(root, &request, DAEMON_IO_TIMEOUT);
    }
}

enum DeviceBackend {
    File(File),
    /// A block device, with its `queue` directory in sysfs.
    Direct(File, PathBuf),
    Daemon(ControlClient, String),
}

/// An open device, with the locks and the cluster claim that its access mode requires.
pub struct ToolDevice {
    backend: DeviceBackend,
    cache: Option<ReadCache>,
    size_bytes: u64,
    sector_bytes: u32,
    /// The daemon's error message for the last failed request.
    last_daemon_error: Option<String>,
    /// Declared after `backend`, so that the device is closed before other nodes are admitted.
    claim: Option<ToolClaim>,
}

impl ToolDevice {
    /// Opens the device `name`. If a node daemon is running under `root`, looks the name up in its registry first.
    pub fn open(root: &Root, name: &str, access: DeviceAccess) -> Result<ToolDevice, DeviceOpenError> {
        let mut device = match ToolDevice::open_local(root, name, access) {
            Err(error) if error.is_busy && crate::mounts::of_device(name).is_none() => {
                wait_for_unmount(root, name);
                ToolDevice::open_local(root, name, access)?
            }
            opened => opened?,
        };

        let mut bytes = [0; 512];
        if access != DeviceAccess::Change || device.size_bytes < SUPERBLOCK_OFFSET + 512 {
            return Ok(device);
        }

        // Claim the device only if its superblock is readable. If the superblock is unreadable, no node can have the device mounted,
        // and fsck.gfs2 may have to rebuild the superblock.
        if device.read(SUPERBLOCK_OFFSET, &mut bytes).is_ok() && MetaType::Superblock.is(&bytes) {
            let name = match &device.backend {
                DeviceBackend::Daemon(_, name) => name.clone(),
                _ => {
                    fs::canonicalize(name).map_or_else(|_| name.to_owned(), |path| path.display().to_string())
                }
            };

            let claim = crate::claim::acquire(root, name, &Superblock::read(&bytes));
            device.claim = claim.map_err(|reason| DeviceOpenError {
                is_busy: true,
                reason: format!("Device or resource busy: {reason:#}"),
            })?;
        }

        Ok(device)
    }

    /// Opens the device after checking its users on this node. Does not check other nodes.
    fn open_local(root: &Root, name: &str, access: DeviceAccess) -> Result<ToolDevice, DeviceOpenError> {
        let registered = match tool::query::<ListDevices>(root) {
            Ok(all) => all.into_iter().find(|registered| matches_name(registered, name)),
            Err(CallError::NoDaemon { .. } | CallError::Refused(_)) => None,
            Err(call_error) => {
                return Err(DeviceOpenError::other(format!(
                    "cannot query the node daemon for the device's users: {call_error}"
                )));
            }
        };

        if access != DeviceAccess::Inspect
            && let Some(mount_point) = crate::mounts::of_device(name)
        {
            return Err(DeviceOpenError::busy(&format!("it is mounted at {}", mount_point.display())));
        }

        if access == DeviceAccess::Change && registered.as_ref().is_none_or(|device| device.users.is_empty())
        {
            replicator_api::guard::check_writable(root, name)
                .map_err(|error| DeviceOpenError::other(error.to_string()))?;
        }

        let Some(registered) = registered else { return ToolDevice::of_path(Path::new(name), access) };
        if access != DeviceAccess::Inspect && !registered.users.is_empty() {
            return Err(DeviceOpenError::busy(&format!("it is in use by {}", registered.users.join(", "))));
        }

        if access == DeviceAccess::Change && registered.read_only {
            return Err(DeviceOpenError::other(
                "the device is read-only on this node, for example because it is a secondary replica",
            ));
        }

        if let Some(path) = &registered.attached {
            return ToolDevice::of_path(path, access);
        }

        let client =
            ControlClient::connect(root).map_err(|error| DeviceOpenError::other(error.to_string()))?;
        let backend = DeviceBackend::Daemon(client, registered.name);
        Ok(ToolDevice {
            backend,
            size_bytes: registered.size_bytes,
            sector_bytes: registered.block_bytes,
            last_daemon_error: None,
            cache: None,
            claim: None,
        })
    }

    fn of_path(path: &Path, access: DeviceAccess) -> Result<ToolDevice, DeviceOpenError> {
        let metadata = fs::metadata(path)?;
        let is_block = metadata.file_type().is_block_device();
        if metadata.is_dir() {
            return Err(io::Error::from(Errno::ISDIR).into());
        }
        if !is_block && !metadata.is_file() {
            return Err(DeviceOpenError::other("not a block device or a regular file"));
        }

        let is_exclusive = access != DeviceAccess::Inspect;
        let mut flags =
            OFlags::CLOEXEC | if access == DeviceAccess::Change { OFlags::RDWR } else { OFlags::RDONLY };
        flags.set(OFlags::DIRECT, is_block);
        flags.set(OFlags::EXCL, is_block && is_exclusive);

        let mut file =
            File::from(rustix::fs::open(path, flags, Mode::empty()).map_err(|errno| match errno {
                Errno::BUSY => DeviceOpenError::busy("it is mounted, or another device is stacked on it"),
                other => io::Error::from(other).into(),
            })?);

        if is_exclusive {
            rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).or_else(
                |errno| match errno {
                    // udev holds a shared lock while it probes a disk. For block devices, O_EXCL provides the exclusion.
                    Errno::WOULDBLOCK if is_block && retry_exclusive_lock(&file) => Ok(()),
                    Errno::WOULDBLOCK => {
                        Err(DeviceOpenError::busy("it is mounted, or another program has locked it"))
                    }
                    other => Err(io::Error::from(other).into()),
                },
            )?;
        }

        if is_exclusive
            && !is_block
            && let Some(device) = busy_loop_device(&metadata)
        {
            return Err(DeviceOpenError::busy(&format!(
                "it backs the loop device {}, which is in use",
                device.display()
            )));
        }

        let size_bytes = file.seek(SeekFrom::End(0))?;
        if !is_block {
            return Ok(ToolDevice {
                backend: DeviceBackend::File(file),
                size_bytes,
                sector_bytes: 1,
                last_daemon_error: None,
                cache: None,
                claim: None,
            });
        }

        let sector_bytes = rustix::fs::ioctl_blksszget(&file).map_err(io::Error::from)?;
        let major = rustix::fs::major(metadata.rdev());
        let minor = rustix::fs::minor(metadata.rdev());
        let sysfs_dir = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
        let queue = sysfs_dir.join(if sysfs_dir.join("partition").exists() { "../queue" } else { "queue" });

        Ok(ToolDevice {
            backend: DeviceBackend::Direct(file, queue),
            size_bytes,
            sector_bytes,
            last_daemon_error: None,
            cache: None,
            claim: None,
        })
    }

    /// Caches the reads of a block device from now on. Files are always cached.
    pub fn cache_reads(&mut self) -> io::Result<()> {
        if let DeviceBackend::Direct(file, _) = &self.backend {
            self.cache = Some(ReadCache::open(file)?);
        }
        Ok(())
    }

    /// Extends a regular file to at least `bytes`. Other devices keep their size.
    pub fn extend_file(&mut self, bytes: u64) -> io::Result<()> {
        if let DeviceBackend::File(file) = &self.backend
            && self.size_bytes < bytes
        {
            file.set_len(bytes)?;
            self.size_bytes = bytes;
        }
        Ok(())
    }

    /// The smallest unit that the device can write. 1 for a file.
    pub fn sector_bytes(&self) -> u32 {
        self.sector_bytes
    }

    fn queue_attribute(&self, name: &str) -> Option<u64> {
        let DeviceBackend::Direct(_, queue) = &self.backend else { return None };
        fs::read_to_string(queue.join(name)).ok()?.trim().parse().ok()
    }

    /// The stripe unit and stripe width in bytes, if the kernel reports them.
    pub fn stripe(&self) -> Option<(u64, u64)> {
        let unit = self.queue_attribute("minimum_io_size")?;
        let width = self.queue_attribute("optimal_io_size")?;
        (unit > self.queue_attribute("physical_block_size")? && width >= unit).then_some((unit, width))
    }

    /// Whether the device supports [`ToolDevice::discard`].
    pub fn discards(&self) -> bool {
        self.queue_attribute("discard_max_bytes").is_some_and(|max| max > 0)
    }

    /// Discards the first `bytes` bytes.
    pub fn discard(&mut self, bytes: u64) -> io::Result<()> {
        let DeviceBackend::Direct(file, _) = &self.backend else {
            return Err(io::ErrorKind::Unsupported.into());
        };

        let bytes = bytes - bytes % u64::from(self.sector_bytes);
        Ok(rustix::fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, bytes)?)
    }

    /// The signatures found at the start of the device, such as `ext4`, `gpt` or `gfs2`.
    pub fn signatures(&mut self) -> anyhow::Result<Vec<&'static str>> {
        let mut start = vec![0; self.size_bytes.min(128 << 10) as usize];
        self.read(0, &mut start).map_err(|error| anyhow!(self.explain(&error)))?;
        let found =
            clvm_api::store::signatures::find(&DeviceHead(start)).map_err(|error| anyhow!("{error}"))?;
        Ok(found.into_iter().map(|signature| signature.name).collect())
    }

    /// Formats `error` together with the node daemon's message, if any.
    pub fn explain(&self, error: &dyn std::fmt::Display) -> String {
        self.last_daemon_error
            .as_ref()
            .map_or_else(|| error.to_string(), |daemon_error| format!("{error}: {daemon_error}"))
    }

    fn check_bounds(&self, at: u64, bytes: usize) -> Result<(), IoError> {
        let is_in_bounds = at.checked_add(bytes as u64).is_some_and(|end| end <= self.size_bytes);
        if is_in_bounds { Ok(()) } else { Err(IoError::at(IoErrorKind::OutOfRange, at)) }
    }

    fn record_daemon_error(&mut self, at: u64, daemon_error: String) -> IoError {
        self.last_daemon_error = Some(daemon_error);
        IoError::at(IoErrorKind::Other, at)
    }
}

/// The first bytes of a device, for the signature scan.
struct DeviceHead(Vec<u8>);

impl clvm_api::store::Device for DeviceHead {
    fn name(&self) -> &str {
        "the start of the device"
    }

    fn size_bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let found = self.0.get(offset as usize..offset as usize + bytes.len());
        bytes.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Retries the exclusive lock on a block device for a short time. Returns whether it was acquired.
fn retry_exclusive_lock(file: &File) -> bool {
    (0..20).any(|_| {
        std::thread::sleep(Duration::from_millis(50));
        rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive).is_ok()
    })
}

/// A loop device that is backed by this file and is in use.
fn busy_loop_device(file: &fs::Metadata) -> Option<PathBuf> {
    loop_devices_of(file).into_iter().find(|device| matches!(clvm_api::store::is_used(device), Ok(true)))
}

/// The loop devices that are backed by this file.
pub(crate) fn loop_devices_of(file: &fs::Metadata) -> Vec<PathBuf> {
    let backed_device = |entry: fs::DirEntry| {
        let backing_file = fs::read_to_string(entry.path().join("loop/backing_file")).ok()?;
        let backing_file = fs::metadata(backing_file.trim_end_matches('\n')).ok()?;
        let device = Path::new("/dev").join(entry.file_name());
        let is_match = (backing_file.dev(), backing_file.ino()) == (file.dev(), file.ino());

        is_match.then_some(device)
    };
    fs::read_dir("/sys/block").into_iter().flatten().flatten().filter_map(backed_device).collect()
}

fn io_error_at(at: u64) -> impl FnOnce(io::Error) -> IoError {
    move |error| {
        let kind = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => IoErrorKind::NoSpace,
            io::ErrorKind::ReadOnlyFilesystem => IoErrorKind::ReadOnly,
            _ => IoErrorKind::Other,
        };
        IoError { kind, offset: Some(at), errno: error.raw_os_error() }
    }
}

/// Widens a byte range to whole sectors. Calls `work` with the offset of the first sector, an aligned buffer for the sectors, and the
/// position of the original range in that buffer.
fn with_aligned_sectors(
    sector: u32,
    at: u64,
    bytes: usize,
    work: impl FnOnce(u64, &mut [u8], usize) -> io::Result<()>,
) -> io::Result<()> {
    let skip = (at % u64::from(sector)) as usize;
    let whole = (skip + bytes).next_multiple_of(sector as usize);
    let mut buffer = vec![0; whole + PAGE_BYTES];
    let first = buffer.as_ptr().addr().wrapping_neg() % PAGE_BYTES;

    work(at - skip as u64, &mut buffer[first..first + whole], skip)
}

impl Disk for ToolDevice {
    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn prefetch(&mut self, bytes: Range<u64>) {
        // After a failure, the bytes are read when they are needed.
        let _ = self.cache.as_mut().map(|cache| cache.prefetch(bytes));
    }

    fn read(&mut self, mut at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        self.check_bounds(at, bytes.len())?;

        // The cache reads more than was requested, so only a direct read shows whether these sectors are bad.
        if self.cache.as_mut().is_some_and(|cache| cache.read(at, bytes).is_ok()) {
            return Ok(());
        }

        let daemon_error = match &mut self.backend {
            DeviceBackend::File(file) => return file.read_exact_at(bytes, at).map_err(io_error_at(at)),
            DeviceBackend::Direct(file, _) => {
                let read =
                    with_aligned_sectors(self.sector_bytes, at, bytes.len(), |start, sectors, skip| {
                        file.read_exact_at(sectors, start)?;
                        bytes.copy_from_slice(&sectors[skip..skip + bytes.len()]);
                        Ok(())
                    });
                return read.map_err(io_error_at(at));
            }
            DeviceBackend::Daemon(client, name) => {
                bytes.chunks_mut(DEVICE_IO_BYTES_MAX as usize).try_for_each(|part| {
                    let request = DeviceRange {
                        device: name.clone(),
                        offset: at,
                        bytes: part.len() as u64,
                        data: String::new(),
                    };

                    let piece: DeviceRange = client
                        .request::<api::ReadDevice>(&request, DAEMON_IO_TIMEOUT)
                        .map_err(|e| e.to_string())?;
                    hex_encoding::decode(&piece.data, part)
                        .ok_or("the node daemon's reply does not contain the requested data")?;
                    at += request.bytes;
                    Ok(())
                })
            }
        };

        daemon_error.map_err(|daemon_error| self.record_daemon_error(at, daemon_error))
    }

    fn write(&mut self, mut at: u64, bytes: &[u8]) -> Result<(), IoError> {
        self.check_bounds(at, bytes.len())?;
        if self.claim.as_ref().is_some_and(|claim| !claim.is_held()) {
            let reason =
                "this node has left its cluster, so other nodes may use the device; run the command again";
            return Err(self.record_daemon_error(at, reason.into()));
        }

        let daemon_error = match &mut self.backend {
            DeviceBackend::File(file) => return file.write_all_at(bytes, at).map_err(io_error_at(at)),
            DeviceBackend::Direct(file, _) => {
                let written =
                    with_aligned_sectors(self.sector_bytes, at, bytes.len(), |start, sectors, skip| {
                        if sectors.len() != bytes.len() {
                            file.read_exact_at(sectors, start)?;
                        }

                        sectors[skip..skip + bytes.len()].copy_from_slice(bytes);
                        file.write_all_at(sectors, start)
                    });
                return written.map_err(io_error_at(at));
            }
            DeviceBackend::Daemon(client, name) => {
                bytes.chunks(DEVICE_IO_BYTES_MAX as usize).try_for_each(|part| {
                    let piece = DeviceRange {
                        device: name.clone(),
                        offset: at,
                        bytes: part.len() as u64,
                        data: hex_encoding::encode(part),
                    };

                    client
                        .request::<api::WriteDevice>(&piece, DAEMON_IO_TIMEOUT)
                        .map_err(|e| e.to_string())?;
                    at += piece.bytes;
                    Ok(())
                })
            }
        };

        daemon_error.map_err(|daemon_error| self.record_daemon_error(at, daemon_error))
    }

    fn flush(&mut self) -> Result<(), IoError> {
        match &self.backend {
            DeviceBackend::File(file) | DeviceBackend::Direct(file, _) => {
                file.sync_data().map_err(io_error_at(0))
            }
            // The daemon's writes are already durable.
            DeviceBackend::Daemon(..) => Ok(()),
        }
    }
}
