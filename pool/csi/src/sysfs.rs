//! The kernel's block devices and iSCSI sessions.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use base::Root;

use crate::CsiResult;
use crate::address::LunId;
use crate::programs::{file_error, wait_for};

/// The kernel's numbers for LUNs above 255 include this bit.
const FLAT_SPACE_ADDRESSING: u16 = 0x4000;

/// Resolves the links in a directory. The directory may be missing, and entries may disappear.
fn linked_directories(directory: &Path) -> CsiResult<Vec<PathBuf>> {
    let list = || -> io::Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(directory)? {
            match entry?.path().canonicalize() {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                path => found.push(path?),
            }
        }
        Ok(found)
    };

    match list() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        result => result.map_err(file_error(&directory.to_string_lossy())),
    }
}

fn attribute(directory: &Path, name: &str) -> io::Result<String> {
    Ok(fs::read_to_string(directory.join(name))?.trim().to_owned())
}

/// A session of the kernel's initiator, by its directory.
#[derive(PartialEq, Eq)]
pub struct KernelSession(PathBuf);

impl KernelSession {
    pub fn to_target(root: &Root, target: &str) -> CsiResult<Vec<KernelSession>> {
        let mut sessions = linked_directories(&root.join("/sys/class/iscsi_session"))?;
        sessions.retain(|session| {
            attribute(session, "targetname").is_ok_and(|name| name.eq_ignore_ascii_case(target))
        });

        Ok(sessions.into_iter().map(KernelSession).collect())
    }

    pub fn is_logged_in(&self) -> bool {
        attribute(&self.0, "state").is_ok_and(|state| state == "LOGGED_IN")
    }

    /// Scans one LUN. A scan of the whole session would bring back the disks of volumes that are unstaged, but still mapped.
    pub fn scan(&self, lun: u16) -> CsiResult<()> {
        // The directory is hostH/sessionS/iscsi_session/sessionS.
        let host = self.0.ancestors().nth(3).unwrap_or(&self.0);
        let file =
            format!("{}/scsi_host/{}/scan", host.display(), host.file_name().unwrap_or_default().display());
        let number = if lun > 255 { lun | FLAT_SPACE_ADDRESSING } else { lun };

        fs::write(&file, format!("- - {number}")).map_err(file_error(&file))
    }
}

/// A block device, by its directory.
#[derive(Clone, PartialEq, Eq)]
pub struct Disk(PathBuf);

impl Disk {
    pub fn all() -> CsiResult<Vec<Disk>> {
        Ok(linked_directories("/sys/block".as_ref())?.into_iter().map(Disk).collect())
    }

    pub fn with_number((major, minor): (u32, u32)) -> io::Result<Disk> {
        fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).map(Disk)
    }

    pub fn named(name: &str) -> io::Result<Disk> {
        fs::canonicalize(format!("/sys/block/{name}")).map(Disk)
    }

    /// The device that a device file refers to.
    pub fn at(path: &Path) -> io::Result<Disk> {
        let file = fs::metadata(path)?;
        if !file.file_type().is_block_device() {
            return Err(io::Error::other("expected a block device"));
        }

        Disk::with_number((rustix::fs::major(file.rdev()), rustix::fs::minor(file.rdev())))
    }

    /// The kernel initiator's disks for a LUN: one for each session that has scanned it.
    pub fn of_lun(id: &LunId) -> CsiResult<Vec<Disk>> {
        Ok(Disk::all()?.into_iter().filter(|disk| disk.is_lun(id)).collect())
    }

    /// The kernel initiator's disks from a target, with their LUNs.
    pub fn of_target(target: &str) -> CsiResult<Vec<(u16, Disk)>> {
        let mut disks = Vec::new();
        for disk in Disk::all()? {
            let Some(session) = disk.session() else { continue };
            let name = attribute(&session.0, "targetname").map_err(file_error(&disk.path()))?;
            if name.eq_ignore_ascii_case(target) {
                disks.push((disk.lun().map_err(file_error(&disk.path()))?, disk));
            }
        }

        Ok(disks)
    }

    pub fn name(&self) -> String {
        self.0.file_name().unwrap_or_default().display().to_string()
    }

    pub fn path(&self) -> String {
        format!("/dev/{}", self.name())
    }

    pub fn size_bytes(&self) -> CsiResult<i64> {
        let text = attribute(&self.0, "size").map_err(file_error(&self.path()))?;
        Ok(text.parse::<i64>().map_err(file_error(&self.path()))? * 512)
    }

    /// Waits until it has at least `bytes`, and returns its size.
    pub fn wait_for_size(&self, bytes: i64) -> CsiResult<i64> {
        wait_for(&format!("{} to grow to {bytes} bytes", self.path()), || {
            Ok(Some(self.size_bytes()?).filter(|size| *size >= bytes))
        })
    }

    pub fn is_nvme(&self) -> bool {
        self.name().starts_with("nvme")
    }

    /// Whether the kernel has finished adding the device.
    pub fn is_ready(&self) -> bool {
        Path::new(&self.path()).exists() && self.size_bytes().is_ok_and(|size| size > 0)
    }

    /// The devices that are built on this one.
    pub fn holders(&self) -> CsiResult<Vec<Disk>> {
        Ok(linked_directories(&self.0.join("holders"))?.into_iter().map(Disk).collect())
    }

    pub fn session(&self) -> Option<KernelSession> {
        let mut candidates =
            self.0.ancestors().filter_map(|dir| Some(dir.join("iscsi_session").join(dir.file_name()?)));
        candidates.find(|dir| dir.is_dir()).map(KernelSession)
    }

    pub fn is_kernel_iscsi(&self) -> bool {
        self.session().is_some()
    }

    /// The kernel initiator's disks that carry this device's I/O. Plinth's user-space initiator has none.
    pub fn paths(&self) -> CsiResult<Vec<Disk>> {
        if self.mapper_uuid().is_some() {
            return Ok(linked_directories(&self.0.join("slaves"))?.into_iter().map(Disk).collect());
        }

        Ok(Vec::from_iter(self.is_kernel_iscsi().then(|| self.clone())))
    }

    /// Only a device-mapper device has one.
    pub fn mapper_uuid(&self) -> Option<String> {
        attribute(&self.0, "dm/uuid").ok()
    }

    pub fn mapper_name(&self) -> CsiResult<String> {
        attribute(&self.0, "dm/name").map_err(file_error(&self.path()))
    }

    /// Whether a SCSI disk accepts commands.
    pub fn is_running(&self) -> bool {
        attribute(&self.0, "device/state").is_ok_and(|state| state == "running")
    }

    fn lun(&self) -> io::Result<u16> {
        let address = fs::read_link(self.0.join("device"))?;
        let lun = address.to_string_lossy().rsplit(':').next().unwrap_or_default().parse::<u16>();
        Ok(lun.map_err(io::Error::other)? & !FLAT_SPACE_ADDRESSING)
    }

    pub fn has_wwn(&self, wwn: &str) -> bool {
        attribute(&self.0, "device/wwid").is_ok_and(|id| id.strip_prefix("naa.") == Some(wwn))
    }

    pub fn is_lun(&self, id: &LunId) -> bool {
        self.has_wwn(&id.wwn) && self.lun().is_ok_and(|lun| lun == id.lun)
    }

    fn set(&self, name: &str, value: &str) -> CsiResult<()> {
        fs::write(self.0.join(name), value).map_err(file_error(&self.path()))
    }

    /// Rereads a SCSI disk's size and write protection. If error recovery has taken the disk offline, it is enabled again.
    pub fn refresh(&self) -> CsiResult<()> {
        if attribute(&self.0, "device/state").is_ok_and(|state| state == "offline") {
            self.set("device/state", "running\n")?;
        }

        self.set("device/rescan", "1")
    }

    /// Makes the kernel forget a SCSI disk, because its LUN will be reused.
    pub fn remove(&self) -> CsiResult<()> {
        self.set("device/delete", "1")
    }
}
