//! Connects to pools through NVMe/TCP, and finds the disks of volumes. All volumes of a pool share its controllers.
//!
//! The kernel adds and removes a disk when its volume is mapped and unmapped, so unstaging leaves the disk alone.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base::{Root, lock};
use linux::nvme::{
    Connector, Controllers, Fabrics, HostIdentity, Namespace, NvmeError, SavedSubsystems, Subsystem,
};
use nvme::Key;
use pool_catalog::api::NvmeView;
use tonic::Status;

use crate::CsiResult;
use crate::address::{LunAddress, LunId};
use crate::programs::{HostCommand, wait_for};
use crate::sysfs::Disk;

/// A node is told its secret only when it stages a volume, but it also needs it for maintenance, and after a reboot.
const SAVED_FILE: &str = "/var/lib/plinth/nvme/csi.json";
const RESCAN_INTERVAL: Duration = Duration::from_secs(2);

fn status(error: NvmeError) -> Status {
    match error {
        NvmeError::Refused { .. } | NvmeError::Unreachable { .. } => Status::unavailable(error.to_string()),
        NvmeError::File { .. } => Status::internal(error.to_string()),
        other => Status::failed_precondition(other.to_string()),
    }
}

fn parse_portals<'a>(portals: impl IntoIterator<Item = &'a String>) -> CsiResult<BTreeSet<SocketAddr>> {
    let parse = |portal: &String| {
        portal
            .parse()
            .map_err(|_| Status::invalid_argument(format!("invalid portal {portal:?}: expected IP:PORT")))
    };

    portals.into_iter().map(parse).collect()
}

fn is_lun(namespace: &Namespace, id: &LunId) -> bool {
    namespace.path.id == u32::from(id.lun) && namespace.path.has_wwn(&id.wwn)
}

pub struct NvmeHost {
    fabrics: Fabrics,
    /// The root of the host's own files, outside the driver's container.
    files: Root,
    host_exec: HostCommand,
    /// The node's NVMe host in the pools.
    host: String,
    /// Held while controllers are created or the saved file changes.
    connecting: Mutex<()>,
}

impl NvmeHost {
    pub fn new(fabrics: Fabrics, files: Root, host_exec: HostCommand, host: String) -> NvmeHost {
        NvmeHost { fabrics, files, host_exec, host, connecting: Mutex::default() }
    }

    fn identity(&self) -> Result<HostIdentity, NvmeError> {
        HostIdentity::read_or_create(&self.files, None, &Controllers::read(self.fabrics.root())?)
    }

    /// The node's NQN as pools store it. It is created if the node has none.
    pub fn name(&self) -> Result<String, NvmeError> {
        Ok(self.identity()?.nqn.to_ascii_lowercase())
    }

    fn saved_file(&self) -> PathBuf {
        self.files.join(SAVED_FILE)
    }

    /// Whether the node has ever staged a volume through NVMe/TCP.
    pub fn has_connected(&self) -> bool {
        self.saved_file().exists()
    }

    fn all_saved(&self) -> CsiResult<SavedSubsystems> {
        SavedSubsystems::read(&self.saved_file()).map_err(|error| Status::internal(error.to_string()))
    }

    /// How the node has last connected to a subsystem, if it ever has.
    pub fn saved(&self, subsystem: &str) -> CsiResult<Option<Subsystem>> {
        Ok(self.all_saved()?.get(subsystem).cloned())
    }

    fn controllers(&self, subsystem: &str) -> CsiResult<Controllers> {
        Controllers::of(self.fabrics.root(), subsystem).map_err(status)
    }

    fn load_driver(&self) -> Result<(), NvmeError> {
        self.fabrics.load(&Vec::from_iter(self.host_exec.0.split_whitespace().chain(["modprobe"])))
    }

    /// Succeeds if at least one portal is connected.
    fn connect(&self, subsystem: &Subsystem) -> Result<(), NvmeError> {
        self.load_driver()?;
        let identity = self.identity()?;
        let connector = Connector::new(&self.fabrics, &identity, subsystem)?;

        connector.test_key()?;
        let mut problems = connector.update_key()?;
        problems.extend(connector.connect_missing()?);

        // A rejected secret explains more than a node that is down.
        problems.sort_by_key(NvmeError::is_temporary);
        if !problems.is_empty() && !connector.is_live()? {
            return Err(problems.swap_remove(0));
        }

        for error in problems {
            tracing::warn!(%error, "a path to the pool is missing");
        }
        Ok(())
    }

    fn connect_and_save(
        &self,
        mut subsystem: Subsystem,
        has_no_chap: impl Fn(&str) -> CsiResult<bool>,
    ) -> CsiResult<()> {
        let _connecting = lock(&self.connecting);
        let mut result = self.connect(&subsystem);

        // The publish context cannot change, so it still names a secret after the administrator has followed this error's advice.
        if matches!(result, Err(NvmeError::NoAuthentication(_))) && has_no_chap(&self.host)? {
            subsystem.key = None;
            result = self.connect(&subsystem);
        }
        result.map_err(status)?;

        let mut saved = self.all_saved()?;
        saved.insert(subsystem);
        saved.write(&self.saved_file()).map_err(|error| Status::internal(error.to_string()))
    }

    fn find(&self, address: &LunAddress) -> CsiResult<Option<Disk>> {
        let namespaces = self.controllers(&address.target)?.namespaces();
        let namespace =
            namespaces.iter().find(|namespace| namespace.is_reachable && is_lun(namespace, &address.id));

        Ok(namespace.and_then(|namespace| Disk::named(&namespace.path.device).ok()).filter(Disk::is_ready))
    }

    /// Returns a volume's disk. Without a `key`, the node keeps the one that it has. `has_no_chap` asks the pool about a host.
    pub fn attach(
        &self,
        address: &LunAddress,
        key: Option<Key>,
        has_no_chap: impl Fn(&str) -> CsiResult<bool>,
    ) -> CsiResult<Disk> {
        let LunAddress { target, portal, other_portals, id, .. } = address;
        let saved_key = self.saved(target)?.map(|saved| saved.key);
        let key = key.or(saved_key.clone().flatten());

        // Maintenance adds missing paths, so a node that is down need not delay each volume.
        if saved_key.as_ref() != Some(&key) || self.find(address)?.is_none() {
            let portals = parse_portals([portal].into_iter().chain(other_portals))?;
            self.connect_and_save(
                Subsystem { nqn: target.clone(), portals, host: self.host.clone(), key },
                has_no_chap,
            )?;
        }

        let mut next_scan = Instant::now();
        let disk = wait_for(&format!("namespace {} of {target}", id.lun), || {
            let disk = self.find(address)?;

            if disk.is_none() && Instant::now() >= next_scan {
                // A namespace of an earlier mapping hides this one if it has the same number or the same WWN.
                let controllers = self.controllers(target)?;
                let dropped = controllers
                    .drop_namespaces(|path| path.has_wwn(&id.wwn) != (path.id == u32::from(id.lun)));

                dropped.and_then(|()| controllers.rescan()).map_err(status)?;
                next_scan = Instant::now() + RESCAN_INTERVAL;
            }
            Ok(disk)
        })?;

        if !disk.holders()?.is_empty() {
            return Err(Status::failed_precondition(format!(
                "multipathd or LVM has claimed the volume's disk {}; exclude the pool's disks from it",
                disk.path()
            )));
        }
        Ok(disk)
    }

    /// The namespace that a disk belongs to, if it uses NVMe/TCP.
    pub fn namespace_of(&self, disk: &Disk) -> CsiResult<Option<Namespace>> {
        if !disk.is_nvme() {
            return Ok(None);
        }

        let namespaces = Controllers::read(self.fabrics.root()).map_err(status)?.namespaces();
        Ok(namespaces.into_iter().find(|namespace| namespace.path.device == disk.name()))
    }

    pub fn is_disk_of(&self, disk: &Disk, id: &LunId) -> CsiResult<bool> {
        Ok(self.namespace_of(disk)?.is_some_and(|namespace| is_lun(&namespace, id)))
    }

    /// Makes the kernel remove the disk of an earlier mapping, if it uses NVMe/TCP.
    pub fn drop_disk(&self, disk: &Disk) -> CsiResult<()> {
        let Some(Namespace { subsystem, path: stale, .. }) = self.namespace_of(disk)? else { return Ok(()) };

        self.controllers(&subsystem)?.drop_namespaces(|path| path.device == stale.device).map_err(status)
    }

    pub fn rescan(&self, subsystem: &str) -> CsiResult<()> {
        self.controllers(subsystem)?.rescan().map_err(status)
    }

    /// Whether some portal of a pool has no controller.
    pub fn lacks_paths(&self, pool: &NvmeView) -> CsiResult<bool> {
        let connected =
            self.controllers(&pool.subsystem)?.iter().map(|controller| controller.portal).collect();

        Ok(!parse_portals(&pool.portals)?.is_subset(&connected))
    }

    /// Connects the missing portals of a pool with the saved secret.
    pub fn restore_paths(&self, pool: &NvmeView) -> CsiResult<()> {
        let _connecting = lock(&self.connecting);
        let Some(saved) = self.saved(&pool.subsystem)? else { return Ok(()) };
        let subsystem = Subsystem { portals: parse_portals(&pool.portals)?, ..saved };

        let connect = || {
            self.load_driver()?;
            Connector::new(&self.fabrics, &self.identity()?, &subsystem)?.without_retries().connect_missing()
        };

        for error in connect().map_err(status)? {
            tracing::warn!(%error, "cannot restore a path");
        }
        Ok(())
    }

    /// Removes the devices of stale LUNs, and retains in `luns` only those that may be reused.
    ///
    /// A device that the kernel has removed fails all I/O for good, even if it is still mounted and its volume returns.
    pub fn remove_devices(&self, subsystem: &str, luns: &mut BTreeSet<u16>) -> CsiResult<()> {
        let is_stale = |id: u32| u16::try_from(id).is_ok_and(|lun| luns.contains(&lun));
        self.controllers(subsystem)?.drop_namespaces(|path| is_stale(path.id)).map_err(status)?;

        let remaining = self.controllers(subsystem)?.namespaces();
        luns.retain(|lun| remaining.iter().all(|namespace| namespace.path.id != u32::from(*lun)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn lun_is_not_released_while_a_controller_that_is_down_has_its_namespace() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let controller = root.join("/sys/class/nvme/nvme0");
        fs::create_dir_all(controller.join("nvme0c0n1")).unwrap();

        let attributes = [
            ("transport", "tcp"),
            ("address", "traddr=192.0.2.1,trsvcid=4420"),
            ("subsysnqn", "nqn.a"),
            ("hostnqn", "nqn.b"),
            ("hostid", ""),
            ("state", "connecting"),
            ("nvme0c0n1/nsid", "7"),
            ("nvme0c0n1/size", "8"),
        ];
        for (name, value) in attributes {
            fs::write(controller.join(name), value).unwrap();
        }

        let host = NvmeHost::new(Fabrics::new(&root, None), root, HostCommand(String::new()), "a".to_owned());
        let mut luns = BTreeSet::from([7, 8]);
        host.remove_devices("nqn.a", &mut luns).unwrap();

        assert_eq!(luns, [8].into());
        assert!(controller.join("delete_controller").exists());

        let pool =
            |portal: &str| NvmeView { subsystem: "nqn.a".to_owned(), portals: vec![portal.to_owned()] };
        assert!(!host.lacks_paths(&pool("192.0.2.1:4420")).unwrap());
        assert!(host.lacks_paths(&pool("192.0.2.2:4420")).unwrap());
    }
}
