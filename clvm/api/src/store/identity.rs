//! Identifies the disk behind a path. A disk has many names, and they can change, so disks are compared by [`DiskIdentity`].

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use runtime::own_devices;

/// A block device or a file, independent of its names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DiskIdentity {
    /// The device number.
    Block(u64),
    /// The file system and the inode.
    File(u64, u64),
}

impl DiskIdentity {
    /// Returns the identity of what `path` refers to now.
    pub fn of(path: impl AsRef<Path>) -> Option<DiskIdentity> {
        own_devices::check(&path).ok()?;
        DiskIdentity::from_metadata(&fs::metadata(path).ok()?)
    }

    /// Returns `None` for anything but a block device or a regular file.
    pub fn from_metadata(metadata: &Metadata) -> Option<DiskIdentity> {
        if metadata.file_type().is_block_device() {
            return Some(DiskIdentity::Block(metadata.rdev()));
        }
        metadata.is_file().then(|| DiskIdentity::File(metadata.dev(), metadata.ino()))
    }

    /// The sysfs directory of a block device.
    pub fn sysfs(self) -> Option<PathBuf> {
        let DiskIdentity::Block(number) = self else { return None };
        let major = rustix::fs::major(number);
        let minor = rustix::fs::minor(number);
        Some(PathBuf::from(format!("/sys/dev/block/{major}:{minor}")))
    }

    /// A sysfs attribute such as `dm/uuid`, unless it is missing or empty.
    pub fn attribute(self, name: &str) -> Option<String> {
        let text = fs::read_to_string(self.sysfs()?.join(name)).ok()?;
        Some(text.trim().to_owned()).filter(|text| !text.is_empty())
    }

    /// The disk that a partition belongs to, and the partition's number.
    pub fn partition_of(self) -> Option<(DiskIdentity, u32)> {
        let partition = self.attribute("partition")?.parse().ok()?;
        let number = self.attribute("../dev")?;
        let (major, minor) = number.split_once(':')?;
        Some((DiskIdentity::Block(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?)), partition))
    }

    /// The WWID of the disk, as the kernel reports it for SCSI and NVMe.
    pub fn wwid(self) -> Option<String> {
        self.attribute("device/wwid").or_else(|| self.attribute("wwid"))
    }

    /// Whether `self` and `other` are paths to the same disk or partition. Only NAA and EUI identifiers count, because unrelated
    /// disks often share a vendor identifier.
    pub fn is_path_to(self, other: DiskIdentity) -> bool {
        let global_id = |identity: DiskIdentity| {
            let (disk, partition) = identity.partition_of().unwrap_or((identity, 0));
            let wwid = disk.wwid().filter(|wwid| wwid.starts_with("naa.") || wwid.starts_with("eui."))?;
            Some((wwid, partition))
        };
        self == other || global_id(self).is_some_and(|id| Some(id) == global_id(other))
    }
}

/// The kernel block devices through which `plinth attach` exposes devices of the node daemon.
#[derive(Clone, Debug, Default)]
pub struct AttachedDevices(HashMap<DiskIdentity, String>);

/// How a kernel block device relates to a device of the node daemon. Each variant holds the name of the daemon's device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttachedAs<'a> {
    /// The block device presents the whole device.
    Whole(&'a str),
    /// The block device is a partition of the device.
    Partition(&'a str),
}

impl AttachedDevices {
    /// Builds the map from each attachment's name in the daemon and its block device.
    pub fn new(attachments: impl IntoIterator<Item = (String, PathBuf)>) -> AttachedDevices {
        let entry = |(name, path): (String, PathBuf)| Some((DiskIdentity::of(path)?, name));
        AttachedDevices(attachments.into_iter().filter_map(entry).collect())
    }

    /// If `identity` is an attached block device or one of its partitions, returns the daemon's device behind it.
    pub fn presents(&self, identity: DiskIdentity) -> Option<AttachedAs<'_>> {
        if self.0.is_empty() {
            return None;
        }

        let partition = || Some(AttachedAs::Partition(self.0.get(&identity.partition_of()?.0)?));
        self.0.get(&identity).map(|name| AttachedAs::Whole(name)).or_else(partition)
    }
}
