//! Finds the files and kernel devices that may be PVs.
//!
//! If one device is stacked on another, only the upper device is a candidate. Examples of lower devices are a path of a multipath
//! device, a member of an md array, the backing disk of a replicated device, and the file behind a loop device. A lower device looks
//! like a PV, but a write to it would bypass the device that is in use.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use base::SharedSort;

use crate::store::DiskIdentity;
use crate::store::conf::{ConfError, LvmConf};
use crate::store::filter::DeviceFilter;

/// The maximum number of devices and files to scan.
pub const CANDIDATES_MAX: usize = 16384;
/// The maximum directory depth.
const DEPTH_MAX: usize = 8;
/// The directories under /dev that hold no disks.
const SKIPPED_DIRECTORIES: [&str; 6] =
    ["/dev/fd", "/dev/pts", "/dev/shm", "/dev/mqueue", "/dev/hugepages", "/dev/char"];

/// The files and devices that underlie other devices of the node, such as a replica's backing disk. They are never PVs, whatever
/// they contain.
#[derive(Clone, Debug, Default)]
pub struct UnderlyingDevices {
    names: Vec<String>,
    identities: Vec<DiskIdentity>,
}

impl UnderlyingDevices {
    /// Creates the set from names and paths.
    pub fn new(names: Vec<String>) -> UnderlyingDevices {
        let paths = names.iter().map(Path::new);
        let identities =
            paths.flat_map(|path| DiskIdentity::of(path).into_iter().chain(backing_file(path))).collect();
        UnderlyingDevices { names, identities }
    }

    /// Whether a device or file is in the set, under any of its names.
    pub fn has(&self, name: &str) -> bool {
        let is_underlying = |identity: DiskIdentity| self.identities.contains(&identity);
        let path = Path::new(name);
        self.names.iter().any(|known| known == name)
            || !self.identities.is_empty()
                && (DiskIdentity::of(path).is_some_and(is_underlying)
                    || backing_file(path).is_some_and(is_underlying))
    }
}

/// A file or device that may be a PV.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PvCandidate {
    /// The preferred name, which users see.
    pub path: PathBuf,
    /// All of its names.
    pub names: Vec<String>,
    /// The device or file that the names refer to.
    pub identity: DiskIdentity,
}

/// Returns the candidates in the `devices/scan` directories that the filters accept. Block devices come first, sorted by number, and
/// then files, sorted by name. If `only` has paths from `--devices`, all other devices are skipped. A device is also skipped if sysfs
/// shows that another device is stacked on it, or if it is in `underlying`.
///
/// # Errors
/// A filter is invalid.
pub fn list_candidates(
    conf: &LvmConf,
    only: &[String],
    underlying: &UnderlyingDevices,
) -> Result<Vec<PvCandidate>, ConfError> {
    let filters = DeviceFilter::of(conf)?;
    let preferred =
        DeviceFilter::new("devices/preferred_names", &as_patterns(&conf.list("devices/preferred_names")))?;
    let mut found = BTreeMap::new();

    for dir in conf.list("devices/scan") {
        collect_devices(Path::new(&dir), dir.starts_with("/dev"), 0, &mut found);
    }

    let mut candidates: Vec<PvCandidate> = Vec::new();
    let mut found: Vec<(DiskIdentity, Vec<String>)> = found.into_iter().collect();

    // Sort files by name, because their inode numbers are arbitrary.
    found.sort_by_cached_key(|(identity, names)| match identity {
        DiskIdentity::Block(device) => (false, *device, None),
        DiskIdentity::File(..) => (true, 0, names.iter().min().cloned()),
    });

    let mut backing: Vec<DiskIdentity> = Vec::new();
    let only_identities: Vec<DiskIdentity> = only.iter().filter_map(DiskIdentity::of).collect();

    for (identity, mut names) in found {
        let is_selected = only.is_empty() || only_identities.contains(&identity);
        if !is_selected || !filters.iter().all(|filter| filter.accepts(&names)) {
            continue;
        }

        if let Some(dir) = identity.sysfs() {
            backing.extend(backing_file(Path::new(&names[0])));
            if is_unusable_as_pv(&dir, conf) || is_hidden_volume(identity, conf) {
                continue;
            }
        }

        if underlying.has(&names[0]) {
            continue;
        }

        let is_preferred = |name: &str| !preferred.is_empty() && preferred.accepts(&[name]);
        names.shared_sort_by_key(|name| (!is_preferred(name), is_link(name), name.len(), name.clone()));
        candidates.push(PvCandidate { path: PathBuf::from(&names[0]), names, identity });
    }

    candidates.retain(|candidate| !backing.contains(&candidate.identity));
    Ok(candidates)
}

/// Converts `preferred_names`, which are patterns without an accept or reject prefix, to filter patterns.
fn as_patterns(names: &[String]) -> Vec<String> {
    let all = names.iter().filter(|name| !name.is_empty()).map(|name| format!("a\u{1}{name}\u{1}"));
    let mut patterns: Vec<String> = all.collect();
    if !patterns.is_empty() {
        patterns.push("r\u{1}.*\u{1}".to_owned());
    }
    patterns
}

fn collect_devices(dir: &Path, is_dev: bool, depth: usize, found: &mut BTreeMap<DiskIdentity, Vec<String>>) {
    if depth > DEPTH_MAX || (is_dev && SKIPPED_DIRECTORIES.iter().any(|other| dir == Path::new(other))) {
        return;
    }

    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() {
            collect_devices(&path, is_dev, depth + 1, found);
            continue;
        }

        let Ok(metadata) = fs::metadata(&path) else { continue };
        let identity = if metadata.file_type().is_block_device() {
            DiskIdentity::Block(metadata.rdev())
        } else if metadata.is_file() && !is_dev && metadata.len() > 0 {
            DiskIdentity::File(metadata.dev(), metadata.ino())
        } else {
            continue;
        };

        if found.len() < CANDIDATES_MAX || found.contains_key(&identity) {
            found.entry(identity).or_default().push(path.to_string_lossy().into_owned());
        }
    }
}

fn is_link(name: &str) -> bool {
    // The name under /dev/mapper is a device-mapper device's main name, so it does not count as a link.
    !name.starts_with("/dev/mapper/") && fs::symlink_metadata(name).is_ok_and(|m| m.file_type().is_symlink())
}

/// Whether a device must be skipped because it is a logical volume in device-mapper. A volume's contents belong to its user, so it is
/// scanned only if `devices/scan_lvs` is set.
fn is_hidden_volume(device: DiskIdentity, conf: &LvmConf) -> bool {
    device.attribute("dm/uuid").is_some_and(|uuid| uuid.starts_with("LVM-"))
        && !conf.is_on("devices/scan_lvs")
}

fn children(dir: &Path) -> impl Iterator<Item = String> {
    let names = fs::read_dir(dir).into_iter().flatten().flatten();
    names.map(|entry| entry.file_name().to_string_lossy().into_owned())
}

/// Whether a device must be skipped because another device is stacked on it, it has partitions, or its size is zero.
fn is_unusable_as_pv(dir: &Path, conf: &LvmConf) -> bool {
    let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
    if read(dir.join("size")).trim() == "0" {
        return true;
    }

    let is_stacked_device = |holder: String| {
        let uuid = read(dir.join("holders").join(&holder).join("dm/uuid"));
        (uuid.starts_with("mpath-") && conf.is_on("devices/multipath_component_detection"))
            || (holder.starts_with("md") && conf.is_on("devices/md_component_detection"))
            || holder.starts_with("drbd")
    };

    children(&dir.join("holders")).any(is_stacked_device)
        || conf.is_on("devices/multipath_component_detection") && awaits_multipath(Path::new("/"), dir)
        || children(dir).any(|child| dir.join(child).join("partition").exists())
}

/// Whether multipathd is about to claim a new disk. If Plinth opened the disk first, the PV would have only this path.
fn awaits_multipath(root: &Path, dir: &Path) -> bool {
    let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
    let wwid = read(dir.join("device/wwid"));
    let Some(("naa" | "eui", digits)) = wwid.trim().split_once('.') else { return false };

    let database = root.join("run/udev/data");
    match fs::read_to_string(database.join(format!("b{}", read(dir.join("dev")).trim()))) {
        Ok(record) => record.lines().any(|line| line == "E:DM_MULTIPATH_DEVICE_PATH=1"),
        // udev has not seen the disk yet.
        Err(_) => database.exists() && read(root.join("etc/multipath/wwids")).contains(&format!("{digits}/")),
    }
}

/// Returns the backing file of a loop device.
fn backing_file(path: &Path) -> Option<DiskIdentity> {
    DiskIdentity::of(DiskIdentity::of(path)?.attribute("loop/backing_file")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_multipath_disk_is_skipped_until_udev_says_otherwise() {
        let dir = world::TestDir::new();
        let awaits = || awaits_multipath(&dir.path(""), &dir.path("sdb"));
        dir.write_file("sdb/dev", "8:16\n");
        dir.write_file("sdb/device/wwid", "naa.6001405abc\n");
        dir.write_file("etc/multipath/wwids", "/36001405abc/\n");
        assert!(!awaits(), "udev is not running");

        dir.write_file("run/udev/data/b8:0", "");
        assert!(awaits());

        for (value, expected) in [(0, false), (1, true)] {
            dir.write_file("run/udev/data/b8:16", format!("E:DM_MULTIPATH_DEVICE_PATH={value}\n"));
            assert_eq!(awaits(), expected);
        }
    }

    #[test]
    fn scan_finds_files_in_directory_by_preferred_name() {
        let test_dir = world::TestDir::new();
        let b = test_dir.write_file("disks/b", "x");
        let a = test_dir.write_file("disks/deep/a", "x");
        test_dir.write_file("disks/empty", "");
        std::os::unix::fs::symlink(&b, test_dir.path("disks/0")).unwrap();

        let dir = test_dir.path("disks");
        let conf = |more: &str| {
            let text = format!("devices {{ scan = \"{}\" {more} }}", dir.display());
            LvmConf::read(test_dir.root(), None, &[&text]).unwrap()
        };

        let paths = |conf: &LvmConf, only: &[String]| -> Vec<PathBuf> {
            list_candidates(conf, only, &UnderlyingDevices::default())
                .unwrap()
                .into_iter()
                .map(|candidate| candidate.path)
                .collect()
        };

        assert_eq!(paths(&conf(""), &[]), [b.clone(), a.clone()]);
        assert_eq!(paths(&conf("filter=[\"r|/a$|\"]"), &[]), std::slice::from_ref(&b));
        assert_eq!(paths(&conf(""), &[a.to_string_lossy().into_owned()]), std::slice::from_ref(&a));

        let link = test_dir.path("disks/0").to_string_lossy().into_owned();
        let others = list_candidates(&conf(""), &[], &UnderlyingDevices::new(vec![link])).unwrap();
        assert_eq!(
            others.iter().map(|candidate| &candidate.path).collect::<Vec<_>>(),
            [&a],
            "a device that underlies another must be skipped"
        );
        assert_eq!(paths(&conf("preferred_names=[\"/0$\"]"), &[]).first(), Some(&test_dir.path("disks/0")));
    }
}
