//! The files and kernel devices that may be PVs.
//!
//! A device that another one lies on counts as that one: a path of a multipath device, a disk of an md array, the disk below a replicated
//! device, a file below a loop device. Its sectors look like a PV, and whoever writes there writes past the one in use.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::Identity;
use crate::conf::{Conf, ConfError};
use crate::filter::Filter;

/// Devices and files that are looked at.
pub const PLACES_MAX: usize = 16384;
/// Folders within each other.
const DEPTH_MAX: usize = 8;
/// Below /dev, folders that have no disks.
const OTHERS: [&str; 6] = ["/dev/fd", "/dev/pts", "/dev/shm", "/dev/mqueue", "/dev/hugepages", "/dev/char"];

/// Files and devices that others of the node lie on, such as the disk of a replicated device: whatever their sectors say, they are no PVs.
#[derive(Clone, Debug, Default)]
pub struct Below {
    names: Vec<String>,
    keys: Vec<Identity>,
}

impl Below {
    /// Those of these names.
    pub fn new(names: Vec<String>) -> Below {
        let paths = names.iter().map(Path::new);
        let keys = paths.flat_map(|path| Identity::of(path).into_iter().chain(backing_file(path))).collect();
        Below { names, keys }
    }

    /// Whether a device or file is one of them, by any of its names.
    pub fn has(&self, name: &str) -> bool {
        let is_it = |key: Identity| self.keys.contains(&key);
        let path = Path::new(name);
        self.names.iter().any(|below| below == name)
            || !self.keys.is_empty()
                && (Identity::of(path).is_some_and(is_it) || backing_file(path).is_some_and(is_it))
    }
}

/// Something that may be a PV.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The name that users know it by.
    pub path: PathBuf,
    /// All of them.
    pub names: Vec<String>,
    /// What they lead to.
    pub identity: Identity,
}

/// What the folders of `devices/scan` have, and the filters accept: devices by their numbers, then files by their names. `only` are the paths of `--devices`: others
/// are passed over. So is what others lie on, by its sectors, by the kernel, or by what `below` says.
///
/// # Errors
/// A filter is none.
pub fn places(conf: &Conf, only: &[String], below: &Below) -> Result<Vec<Place>, ConfError> {
    let filters = Filter::of(conf)?;
    let preferred =
        Filter::new("devices/preferred_names", &as_patterns(&conf.list("devices/preferred_names")))?;
    let mut found = BTreeMap::new();
    for dir in conf.list("devices/scan") {
        gather(Path::new(&dir), dir.starts_with("/dev"), 0, &mut found);
    }
    let mut places: Vec<Place> = Vec::new();
    let mut found: Vec<(Identity, Vec<String>)> = found.into_iter().collect();
    // Files have numbers that nobody gave them.
    found.sort_by_cached_key(|(key, names)| match key {
        Identity::Block(device) => (false, *device, None),
        Identity::File(..) => (true, 0, names.iter().min().cloned()),
    });
    let mut backing: Vec<Identity> = Vec::new();
    let only_identities: Vec<Identity> = only.iter().filter_map(Identity::of).collect();
    for (key, mut names) in found {
        let is_meant = only.is_empty() || only_identities.contains(&key);
        if !is_meant || !filters.iter().all(|filter| filter.accepts(&names)) {
            continue;
        }
        if let Some(dir) = key.sysfs() {
            backing.extend(backing_file(Path::new(&names[0])));
            if lies_below(&dir, conf) || is_hidden_volume(key, conf) {
                continue;
            }
        }
        if below.has(&names[0]) {
            continue;
        }
        let is_preferred = |name: &str| !preferred.is_empty() && preferred.accepts(&[name]);
        names.sort_by_key(|name| (!is_preferred(name), is_link(name), name.len(), name.clone()));
        places.push(Place { path: PathBuf::from(&names[0]), names, identity: key });
    }
    places.retain(|place| !backing.contains(&place.identity));
    Ok(places)
}

/// Names that are preferred are patterns without a letter.
fn as_patterns(names: &[String]) -> Vec<String> {
    let all = names.iter().filter(|name| !name.is_empty()).map(|name| format!("a\u{1}{name}\u{1}"));
    let mut patterns: Vec<String> = all.collect();
    if !patterns.is_empty() {
        patterns.push("r\u{1}.*\u{1}".to_owned());
    }
    patterns
}

fn gather(dir: &Path, is_dev: bool, depth: usize, found: &mut BTreeMap<Identity, Vec<String>>) {
    if depth > DEPTH_MAX || (is_dev && OTHERS.iter().any(|other| dir == Path::new(other))) {
        return;
    }
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() {
            gather(&path, is_dev, depth + 1, found);
            continue;
        }
        let Ok(known) = fs::metadata(&path) else { continue };
        let key = if known.file_type().is_block_device() {
            Identity::Block(known.rdev())
        } else if known.is_file() && !is_dev && known.len() > 0 {
            Identity::File(known.dev(), known.ino())
        } else {
            continue;
        };
        if found.len() < PLACES_MAX || found.contains_key(&key) {
            found.entry(key).or_default().push(path.to_string_lossy().into_owned());
        }
    }
}

fn is_link(name: &str) -> bool {
    // A device of device-mapper is known by its link.
    !name.starts_with("/dev/mapper/") && fs::symlink_metadata(name).is_ok_and(|m| m.file_type().is_symlink())
}

/// Whether a device is a logical volume in device-mapper, whose content belongs to its user unless `devices/scan_lvs` is set.
fn is_hidden_volume(device: Identity, conf: &Conf) -> bool {
    device.attribute("dm/uuid").is_some_and(|uuid| uuid.starts_with("LVM-"))
        && !conf.is_on("devices/scan_lvs")
}

fn children(dir: &Path) -> impl Iterator<Item = String> {
    let names = fs::read_dir(dir).into_iter().flatten().flatten();
    names.map(|entry| entry.file_name().to_string_lossy().into_owned())
}

/// Whether a device is not there for its own sake: others lie on it, or it has partitions, or no sectors.
fn lies_below(dir: &Path, conf: &Conf) -> bool {
    let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
    if read(dir.join("size")).trim() == "0" {
        return true;
    }
    let is_upper = |holder: String| {
        let uuid = read(dir.join("holders").join(&holder).join("dm/uuid"));
        (uuid.starts_with("mpath-") && conf.is_on("devices/multipath_component_detection"))
            || (holder.starts_with("md") && conf.is_on("devices/md_component_detection"))
            || holder.starts_with("drbd")
    };
    children(&dir.join("holders")).any(is_upper)
        || children(dir).any(|child| dir.join(child).join("partition").exists())
}

/// The file that a loop device lies on.
fn backing_file(path: &Path) -> Option<Identity> {
    Identity::of(Identity::of(path)?.attribute("loop/backing_file")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_a_folder_by_their_names() {
        let folder = world::Folder::new();
        let b = folder.put("disks/b", "x");
        let a = folder.put("disks/deep/a", "x");
        folder.put("disks/empty", "");
        std::os::unix::fs::symlink(&b, folder.path("disks/0")).unwrap();
        let dir = folder.path("disks");
        let conf = |more: &str| {
            let text = format!("devices {{ scan = \"{}\" {more} }}", dir.display());
            Conf::read(folder.root(), None, &[&text]).unwrap()
        };
        let paths = |conf: &Conf, only: &[String]| -> Vec<PathBuf> {
            places(conf, only, &Below::default()).unwrap().into_iter().map(|place| place.path).collect()
        };
        assert_eq!(paths(&conf(""), &[]), [b.clone(), a.clone()]);
        assert_eq!(paths(&conf("filter=[\"r|/a$|\"]"), &[]), std::slice::from_ref(&b));
        assert_eq!(paths(&conf(""), &[a.to_string_lossy().into_owned()]), std::slice::from_ref(&a));
        let link = folder.path("disks/0").to_string_lossy().into_owned();
        let others = places(&conf(""), &[], &Below::new(vec![link])).unwrap();
        assert_eq!(
            others.iter().map(|place| &place.path).collect::<Vec<_>>(),
            [&a],
            "another device lies on it"
        );
        assert_eq!(paths(&conf("preferred_names=[\"/0$\"]"), &[]).first(), Some(&folder.path("disks/0")));
    }
}
