//! Symbolic links to attached disks and their partitions, under the /dev/disk names that udev gives to kernel disks. A logical
//! volume gets lvm2's names: `/dev/VG/LV` and `/dev/mapper/VG-LV`.
//!
//! If a link already exists, it is assumed to belong to another program and is left alone. Each link is recorded before it is created,
//! so that the next daemon can remove the links of a dead daemon. The record can be lost, as with a container's /run. A stale link is
//! then recognized by its target: a loop or NBD device that no longer serves an attachment. udev never creates links with these names
//! for loop or NBD devices.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base::Root;
use rustix::io::retry_on_intr;
use rustix::net::netlink::{KOBJECT_UEVENT, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with};
use serde::{Deserialize, Serialize};
use state::Stored;

use crate::attacher::DIR;

/// The directory of the links.
const DISK_LINKS_DIR: &str = "/dev/disk";
/// The file that records the created links, next to the attachment records.
const LINKS_FILE: &str = "links";
/// The maximum size of a kernel uevent.
const EVENT_BYTES_MAX: usize = 8192;

/// The state that is persisted for the next daemon.
#[derive(Debug, Default, Serialize, Deserialize)]
struct LinkTable {
    /// The link names of each block device, relative to /dev/disk.
    names: BTreeMap<PathBuf, BTreeSet<PathBuf>>,
    /// The created links and their targets.
    #[serde(rename = "made")]
    created: BTreeMap<PathBuf, PathBuf>,
}

impl Stored for LinkTable {
    const VERSION: u32 = 1;
}

#[derive(Debug)]
struct DiskLinksShared {
    file: PathBuf,
    /// /dev/disk, except in tests.
    disk: PathBuf,
    /// /sys/class/block, except in tests.
    sys: PathBuf,
    table: Mutex<LinkTable>,
}

/// A handle that manages the links of all attached disks.
#[derive(Clone, Debug)]
pub struct DiskLinks(Arc<DiskLinksShared>);

impl DiskLinks {
    /// Loads the links that an earlier daemon recorded below `root`. They remain until [`DiskLinks::remove_links_except`] removes them.
    pub fn start(root: &Root) -> io::Result<DiskLinks> {
        let links = DiskLinks::at(
            &root.join(DIR).join(LINKS_FILE),
            Path::new(DISK_LINKS_DIR),
            Path::new("/sys/class/block"),
        );
        let listener = links.clone();
        // Partitions can appear and disappear while their disk is attached.
        let socket = socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            Some(KOBJECT_UEVENT),
        )?;
        bind(&socket, &SocketAddrNetlink::new(0, 1))?;
        let body = move || {
            let mut event = vec![0; EVENT_BYTES_MAX];
            loop {
                match retry_on_intr(|| recv(&socket, &mut event[..], RecvFlags::empty())) {
                    Ok((n, _)) => listener.on_uevent(&event[..n]),
                    // Events were lost, so check all devices.
                    Err(rustix::io::Errno::NOBUFS) => listener.refresh(),
                    Err(e) => {
                        return tracing::error!(error = %e, "cannot receive uevents; links to new partitions will no longer be created");
                    }
                }
            }
        };
        task::detach("attach-links", body)?;
        Ok(links)
    }

    fn at(file: &Path, disk: &Path, sys: &Path) -> DiskLinks {
        let saved = state::read(file).unwrap_or_else(|e| {
            tracing::error!(directory = %disk.display(), error = %e, "cannot read the list of links that an earlier daemon created");
            None
        });
        let table = Mutex::new(saved.unwrap_or_default());
        DiskLinks(Arc::new(DiskLinksShared {
            file: file.to_owned(),
            disk: disk.to_owned(),
            sys: sys.to_owned(),
            table,
        }))
    }

    fn table(&self) -> MutexGuard<'_, LinkTable> {
        self.0.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the links of `device` with those for `names`, including derived names. Only names under /dev/disk and names of
    /// logical volumes get links.
    pub fn set<'a>(&self, device: &Path, names: impl IntoIterator<Item = &'a str>) {
        let names: BTreeSet<PathBuf> = names.into_iter().flat_map(links_for).collect();
        let mut table = self.table();
        let before = match names.is_empty() {
            true => table.names.remove(device),
            false => table.names.insert(device.to_owned(), names.clone()),
        };
        if before.unwrap_or_default() != names {
            self.reconcile_links(&mut table);
        }
    }

    /// Removes the links of all devices except `devices`.
    pub fn remove_links_except(&self, devices: &[PathBuf]) {
        let mut table = self.table();
        table.names.retain(|device, _| devices.contains(device));
        self.reconcile_links(&mut table);
    }

    /// Returns the existing links that point to `device`.
    pub fn of(&self, device: &Path) -> Vec<PathBuf> {
        let existing = |(link, to): (&PathBuf, &PathBuf)| {
            (to.file_name() == device.file_name() && fs::read_link(link).is_ok_and(|now| now == *to))
                .then(|| link.clone())
        };
        self.table().created.iter().filter_map(existing).collect()
    }

    fn refresh(&self) {
        self.reconcile_links(&mut self.table());
    }

    /// Handles a uevent, which starts with a header such as `add@/devices/virtual/block/loop3/loop3p1`.
    fn on_uevent(&self, event: &[u8]) {
        let header = event.split(|b| *b == 0).next().and_then(|text| std::str::from_utf8(text).ok());
        let whole_disk =
            header.and_then(|text| text.rsplit('/').nth(1)).map(|name| Path::new("/dev").join(name));
        let mut table = self.table();
        if whole_disk.is_some_and(|device| table.names.contains_key(&device)) {
            self.reconcile_links(&mut table);
        }
    }

    /// Creates missing links and removes obsolete ones.
    fn reconcile_links(&self, table: &mut LinkTable) {
        let mut wanted = BTreeMap::new();
        for (device, names) in &table.names {
            let partitions = self.partitions(device);
            for name in names {
                let (link, to_dev_dir) = match name.strip_prefix("..") {
                    Ok(name) => (self.0.disk.with_file_name(name), ".."),
                    Err(_) => (self.0.disk.join(name), "../.."),
                };
                // The target is relative, as with udev.
                let target =
                    |device: &Path| Path::new(to_dev_dir).join(device.file_name().unwrap_or_default());
                wanted.extend(partitions.iter().map(|(number, part)| {
                    let mut link = link.clone().into_os_string();
                    link.push(format!("-part{number}"));
                    (PathBuf::from(link), target(part))
                }));
                wanted.insert(link, target(device));
            }
        }
        let created = &mut table.created;
        let stale: Vec<PathBuf> = created
            .iter()
            .filter(|(link, to)| wanted.get(*link) != Some(to))
            .map(|(link, _)| link.clone())
            .collect();
        for link in &stale {
            if created.get(link).is_some_and(|to| fs::read_link(link).is_ok_and(|current| current == *to)) {
                remove(link);
            }
            created.remove(link);
        }
        for link in wanted
            .keys()
            .filter(|link| !created.contains_key(*link) && self.is_stale_link(link, &table.names))
        {
            tracing::info!(link = %link.display(), "removing a stale link left by an earlier daemon");
            remove(link);
        }
        wanted.retain(|link, _| !created.contains_key(link) && fs::symlink_metadata(link).is_err());
        if stale.is_empty() && wanted.is_empty() {
            return;
        }
        created.extend(wanted.clone());
        if let Err(e) = state::write(&self.0.file, table, 0o600) {
            tracing::error!(directory = %self.0.disk.display(), error = %e, "cannot save the list of links; they would not be cleaned up after a daemon crash");
        }
        for (link, to) in wanted {
            let created = link.parent().map_or(Ok(()), state::make_dir);
            if let Err(e) = created.and_then(|()| std::os::unix::fs::symlink(&to, &link)) {
                tracing::warn!(link = %link.display(), device = %to.display(), error = %e, "cannot create the link");
                table.created.remove(&link);
            }
        }
    }

    /// Whether `link`, which is not in the table, is stale. It is stale if it points to a loop or NBD device that is not an
    /// attachment. It is also stale if it points to one of this daemon's attachments, because all of their valid links are in the
    /// table.
    fn is_stale_link(&self, link: &Path, attached: &BTreeMap<PathBuf, BTreeSet<PathBuf>>) -> bool {
        let Ok(to) = fs::read_link(link) else { return false };
        let Some(name) =
            to.strip_prefix("../..").or_else(|_| to.strip_prefix("..")).ok().and_then(Path::to_str)
        else {
            return false;
        };
        let whole_disk = |kind: &str| {
            let number: String = name.strip_prefix(kind)?.chars().take_while(char::is_ascii_digit).collect();
            (!number.is_empty()).then(|| self.0.sys.join(format!("{kind}{number}")))
        };
        let device = whole_disk("loop").or_else(|| whole_disk("nbd"));
        let device = device.as_deref().and_then(Path::file_name).map(|name| Path::new("/dev").join(name));
        if device.is_some_and(|device| attached.contains_key(&device)) {
            return true;
        }
        match (whole_disk("loop"), whole_disk("nbd")) {
            // An attachment's backing file is the root of a file system that is not mounted anywhere.
            (Some(device), _) => {
                !fs::read_to_string(device.join("loop/backing_file")).is_ok_and(|file| file.trim() == "/")
            }
            (_, Some(device)) => !device.join("pid").exists(),
            _ => false,
        }
    }

    /// Returns the number and device path of each partition.
    fn partitions(&self, device: &Path) -> Vec<(u32, PathBuf)> {
        let dir = self.0.sys.join(device.file_name().unwrap_or_default());
        let number = |dir: PathBuf| {
            let number = fs::read_to_string(dir.join("partition")).ok()?.trim().parse().ok()?;
            Some((number, Path::new("/dev").join(dir.file_name()?)))
        };
        fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|e| number(e.path())).collect()
    }
}

fn remove(link: &Path) {
    if let Err(e) = fs::remove_file(link) {
        tracing::warn!(link = %link.display(), error = %e, "cannot remove the link");
    }
    // Remove empty directories, as udev does.
    link.ancestors().skip(1).take(2).all(|dir| fs::remove_dir(dir).is_ok());
}

/// Returns the links for the device name `name`, relative to /dev/disk. Only names under /dev/disk and names of logical volumes have
/// links. `name` can contain text that a target supplied.
fn links_for(name: &str) -> Vec<PathBuf> {
    let Some((kind, link_name)) = name.strip_prefix("/dev/disk/").and_then(|rest| rest.split_once('/'))
    else {
        return links_of_volume(name);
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

/// Returns the links for `/dev/VG/LV`, relative to /dev/disk.
fn links_of_volume(name: &str) -> Vec<PathBuf> {
    let is_name = |part: &str| {
        !matches!(part, "" | "." | "..")
            && part.chars().all(|c| c.is_ascii_alphanumeric() || "+-._".contains(c))
    };
    match name.strip_prefix("/dev/").and_then(|rest| rest.split_once('/')) {
        Some((group, volume)) if group != "disk" && is_name(group) && is_name(volume) => {
            let mapped = [group, volume].map(|part| part.replace('-', "--")).join("-");
            vec![format!("../{group}/{volume}").into(), format!("../mapper/{mapped}").into()]
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "/dev/disk/by-id/scsi-360000000000e00000000000000010001";
    const PATH: &str = "/dev/disk/by-path/ip-10.0.0.1:3260-iscsi-iqn.a:b-lun-1";

    struct Rig(tempfile::TempDir);

    impl Rig {
        fn start(&self) -> DiskLinks {
            let at = |name: &str| self.0.path().join(name);
            DiskLinks::at(&at("links"), &at("dev/disk"), &at("sys"))
        }

        fn list_links(&self) -> Vec<String> {
            let mut all = Vec::new();
            for kind in ["by-id", "by-path"] {
                for e in
                    fs::read_dir(self.0.path().join("dev/disk").join(kind)).into_iter().flatten().flatten()
                {
                    let to = fs::read_link(e.path()).unwrap();
                    all.push(format!("{} {}", e.file_name().to_str().unwrap(), to.display()));
                }
            }
            all.sort();
            all
        }

        fn partition(&self, number: u32) {
            let dir = self.0.path().join(format!("sys/loop3/loop3p{number}"));
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("partition"), format!("{number}\n")).unwrap();
        }
    }

    #[test]
    fn links_last_until_detach_and_stale_links_are_removed() {
        let rig = Rig(tempfile::tempdir().unwrap());
        let links = rig.start();
        let device = Path::new("/dev/loop3");
        links.set(device, [ID, PATH, "/srv/disk.img"]);
        let all = [
            "ip-10.0.0.1:3260-iscsi-iqn.a:b-lun-1 ../../loop3",
            "scsi-360000000000e00000000000000010001 ../../loop3",
            "wwn-0x60000000000e00000000000000010001 ../../loop3",
        ];
        assert_eq!(rig.list_links(), all);
        assert_eq!(links.of(device).len(), 3);
        links.set(device, [ID]);
        assert_eq!(rig.list_links(), all[1..]);
        rig.partition(2);
        links.on_uevent(b"add@/devices/virtual/block/loop3/loop3p2\0ACTION=add\0");
        assert!(
            rig.list_links().contains(&format!("{}-part2 ../../loop3p2", &ID[16..])),
            "{:?}",
            rig.list_links()
        );

        // The next daemon finds the disk detached.
        drop(links);
        let links = rig.start();
        assert_eq!(rig.list_links().len(), 4, "links must stay while the disk may still be attached");
        links.remove_links_except(&[]);
        assert!(!rig.0.path().join("dev/disk").exists());
        assert!(links.of(device).is_empty());
    }

    #[test]
    fn logical_volume_links_match_lvm2() {
        let rig = Rig(tempfile::tempdir().unwrap());
        let (links, device) = (rig.start(), Path::new("/dev/loop3"));
        links.set(device, ["/dev/my-vg/home", "/dev/drbd0", "/dev/drbd/by-res/r0", "/dev/../etc"]);
        let all = ["dev/mapper/my--vg-home", "dev/my-vg/home"].map(|link| rig.0.path().join(link));
        assert_eq!(links.of(device), all);
        assert_eq!(fs::read_link(&all[1]).unwrap(), Path::new("../loop3"));
        links.set(device, []);
        assert!(!rig.0.path().join("dev/my-vg").exists());
    }

    #[test]
    fn links_are_recovered_after_link_table_is_lost() {
        let rig = Rig(tempfile::tempdir().unwrap());
        rig.start().set(Path::new("/dev/loop3"), [PATH]);
        fs::remove_file(rig.0.path().join("links")).unwrap();
        let backed_by = |file: &str| {
            let dir = rig.0.path().join("sys/loop3/loop");
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("backing_file"), format!("{file}\n")).unwrap();
        };
        // Another daemon on this host has also attached the disk.
        backed_by("/");
        rig.start().set(Path::new("/dev/loop4"), [PATH]);
        assert_eq!(rig.list_links(), [format!("{} ../../loop3", &PATH[18..])]);
        // This daemon has attached the loop device under another name.
        let links = rig.start();
        links.set(Path::new("/dev/loop3"), ["/dev/disk/by-path/other"]);
        links.set(Path::new("/dev/loop4"), [PATH]);
        assert_eq!(rig.list_links(), [format!("{} ../../loop4", &PATH[18..]), "other ../../loop3".into()]);
        links.remove_links_except(&[]);
        rig.start().set(Path::new("/dev/loop3"), [PATH]);
        fs::remove_file(rig.0.path().join("links")).unwrap();
        backed_by("/srv/other.img");
        rig.start().set(Path::new("/dev/loop4"), [PATH]);
        assert_eq!(rig.list_links(), [format!("{} ../../loop4", &PATH[18..])]);
    }

    #[test]
    fn target_names_cannot_overwrite_foreign_links() {
        let rig = Rig(tempfile::tempdir().unwrap());
        let by_id = rig.0.path().join("dev/disk/by-id");
        fs::create_dir_all(&by_id).unwrap();
        let foreign_link = by_id.join(&ID[16..]);
        std::os::unix::fs::symlink("../../sdb", &foreign_link).unwrap();
        let links = rig.start();
        let device = Path::new("/dev/loop3");
        links.set(device, [ID]);
        assert_eq!(fs::read_link(&foreign_link).unwrap(), Path::new("../../sdb"));
        assert_eq!(links.of(device).len(), 1, "the WWN link is not taken, so it must be created");
        links.remove_links_except(&[]);
        assert_eq!(rig.list_links(), [format!("{} ../../sdb", &ID[16..])]);
        assert_eq!(links_for("/dev/disk/by-path/../../../etc/x"), [Path::new("by-path/.._.._.._etc_x")]);
        for other in ["/dev/disk/x", "/dev/disk/by-id/", "/dev/disk/by-id/..", "/dev/sda", "/dev/disk/../x/y"]
        {
            assert!(links_for(other).is_empty(), "{other}");
        }
    }
}
