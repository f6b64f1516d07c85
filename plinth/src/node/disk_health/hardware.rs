//! Finds the physical disks below a block device.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// A whole disk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PhysicalDisk {
    /// Its kernel name, such as /dev/sdb.
    pub path: String,
    /// The kernel's number of this attachment, which tells a replacement from the disk that had its name.
    pub sequence: Option<String>,
    pub is_sata: bool,
}

/// Follows partitions, arrays and mappings down from a device's directory in sysfs.
fn collect(device: &Path, disks: &mut BTreeSet<PhysicalDisk>) -> Option<()> {
    let mut whole = device.canonicalize().ok()?;
    if whole.join("partition").exists() {
        whole.pop();
    }

    let lower = std::fs::read_dir(whole.join("slaves")).into_iter().flatten().flatten();
    let lower: Vec<PathBuf> = lower.map(|entry| entry.path()).collect();
    for device in &lower {
        collect(device, disks);
    }

    if lower.is_empty() {
        let attribute = |name| std::fs::read_to_string(whole.join(name)).ok();
        disks.insert(PhysicalDisk {
            path: format!("/dev/{}", whole.file_name()?.to_str()?.replace('!', "/")),
            sequence: attribute("diskseq"),
            is_sata: attribute("device/vendor").is_some_and(|vendor| vendor.trim() == "ATA"),
        });
    }
    Some(())
}

/// The disks that hold the block device at `path`. A file or a remote disk has none.
pub fn disks_below(path: &str) -> BTreeSet<PhysicalDisk> {
    // Other paths can be on a file system that hangs.
    let metadata = path.starts_with("/dev/").then(|| std::fs::metadata(path).ok()).flatten();
    let mut disks = BTreeSet::new();

    if let Some(device) =
        metadata.filter(|found| found.file_type().is_block_device()).map(|found| found.rdev())
    {
        let number = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        collect(&Path::new("/sys/dev/block").join(number), &mut disks);
    }
    disks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn array_of_partitions_leads_to_its_whole_disks() {
        let sysfs = world::TestDir::new();
        sysfs.write_file("/sda/device/vendor", "ATA     \n");
        sysfs.write_file("/md0/slaves/.keep", "");
        std::fs::remove_file(sysfs.path("/md0/slaves/.keep")).unwrap();

        for (disk, partition) in [("sda", "sda1"), ("nvme0n1", "nvme0n1p1")] {
            sysfs.write_file(&format!("/{disk}/{partition}/partition"), "1");
            let link = sysfs.path(&format!("/md0/slaves/{partition}"));
            std::os::unix::fs::symlink(format!("../../{disk}/{partition}"), link).unwrap();
        }

        let mut disks = BTreeSet::new();
        collect(&sysfs.path("/md0"), &mut disks);
        let found = Vec::from_iter(disks.iter().map(|disk| (disk.path.as_str(), disk.is_sata)));
        assert_eq!(found, [("/dev/nvme0n1", false), ("/dev/sda", true)]);
    }
}
