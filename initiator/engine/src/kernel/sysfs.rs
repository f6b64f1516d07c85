//! The kernel's iSCSI sessions and their SCSI devices, as sysfs shows them.
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base::Root;

use crate::api::{Account, ConnectParams, SessionLimits, SessionView, Sid, UnitView};

/// The keys that `iscsiadm -m session -P 2` lists, with their attributes and the names of their two values.
const CONNECTION_KEYS: [(&str, &str, Option<[&str; 2]>); 4] = [
    ("HeaderDigest", "header_digest", Some(["None", "CRC32C"])),
    ("DataDigest", "data_digest", Some(["None", "CRC32C"])),
    ("MaxRecvDataSegmentLength", "max_recv_dlength", None),
    ("MaxXmitDataSegmentLength", "max_xmit_dlength", None),
];
const SESSION_KEYS: [(&str, &str, Option<[&str; 2]>); 5] = [
    ("FirstBurstLength", "first_burst_len", None),
    ("MaxBurstLength", "max_burst_len", None),
    ("ImmediateData", "immediate_data", Some(["No", "Yes"])),
    ("InitialR2T", "initial_r2t", Some(["No", "Yes"])),
    ("MaxOutstandingR2T", "max_outstanding_r2t", None),
];

/// An attribute that is not set reads as "(null)", and one of a lost connection fails.
fn attribute(directory: &Path, name: &str) -> Option<String> {
    let text = fs::read_to_string(directory.join(name)).ok()?;
    let text = text.strip_suffix('\n').unwrap_or(&text);

    (!text.is_empty() && text != "(null)").then(|| text.to_owned())
}

fn number<T: std::str::FromStr>(directory: &Path, name: &str) -> Option<T> {
    attribute(directory, name)?.parse().ok()
}

/// The entries of a directory, which can vanish at any time.
pub(super) fn entries(directory: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();

    entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))
}

/// The handle of `iscsi_tcp`, if the module is loaded.
pub fn transport_handle(root: &Root) -> Option<u64> {
    number(&root.join("/sys/class/iscsi_transport/tcp"), "handle")
}

/// Whether open-iscsi's daemon is running. It would recover the same sessions.
pub fn is_iscsid_running(root: &Root) -> bool {
    entries(&root.join("/proc")).any(|(_, process)| {
        let is_stock =
            || fs::read_link(process.join("exe")).is_ok_and(|program| !program.ends_with("plinth"));

        attribute(&process, "comm").as_deref() == Some("iscsid") && is_stock()
    })
}

/// A LUN of a session.
pub struct ScsiDevice {
    /// Its number.
    pub lun: u32,
    directory: PathBuf,
}

impl ScsiDevice {
    /// The name of its disk, such as `sdb`.
    pub fn disk(&self) -> Option<String> {
        entries(&self.directory.join("block")).map(|(name, _)| name).next()
    }

    /// The kernel creates the disk some time after the scan has found the device.
    pub fn awaits_disk(&self) -> bool {
        number(&self.directory, "type") == Some(0u8) && self.disk().is_none()
    }

    /// What identifies the LUN on any path, in the format of [`crate::api::DiskView::wwid`].
    pub fn wwid(&self) -> Option<String> {
        let page = fs::read(self.directory.join("vpd_pg83")).ok()?;
        let text = |name| attribute(&self.directory, name).unwrap_or_default();
        let identification =
            initiator_core::scsi::vpd::identification(&page, text("vendor").trim(), text("model").trim());

        Some(identification.designator).filter(|designator| !designator.is_empty())
    }

    /// Removes it with its disk. The next scan finds it again.
    pub fn remove(&self) -> io::Result<()> {
        fs::write(self.directory.join("delete"), "1")
    }

    /// Reads the capacity again.
    pub fn refresh(&self) -> io::Result<()> {
        fs::write(self.directory.join("rescan"), "1")
    }

    /// Undoes the decision of the kernel's error handler during an outage.
    pub fn bring_online(&self) -> io::Result<()> {
        match attribute(&self.directory, "state").as_deref() {
            Some("offline") => fs::write(self.directory.join("state"), "running\n"),
            _ => Ok(()),
        }
    }

    /// The block devices on top of this LUN that would have no working path without it.
    pub fn dependent_devices(&self) -> Vec<PathBuf> {
        let disks = entries(&self.directory.join("block"));

        disks
            .filter(|(name, disk)| !has_other_path(name, disk))
            .flat_map(|(name, disk)| top_devices(&name, &disk))
            .collect()
    }

    /// The name of the multipath device that has this LUN as a path.
    pub fn multipath_name(&self) -> Option<String> {
        let disks = entries(&self.directory.join("block"));
        let mut holders = disks.flat_map(|(_, disk)| entries(&disk.join("holders")));

        attribute(&holders.find(|(_, holder)| is_multipath(holder))?.1, "dm/name")
    }

    /// The block devices at the top of this LUN's partitions and device-mapper devices.
    pub(super) fn top_devices(&self) -> Vec<PathBuf> {
        entries(&self.directory.join("block")).flat_map(|(name, disk)| top_devices(&name, &disk)).collect()
    }

    fn view(&self) -> UnitView {
        let text = |name| attribute(&self.directory, name).unwrap_or_default().trim().to_owned();
        let disk = self.disk();
        let sectors =
            disk.as_ref().and_then(|disk| number::<u64>(&self.directory.join("block").join(disk), "size"));

        UnitView {
            lun: self.lun,
            device_type: number(&self.directory, "type").unwrap_or(0x1f),
            device: disk.map(|disk| format!("/dev/{disk}")),
            vendor: text("vendor"),
            product: text("model"),
            revision: text("rev"),
            size_bytes: sectors.unwrap_or(0) * 512,
            state: text("state"),
        }
    }
}

fn is_multipath(directory: &Path) -> bool {
    attribute(directory, "dm/uuid").is_some_and(|uuid| uuid.starts_with("mpath-"))
}

fn upper_devices(directory: &Path) -> Vec<(String, PathBuf)> {
    let partitions = entries(directory).filter(|(_, child)| child.join("partition").is_file());

    entries(&directory.join("holders")).chain(partitions).collect()
}

fn top_devices(name: &str, directory: &Path) -> Vec<PathBuf> {
    let upper = upper_devices(directory);
    if upper.is_empty() {
        return vec![Path::new("/dev").join(name)];
    }

    upper.iter().flat_map(|(name, directory)| top_devices(name, directory)).collect()
}

/// A map keeps listing a path that has been removed or has lost its session.
fn has_other_path(name: &str, disk: &Path) -> bool {
    let maps = entries(&disk.join("holders")).filter(|(_, holder)| is_multipath(holder));
    let mut paths = maps.flat_map(|(_, map)| entries(&map.join("slaves")));

    paths.any(|(other, path)| other != name && attribute(&path, "device/state").as_deref() == Some("running"))
}

/// A session of `iscsi_tcp`.
#[derive(Clone, Debug)]
pub struct SysfsSession {
    /// Its number.
    pub sid: Sid,
    /// The number of its SCSI host.
    pub host: u32,
    session: PathBuf,
    connection: PathBuf,
    scsi_host: PathBuf,
}

impl SysfsSession {
    pub(super) fn new(root: &Root, sid: Sid, host: u32) -> SysfsSession {
        let class = root.join("/sys/class");

        SysfsSession {
            sid,
            host,
            session: class.join(format!("iscsi_session/session{sid}")),
            connection: class.join(format!("iscsi_connection/connection{sid}:0")),
            scsi_host: class.join(format!("scsi_host/host{host}")),
        }
    }

    /// All sessions, except those of iSCSI adapters.
    pub fn all(root: &Root) -> Vec<SysfsSession> {
        let sessions = entries(&root.join("/sys/class/iscsi_session")).filter_map(|(name, directory)| {
            let device = directory.join("device").canonicalize().ok()?;
            let host = device.parent()?.file_name()?.to_str()?.strip_prefix("host")?.parse().ok()?;

            Some(SysfsSession::new(root, name.strip_prefix("session")?.parse().ok()?, host))
        });

        let is_software = |session: &SysfsSession| {
            attribute(&session.scsi_host, "proc_name").as_deref() == Some("iscsi_tcp")
        };
        let mut sessions = Vec::from_iter(sessions.filter(is_software));
        sessions.sort_by_key(|session| session.sid);
        sessions
    }

    pub(super) fn exists(&self) -> bool {
        self.session.exists()
    }

    /// Differs from that of an earlier session with the same number.
    pub(super) fn inode(&self) -> Option<u64> {
        self.session.metadata().ok().map(|directory| directory.ino())
    }

    /// `None` until the first login has succeeded.
    pub fn target(&self) -> Option<String> {
        attribute(&self.session, "targetname")
    }

    /// Whether it is in the full feature phase.
    pub fn is_logged_in(&self) -> bool {
        attribute(&self.session, "state").as_deref() == Some("LOGGED_IN")
    }

    /// Its LUNs, in order.
    pub fn devices(&self) -> Vec<ScsiDevice> {
        let targets = entries(&self.session.join("device")).filter(|(name, _)| name.starts_with("target"));
        let devices = targets.flat_map(|(_, target)| entries(&target)).filter_map(|(name, directory)| {
            Some(ScsiDevice { lun: name.rsplit_once(':')?.1.parse().ok()?, directory })
        });

        let mut devices = Vec::from_iter(devices);
        devices.sort_by_key(|device| device.lun);
        devices
    }

    /// Adds the LUNs that are new. It blocks while the session is recovering.
    pub fn scan(&self) -> io::Result<()> {
        fs::write(self.scsi_host.join("scan"), "- - -")
    }

    fn negotiated(&self) -> Vec<(String, String)> {
        let connection_keys = CONNECTION_KEYS.map(|key| (&self.connection, key));
        let session_keys = SESSION_KEYS.map(|key| (&self.session, key));

        let values =
            connection_keys.into_iter().chain(session_keys).filter_map(|(directory, (key, name, words))| {
                let value: u32 = number(directory, name)?;
                let text = words
                    .map_or_else(|| value.to_string(), |words| words[usize::from(value != 0)].to_owned());

                Some((key.to_owned(), text))
            });
        values.collect()
    }

    fn iscsi_host(&self, root: &Root) -> PathBuf {
        root.join(format!("/sys/class/iscsi_host/host{}", self.host))
    }

    pub(super) fn initiator_name(&self, root: &Root) -> Option<String> {
        attribute(&self.session, "initiatorname")
            .or_else(|| attribute(&self.iscsi_host(root), "initiatorname"))
    }

    /// The initiator's and the target's account in the latest login that has used them.
    pub(super) fn accounts(&self) -> (Option<Account>, Option<Account>) {
        let account = |user, secret| {
            Some(Account { user: attribute(&self.session, user)?, secret: attribute(&self.session, secret)? })
        };

        (account("username", "password"), account("username_in", "password_in"))
    }

    /// The parameters of a session that another program has created.
    pub fn connect_params(&self, root: &Root) -> Option<ConnectParams> {
        let iscsi_host = self.iscsi_host(root);
        let (account, target_account) = self.accounts();
        let limits = SessionLimits {
            noop_out_interval: number(&self.connection, "recv_tmo")?,
            noop_out_timeout: number(&self.connection, "ping_tmo")?,
            abort_timeout: number(&self.session, "abort_tmo")?,
            lu_reset_timeout: number(&self.session, "lu_reset_tmo")?,
            tgt_reset_timeout: number(&self.session, "tgt_reset_tmo")?,
            replacement_timeout: number(&self.session, "recovery_tmo").unwrap_or(-1),
            has_slow_abort: number(&self.session, "fast_abort") == Some(0u8),
            ..SessionLimits::default()
        };

        // The kernel forgets the digests of a lost connection, and the target may insist on them.
        let mut keys = self.negotiated();
        keys.retain(|(key, _)| key != "MaxXmitDataSegmentLength");
        for (_, value) in keys.iter_mut().filter(|(_, value)| value == "None") {
            value.push_str(",CRC32C");
        }

        Some(ConnectParams {
            group: number(&self.session, "tpgt").unwrap_or(-1),
            target: Some(self.target()?),
            iface: attribute(&self.session, "ifacename").unwrap_or_else(|| "default".to_owned()),
            device: attribute(&iscsi_host, "netdev").filter(|name| name != "default"),
            account,
            target_account,
            keys,
            limits,
            ..ConnectParams::new(
                attribute(&self.connection, "persistent_address")?,
                number(&self.connection, "persistent_port")?,
                self.initiator_name(root)?,
            )
        })
    }

    /// The status, without what only the daemon knows. `connect` must have no secrets.
    pub fn view(&self, root: &Root, mut connect: ConnectParams) -> SessionView {
        let iscsi_host = root.join(format!("/sys/class/iscsi_host/host{}", self.host));
        let is_logged_in = self.is_logged_in();

        // multipathd shortens it.
        if let Some(seconds) = number(&self.session, "recovery_tmo") {
            connect.limits.replacement_timeout = seconds;
        }

        SessionView {
            sid: self.sid,
            kernel_host: Some(self.host),
            incarnation: None,
            current_host: attribute(&self.connection, "address").unwrap_or_else(|| connect.host.clone()),
            current_port: number(&self.connection, "port").unwrap_or(connect.port),
            group: number(&self.session, "tpgt").unwrap_or(connect.group),
            local: number(&iscsi_host, "ipaddress"),
            connection_state: if is_logged_in { "LOGGED IN" } else { "TRANSPORT WAIT" }.to_owned(),
            session_state: attribute(&self.session, "state").unwrap_or_else(|| "FREE".to_owned()),
            internal_state: if is_logged_in { "NO CHANGE" } else { "REOPEN" }.to_owned(),
            negotiated: self.negotiated(),
            luns: self.devices().iter().map(ScsiDevice::view).collect(),
            stats: Vec::new(),
            down_reason: None,
            is_scanned: true,
            connect,
        }
    }
}
