//! The kernel's NVMe/TCP controllers and their namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use base::Root;
use nvme::Key;
use rustix::io::Errno;

use super::error::NvmeError;

const CLASS_DIRECTORY: &str = "/sys/class/nvme";
const SECRET_ATTRIBUTE: &str = "dhchap_secret";
const SECTOR_BYTES: u64 = 512;
const NGUID_DIGITS: usize = 32;

fn attribute(directory: &Path, name: &str) -> io::Result<String> {
    Ok(fs::read_to_string(directory.join(name))?.trim().to_owned())
}

fn number<T: std::str::FromStr>(directory: &Path, name: &str) -> io::Result<T> {
    attribute(directory, name)?.parse().map_err(|_| io::Error::other(format!("{name} is not a number")))
}

/// Turns the errors of a missing attribute, and of an object that the kernel is removing, into `None`.
fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(e) if e.kind() == ErrorKind::NotFound || Errno::from_io_error(&e) == Some(Errno::NODEV) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Reads the entries of a directory whose names start with `nvme`.
fn read_entries<T>(directory: &Path, read: fn(&Path) -> io::Result<Option<T>>) -> io::Result<Vec<T>> {
    let mut paths = BTreeSet::new();
    for entry in if_present(fs::read_dir(directory))?.into_iter().flatten() {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("nvme") {
            paths.insert(entry.path());
        }
    }

    paths.iter().filter_map(|path| if_present(read(path)).map(Option::flatten).transpose()).collect()
}

/// A namespace as one controller sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamespacePath {
    /// Its number in the subsystem, which is a volume's LUN.
    pub id: u32,
    /// Its NGUID in hexadecimal digits. It is empty if the target reports none.
    pub nguid: String,
    /// The name of its block device, which exists only once some path has been accessible.
    pub device: String,
    /// Its size.
    pub size_bytes: u64,
    /// Whether its ANA state allows I/O.
    pub is_accessible: bool,
}

impl NamespacePath {
    fn read(directory: &Path) -> io::Result<Option<NamespacePath>> {
        // With native multipath, `nvme0c1n2` is controller 1's hidden path to `nvme0n2`.
        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        let parts =
            name.split_once('c').and_then(|(subsystem, rest)| Some((subsystem, rest.split_once('n')?.1)));
        let device =
            parts.map_or_else(|| name.to_string(), |(subsystem, head)| format!("{subsystem}n{head}"));
        let ana_state = if_present(attribute(directory, "ana_state"))?;

        Ok(Some(NamespacePath {
            id: number(directory, "nsid")?,
            nguid: if_present(attribute(directory, "nguid"))?.unwrap_or_default().replace('-', ""),
            device,
            size_bytes: number::<u64>(directory, "size")? * SECTOR_BYTES,
            is_accessible: ana_state.is_none_or(|state| state == "optimized" || state == "non-optimized"),
        }))
    }

    /// Whether it belongs to the volume with this WWN, which is padded with zeros.
    pub fn has_wwn(&self, wwn: &str) -> bool {
        self.nguid == format!("{wwn:0<NGUID_DIGITS$}")
    }

    /// The volume's WWN. Only one of NAA type 6 fills the NGUID.
    pub fn wwn(&self) -> &str {
        let short = self.nguid.strip_suffix("0000000000000000");
        short.filter(|wwn| !wwn.starts_with('6')).unwrap_or(&self.nguid)
    }

    /// The name that udev gives its block device.
    pub fn stable_name(&self) -> String {
        format!("/dev/disk/by-id/nvme-eui.{}", self.nguid)
    }
}

/// A connection to one portal of a subsystem.
#[derive(Clone, Debug)]
pub struct Controller {
    directory: PathBuf,
    /// The subsystem's NQN.
    pub subsystem: String,
    /// The target's address.
    pub portal: SocketAddr,
    /// The NQN with which the host has connected.
    pub host_nqn: String,
    /// The ID with which the host has connected.
    pub host_id: String,
    /// Whether it is connected. Otherwise, its namespaces are those that it last saw.
    pub is_live: bool,
    /// Its namespaces.
    pub namespaces: Vec<NamespacePath>,
}

/// Parses `traddr=10.0.0.5,trsvcid=4420,src_addr=10.0.0.9`.
fn portal(address: &str) -> Option<SocketAddr> {
    let field = |name| address.split(',').find_map(|field| field.strip_prefix(name));

    Some(SocketAddr::new(field("traddr=")?.parse().ok()?, field("trsvcid=")?.parse().ok()?))
}

impl Controller {
    fn read(directory: &Path) -> io::Result<Option<Controller>> {
        if attribute(directory, "transport")? != "tcp" {
            return Ok(None);
        }

        // No pool has an address with a scope, so that is another vendor's target.
        let Some(portal) = portal(&attribute(directory, "address")?) else { return Ok(None) };

        Ok(Some(Controller {
            directory: directory.to_owned(),
            subsystem: attribute(directory, "subsysnqn")?,
            portal,
            host_nqn: attribute(directory, "hostnqn")?,
            host_id: attribute(directory, "hostid")?,
            is_live: attribute(directory, "state")? == "live",
            namespaces: read_entries(directory, NamespacePath::read)?,
        }))
    }

    /// The controller that the kernel has just created. Returns `None` if it is gone again.
    pub(super) fn with_instance(root: &Root, instance: u32) -> Result<Option<Controller>, NvmeError> {
        let directory = root.join(CLASS_DIRECTORY).join(format!("nvme{instance}"));

        if_present(Controller::read(&directory)).map(Option::flatten).map_err(NvmeError::file(&directory))
    }

    /// Does nothing if the controller has been removed.
    fn set(&self, name: &str, value: &str) -> Result<(), NvmeError> {
        let path = self.directory.join(name);

        if_present(fs::write(&path, value)).map(drop).map_err(NvmeError::file(&path))
    }

    /// The secret with which it authenticates.
    pub(super) fn key(&self) -> Result<Option<Key>, NvmeError> {
        let text = if_present(attribute(&self.directory, SECRET_ATTRIBUTE));
        let text = text.map_err(NvmeError::file(&self.directory.join(SECRET_ATTRIBUTE)))?;

        // A controller without a secret shows `none`.
        Ok(text.and_then(|text| Key::parse(&text).ok()))
    }

    /// Replaces its secret, which makes a live controller authenticate again. The kernel refuses this if it has none.
    pub(super) fn set_key(&self, key: &Key) -> Result<(), NvmeError> {
        self.hide_key()?;
        self.set(SECRET_ATTRIBUTE, &key.reveal())
    }

    /// The kernel lets every user read the secret.
    pub(super) fn hide_key(&self) -> Result<(), NvmeError> {
        let path = self.directory.join(SECRET_ATTRIBUTE);

        if_present(fs::set_permissions(&path, Permissions::from_mode(0o600)))
            .map(drop)
            .map_err(NvmeError::file(&path))
    }

    /// Removes the controller. A namespace that has no other path loses its device, and its waiting I/O fails.
    pub fn disconnect(&self) -> Result<(), NvmeError> {
        self.set("delete_controller", "1")
    }
}

/// A namespace with all of its paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    /// Its subsystem's NQN.
    pub subsystem: String,
    /// Its best path.
    pub path: NamespacePath,
    /// The number of controllers that have it.
    pub paths: usize,
    /// The number of those that are connected, including a standby's.
    pub live_paths: usize,
    /// Whether some path carries I/O now.
    pub is_reachable: bool,
}

/// Controllers, as they were when they were listed.
#[derive(Clone, Debug, Default)]
pub struct Controllers(Vec<Controller>);

impl Controllers {
    /// Lists the controllers that use TCP.
    pub fn read(root: &Root) -> Result<Controllers, NvmeError> {
        let directory = root.join(CLASS_DIRECTORY);

        read_entries(&directory, Controller::read).map(Controllers).map_err(NvmeError::file(&directory))
    }

    /// Lists the controllers of one subsystem.
    pub fn of(root: &Root, subsystem: &str) -> Result<Controllers, NvmeError> {
        let mut controllers = Controllers::read(root)?;
        controllers.0.retain(|controller| controller.subsystem == subsystem);

        Ok(controllers)
    }

    /// Iterates over them.
    pub fn iter(&self) -> impl Iterator<Item = &Controller> {
        self.0.iter()
    }

    /// Their namespaces, ordered by subsystem and ID.
    pub fn namespaces(&self) -> Vec<Namespace> {
        let mut all = BTreeMap::new();

        for controller in self.iter() {
            for path in &controller.namespaces {
                let namespace =
                    all.entry((&controller.subsystem, path.id, &path.device)).or_insert_with(|| {
                        let subsystem = controller.subsystem.clone();
                        Namespace {
                            subsystem,
                            path: path.clone(),
                            paths: 0,
                            live_paths: 0,
                            is_reachable: false,
                        }
                    });
                namespace.paths += 1;
                namespace.live_paths += usize::from(controller.is_live);

                // Another path may not have seen a resize.
                if controller.is_live && path.is_accessible {
                    namespace.path = path.clone();
                    namespace.is_reachable = true;
                }
            }
        }

        all.into_values().collect()
    }

    /// Starts a scan for changed namespaces, in case a notice was lost. It finishes in the background.
    pub fn rescan(&self) -> Result<(), NvmeError> {
        let mut live = self.iter().filter(|controller| controller.is_live);

        live.try_for_each(|controller| controller.set("rescan_controller", "1"))
    }

    /// Whether another live controller has the device that `controller` reaches through `path`.
    pub(super) fn has_other_path(&self, controller: &Controller, path: &NamespacePath) -> bool {
        let mut others = self.iter().filter(|other| other.is_live && other.directory != controller.directory);

        others.any(|other| other.namespaces.iter().any(|other| other.device == path.device))
    }

    /// Makes the kernel drop namespaces that the target no longer serves.
    ///
    /// A controller that is down keeps its namespaces, and with them their devices and waiting I/O. The kernel then also ignores any new
    /// namespace with the same ID or NGUID. Such a controller is removed, unless that would take the last path of another namespace.
    pub fn drop_namespaces(&self, is_stale: impl Fn(&NamespacePath) -> bool) -> Result<(), NvmeError> {
        for controller in self.iter().filter(|controller| controller.namespaces.iter().any(&is_stale)) {
            if controller.is_live {
                controller.set("rescan_controller", "1")?;
            } else if controller
                .namespaces
                .iter()
                .all(|path| is_stale(path) || self.has_other_path(controller, path))
            {
                controller.disconnect()?;
            }
        }

        Ok(())
    }
}
