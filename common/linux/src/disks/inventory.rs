//! Describes the kernel's disks from sysfs and udev's links, without opening them.
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use base::SharedSort;
use serde::{Deserialize, Serialize};

/// The kernel numbers these devices in the order of detection. Programs choose the numbers of loop and NBD devices.
const KERNEL_NAME_PREFIXES: [&str; 11] =
    ["sd", "vd", "xvd", "hd", "nvme", "mmcblk", "pmem", "dasd", "md", "dm-", "bcache"];
/// These links in /dev/disk/by-id follow a disk's contents or a chosen name.
const UNSTABLE_LINK_PREFIXES: [&str; 3] = ["lvm-", "md-name-", "dm-name-"];

/// What distinguishes a disk or partition from all others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskIdentity {
    /// The world wide identifier, or the UUID of an array or mapping.
    pub wwid: Option<String>,
    /// The serial number.
    pub serial: Option<String>,
    /// The names in /dev/disk/by-id.
    pub ids: BTreeSet<String>,
    /// The names in /dev/disk/by-path. They identify a slot, so they can only rule a disk out.
    pub slots: BTreeSet<String>,
    /// The partition number.
    pub partition: Option<u32>,
}

impl DiskIdentity {
    /// Whether the hardware reports any identifier. Many virtual disks do not.
    pub fn is_unique(&self) -> bool {
        self.wwid.is_some() || self.serial.is_some() || !self.ids.is_empty()
    }

    /// Whether both identify the same hardware. sysfs takes precedence, because udev may not have run yet.
    pub(crate) fn matches(&self, other: &DiskIdentity) -> bool {
        let pairs = [(&self.wwid, &other.wwid), (&self.serial, &other.serial)];
        let comparisons = pairs.into_iter().filter_map(|(own, other)| Some(own.as_ref()? == other.as_ref()?));
        let is_same_disk =
            comparisons.reduce(|a, b| a && b).unwrap_or_else(|| !self.ids.is_disjoint(&other.ids));

        is_same_disk && self.partition == other.partition
    }

    pub(crate) fn is_in_same_slot(&self, other: &DiskIdentity) -> bool {
        !self.slots.is_disjoint(&other.slots)
    }

    pub(crate) fn is_in_other_slot(&self, other: &DiskIdentity) -> bool {
        !self.slots.is_empty() && !other.slots.is_empty() && self.slots.is_disjoint(&other.slots)
    }
}

impl fmt::Display for DiskIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.ids.first().or(self.serial.as_ref()).or(self.wwid.as_ref()).or(self.slots.first());
        f.write_str(name.map_or("no serial number", String::as_str))
    }
}

/// A disk or partition that is present.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Its kernel name, such as /dev/sdb.
    pub path: String,
    /// Its major and minor number, such as `8:16`.
    pub number: String,
    /// Its model.
    pub model: Option<String>,
    /// Its size.
    pub size_bytes: u64,
    /// Its identity.
    #[serde(flatten)]
    pub identity: DiskIdentity,
}

/// Whether `path` is a name that the kernel may give to another disk.
pub fn is_kernel_name(path: &str) -> bool {
    let Some(name) = path.strip_prefix("/dev/").filter(|name| !name.contains('/')) else { return false };

    KERNEL_NAME_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        && !std::fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.file_type().is_block_device())
}

/// Whether `path` is a link that udev gives to whichever disk with a certain serial number it has seen last.
pub fn is_id_link(path: &str) -> bool {
    path.starts_with("/dev/disk/by-id/")
}

/// Replaces a kernel name with one that follows the hardware, if udev provides one.
pub fn stable_path(path: &str) -> String {
    let id = Disk::at(path)
        .filter(|disk| is_kernel_name(path) && disk.has_own_identity(&Disk::all()))
        .and_then(|mut disk| disk.identity.ids.pop_last());
    id.map_or_else(|| path.to_owned(), |id| format!("/dev/disk/by-id/{id}"))
}

/// The names in a directory. A directory that does not exist has none.
pub(crate) fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = String> {
    std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
}

/// Reduces text from a device to printable words.
fn printable(bytes: &[u8]) -> Option<String> {
    let words = bytes.split(|byte| !byte.is_ascii_graphic()).filter(|word| !word.is_empty());
    let text = Vec::from_iter(words.map(String::from_utf8_lossy)).join(" ");

    (!text.is_empty()).then_some(text)
}

/// Reads a sysfs attribute. Drivers fail the read of an attribute that the device lacks.
pub(crate) fn attribute(directory: &Path, name: &str) -> Option<String> {
    printable(&std::fs::read(directory.join(name)).ok()?)
}

/// The names of udev's links, by the device that they lead to.
struct Links {
    ids: BTreeMap<PathBuf, BTreeSet<String>>,
    slots: BTreeMap<PathBuf, BTreeSet<String>>,
}

impl Links {
    fn read() -> Links {
        Links {
            ids: Links::read_directory("/dev/disk/by-id"),
            slots: Links::read_directory("/dev/disk/by-path"),
        }
    }

    fn read_directory(directory: &str) -> BTreeMap<PathBuf, BTreeSet<String>> {
        let mut links: BTreeMap<PathBuf, BTreeSet<String>> = BTreeMap::new();

        for name in entries(directory) {
            if !UNSTABLE_LINK_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
                && let Ok(device) = Path::new(directory).join(&name).canonicalize()
            {
                links.entry(device).or_default().insert(name);
            }
        }
        links
    }
}

impl Disk {
    /// The disk that `path` leads to now, or `None` for anything else.
    pub fn at(path: &str) -> Option<Disk> {
        // Other paths can be on a file system that hangs.
        let path = Some(path).filter(|path| path.starts_with("/dev/"))?;
        let path = std::fs::canonicalize(path).ok()?.into_os_string().into_string().ok()?;

        is_kernel_name(&path).then(|| Disk::read(path, &Links::read()))?
    }

    /// All disks and partitions, sorted by name.
    pub fn all() -> Vec<Disk> {
        let links = Links::read();
        let mut paths: Vec<String> =
            entries("/dev").map(|name| format!("/dev/{name}")).filter(|path| is_kernel_name(path)).collect();

        paths.shared_sort();
        paths
            .into_iter()
            .filter_map(|path| Disk::read(path, &links))
            .filter(|disk| disk.size_bytes > 0)
            .collect()
    }

    /// Whether its identity tells it from all of `present`. USB enclosures and cloned virtual disks can report equal serial numbers.
    pub(crate) fn has_own_identity(&self, present: &[Disk]) -> bool {
        let is_twin = |other: &Disk| other.number != self.number && other.identity.matches(&self.identity);

        self.identity.is_unique() && !present.iter().any(is_twin)
    }

    fn read(path: String, links: &Links) -> Option<Disk> {
        let device = std::fs::metadata(&path).ok()?.rdev();
        let number = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        let own = Path::new("/sys/dev/block").join(&number);
        let partition = attribute(&own, "partition").and_then(|text| text.parse().ok());
        let whole = if partition.is_some() { own.join("..") } else { own.clone() };

        let first_of = |names: &[&str]| names.iter().find_map(|name| attribute(&whole, name));
        let scsi_serial = || printable(std::fs::read(whole.join("device/vpd_pg80")).ok()?.get(4..)?);
        let identity = DiskIdentity {
            wwid: first_of(&["wwid", "device/wwid", "dm/uuid", "md/uuid"]),
            serial: first_of(&["serial", "device/serial"]).or_else(scsi_serial),
            ids: links.ids.get(Path::new(&path)).cloned().unwrap_or_default(),
            slots: links.slots.get(Path::new(&path)).cloned().unwrap_or_default(),
            partition,
        };

        // sysfs counts in units of 512 bytes, whatever the sector size is.
        let size_bytes = attribute(&own, "size")?.parse::<u64>().ok()?.checked_mul(512)?;
        Some(Disk { path, number, model: first_of(&["device/model", "dm/name"]), size_bytes, identity })
    }

    /// A property in udev's database, such as `ID_FS_TYPE`.
    pub fn udev_property(&self, name: &str) -> Option<String> {
        let record = std::fs::read_to_string(format!("/run/udev/data/b{}", self.number)).ok()?;
        let prefix = format!("E:{name}=");

        record.lines().find_map(|line| printable(line.strip_prefix(&prefix)?.as_bytes()))
    }
}
