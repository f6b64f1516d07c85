//! The devices file, `/etc/lvm/devices/system.devices`: the list of the disks that LVM may use. See lvmdevices(8).
//!
//! An entry names a disk by a hardware identifier (`IDTYPE`, `IDNAME`) and records the UUID of its PV (`PVID`). If the identifier is
//! only a device name, or the node daemon provides the disk, the entry is matched by the PV's UUID.

use std::io::{self, Read};
use std::path::PathBuf;

use clvm_metadata::Uuid;

use crate::conf::ConfError;
use crate::{Device, DiskIdentity, LvmConf};

/// The maximum number of bytes that are read from the file.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// A parsed devices file.
#[derive(Clone, Debug)]
pub struct DevicesFile {
    /// The path of the file.
    pub path: PathBuf,
    entries: Vec<DevicesFileEntry>,
}

#[derive(Clone, Debug, Default)]
struct DevicesFileEntry {
    id_type: String,
    id: String,
    pv: Option<Uuid>,
    /// The partition number, or 0 for a whole disk.
    partition: u32,
}

/// Each `IDTYPE` that sysfs provides, with the sysfs attributes that may hold the identifier.
const ATTRIBUTES: [(&str, &[&str]); 12] = [
    ("sys_wwid", &["device/wwid", "wwid"]),
    ("wwid_naa", &["device/wwid"]),
    ("wwid_eui", &["device/wwid"]),
    ("wwid_t10", &["device/wwid"]),
    ("nvme_eui64", &["wwid"]),
    ("nvme_nguid", &["wwid"]),
    ("sys_serial", &["device/serial", "serial"]),
    ("mpath_uuid", &["dm/uuid"]),
    ("crypt_uuid", &["dm/uuid"]),
    ("lvmlv_uuid", &["dm/uuid"]),
    ("md_uuid", &["md/uuid"]),
    ("loop_file", &["loop/backing_file"]),
];

/// Strips the characters that lvm2 versions encode differently in an identifier, such as spaces and quotes.
fn normalized(id: &str) -> String {
    id.replace("\\0", "").chars().filter(|c| c.is_ascii_graphic() && !matches!(c, '_' | '"')).collect()
}

impl DevicesFileEntry {
    fn parse(line: &str) -> Option<DevicesFileEntry> {
        let mut entry = DevicesFileEntry::default();
        let fields = line.split_whitespace().filter_map(|field| field.split_once('='));
        for (key, value) in fields.filter(|(_, value)| *value != ".") {
            match key {
                "IDTYPE" => value.clone_into(&mut entry.id_type),
                "IDNAME" => value.clone_into(&mut entry.id),
                "PVID" => entry.pv = value.parse().ok(),
                "PART" => entry.partition = value.parse().ok()?,
                _ => {}
            }
        }
        (!entry.id.is_empty() || entry.pv.is_some()).then_some(entry)
    }

    /// Whether the device has this entry's hardware identifier, or `None` if that cannot be determined.
    fn has_hardware_id(&self, device: &dyn Device) -> Option<bool> {
        let (_, attributes) = ATTRIBUTES.iter().find(|(id_type, _)| *id_type == self.id_type)?;
        let identity = device.identity()?;
        let (disk, partition) = identity.partition_of().unwrap_or((identity, 0));
        let mut ids = attributes.iter().filter_map(|attribute| disk.attribute(attribute));
        // A partition of a multipath device has a UUID of its own.
        let is_same_partition =
            partition == self.partition || attributes.contains(&"dm/uuid") && partition == 0;
        match ids.next() {
            Some(id) => Some(is_same_partition && normalized(&id) == normalized(&self.id)),
            // Most SCSI disks have their serial number only in a VPD page.
            None => (self.id_type != "sys_serial").then_some(false),
        }
    }

    /// The indexes of the devices that this entry admits.
    fn select(&self, devices: &[(&dyn Device, Option<Uuid>)]) -> Vec<usize> {
        let identity = (self.id_type == "devname").then(|| DiskIdentity::of(&self.id)).flatten();
        let (mut by_id, mut by_pv) = (Vec::new(), Vec::new());
        for (index, (device, pv)) in devices.iter().enumerate() {
            let has_pv = self.pv.is_some() && self.pv == *pv;
            let has_name = device.name() == self.id || identity.is_some() && identity == device.identity();
            match self.has_hardware_id(*device) {
                Some(true) => by_id.push(index),
                // After a reboot, the name may belong to another disk.
                None if has_name && (has_pv || self.pv.is_none() || pv.is_none()) => by_id.push(index),
                None if has_pv => by_pv.push(index),
                _ => {}
            }
        }
        if by_id.iter().all(|index| devices[*index].1.is_none()) {
            by_id.extend(by_pv);
        }
        by_id
    }
}

impl DevicesFile {
    /// The path of the devices file called `name`.
    pub fn path(conf: &LvmConf, name: &str) -> PathBuf {
        conf.dir().join("devices").join(name)
    }

    /// Reads the devices file that applies, if any. `option` is the argument of `--devicesfile`; an empty one disables the file.
    ///
    /// # Errors
    /// The file cannot be read. As in lvm2, a missing system file means that there is no restriction.
    pub fn read(conf: &LvmConf, option: Option<&str>) -> Result<Option<DevicesFile>, ConfError> {
        let configured = conf.is_on("devices/use_devicesfile").then(|| conf.text("devices/devicesfile"));
        let Some(name) = option.or(configured.as_deref()).filter(|name| !name.is_empty()) else {
            return Ok(None);
        };
        let path = DevicesFile::path(conf, name);
        let mut bytes = Vec::new();
        match std::fs::File::open(&path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::NotFound && option.is_none() => return Ok(None),
            Err(source) => return Err(ConfError::Io { path, source }),
        }
        let text = String::from_utf8_lossy(&bytes);
        let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        Ok(Some(DevicesFile { entries: lines.filter_map(DevicesFileEntry::parse).collect(), path }))
    }

    /// Whether a device has to be read to find out if it is listed.
    pub fn needs_read_to_match(&self, device: &dyn Device) -> bool {
        self.entries.iter().any(|entry| entry.has_hardware_id(device) != Some(false))
    }

    /// Returns, for each device, whether the file lists it. `devices` pairs each device with the UUID of its PV.
    pub fn lists(&self, devices: &[(&dyn Device, Option<Uuid>)]) -> Vec<bool> {
        let mut listed = vec![false; devices.len()];
        self.entries.iter().flat_map(|entry| entry.select(devices)).for_each(|index| listed[index] = true);
        listed
    }
}
