//! The mappings and arrays that the host has built on a disk.
use std::path::{Path, PathBuf};
use std::time::Duration;

use runtime::service::program::Program;

use crate::disks::inventory::{Disk, attribute, entries};

const DMSETUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The sysfs directories of everything on top of a device or its partitions, uppermost first.
fn holders(device: &Path) -> Vec<PathBuf> {
    let partitions =
        entries(device).map(|name| device.join(name)).filter(|child| child.join("partition").exists());
    let mut all = Vec::new();

    for part in partitions.chain([device.to_owned()]) {
        for holder in entries(part.join("holders")).map(|name| Path::new("/sys/class/block").join(name)) {
            for upper in holders(&holder).into_iter().chain([holder]) {
                if !all.contains(&upper) {
                    all.push(upper);
                }
            }
        }
    }
    all
}

impl Disk {
    fn holder_directories(&self) -> Vec<PathBuf> {
        holders(&Path::new("/sys/dev/block").join(&self.number))
    }

    /// The names of the mappings and arrays on this disk.
    pub fn holders(&self) -> Vec<String> {
        let name = |holder: &PathBuf| {
            attribute(holder, "dm/name").or_else(|| Some(holder.file_name()?.to_str()?.to_owned()))
        };
        self.holder_directories().iter().filter_map(name).collect()
    }
}

/// A clause for an error about `path` that names its holders. It is empty if there are none.
pub fn describe_holders(path: &str) -> String {
    let names = Disk::at(path).map(|disk| disk.holders()).unwrap_or_default();
    if names.is_empty() {
        return String::new();
    }

    format!(
        "; this host has activated {} on it. If that is a client's data, run `dmsetup remove` or `mdadm --stop`, and rebuild the initramfs",
        names.join(", ")
    )
}

/// Deactivates the logical volumes on an exclusive disk, unless they are open. An initramfs that is older than the udev rules activates them.
pub fn remove_idle_mappings(path: &str) {
    for holder in Disk::at(path).iter().flat_map(Disk::holder_directories) {
        let is_volume = attribute(&holder, "dm/uuid").is_some_and(|uuid| uuid.starts_with("LVM-"));
        let Some(name) = attribute(&holder, "dm/name").filter(|_| is_volume) else { continue };

        let dmsetup = Program {
            path: Path::new("dmsetup"),
            arguments: &["remove", "--", &name],
            variables: &[],
            input: "",
            limit: DMSETUP_TIMEOUT,
            output_bytes_max: 4096,
        };
        // After a failure, opening the disk fails too, and names the volume.
        if dmsetup.run().is_ok_and(|output| output.status.success()) {
            tracing::warn!(disk = %path, volume = %name, "deactivated a client's volume on a backing disk; rebuild the initramfs to prevent its activation");
        }
    }
}
