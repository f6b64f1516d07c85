//! Ties the disks in drbd.conf to their identities.
use std::io;

use anyhow::anyhow;
use base::Root;
use linux::disks::{self, Bindings, Disk, DiskUser, ResolveError};
use replicator_formats::conf::{MetaDisk, VolumeSection};
use replicator_formats::ondisk::{MetadataLocation, Superblock};
use tool::ExitError;

use crate::PersistedConfig;
use crate::local::config_files::{self, NODE_VARIABLE};
use crate::local::device::superblock_at;
use crate::local::resources::{configuration, local_host_sections};

/// A volume's disk or external metadata disk, as drbd.conf names it.
#[derive(Clone, Debug)]
pub struct BackingDisk {
    /// The volume, and the purpose of the disk.
    pub user: DiskUser,
    /// The path in drbd.conf.
    pub path: String,
    minor: u32,
    metadata: Option<MetadataLocation>,
}

/// Reads the superblock of a disk, which may be in use. `None` if it has none, or is unreadable.
pub fn read_superblock(path: &str, location: MetadataLocation) -> Option<Superblock> {
    let (block, bytes) = superblock_at(path, location).ok()?;
    Some(Superblock::decode(&block, location, bytes).ok()?.0)
}

impl BackingDisk {
    /// The disks of a volume.
    pub fn of(resource: &str, volume: &VolumeSection) -> Vec<BackingDisk> {
        let disk = |user: fn(String, u16) -> DiskUser, path: &String, metadata| BackingDisk {
            user: user(resource.to_owned(), volume.number),
            path: path.clone(),
            minor: volume.device.minor,
            metadata,
        };

        let (path, location) = match &volume.meta_disk {
            MetaDisk::Internal => {
                return vec![disk(DiskUser::Replica, &volume.disk, Some(MetadataLocation::Internal))];
            }
            MetaDisk::Dedicated(path) => (path, MetadataLocation::Flexible),
            MetaDisk::Indexed(path, index) => (path, MetadataLocation::Indexed(*index)),
        };
        vec![
            disk(DiskUser::Replica, &volume.disk, None),
            disk(DiskUser::ReplicaMetadata, path, Some(location)),
        ]
    }

    fn recorded_revision(&self, root: &Root) -> Option<u64> {
        crate::recorded_revision(root, self.user.resource()?, self.minor)
    }

    fn revision_at(&self, path: &str) -> Option<u64> {
        Some(read_superblock(path, self.metadata?)?.revision)
    }

    /// The disk's current name. If it is missing and has no serial number, this may be another disk, which an attach refuses.
    pub fn resolve(&self, root: &Root) -> Result<String, ResolveError> {
        let recorded = self.recorded_revision(root);

        // After `create-md`, the record still describes the previous disk.
        let has_label = |path: &str| {
            recorded.is_some_and(|recorded| {
                self.revision_at(path).is_some_and(|found| found >> 32 == recorded >> 32 && found >= recorded)
                    && self.revision_at(&self.path) != Some(0)
            })
        };
        disks::resolve(root, &self.user, &self.path, Some(&has_label))
    }

    /// Like [`BackingDisk::resolve`], for callers that check nothing themselves. A disk that was never used has its configured name.
    pub fn verified_name(&self, root: &Root) -> Result<String, ResolveError> {
        if !disks::is_kernel_name(&self.path) {
            return Ok(self.path.clone());
        }
        let bindings = Bindings::load(root).map_err(ResolveError::Bindings)?;
        let Some(binding) = bindings.of(&self.user).filter(|binding| binding.path == self.path) else {
            return Ok(self.path.clone());
        };

        let current = self.resolve(root)?;
        let is_foreign = |recorded: u64| {
            self.revision_at(&current).is_none_or(|found| found != 0 && found >> 32 != recorded >> 32)
        };
        let is_known_by_label = !binding.identity.is_unique() && self.metadata.is_some();

        if is_known_by_label && self.recorded_revision(root).is_some_and(is_foreign) {
            let identity = binding.identity.to_string();
            return Err(ResolveError::Missing { user: self.user.clone(), path: self.path.clone(), identity });
        }
        Ok(current)
    }

    /// Whether this path was bound to a disk.
    pub fn is_bound(&self, bindings: &Bindings) -> bool {
        bindings.of(&self.user).is_some_and(|binding| binding.path == self.path)
    }

    /// Checks that new metadata may be written to the path. That is how an administrator announces a replacement disk.
    pub fn check_replaceable(&self, root: &Root) -> Result<(), ExitError> {
        let BackingDisk { user, path, .. } = self;
        if !disks::is_kernel_name(path) {
            return Ok(());
        }
        let bindings = Bindings::load(root).map_err(|error| error.to_string())?;
        if !self.is_bound(&bindings) {
            return Ok(());
        }

        let conflict = match self.resolve(root) {
            Ok(current) => (current != *path).then(|| format!("the disk of {user} is now called {current}")),
            Err(_) => Disk::at(path).and_then(|disk| {
                let other = bindings.on(&disk).find(|other| other.path != *path)?;
                Some(format!("{path} is now the disk of {}", other.user))
            }),
        };
        conflict.map_or(Ok(()), |conflict| {
            Err(format!("{conflict}; replace {path} in drbd.conf with the right disk's name in /dev/disk/by-id (see `plinth disk list`)").into())
        })
    }

    /// Records that the disk is the one that is now called `current`.
    pub fn bind(&self, root: &Root, current: &str) -> io::Result<()> {
        disks::bind(root, &self.user, &self.path, current, true)
    }

    /// Deactivates what the host has activated from a client's data, if the disk is certainly the replica's.
    pub fn reclaim(&self, root: &Root, current: &str) {
        let Some(disk) = Disk::at(current).filter(|disk| !disk.holders().is_empty()) else { return };
        let is_own = Bindings::load(root)
            .is_ok_and(|all| all.on(&disk).any(|binding| binding.user == self.user && binding.is_exclusive));

        if is_own && self.metadata.is_none_or(|location| read_superblock(current, location).is_some()) {
            disks::remove_idle_mappings(current);
        }
    }
}

/// The disks that drbd.conf lists for this host, including those for external metadata.
pub fn backing_disks(root: &Root) -> anyhow::Result<Vec<BackingDisk>> {
    if !config_files::config_exists(root) {
        return Ok(Vec::new());
    }

    let parsed = config_files::read(root, None, &[])?;
    let parsed =
        parsed.map_err(|problems| anyhow!(problems.first().map(ToString::to_string).unwrap_or_default()))?;
    let hosts = local_host_sections(root, parsed.configuration, std::env::var(NODE_VARIABLE).ok())?;

    Ok(hosts
        .iter()
        .flat_map(|(name, host)| host.volumes.iter().flat_map(|volume| BackingDisk::of(name, volume)))
        .collect())
}

/// The backing disks that drbd.conf lists for this host. Empty if there is no drbd.conf.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn local_backing_disks(root: &Root) -> anyhow::Result<Vec<String>> {
    let data_disks =
        backing_disks(root)?.into_iter().filter(|disk| matches!(disk.user, disks::DiskUser::Replica(..)));

    Ok(data_disks
        .map(|disk| disks::resolve(root, &disk.user, &disk.path, None).unwrap_or(disk.path))
        .collect())
}

/// Records the disks that an earlier release has attached, and releases those of resources that no longer exist.
pub fn migrate_disk_bindings(root: &Root, running: &PersistedConfig) -> anyhow::Result<()> {
    let bindings = Bindings::load(root)?;
    let configured = backing_disks(root)?;
    let attached: Vec<String> = running.minors().flat_map(|minor| running.backing_paths(minor)).collect();
    let is_running = |user: &DiskUser| running.resources().any(|(name, _)| user.resource() == Some(name));

    for disk in &configured {
        if is_running(&disk.user) && attached.contains(&disk.path) && bindings.of(&disk.user).is_none() {
            disk.bind(root, &disk.path)?;
        }
    }

    let Some(configuration) = configuration(root)? else { return Ok(()) };
    let is_deleted = |user: &DiskUser| {
        user.resource().is_some_and(|name| configuration.resource(name).is_none()) && !is_running(user)
    };
    Ok(disks::release(root, &is_deleted)?)
}
