//! Symbolic links to attached disks and their partitions, under the /dev/disk names that udev gives to kernel disks. A logical
//! volume gets lvm2's names: `/dev/VG/LV` and `/dev/mapper/VG-LV`. A replicated device gets `/dev/drbdN` and the names of DRBD's udev
//! rules. A daemon with its own root directory creates the links below that root.
//!
//! If a link already exists, it is assumed to belong to another program and is left alone. Each link is recorded before it is created,
//! so that the next daemon can remove the links of a dead daemon. The record can be lost, as with a container's /run. A stale link is
//! then recognized by its target: a loop, NBD or ublk device that no longer serves an attachment. udev never creates links with these
//! names for such devices.

mod names;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use base::Root;
use names::{links_for, partition_links};
use runtime::state::{self, Stored};
use runtime::task;
use rustix::io::retry_on_intr;
use rustix::net::netlink::{KOBJECT_UEVENT, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with};
use serde::{Deserialize, Serialize};

use crate::loop_identity::LoopIdentity;
use crate::record::DIR;
use crate::udev::Udev;

/// The directory of udev's persistent names.
const DISK_DIR: &str = "/dev/disk";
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
    /// The canonical name of the device behind each block device, if this daemon has set its links.
    #[serde(skip)]
    owners: BTreeMap<PathBuf, String>,
    /// The loop devices whose links this daemon has set.
    #[serde(skip)]
    loops: BTreeMap<PathBuf, LoopIdentity>,
}

impl Stored for LinkTable {
    const VERSION: u32 = 1;
}

#[derive(Debug)]
struct DiskLinksShared {
    file: PathBuf,
    /// The directory that takes the place of /dev.
    dev: PathBuf,
    /// The directory that takes the place of /dev/disk.
    disk: PathBuf,
    /// Whether `dev` contains the block devices, so that the links can be relative, as with udev.
    has_relative_links: bool,
    udev: Option<Udev>,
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
        let has_relative_links = root.is_system() || has_private_dev();
        let dev = if has_relative_links { PathBuf::from("/dev") } else { root.join("/dev") };

        // A file system that is mounted on /dev/disk is not part of the host's /dev either.
        let has_private_disk = crate::usage::own_mounts().iter().any(|mount| mount.at == Path::new(DISK_DIR));
        let disk = if has_private_disk { PathBuf::from(DISK_DIR) } else { dev.join("disk") };
        let udev = Udev::install(root).unwrap_or_else(|e| {
            tracing::error!(error = %e, "cannot install the udev rules; lvm2 may activate volume groups inside volumes and replicas");
            None
        });

        let file = root.join(DIR).join(LINKS_FILE);
        let sys = PathBuf::from("/sys/class/block");
        let table = Mutex::new(load_table(&file));
        let links =
            DiskLinks(Arc::new(DiskLinksShared { file, dev, disk, has_relative_links, udev, sys, table }));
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

    fn table(&self) -> MutexGuard<'_, LinkTable> {
        base::lock(&self.0.table)
    }

    /// Replaces the links of `device` with those for `names`, including derived names. The first name is the device's canonical name.
    pub fn set<'a>(&self, device: &Path, names: impl IntoIterator<Item = &'a str>) {
        let mut names = names.into_iter().peekable();
        let mut table = self.table();
        table.owners.extend(names.peek().map(|owner| (device.to_owned(), (*owner).to_owned())));
        table.loops.extend(LoopIdentity::of(&self.0.sys, device).map(|found| (device.to_owned(), found)));

        let all: BTreeSet<PathBuf> = names.flat_map(links_for).collect();

        // `by-res/RES` cannot be both a link and the directory of `by-res/RES/0`.
        let names = all.iter().filter(|name| name.parent().is_none_or(|parent| !all.contains(parent)));
        let names: BTreeSet<PathBuf> = names.cloned().collect();
        let before = match names.is_empty() {
            true => table.names.remove(device),
            false => table.names.insert(device.to_owned(), names.clone()),
        };

        if before.unwrap_or_default() != names {
            self.reconcile_links(&mut table, device);
        }
    }

    /// Removes the links of `device`, unless the kernel has already reused it for a device other than `owner`.
    pub fn clear(&self, device: &Path, owner: &str) {
        let mut table = self.table();
        if table.owners.get(device).is_none_or(|current| current == owner) {
            table.owners.remove(device);
            if table.names.remove(device).is_some() {
                self.reconcile_links(&mut table, device);
            }
        }
    }

    /// Recreates the deleted links of the device whose canonical name is `owner`.
    pub fn recreate_deleted(&self, owner: &str) {
        let mut table = self.table();
        let device = table.owners.iter().find(|(_, name)| *name == owner).map(|(device, _)| device.clone());
        let Some(device) = device else { return };
        let is_deleted = |link: &Path| fs::symlink_metadata(link).is_err();
        if table
            .names
            .get(&device)
            .into_iter()
            .flatten()
            .any(|name| is_deleted(&self.link_to(name, &device).0))
        {
            let is_own = |to: &Path| whole_disk(to).is_some_and(|disk| device.ends_with(disk));
            table.created.retain(|link, to| !(is_own(to) && is_deleted(link)));
            self.reconcile_links(&mut table, &device);
        }
    }

    /// Removes the links of all devices except `devices`.
    pub fn remove_links_except(&self, devices: &[PathBuf]) {
        let mut table = self.table();
        let linked = table.created.values().filter_map(|to| Some(Path::new("/dev").join(whole_disk(to)?)));
        let known: BTreeSet<PathBuf> = table.names.keys().cloned().chain(linked).collect();
        table.names.retain(|device, _| devices.contains(device));

        for device in known.iter() {
            self.reconcile_links(&mut table, device);
        }
    }

    /// Returns the existing links that point to `device`.
    pub fn of(&self, device: &Path) -> Vec<PathBuf> {
        let existing = |(link, to): (&PathBuf, &PathBuf)| {
            (to.file_name() == device.file_name() && points_to(link, to)).then(|| link.clone())
        };
        self.table().created.iter().filter_map(existing).collect()
    }

    /// Removes the links of `device` if it has been detached, because they would lead to the next user of its number.
    fn unlink_if_detached(&self, table: &mut LinkTable, device: &Path) {
        if table.loops.get(device).is_some_and(LoopIdentity::has_ended) {
            table.loops.remove(device);
            if table.names.remove(device).is_some() {
                self.reconcile_links(table, device);
            }
        }
    }

    fn refresh(&self) {
        let mut table = self.table();
        let devices: Vec<PathBuf> = table.names.keys().cloned().collect();
        for device in devices.iter() {
            self.unlink_if_detached(&mut table, device);
        }

        for device in devices.iter() {
            self.reconcile_links(&mut table, device);
        }
    }

    /// Handles a uevent, which starts with a header such as `add@/devices/virtual/block/loop3/loop3p1`.
    fn on_uevent(&self, event: &[u8]) {
        let header = event.split(|b| *b == 0).next().and_then(|text| std::str::from_utf8(text).ok());
        let whole_disk =
            header.and_then(|text| text.rsplit('/').nth(1)).map(|name| Path::new("/dev").join(name));
        let mut table = self.table();

        if let Some(name) = header.and_then(|text| text.rsplit('/').next()) {
            self.unlink_if_detached(&mut table, &Path::new("/dev").join(name));
        }

        if let Some(device) = whole_disk.filter(|device| table.names.contains_key(device)) {
            self.reconcile_links(&mut table, &device);
        }
    }

    /// Returns the path of the link `name`, and its target for the block device `device`.
    fn link_to(&self, name: &Path, device: &Path) -> (PathBuf, PathBuf) {
        let below_dev = name.strip_prefix("..").map_or_else(|_| Path::new("disk").join(name), Path::to_owned);
        let is_in_real_disk_dir = self.0.disk == Path::new(DISK_DIR) && below_dev.starts_with("disk");
        let dev = if is_in_real_disk_dir { Path::new("/dev") } else { &self.0.dev };

        let to_dev_dir: PathBuf = match self.0.has_relative_links || is_in_real_disk_dir {
            true => below_dev.components().skip(1).map(|_| Component::ParentDir).collect(),
            false => "/dev".into(),
        };

        (dev.join(below_dev), to_dev_dir.join(device.file_name().unwrap_or_default()))
    }

    /// Creates the missing links of `device` and its partitions, and removes their obsolete links.
    fn reconcile_links(&self, table: &mut LinkTable, device: &Path) {
        let names = table.names.get(device).cloned().unwrap_or_default();
        let whole: BTreeMap<PathBuf, PathBuf> = names.iter().map(|name| self.link_to(name, device)).collect();
        let mut wanted = whole.clone();

        for (number, partition) in self.partitions(device) {
            let links = names.iter().flat_map(|name| partition_links(name, number));
            wanted.extend(links.map(|name| self.link_to(&name, &partition)));
        }

        let is_obsolete = |(link, to): &(&PathBuf, &PathBuf)| match whole_disk(to) {
            Some(disk) if device.ends_with(disk) => wanted.get(*link) != Some(*to),
            // The name of a volume, such as vg-db1, has priority over the name of a partition of vg-db.
            disk => disk.is_some_and(|disk| !to.ends_with(disk)) && whole.contains_key(*link),
        };

        let obsolete: Vec<(PathBuf, PathBuf)> =
            table.created.iter().filter(is_obsolete).map(|(link, to)| (link.clone(), to.clone())).collect();
        for (link, _) in obsolete.iter() {
            drop(table.created.remove(link));
        }

        for (link, _) in obsolete.iter().filter(|(link, to)| points_to(link, to)) {
            remove(link);
        }

        wanted.retain(|link, _| !table.created.contains_key(link) && self.free_name(link, &table.names));
        if !obsolete.is_empty() || !wanted.is_empty() {
            self.create(table, wanted);
        }

        let is_own = |(link, to): &(&PathBuf, &PathBuf)| table.created.get(*link) == Some(*to);
        let own = whole.iter().filter(is_own).map(|(link, _)| link.to_string_lossy().into_owned());
        if let Some(Err(e)) =
            self.0.udev.as_ref().map(|udev| udev.set_aliases(device, &own.collect::<Vec<_>>()))
        {
            tracing::warn!(device = %device.display(), error = %e, "cannot report the block device's names to udev");
        }
    }

    /// Records and creates `links`.
    fn create(&self, table: &mut LinkTable, links: BTreeMap<PathBuf, PathBuf>) {
        table.created.extend(links.clone());
        if let Err(e) = state::write(&self.0.file, table, 0o600) {
            tracing::error!(directory = %self.0.dev.display(), error = %e, "cannot save the list of links; they would not be cleaned up after a daemon crash");
        }

        for (link, to) in links {
            let created = link.parent().map_or(Ok(()), state::make_dir);
            if let Err(e) = created.and_then(|()| std::os::unix::fs::symlink(&to, &link)) {
                tracing::warn!(link = %link.display(), device = %to.display(), error = %e, "cannot create the link");
                table.created.remove(&link);
            }
        }
    }

    /// Removes `link` if it is stale. Returns whether the name is free.
    fn free_name(&self, link: &Path, attached: &BTreeMap<PathBuf, BTreeSet<PathBuf>>) -> bool {
        if self.is_stale_link(link, attached) {
            tracing::info!(link = %link.display(), "removing a stale link left by an earlier daemon");
            remove(link);
        }

        let is_free = fs::symlink_metadata(link).is_err();
        if !is_free && !link.starts_with(&self.0.disk) {
            tracing::warn!(link = %link.display(), "cannot create the link, because another program has created a file with this name");
        }
        is_free
    }

    /// Whether `link`, which is not in the table, is stale. It is stale if it points to a loop, NBD or ublk device that is unused. It
    /// is also stale if it points to one of this daemon's attachments, because all of their valid links are in the table.
    fn is_stale_link(&self, link: &Path, attached: &BTreeMap<PathBuf, BTreeSet<PathBuf>>) -> bool {
        let Ok(to) = fs::read_link(link) else { return false };
        let is_in_dev = to.parent().is_some_and(|dir| {
            dir == Path::new("/dev") || dir.components().all(|part| part == Component::ParentDir)
        });
        let Some(disk) = whole_disk(&to).filter(|_| is_in_dev) else { return false };
        if attached.contains_key(&Path::new("/dev").join(disk)) {
            return true;
        }
        if disk.starts_with("ublkb") {
            return !self.0.sys.join(disk).exists();
        }
        if disk.starts_with("nbd") {
            return !self.0.sys.join(disk).join("pid").exists();
        }

        // An attachment's backing file is the root of a file system that is not mounted anywhere. Only Plinth links a name in /dev/disk to
        // a loop device, but an administrator may have done so with any other name.
        fs::read_to_string(self.0.sys.join(disk).join("loop/backing_file"))
            .map_or(true, |file| file.trim() != "/" && link.starts_with(&self.0.disk))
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

/// Whether another file system has been mounted over the host's /dev in this mount namespace.
fn has_private_dev() -> bool {
    let mut mounts = crate::usage::own_mounts();
    mounts.retain(|mount| mount.at == Path::new("/dev"));

    let Ok(dev) = rustix::fs::stat("/dev") else { return false };
    let number = (rustix::fs::major(dev.st_dev), rustix::fs::minor(dev.st_dev));
    let is_visible_devtmpfs = mounts.iter().any(|mount| mount.number == number && mount.kind == "devtmpfs");
    mounts.iter().any(|mount| mount.number != number) && mounts.len() > 1 && !is_visible_devtmpfs
}

fn load_table(file: &Path) -> LinkTable {
    let saved = state::read(file).unwrap_or_else(|e| {
        tracing::error!(error = %e, "cannot read the list of links that an earlier daemon created");
        None
    });
    saved.unwrap_or_default()
}

/// Removes the links to `device` that the daemon with the state directory `dir` has recorded. That daemon must not be running.
pub fn remove_recorded_links(dir: &Path, device: &Path) {
    for (link, to) in load_table(&dir.join(LINKS_FILE)).created {
        if whole_disk(&to).is_some_and(|disk| device.ends_with(disk)) && points_to(&link, &to) {
            remove(&link);
        }
    }
}

/// The name of the loop, NBD or ublk device in a link's target: `loop3` for `../loop3p1`.
fn whole_disk(target: &Path) -> Option<&str> {
    let name = target.file_name()?.to_str()?;
    let rest = ["loop", "nbd", "ublkb"].iter().find_map(|kind| name.strip_prefix(kind))?;
    let suffix = rest.trim_start_matches(|c: char| c.is_ascii_digit());
    name.strip_suffix(suffix).filter(|_| suffix.len() < rest.len())
}

/// Whether `link` points to the block device `to`. A resource agent may have replaced a relative link with an absolute one.
fn points_to(link: &Path, to: &Path) -> bool {
    let absolute = Path::new("/dev").join(to.file_name().unwrap_or_default());
    fs::read_link(link).is_ok_and(|current| current == to || current == absolute)
}

fn remove(link: &Path) {
    if let Err(e) = fs::remove_file(link) {
        tracing::warn!(link = %link.display(), error = %e, "cannot remove the link");
    }
    // Remove empty directories, as udev does.
    link.ancestors().skip(1).take_while(|dir| !dir.ends_with("dev")).all(|dir| fs::remove_dir(dir).is_ok());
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
            let file = at("links");
            let table = Mutex::new(load_table(&at("links")));
            let dev = at("dev");
            let sys = at("sys");

            DiskLinks(Arc::new(DiskLinksShared {
                file,
                disk: dev.join("disk"),
                dev,
                has_relative_links: true,
                udev: None,
                sys,
                table,
            }))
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
    fn deleted_links_are_recreated_but_foreign_files_are_kept() {
        let rig = Rig(tempfile::tempdir().unwrap());
        let links = rig.start();
        let dev = rig.0.path().join("dev");
        links.set(Path::new("/dev/loop3"), ["/dev/vg/data"]);
        fs::remove_dir_all(dev.join("vg")).unwrap();
        fs::remove_file(dev.join("mapper/vg-data")).unwrap();
        fs::write(dev.join("mapper/vg-data"), "foreign").unwrap();
        links.recreate_deleted("/dev/vg/other");
        assert!(!dev.join("vg").exists());

        links.recreate_deleted("/dev/vg/data");
        assert_eq!(fs::read_link(dev.join("vg/data")).unwrap(), Path::new("../loop3"));
        assert_eq!(fs::read_to_string(dev.join("mapper/vg-data")).unwrap(), "foreign");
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
        let links = rig.start();
        let device = Path::new("/dev/loop3");
        links.set(device, ["/dev/my-vg/home", "/dev/mapper/my--vg-home", "/dev/../etc"]);

        let all = ["dev/mapper/my--vg-home", "dev/my-vg/home"].map(|link| rig.0.path().join(link));
        assert_eq!(links.of(device), all);
        assert_eq!(fs::read_link(&all[1]).unwrap(), Path::new("../loop3"));

        links.set(device, []);
        assert!(!rig.0.path().join("dev/my-vg").exists());
    }

    #[test]
    fn replica_links_match_drbd_and_spare_foreign_files() {
        let rig = Rig(tempfile::tempdir().unwrap());
        let at = |name: &str| rig.0.path().join(name);
        let links = rig.start();
        let device = Path::new("/dev/loop3");

        fs::create_dir_all(at("sys/loop9/loop")).unwrap();
        fs::write(at("sys/loop9/loop/backing_file"), "/srv/other.img\n").unwrap();
        fs::create_dir(at("dev")).unwrap();
        std::os::unix::fs::symlink("loop9", at("dev/drbd_link")).unwrap();
        fs::write(at("dev/drbd_file"), "foreign").unwrap();

        let by_res = ["/dev/drbd/by-res/r0", "/dev/drbd/by-res/r0/0"];
        links.set(device, ["/dev/drbd0", "/dev/drbd_link", "/dev/drbd_file"].into_iter().chain(by_res));
        assert_eq!(links.of(device), [at("dev/drbd/by-res/r0"), at("dev/drbd0")]);
        assert_eq!(fs::read_link(at("dev/drbd0")).unwrap(), Path::new("loop3"));
        assert_eq!(fs::read_link(at("dev/drbd/by-res/r0")).unwrap(), Path::new("../../loop3"));

        links.clear(device, "/dev/drbd0");
        assert!(!at("dev/drbd").exists());
        assert_eq!(fs::read_link(at("dev/drbd_link")).unwrap(), Path::new("loop9"));
        assert_eq!(fs::read_to_string(at("dev/drbd_file")).unwrap(), "foreign");
    }

    #[test]
    fn volume_takes_its_name_from_a_partition_and_keeps_it_after_a_late_clear() {
        let rig = Rig(tempfile::tempdir().unwrap());
        let links = rig.start();
        let target = || fs::read_link(rig.0.path().join("dev/mapper/vg-db1")).unwrap();
        rig.partition(1);
        links.set(Path::new("/dev/loop3"), ["/dev/vg/db"]);
        assert_eq!(target(), Path::new("../loop3p1"));

        links.set(Path::new("/dev/loop4"), ["/dev/vg/db1"]);
        links.refresh();
        links.clear(Path::new("/dev/loop4"), "/dev/vg/previous");
        assert_eq!(target(), Path::new("../loop4"));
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
