//! The devices file, `/etc/lvm/devices/system.devices`: the list of the disks that LVM may use. See lvmdevices(8).
//!
//! An entry names a disk by a hardware identifier (`IDTYPE`, `IDNAME`) and records the UUID of its PV (`PVID`). If the identifier is
//! only a device name, or the node daemon provides the disk, the entry is matched by the PV's UUID.

use std::fmt;
use std::io::{self, Read};
use std::path::PathBuf;

use clvm_formats::metadata::Uuid;
use runtime::state;

use crate::store::conf::ConfError;
use crate::store::{Device, DiskIdentity, LvmConf};

/// The maximum number of bytes that are read from the file.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// A parsed devices file.
#[derive(Clone, Debug)]
pub struct DevicesFile {
    /// The path of the file.
    pub path: PathBuf,
    /// The entries, in order.
    pub entries: Vec<DevicesFileEntry>,
    /// The header lines other than `VERSION`, such as `SYSTEMID=`.
    headers: Vec<String>,
    /// The last part of `VERSION`, which counts the updates.
    counter: u32,
}

/// A line of a [`DevicesFile`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DevicesFileEntry {
    /// The kind of identifier, such as `sys_wwid` or `devname`.
    pub id_type: String,
    /// The identifier.
    pub id: String,
    /// The device's last known name.
    pub device: String,
    /// The UUID of the PV on the device.
    pub pv: Option<Uuid>,
    /// The partition number, or 0 for a whole disk.
    pub partition: u32,
}

/// A device, with the UUID of its PV.
pub type LabeledDevice<'a> = (&'a dyn Device, Option<Uuid>);

impl fmt::Display for DevicesFileEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pv = self.pv.map(|pv| String::from_utf8_lossy(pv.as_bytes()).into_owned()).unwrap_or_default();
        let [id_type, id, device, pv] =
            [&self.id_type, &self.id, &self.device, &pv].map(|text| if text.is_empty() { "." } else { text });
        write!(f, "IDTYPE={id_type} IDNAME={id} DEVNAME={device} PVID={pv}")?;

        if self.partition > 0 { write!(f, " PART={}", self.partition) } else { Ok(()) }
    }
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

/// The identifier types that a new entry may get, in lvm2's order of preference. Each has the prefix that its value must have.
const PREFERRED_IDS: [(&str, &str); 7] = [
    ("mpath_uuid", "mpath-"),
    ("crypt_uuid", "CRYPT-"),
    ("lvmlv_uuid", "LVM-"),
    ("loop_file", ""),
    ("md_uuid", ""),
    ("sys_wwid", ""),
    ("sys_serial", ""),
];

impl DevicesFileEntry {
    /// Creates an entry that identifies a device by its name.
    pub fn by_name(name: &str, pv: Option<Uuid>) -> DevicesFileEntry {
        DevicesFileEntry {
            id_type: "devname".to_owned(),
            id: name.to_owned(),
            device: name.to_owned(),
            pv,
            partition: 0,
        }
    }

    /// Creates an entry with the best identifier that the device has.
    pub fn of(device: LabeledDevice<'_>) -> DevicesFileEntry {
        let by_hardware =
            PREFERRED_IDS.iter().find_map(|(id_type, _)| DevicesFileEntry::with_id_type(device, id_type));
        by_hardware.unwrap_or_else(|| DevicesFileEntry::by_name(device.0.name(), device.1))
    }

    /// Creates an entry with an identifier of this type. Returns `None` if the device has none.
    pub fn with_id_type((device, pv): LabeledDevice<'_>, id_type: &str) -> Option<DevicesFileEntry> {
        let by_name = DevicesFileEntry::by_name(device.name(), pv);
        if id_type == "devname" {
            return Some(by_name);
        }

        let (_, prefix) = PREFERRED_IDS.iter().find(|(known, _)| *known == id_type)?;
        let (_, attributes) = ATTRIBUTES.iter().find(|(known, _)| *known == id_type)?;
        let identity = device.identity()?;
        let (disk, partition) = identity.partition_of().unwrap_or((identity, 0));
        let id = attributes.iter().find_map(|attribute| disk.attribute(attribute))?;

        // As in lvm2, a QEMU disk's vendor identifier does not count, because it is not unique.
        let is_usable = id.starts_with(prefix) && !id.contains("QEMU HARDDISK") && !id.ends_with("(deleted)");
        let id = id.replace(char::is_whitespace, "_");
        is_usable.then(|| DevicesFileEntry { id_type: id_type.to_owned(), id, partition, ..by_name })
    }

    /// Updates the device name and the PV's UUID.
    pub fn refresh(&mut self, (device, pv): LabeledDevice<'_>) {
        device.name().clone_into(&mut self.device);
        self.pv = pv;

        if self.id_type == "devname" {
            self.id.clone_from(&self.device);
        }
    }

    fn parse(line: &str) -> Option<DevicesFileEntry> {
        let mut entry = DevicesFileEntry::default();
        let fields = line.split_whitespace().filter_map(|field| field.split_once('='));
        for (key, value) in fields.filter(|(_, value)| *value != ".") {
            match key {
                "IDTYPE" => value.clone_into(&mut entry.id_type),
                "IDNAME" => value.clone_into(&mut entry.id),
                "DEVNAME" => value.clone_into(&mut entry.device),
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
    pub fn select(&self, devices: &[LabeledDevice<'_>]) -> Vec<usize> {
        let identity = (self.id_type == "devname").then(|| DiskIdentity::of(&self.id)).flatten();
        let mut by_id = Vec::new();
        let mut by_pv = Vec::new();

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
        match DevicesFile::load(path.clone())? {
            None if option.is_some() => Err(ConfError::Io { path, source: rustix::io::Errno::NOENT.into() }),
            file => Ok(file),
        }
    }

    /// Creates a file without entries in memory.
    pub fn empty(path: PathBuf) -> DevicesFile {
        DevicesFile { path, entries: Vec::new(), headers: Vec::new(), counter: 0 }
    }

    /// Reads the file at `path`, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn load(path: PathBuf) -> Result<Option<DevicesFile>, ConfError> {
        let mut bytes = Vec::new();
        match std::fs::File::open(&path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(ConfError::Io { path, source }),
        }

        let mut file = DevicesFile::empty(path);
        for line in base::text::file_text(&bytes).lines().map(str::trim).filter(|line| !line.starts_with('#'))
        {
            if let Some(version) = line.strip_prefix("VERSION=") {
                file.counter =
                    version.rsplit('.').next().and_then(|counter| counter.parse().ok()).unwrap_or(0);
            } else if let Some(entry) = DevicesFileEntry::parse(line) {
                file.entries.push(entry);
            } else if !line.is_empty() {
                file.headers.push(line.to_owned());
            }
        }

        Ok(Some(file))
    }

    /// Replaces the file atomically, and returns its new version. The caller must hold the file's lock.
    ///
    /// # Errors
    /// The file cannot be written. It is then unchanged.
    pub fn save(&mut self, command: &str) -> Result<String, ConfError> {
        self.counter = self.counter.wrapping_add(1);
        let version = format!("1.1.{}", self.counter);
        let mut lines = vec![
            "# LVM uses devices listed in this file.".to_owned(),
            format!("# Created by Plinth command {command}"),
        ];

        lines.extend(self.headers.iter().cloned());
        lines.push(format!("VERSION={version}"));
        lines.extend(self.entries.iter().map(ToString::to_string));

        let written = self.path.parent().map_or(Ok(()), state::make_dir);
        let written = written
            .and_then(|()| state::write_durably(&self.path, (lines.join("\n") + "\n").as_bytes(), 0o644));
        written.map(|()| version).map_err(|source| ConfError::Io { path: self.path.clone(), source })
    }

    /// Lists `devices[index]` with the PV UUID `pv`. An entry that already admits the device keeps its identifier.
    pub fn record(&mut self, devices: &[LabeledDevice<'_>], index: usize, pv: Option<Uuid>) {
        let device = (devices[index].0, pv);
        match self.entries.iter_mut().find(|entry| entry.select(devices) == [index]) {
            Some(entry) => entry.refresh(device),
            None => self.entries.push(DevicesFileEntry::of(device)),
        }
    }

    /// Whether a device has to be read to find out if it is listed.
    pub fn needs_read_to_match(&self, device: &dyn Device) -> bool {
        self.entries.iter().any(|entry| entry.has_hardware_id(device) != Some(false))
    }

    /// Returns, for each device, whether the file lists it. `devices` pairs each device with the UUID of its PV.
    pub fn lists(&self, devices: &[LabeledDevice<'_>]) -> Vec<bool> {
        let mut listed = vec![false; devices.len()];
        for index in self.entries.iter().flat_map(|entry| entry.select(devices)) {
            listed[index] = true;
        }
        listed
    }
}
