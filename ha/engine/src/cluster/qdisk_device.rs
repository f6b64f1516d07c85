//! Block access to a quorum disk, which is a registry device, a kernel block device or a file.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::{Root, SharedSort};
use block::{BlockDevice, IoError};
use ha_conf::qdisk::{BlockError, Header, Layout};
use reactor::{BlockingDevice, FileDevice, FileError, FileOptions};

/// The sector size of most devices.
const DEFAULT_SECTOR_BYTES: u32 = 512;

/// Maps a kernel device number to a registry name, if this daemon has attached the device.
pub type AttachedAs = Arc<dyn Fn(u64) -> Option<String> + Send + Sync>;

/// Why a quorum disk cannot be opened, read or written.
#[derive(Debug, thiserror::Error)]
pub enum QuorumDeviceError {
    /// A system call failed while the device was being opened.
    #[error("cannot open {device}: {error}")]
    Open {
        /// The device's name or path.
        device: String,
        /// The cause.
        error: std::io::Error,
    },
    /// The file or kernel device cannot be used as a block device.
    #[error("{0}")]
    File(FileError),
    /// The quorum disk format does not support the device's sector size.
    #[error("{device}: a quorum disk cannot use a sector size of {sector} bytes")]
    SectorSize {
        /// The device's name or path.
        device: String,
        /// The sector size in bytes.
        sector: u32,
    },
    /// The request at this offset ends outside the partition.
    #[error("offset {0} is beyond the end of the partition")]
    OutOfRange(u64),
    /// The read at this offset failed.
    #[error("read at offset {0} failed: {1}")]
    Read(u64, IoError),
    /// The write at this offset failed.
    #[error("write at offset {0} failed: {1}")]
    Write(u64, IoError),
}

/// Why a device has no quorum disk header.
#[derive(Debug, thiserror::Error)]
pub enum HeaderError {
    /// The read failed, so the device may still be a quorum disk.
    #[error("{0}")]
    Unreadable(QuorumDeviceError),
    /// The device holds something else.
    #[error("{0}")]
    Invalid(BlockError),
}

/// The part of a whole disk that a kernel block device covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskExtent {
    /// The device number of the whole disk.
    pub disk: u64,
    pub offset: u64,
    pub bytes: u64,
}

impl DiskExtent {
    /// Returns `None` unless `path` is a block device that sysfs describes.
    pub fn of(path: &Path) -> Option<DiskExtent> {
        let number = std::fs::metadata(path).ok().filter(|m| m.file_type().is_block_device())?.rdev();
        let dir = format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
        DiskExtent::read(Path::new(&dir))
    }

    fn read(dir: &Path) -> Option<DiskExtent> {
        let text = |name: &str| std::fs::read_to_string(dir.join(name)).ok();

        // sysfs counts in units of 512 bytes, whatever the sector size is.
        let bytes = |name: &str| text(name)?.trim().parse::<u64>().ok()?.checked_mul(512);
        let (disk, offset) = if dir.join("partition").exists() {
            (text("../dev")?, bytes("start")?)
        } else {
            (text("dev")?, 0)
        };

        let (major, minor) = disk.trim().split_once(':')?;
        let disk = rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?);
        Some(DiskExtent { disk, offset, bytes: bytes("size")? })
    }
}

/// An open quorum disk and its layout. Use it only on the thread that opened it.
pub struct QuorumDevice {
    /// The blocking handle to the device.
    pub blocks: BlockingDevice,
    /// The sector size in bytes.
    pub sector: u32,
    /// The on-disk layout.
    pub layout: Layout,
    /// The partition of `blocks` that holds the quorum disk, or `None` for the whole device.
    extent: Option<DiskExtent>,
}

impl QuorumDevice {
    /// Opens a block device or a file. A block device bypasses the page cache, because other hosts write to it. With `exclusive`,
    /// the device must not be in use elsewhere.
    pub fn open(path: &Path, write: bool, exclusive: bool) -> Result<QuorumDevice, QuorumDeviceError> {
        let failed = |error| QuorumDeviceError::Open { device: path.display().to_string(), error };
        let is_file = std::fs::metadata(path).map_err(failed)?.is_file();
        let options = |block_bytes| FileOptions {
            direct: !is_file,
            sync: write,
            read_only: !write,
            block_bytes,
            exclusive,
            zero_copy: false,
            sole_writer: false,
        };

        let (device, sector) = match FileDevice::open(path, options(DEFAULT_SECTOR_BYTES)) {
            Err(FileError::BlockSize { device_block_bytes: sector_bytes, .. }) => {
                (FileDevice::open(path, options(sector_bytes)), sector_bytes)
            }
            opened => (opened, DEFAULT_SECTOR_BYTES),
        };

        let device = device.map_err(QuorumDeviceError::File)?;
        let mut disk = QuorumDevice::from_device(&path.display().to_string(), Arc::new(device), sector)?;

        // For a file, use the sector size that it was formatted for.
        if let Some(sector_bytes) = disk.header().ok().filter(|_| is_file).and_then(|h| h.sector)
            && let Some(layout) = Layout::new(sector_bytes)
        {
            disk.sector = sector_bytes;
            disk.layout = layout;
        }
        Ok(disk)
    }

    /// Opens the registry device called `name`.
    pub fn registered(name: &str, device: Arc<dyn BlockDevice>) -> Result<QuorumDevice, QuorumDeviceError> {
        let sector = device.geometry().logical_block_bytes;
        QuorumDevice::from_device(name, device, sector)
    }

    fn from_device(
        name: &str,
        device: Arc<dyn BlockDevice>,
        sector: u32,
    ) -> Result<QuorumDevice, QuorumDeviceError> {
        let blocks = BlockingDevice::open(device)
            .map_err(|error| QuorumDeviceError::Open { device: name.into(), error })?;
        let layout = Layout::new(sector)
            .ok_or_else(|| QuorumDeviceError::SectorSize { device: name.into(), sector })?;

        Ok(QuorumDevice { blocks, sector, layout, extent: None })
    }

    /// Restricts access to a partition.
    pub(crate) fn restricted_to(self, extent: DiskExtent) -> QuorumDevice {
        QuorumDevice { extent: Some(extent), ..self }
    }

    /// Returns the size in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.extent.map_or_else(|| self.blocks.geometry().size_bytes, |extent| extent.bytes)
    }

    /// Translates a range of the quorum disk to an offset on `blocks`.
    fn locate(&self, offset: u64, bytes: usize) -> Result<u64, QuorumDeviceError> {
        match self.extent {
            None => Ok(offset),
            Some(extent) if offset.saturating_add(bytes as u64) <= extent.bytes => Ok(extent.offset + offset),
            Some(_) => Err(QuorumDeviceError::OutOfRange(offset)),
        }
    }

    /// Reads whole sectors.
    pub fn read(&self, offset: u64, bytes: usize) -> Result<Vec<u8>, QuorumDeviceError> {
        let block = self.blocks.read(self.locate(offset, bytes)?, bytes);
        block.map(|b| b.to_vec()).map_err(|e| QuorumDeviceError::Read(offset, e))
    }

    /// Writes whole sectors to stable storage.
    pub fn write(&self, offset: u64, block: &[u8]) -> Result<(), QuorumDeviceError> {
        self.blocks
            .write(self.locate(offset, block.len())?, block, true)
            .map_err(|e| QuorumDeviceError::Write(offset, e))
    }

    /// Reads the disk header.
    pub fn header(&self) -> Result<Header, HeaderError> {
        let offset = self.layout.header();
        let bytes = self.layout.sector();
        if self.size() < offset + bytes as u64 {
            return Err(HeaderError::Invalid(BlockError::Short));
        }

        Header::decode(&self.read(offset, bytes).map_err(HeaderError::Unreadable)?)
            .map_err(HeaderError::Invalid)
    }
}

/// Returns the host's block devices that have no holders, sorted by name. If `root` has no /sys, the host's real root is used.
pub fn block_devices(root: &Root) -> Vec<PathBuf> {
    let host_root = Root::default();
    let root = if root.join("/sys").exists() { root } else { &host_root };
    let Ok(entries) = std::fs::read_dir(root.join("/sys/class/block")) else { return Vec::new() };
    let has_no_holders = |dir: &Path| {
        std::fs::read_dir(dir.join("holders")).map_or(true, |mut holders| holders.next().is_none())
    };
    let mut found: Vec<PathBuf> = entries
        .flatten()
        .filter(|e| has_no_holders(&e.path()))
        .map(|e| root.join("/dev").join(e.file_name().to_string_lossy().replace('!', "/")))
        .collect();

    found.shared_sort();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_to_a_partition_stays_inside_it() {
        let dir = world::TestDir::new();
        for (name, text) in
            [("dev", "7:3"), ("size", "64"), ("p1/partition", "1"), ("p1/start", "8"), ("p1/size", "2")]
        {
            dir.write_file(&format!("/loop3/{name}"), format!("{text}\n"));
        }
        let disk = rustix::fs::makedev(7, 3);
        assert_eq!(DiskExtent::read(&dir.path("/loop3")), Some(DiskExtent { disk, offset: 0, bytes: 32768 }));
        let extent = DiskExtent::read(&dir.path("/loop3/p1")).unwrap();
        assert_eq!(extent, DiskExtent { disk, offset: 4096, bytes: 1024 });

        let path = dir.write_file("/lun", vec![0; 32768]);
        let partition = QuorumDevice::open(&path, true, false).unwrap().restricted_to(extent);
        partition.write(512, &[7; 512]).unwrap();
        assert!(partition.write(1024, &[7; 512]).is_err());
        assert_eq!(partition.read(512, 512).unwrap(), [7; 512]);
        assert_eq!(std::fs::read(&path).unwrap().iter().position(|&byte| byte == 7), Some(4608));
    }
}
