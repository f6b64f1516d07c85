//! Resolves the names of devices in the registry.

use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use base::{Root, SharedSort};
use block::{BlockDevice, Registry};

/// The maximum number of symbolic links to follow, as in the kernel.
const LINKS_MAX: usize = 40;

/// All names of the device `name`, starting with its canonical name. A disk has an alias for each path, a logical volume has one in
/// /dev/mapper, and a replicated device has those of drbd.conf and of DRBD's udev rules.
pub fn names_of(registry: &Registry, name: &str) -> Vec<String> {
    let address = |device: &Arc<dyn BlockDevice>| Arc::as_ptr(device).cast::<()>();
    let Some(wanted) = registry.get(name).map(|d| address(&d)) else { return Vec::new() };

    let is_wanted = |name: &str| registry.get(name).is_some_and(|d| address(&d) == wanted);

    // A volume's names follow from each other. That matters on a node with thousands of volumes.
    let mut names = match (mapper_name(name), volume_name(name)) {
        (Some(mapper), _) => vec![name.to_owned(), mapper],
        (_, Some(volume)) if is_wanted(&volume) => vec![volume, name.to_owned()],
        // The registry lists by-id names before by-path names and multipath names.
        _ => registry.names(),
    };

    names.retain(|n| is_wanted(n));
    names.shared_sort_by_key(|name| is_replica_alias(name));
    names
}

/// Returns a name as the registry spells it. An alias of a volume or of a replicated device becomes the canonical name, and a remote
/// disk's name becomes the name under which the disk is registered. Other names are unchanged.
pub fn registered_name(registry: &Registry, name: String) -> String {
    if remote::is_name(&name) {
        return registry
            .names()
            .into_iter()
            .find(|registered| remote::is_same(registered, &name))
            .unwrap_or(name);
    }

    if is_replica_alias(&name) {
        return names_of(registry, &name).into_iter().next().unwrap_or(name);
    }

    if name.starts_with("/dev/mapper/")
        && let Some(canonical) = names_of(registry, &name).into_iter().next()
    {
        return canonical;
    }

    volume_name(&name).filter(|volume| registry.get(volume).is_some()).unwrap_or(name)
}

/// Whether `name` is in /dev/mapper, and belongs to an imported disk.
fn is_multipath_name(registry: &Registry, name: &str) -> bool {
    let Some(device) = registry.get(name).filter(|_| name.starts_with("/dev/mapper/")) else { return false };
    let mut disks = registry.names().into_iter().filter(|name| name.starts_with("/dev/disk/by-id/"));

    disks.any(|disk| registry.get(&disk).is_some_and(|disk| Arc::ptr_eq(&disk, &device)))
}

/// Makes `alias` another name of the device `name`, or removes the alias if there is no such device.
pub fn update_alias(registry: &Registry, name: &str, alias: &str) {
    let device = registry.get(name);
    if device.as_ref().zip(registry.get(alias)).is_some_and(|(new, old)| Arc::ptr_eq(new, &old)) {
        return;
    }

    // The volume data/disk must not take the name of a disk whose alias is data-disk.
    if !is_multipath_name(registry, alias) {
        registry.remove(alias);
    }

    if device.is_some_and(|device| registry.insert(alias, device).is_err()) {
        tracing::warn!(device = %name, %alias, "cannot register the alias: another device has the same name");
    }
}

/// Whether `name` is one of the names of a replicated device: `/dev/drbdN`, `/dev/drbd_NAME`, or a name below /dev/drbd.
pub fn is_replica_name(name: &str) -> bool {
    name.strip_prefix("/dev/drbd").is_some_and(|minor| minor.parse::<u32>().is_ok()) || is_replica_alias(name)
}

/// Whether `name` has the form of a logical volume's canonical name, or is a name of a replicated device.
pub fn is_volume_or_replica(name: &str) -> bool {
    mapper_name(name).is_some() || is_replica_name(name)
}

fn is_replica_alias(name: &str) -> bool {
    let is_component = |part: &str| !matches!(part, "" | "." | "..") && !part.contains(char::is_whitespace);
    let below = ["/dev/drbd/by-res/", "/dev/drbd/by-disk/"].iter().find_map(|dir| name.strip_prefix(dir));
    below.is_some_and(|rest| rest.split('/').all(is_component))
        || name.strip_prefix("/dev/drbd_").is_some_and(|rest| is_component(rest) && !rest.contains('/'))
}

/// Converts `/dev/VG/LV` to `/dev/mapper/VG-LV`. Returns `None` if `name` does not have that form.
pub fn mapper_name(name: &str) -> Option<String> {
    let is_name = |part: &str| {
        !matches!(part, "" | "." | "..")
            && part.chars().all(|c| c.is_ascii_alphanumeric() || "+-._".contains(c))
    };

    let (group, volume) = name.strip_prefix("/dev/")?.split_once('/')?;
    (!matches!(group, "disk" | "mapper" | "shm") && is_name(group) && is_name(volume))
        .then(|| format!("/dev/mapper/{}-{}", group.replace('-', "--"), volume.replace('-', "--")))
}

/// Whether opening `path` would reach the volume `name` or one of its partitions, even if the volume does not exist yet.
pub fn leads_to_volume(root: &Root, registry: &Registry, path: &str, name: &str) -> bool {
    let is_volume = |path: &str| {
        path == name || path.starts_with("/dev/mapper/") && mapper_name(name).as_deref() == Some(path)
    };

    let matches = |path: &str| {
        let stem = path.trim_end_matches(|c: char| c.is_ascii_digit());
        let delimiters: &[&str] =
            if path.starts_with("/dev/mapper/") { &["-part", "p", ""] } else { &["-part"] };
        is_volume(path)
            || stem != path
                && delimiters.iter().filter_map(|delimiter| stem.strip_suffix(delimiter)).any(is_volume)
    };

    // The daemon opens a registered name without the file system.
    if registry.get(path).is_some() {
        return is_volume(path);
    }

    let mut path = PathBuf::from(path);
    for _ in 0..LINKS_MAX {
        let mut resolved = PathBuf::new();
        let mut rest = path.components();
        let target = loop {
            match rest.next() {
                None => return false,
                Some(Component::ParentDir) => _ = resolved.pop(),
                Some(component) => resolved.push(component),
            }

            if Path::new("/")
                .join(resolved.strip_prefix(root.dir()).unwrap_or(&resolved))
                .to_str()
                .is_some_and(matches)
            {
                return true;
            }

            if let Ok(target) = resolved.read_link() {
                break target;
            }
        };

        resolved.pop();
        path = resolved.join(target).join(rest);
    }

    false
}

/// Converts `/dev/mapper/VG-LV` to `/dev/VG/LV`.
fn volume_name(name: &str) -> Option<String> {
    let escaped = name.strip_prefix("/dev/mapper/")?.replace("--", "\0");
    let (group, volume) = escaped.split_once('-')?;
    Some(format!("/dev/{group}/{volume}").replace('\0', "-"))
}

#[cfg(test)]
mod tests {
    use block::NullDevice;

    use super::*;

    #[test]
    fn links_and_other_spellings_lead_to_a_volume() {
        let dir = world::TestDir::new();
        dir.write_file("srv/file", "");

        for (link, to) in [
            ("a", "../dev/vg/a"),
            ("chain", "a"),
            ("b", "/dev/vg/b"),
            ("cycle", "cycle"),
            ("group", "/dev/vg"),
        ] {
            std::os::unix::fs::symlink(to, dir.path("srv").join(link)).unwrap();
        }

        let leads = |path: &str| {
            leads_to_volume(
                dir.root(),
                &Registry::default(),
                dir.path("srv").join(path).to_str().unwrap(),
                "/dev/vg/a",
            )
        };

        for path in [
            "a",
            "chain",
            "group/a",
            "/dev/vg/a",
            "/dev/vg//a",
            "/dev/mapper/vg-a",
            "/dev/mapper/vg-a-part2",
            "/dev/mapper/vg-a2",
        ] {
            assert!(leads(path), "{path}");
        }

        for path in ["b", "cycle", "file", "/dev/vg/a1", "/dev/vg/a-party"] {
            assert!(!leads(path), "{path}");
        }
    }

    #[test]
    fn aliases_resolve_to_the_canonical_name_until_the_device_is_removed() {
        let registry = Registry::default();
        for (name, alias) in [
            ("/dev/drbd0", "/dev/drbd/by-res/r0/0"),
            ("/dev/drbd1", "/dev/drbd_data"),
            ("/dev/my-vg-/a-b", "/dev/mapper/my--vg---a--b"),
        ] {
            registry.insert(name, Arc::new(NullDevice::new(4096, 512))).unwrap();
            update_alias(&registry, name, alias);
            assert_eq!([name, alias].map(|name| names_of(&registry, name)), [[name, alias]; 2]);
            assert_eq!(registered_name(&registry, alias.to_owned()), name);

            registry.remove(name);
            update_alias(&registry, name, alias);
            assert!(registry.names().is_empty());
        }
    }

    #[test]
    fn multipath_name_stays_with_its_disk_although_it_looks_like_a_volume() {
        let registry = Registry::default();
        let names = ["/dev/disk/by-id/i", "/dev/mapper/data-disk"];
        registry.insert(names[0], Arc::new(NullDevice::new(4096, 512))).unwrap();
        update_alias(&registry, names[0], names[1]);

        registry.insert("/dev/data/disk", Arc::new(NullDevice::new(4096, 512))).unwrap();
        update_alias(&registry, "/dev/data/disk", names[1]);

        assert_eq!(names_of(&registry, names[1]), names);
        assert_eq!(registered_name(&registry, names[1].to_owned()), names[0]);
    }

    #[test]
    fn names_of_returns_all_aliases_of_a_device() {
        let registry = Registry::default();
        let disk: Arc<dyn BlockDevice> = Arc::new(NullDevice::new(4096, 512));
        for name in ["/dev/disk/by-path/p", "/dev/disk/by-id/i"] {
            registry.insert(name, Arc::clone(&disk)).unwrap();
        }

        registry.insert("/dev/disk/by-id/a", Arc::new(NullDevice::new(4096, 512))).unwrap();
        assert_eq!(names_of(&registry, "/dev/disk/by-path/p"), ["/dev/disk/by-id/i", "/dev/disk/by-path/p"]);
        assert!(names_of(&registry, "/dev/disk/by-id/x").is_empty());
    }
}
