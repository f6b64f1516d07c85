//! Decides whether a disk belongs to a replica.
//!
//! It does while drbd.conf lists it and the volume has metadata: from `drbdadm create-md` until `drbdadm wipe-md`.
use std::cell::OnceCell;

use base::{Root, shell_command};
use disks::{Bindings, Disk, DiskUser};
use replicator_conf::{LocalHost, MetaDisk, VolumeSection};
use replicator_ondisk::MetadataLocation;

use crate::config_files::{self, NODE_VARIABLE};
use crate::metadata;
use crate::stacking::Stack;

/// Why a disk must not be written. The message does not name the disk.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaDiskError {
    /// A replica has it.
    #[error(
        "it is a backing disk of replica {resource}, and a write would not reach the peer; use {device} after `{}`. To use the disk without \
         its replica, remove the resource from drbd.conf",
        shell_command!("drbdadm up {}", resource)
    )]
    Replicated {
        /// The resource.
        resource: String,
        /// The replicated device.
        device: String,
    },
    /// A replica may have it.
    #[error("it has a replica's metadata, and drbd.conf cannot be read: {0}")]
    UnknownOwner(String),
}

/// A volume in drbd.conf.
struct Volume {
    resource: String,
    section: VolumeSection,
    /// False if no section of the resource matches this host, as before its network is up.
    is_local: bool,
}

impl Volume {
    fn data_disk(&self) -> (DiskUser, &str) {
        (DiskUser::Replica(self.resource.clone(), self.section.number), &self.section.disk)
    }

    fn metadata_disk(&self) -> ((DiskUser, &str), MetadataLocation) {
        let user = DiskUser::ReplicaMetadata(self.resource.clone(), self.section.number);

        match &self.section.meta_disk {
            MetaDisk::Internal => (self.data_disk(), MetadataLocation::Internal),
            MetaDisk::Dedicated(path) => ((user, path), MetadataLocation::Flexible),
            MetaDisk::Indexed(path, index) => ((user, path), MetadataLocation::Indexed(*index)),
        }
    }

    fn refusal(&self) -> ReplicaDiskError {
        ReplicaDiskError::Replicated { resource: self.resource.clone(), device: self.section.device.path() }
    }
}

/// Reads the volumes in drbd.conf, and in the files from which `drbdadm -c` has created devices.
fn read_all_volumes(root: &Root) -> Result<Vec<Volume>, String> {
    let main = config_files::config_exists(root).then_some(None);
    let others = config_files::recorded_files(root);

    let mut volumes = Vec::new();
    for file in main.into_iter().chain(others.iter().map(|file| Some(file.as_str()))) {
        volumes.extend(read_volumes(root, file)?);
    }
    Ok(volumes)
}

fn read_volumes(root: &Root, file: Option<&str>) -> Result<Vec<Volume>, String> {
    let parsed = config_files::read(root, file, &[]).map_err(|error| error.to_string())?;
    let parsed = parsed.map_err(|problems| problems.first().map(ToString::to_string).unwrap_or_default())?;
    let name = std::env::var(NODE_VARIABLE).or_else(|_| config_files::host_name());
    let name = name.map_err(|error| error.to_string())?;

    let addresses = config_files::addresses();
    let has_address = |address: &str| addresses.contains(&config_files::normalize_address(address));
    let node = LocalHost { name: &name, has_address: &has_address };

    let mut volumes = Vec::new();
    for resource in &parsed.configuration.resolved_for_host(&name).resources {
        let local = node.host(resource);
        let hosts = local.map_or(&resource.hosts[..], std::slice::from_ref);

        volumes.extend(hosts.iter().flat_map(|host| &host.volumes).map(|section| Volume {
            resource: resource.name.clone(),
            section: section.clone(),
            is_local: local.is_some(),
        }));
    }

    Ok(volumes)
}

/// The current name of one of a volume's disks.
struct LocatedDisk {
    name: String,
    /// Looked up on first use, because the path may lead to one of the daemon's own devices.
    stack: OnceCell<Stack>,
}

/// Where a volume's data disk and metadata disk are. A missing one is `None`.
type VolumeDisks = [Option<LocatedDisk>; 2];

/// The disks of this host's replicas, whether those are up or down.
pub struct ReplicaDisks {
    root: Root,
    /// Or else the problem of drbd.conf.
    volumes: Result<Vec<(Volume, VolumeDisks)>, String>,
}

fn has_internal_metadata(path: &str) -> bool {
    metadata::exists(path, MetadataLocation::Internal, None).is_ok_and(|exists| exists)
}

impl ReplicaDisks {
    /// Reads drbd.conf. It reads no disk.
    pub fn load(root: &Root) -> ReplicaDisks {
        let locate = |(user, path): (DiskUser, &str)| {
            let name = match disks::resolve(root, &user, path, None) {
                Ok(name) => name,
                Err(disks::ResolveError::Missing { .. }) => return None,
                Err(_) => path.to_owned(),
            };
            Some(LocatedDisk { name, stack: OnceCell::new() })
        };
        let with_disks = |volume: Volume| {
            let disks = [volume.data_disk(), volume.metadata_disk().0].map(locate);
            (volume, disks)
        };

        let volumes = read_all_volumes(root).map(|all| all.into_iter().map(with_disks).collect());
        ReplicaDisks { root: root.clone(), volumes }
    }

    /// Whether a volume has metadata. If that is unknown, one of this host's volumes is assumed to have it.
    fn has_metadata(&self, volume: &Volume, [_, disk]: &VolumeDisks) -> bool {
        let former_bytes = metadata::last_known_bytes(&self.root, volume.section.device.minor);
        let exists =
            disk.as_ref().map(|disk| metadata::exists(&disk.name, volume.metadata_disk().1, former_bytes));

        exists.and_then(Result::ok).unwrap_or(volume.is_local)
    }

    /// Whether `path` may be the renamed disk of a volume that only its metadata identifies.
    fn may_be_renamed(&self, volume: &Volume, [disk, _]: &VolumeDisks, path: &str) -> bool {
        let (user, configured) = volume.data_disk();
        let lacks_serial = || {
            Bindings::load(&self.root)
                .is_ok_and(|all| all.of(&user).is_some_and(|own| !own.identity.is_unique()))
        };

        volume.section.meta_disk == MetaDisk::Internal
            && disks::is_kernel_name(configured)
            && lacks_serial()
            && Disk::at(path).is_some_and(|disk| !disk.identity.is_unique())
            && has_internal_metadata(path)
            && !disk.as_ref().is_some_and(|disk| has_internal_metadata(&disk.name))
    }

    /// Fails if a write to the file or block device `path` would change a replica's disk.
    pub fn check(&self, path: &str) -> Result<(), ReplicaDiskError> {
        let volumes = match &self.volumes {
            Ok(volumes) if volumes.is_empty() => return Ok(()),
            Ok(volumes) => volumes,
            // A mistake in drbd.conf must not stop the users of other disks.
            Err(problem) if has_internal_metadata(path) => {
                return Err(ReplicaDiskError::UnknownOwner(problem.clone()));
            }
            Err(_) => return Ok(()),
        };

        let stack = Stack::at(path);
        let owns = |(volume, disks): &&(Volume, VolumeDisks)| {
            let is_listed = disks.iter().flatten().any(|disk| {
                disk.name == path || disk.stack.get_or_init(|| Stack::at(&disk.name)).overlaps(&stack)
            });

            is_listed && self.has_metadata(volume, disks) || self.may_be_renamed(volume, disks, path)
        };
        volumes.iter().find(owns).map_or(Ok(()), |(volume, _)| Err(volume.refusal()))
    }

    /// Fails if drbd.conf lists one of the daemon's own devices, such as a logical volume, under a name for which `is_name` holds.
    /// It opens no disk, because the daemon must not wait for itself.
    pub fn check_provided(&self, is_name: impl Fn(&str) -> bool) -> Result<(), ReplicaDiskError> {
        let is_listed = |(volume, disks): &&(Volume, VolumeDisks)| {
            volume.is_local && disks.iter().flatten().any(|disk| is_name(&disk.name))
        };

        self.volumes.iter().flatten().find(is_listed).map_or(Ok(()), |(volume, _)| Err(volume.refusal()))
    }
}

/// Like [`ReplicaDisks::check`], for a single path.
pub fn check_writable(root: &Root, path: &str) -> Result<(), ReplicaDiskError> {
    ReplicaDisks::load(root).check(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use replicator_ondisk::{LogStripes, MetadataLayout, Superblock};
    use world::TestDir;

    use super::*;

    const DISK_BYTES: u64 = 8 << 20;

    fn open(path: &str) -> std::fs::File {
        std::fs::File::options().write(true).open(path).unwrap()
    }

    /// Configures a resource, and returns the paths of its disk, of a disk for external metadata, and of an unrelated one.
    fn configure(dir: &TestDir, is_internal: bool) -> [String; 3] {
        let paths =
            ["data", "meta", "other"].map(|name| dir.write_file(name, "").to_str().unwrap().to_owned());
        for path in &paths {
            open(path).set_len(DISK_BYTES).unwrap();
        }

        let [data, meta, _] = &paths;
        let meta = if is_internal { "internal" } else { meta };
        let text = format!(
            "resource r0 {{ device minor 0; disk {data}; meta-disk {meta}; floating 127.0.0.1:7789; floating 192.0.2.1:7789; }}"
        );
        dir.write_file("/etc/drbd.conf", text);
        paths
    }

    fn create_metadata(path: &str, location: MetadataLocation) {
        let layout = MetadataLayout::new(location, DISK_BYTES, LogStripes::default()).unwrap();
        open(path).write_all_at(&Superblock::default().encode(&layout), layout.superblock).unwrap();
    }

    fn refused(dir: &TestDir, paths: &[String; 3]) -> [bool; 3] {
        paths.each_ref().map(|path| check_writable(dir.root(), path).is_err())
    }

    #[test]
    fn disk_is_refused_under_any_name_once_it_has_metadata() {
        let dir = TestDir::new();
        let paths = configure(&dir, true);
        assert_eq!(refused(&dir, &paths), [false; 3]);

        create_metadata(&paths[0], MetadataLocation::Internal);
        assert_eq!(refused(&dir, &paths), [true, false, false]);

        std::fs::hard_link(&paths[0], dir.path("link")).unwrap();
        let error = check_writable(dir.root(), dir.path("link").to_str().unwrap()).unwrap_err();
        assert!(error.to_string().contains("use /dev/drbd0 after `drbdadm up r0`"), "{error}");

        let all = ReplicaDisks::load(dir.root());
        assert!(
            all.check_provided(|name| name == paths[0]).is_err()
                && all.check_provided(|name| name == paths[2]).is_ok()
        );
    }

    #[test]
    fn resource_from_another_file_is_guarded() {
        let dir = TestDir::new();
        let paths = configure(&dir, true);
        create_metadata(&paths[0], MetadataLocation::Internal);

        let other = dir.path("other.conf");
        std::fs::rename(dir.root().join("/etc/drbd.conf"), &other).unwrap();
        assert_eq!(refused(&dir, &paths), [false; 3]);

        config_files::record_device_config(dir.root(), 0, other.to_str()).unwrap();
        assert_eq!(refused(&dir, &paths), [true, false, false]);
    }

    #[test]
    fn external_metadata_guards_both_disks() {
        let dir = TestDir::new();
        let paths = configure(&dir, false);

        create_metadata(&paths[1], MetadataLocation::Flexible);
        assert_eq!(refused(&dir, &paths), [true, true, false]);
    }

    #[test]
    fn disk_stays_refused_if_it_grows_or_drbd_conf_breaks() {
        let dir = TestDir::new();
        let paths = configure(&dir, true);
        create_metadata(&paths[0], MetadataLocation::Internal);

        dir.write_file("/etc/drbd.conf", "resource {");
        assert_eq!(refused(&dir, &paths), [true, false, false]);

        configure(&dir, true);
        create_metadata(&paths[0], MetadataLocation::Internal);
        dir.write_file("/var/lib/drbd/drbd-minor-0.lkbd", format!("{DISK_BYTES}\t{}\n", paths[0]));
        open(&paths[0]).set_len(2 * DISK_BYTES).unwrap();
        assert_eq!(refused(&dir, &paths), [true, false, false]);
    }
}
