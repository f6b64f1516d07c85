//! Decides whether a disk belongs to a replica.
//!
//! It does while drbd.conf or a record lists it and the volume has metadata: from `drbdadm create-md` until `drbdadm wipe-md`.
use std::cell::OnceCell;

use base::{Root, ShellCommand, shell_command};
use linux::disks::{self, Bindings, Disk, DiskUser};
use replicator_formats::conf::{LocalHost, MetaDisk};
use replicator_formats::ondisk::MetadataLocation;

use crate::guard::config_files::{self, NODE_VARIABLE};
use crate::guard::metadata;
use crate::guard::records::{self, VolumePaths};
use crate::guard::stacking::Stack;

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
    /// A replica that drbd.conf does not list has it.
    #[error(
        "it is a backing disk of replica /dev/drbd{minor}, and a write would not reach the peer. To use the disk without its replica, \
         detach it and run `{release}`"
    )]
    Recorded {
        /// The minor number of the replicated device.
        minor: u32,
        /// The command that removes the replica from the disk.
        release: ShellCommand,
    },
    /// A replica may have it.
    #[error("it has a replica's metadata, and the replicas' configuration cannot be read: {0}")]
    UnknownOwner(String),
}

/// A volume's identity in drbd.conf.
struct VolumeName {
    resource: String,
    number: u16,
    device: String,
}

/// A volume in drbd.conf or in the records.
struct Volume {
    /// A recorded volume has none.
    name: Option<VolumeName>,
    paths: VolumePaths,
    /// False if no section of the resource matches this host, as before its network is up.
    is_local: bool,
}

impl Volume {
    fn data_disk(&self) -> (Option<DiskUser>, &str) {
        let user = self.name.as_ref().map(|name| DiskUser::Replica(name.resource.clone(), name.number));

        (user, &self.paths.disk)
    }

    fn metadata_disk(&self) -> (Option<DiskUser>, &str) {
        let user =
            self.name.as_ref().map(|name| DiskUser::ReplicaMetadata(name.resource.clone(), name.number));

        match self.paths.metadata() {
            (_, MetadataLocation::Internal) => self.data_disk(),
            (path, _) => (user, path),
        }
    }

    fn refusal(&self) -> ReplicaDiskError {
        let minor = self.paths.minor;
        let (path, location) = self.paths.metadata();

        match &self.name {
            Some(name) => {
                ReplicaDiskError::Replicated { resource: name.resource.clone(), device: name.device.clone() }
            }
            None => ReplicaDiskError::Recorded {
                minor,
                release: shell_command!("drbdmeta {} v08 {} {} wipe-md", minor, path, location),
            },
        }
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
            name: Some(VolumeName {
                resource: resource.name.clone(),
                number: section.number,
                device: section.device.path(),
            }),
            paths: VolumePaths {
                minor: section.device.minor,
                disk: section.disk.clone(),
                meta_disk: section.meta_disk.clone(),
            },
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
    volumes: Vec<(Volume, VolumeDisks)>,
    /// Why some volumes are unknown.
    problem: Option<String>,
}

fn has_internal_metadata(path: &str) -> bool {
    metadata::exists(path, MetadataLocation::Internal, None).is_ok_and(|exists| exists)
}

impl ReplicaDisks {
    /// Reads drbd.conf and the records. It reads no disk.
    pub fn load(root: &Root) -> ReplicaDisks {
        let locate = |(user, path): (Option<DiskUser>, &str)| {
            let name = match user.map(|user| disks::resolve(root, &user, path, None)) {
                Some(Ok(name)) => name,
                Some(Err(disks::ResolveError::Missing { .. })) => return None,
                Some(Err(_)) | None => path.to_owned(),
            };
            Some(LocatedDisk { name, stack: OnceCell::new() })
        };
        let with_disks = |volume: Volume| {
            let disks = [volume.data_disk(), volume.metadata_disk()].map(locate);
            (volume, disks)
        };

        let recorded = records::load(root).map_err(|error| error.to_string()).map(|all| {
            Vec::from_iter(all.into_iter().map(|paths| Volume { name: None, paths, is_local: true }))
        });
        let sources = [read_all_volumes(root), recorded];
        let problem = sources.iter().find_map(|source| source.as_ref().err().cloned());

        let volumes = sources.into_iter().flatten().flatten().map(with_disks).collect();
        ReplicaDisks { root: root.clone(), volumes, problem }
    }

    /// Whether a volume has metadata. If that is unknown, one of this host's volumes is assumed to have it.
    fn has_metadata(&self, volume: &Volume, [_, disk]: &VolumeDisks) -> bool {
        let former_bytes = metadata::last_known_bytes(&self.root, volume.paths.minor);
        let exists =
            disk.as_ref().map(|disk| metadata::exists(&disk.name, volume.paths.metadata().1, former_bytes));

        exists.and_then(Result::ok).unwrap_or(volume.is_local)
    }

    /// Whether `path` may be the renamed disk of a volume that only its metadata identifies.
    fn may_be_renamed(&self, volume: &Volume, [disk, _]: &VolumeDisks, path: &str) -> bool {
        let (user, configured) = volume.data_disk();
        // A record has a kernel name only if the disk has no better one.
        let lacks_serial = || {
            user.as_ref().is_none_or(|user| {
                Bindings::load(&self.root)
                    .is_ok_and(|all| all.of(user).is_some_and(|own| !own.identity.is_unique()))
            })
        };

        volume.paths.meta_disk == MetaDisk::Internal
            && disks::is_kernel_name(configured)
            && lacks_serial()
            && Disk::at(path).is_some_and(|disk| !disk.identity.is_unique())
            && has_internal_metadata(path)
            && !disk.as_ref().is_some_and(|disk| has_internal_metadata(&disk.name))
    }

    /// Fails if a write to the file or block device `path` would change a replica's disk.
    pub fn check(&self, path: &str) -> Result<(), ReplicaDiskError> {
        if self.volumes.is_empty() && self.problem.is_none() {
            return Ok(());
        }

        let stack = Stack::at(path);
        let owns = |(volume, disks): &&(Volume, VolumeDisks)| {
            let is_listed = disks.iter().flatten().any(|disk| {
                disk.name == path || disk.stack.get_or_init(|| Stack::at(&disk.name)).overlaps(&stack)
            });

            is_listed && self.has_metadata(volume, disks) || self.may_be_renamed(volume, disks, path)
        };
        if let Some((volume, _)) = self.volumes.iter().find(owns) {
            return Err(volume.refusal());
        }

        // A mistake in drbd.conf must not stop the users of other disks.
        let problem = self.problem.as_ref().filter(|_| has_internal_metadata(path));
        problem.map_or(Ok(()), |problem| Err(ReplicaDiskError::UnknownOwner(problem.clone())))
    }

    /// Fails if a replica has one of the daemon's own devices, such as a logical volume, under a name for which `is_name` holds.
    /// It opens no disk, because the daemon must not wait for itself.
    pub fn check_provided(&self, is_name: impl Fn(&str) -> bool) -> Result<(), ReplicaDiskError> {
        let is_listed = |(volume, disks): &&(Volume, VolumeDisks)| {
            volume.is_local && disks.iter().flatten().any(|disk| is_name(&disk.name))
        };

        self.volumes.iter().find(is_listed).map_or(Ok(()), |(volume, _)| Err(volume.refusal()))
    }
}

/// Like [`ReplicaDisks::check`], for a single path.
pub fn check_writable(root: &Root, path: &str) -> Result<(), ReplicaDiskError> {
    ReplicaDisks::load(root).check(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use replicator_formats::ondisk::{LogStripes, MetadataLayout, Superblock};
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
    fn recorded_disks_are_guarded_without_drbd_conf() {
        let dir = TestDir::new();
        let paths = configure(&dir, false);
        let [data, meta, other] = &paths;
        std::fs::remove_file(dir.root().join("/etc/drbd.conf")).unwrap();
        create_metadata(meta, MetadataLocation::Flexible);
        create_metadata(other, MetadataLocation::Internal);
        assert_eq!(refused(&dir, &paths), [false; 3]);

        // Two replicas that are down may have had the same minor.
        records::record_disks(dir.root(), 3, data, &MetaDisk::Dedicated(meta.clone())).unwrap();
        records::record_disks(dir.root(), 3, other, &MetaDisk::Internal).unwrap();
        assert_eq!(refused(&dir, &paths), [true; 3]);

        let error = check_writable(dir.root(), data).unwrap_err().to_string();
        assert!(error.contains(&format!("`drbdmeta 3 v08 {meta} flex-external wipe-md`")), "{error}");

        records::forget_metadata(dir.root(), meta, MetadataLocation::Flexible).unwrap();
        assert_eq!(refused(&dir, &paths), [false, false, true]);

        records::forget_disk(dir.root(), other).unwrap();
        assert_eq!(refused(&dir, &paths), [false; 3]);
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
