//! Derives the names of links from the names of a device. All link names are relative to /dev/disk.

use std::path::{Path, PathBuf};

use crate::device_names::{is_replica_name, mapper_name};

/// Returns the links for the device name `name`. Only names under /dev/disk and /dev/mapper, and names of logical volumes and
/// replicated devices, have links. `name` can contain text that a target supplied.
pub fn links_for(name: &str) -> Vec<PathBuf> {
    let Some((kind, link_name)) = name.strip_prefix("/dev/disk/").and_then(|rest| rest.split_once('/'))
    else {
        let names = match mapper_name(name) {
            Some(mapper) => vec![name.to_owned(), mapper],
            None if is_replica_name(name) || is_in_mapper_dir(name) => vec![name.to_owned()],
            None => Vec::new(),
        };
        return names.iter().map(|name| name.replacen("/dev", "..", 1).into()).collect();
    };

    if !matches!(kind, "by-id" | "by-path") || matches!(link_name, "" | "." | "..") {
        return Vec::new();
    }

    let is_allowed = |c: char| c.is_alphanumeric() || "#+-.:=@_".contains(c);
    let link_name: String = link_name.chars().map(|c| if is_allowed(c) { c } else { '_' }).collect();

    // An NAA designator (type 3) is a world wide name.
    let naa = link_name.strip_prefix("scsi-3").filter(|id| matches!(id.len(), 16 | 32));
    let wwn = naa.filter(|id| id.bytes().all(|b| b.is_ascii_hexdigit())).map(|id| format!("wwn-0x{id}"));
    let wwn = wwn.filter(|_| kind == "by-id");
    std::iter::once(link_name).chain(wwn).map(|link_name| Path::new(kind).join(link_name)).collect()
}

fn is_in_mapper_dir(name: &str) -> bool {
    name.strip_prefix("/dev/mapper/")
        .is_some_and(|name| !matches!(name, "" | "." | "..") && !name.contains('/'))
}

/// Returns the links for a partition of the device with the link `link`: udev's `-partN` name, and the name that kpartx would create.
pub fn partition_links(link: &Path, number: u32) -> Vec<PathBuf> {
    let link = link.to_string_lossy();
    let is_replica =
        |name: &&str| name.strip_prefix("drbd").is_some_and(|minor| minor.parse::<u32>().is_ok());
    let mapped = link.strip_prefix("../mapper/").or_else(|| link.strip_prefix("../").filter(is_replica));
    let kpartx = mapped.map(|name| {
        let delimiter = if name.ends_with(|c: char| c.is_ascii_digit()) { "p" } else { "" };
        format!("../mapper/{name}{delimiter}{number}")
    });

    std::iter::once(format!("{link}-part{number}")).chain(kpartx).map(PathBuf::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_have_the_names_of_udev_and_kpartx() {
        let names = |link: &str| partition_links(Path::new(link), 2);
        assert_eq!(names("../mapper/vg-db"), ["../mapper/vg-db-part2", "../mapper/vg-db2"].map(Path::new));
        assert_eq!(names("../mapper/vg-db1")[1], Path::new("../mapper/vg-db1p2"));
        assert_eq!(names("../drbd0")[1], Path::new("../mapper/drbd0p2"));
        assert_eq!(names("../vg/db"), [Path::new("../vg/db-part2")]);
    }

    #[test]
    fn names_cannot_leave_dev() {
        for name in [
            "/dev/drbd/by-disk/../../../etc/x",
            "/dev/drbd/by-res/",
            "/dev/../etc",
            "/dev/drbd/by-res/.",
            "/dev/mapper/../x",
            "/dev/mapper/..",
        ] {
            assert!(links_for(name).is_empty(), "{name}");
        }
    }
}
