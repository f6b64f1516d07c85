//! The node service. Staging mounts a volume's file system or device file once, and publishing binds that mount to a pod's path.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use base::lock;
use pool_catalog::Transport;
use pool_catalog::api::{HostView, PoolView, VolumeView};
use tonic::Status;

use crate::CsiResult;
use crate::access::VolumeAccess;
use crate::address::{LunAddress, LunId};
use crate::chap;
use crate::contents::VolumeContents;
use crate::file_system::{self, FileSystemFault};
use crate::ids::{VolumeId, required};
use crate::iscsi::{self, Initiator};
use crate::messages::{
    Empty, Expanded, NodeExpand, NodePublish, NodeStage, StringMap, VolumePath, VolumeStats,
};
use crate::mounts::{self, Mount};
use crate::nvme_host::NvmeHost;
use crate::rest::PoolApi;
use crate::staging::StagingDirectory;
use crate::sysfs::Disk;
use crate::volume_stats::volume_stats;

pub struct NodeNames {
    /// See [`crate::ids::transport_host`].
    pub host: String,
    /// The iSCSI name or NQN for new attachments.
    pub initiator: String,
    pub iscsi: Option<String>,
}

/// A node serves both transports, because each volume keeps the one with which it was attached.
pub struct NodeService {
    pub names: NodeNames,
    pub initiator: Initiator,
    pub nvme: NvmeHost,
    api: Option<Arc<PoolApi>>,
    /// The volumes, paths, LUNs and WWNs with a request in progress. Kubernetes repeats a request that takes too long.
    busy: Mutex<BTreeSet<String>>,
}

pub struct RequestGuard<'a>(&'a NodeService, String);

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.busy).remove(&self.1);
    }
}

/// The validated fields that stage and publish requests share.
struct StagedVolume<'a> {
    id: &'a str,
    directory: StagingDirectory<'a>,
    access: VolumeAccess,
    address: LunAddress,
}

fn absolute<'a>(field: &str, path: &'a str) -> CsiResult<&'a str> {
    Some(path)
        .filter(|path| path.starts_with('/'))
        .ok_or_else(|| Status::invalid_argument(format!("{field} must be an absolute path")))
}

fn staging_directory(path: &str) -> CsiResult<StagingDirectory<'_>> {
    Ok(StagingDirectory { path: absolute("the staging path", path)? })
}

fn not_mounted(path: &str) -> Status {
    Status::not_found(format!("no volume is mounted at {path}"))
}

impl NodeService {
    pub fn new(
        names: NodeNames,
        initiator: Initiator,
        nvme: NvmeHost,
        api: Option<Arc<PoolApi>>,
    ) -> NodeService {
        NodeService { names, initiator, nvme, api, busy: Mutex::default() }
    }

    pub fn id(&self) -> String {
        format!("{}/{}", self.names.host, self.names.initiator)
    }

    fn lock_request(&self, object: &str) -> CsiResult<RequestGuard<'_>> {
        if !lock(&self.busy).insert(object.to_owned()) {
            return Err(Status::aborted(format!("another request for {object} is in progress")));
        }
        Ok(RequestGuard(self, object.to_owned()))
    }

    fn lock_volume(&self, id: &str) -> CsiResult<RequestGuard<'_>> {
        self.lock_request(required("the volume ID", id)?)
    }

    pub fn lock_lun(&self, target: &str, lun: u16) -> CsiResult<RequestGuard<'_>> {
        self.lock_request(&format!("LUN {lun} of {target}"))
    }

    pub fn lock_wwn(&self, wwn: &str) -> CsiResult<RequestGuard<'_>> {
        self.lock_request(&format!("WWN {wwn}"))
    }

    /// Keeps maintenance from removing a disk or releasing its LUN before the disk is mounted.
    fn lock_devices(&self, LunAddress { target, id, .. }: &LunAddress) -> CsiResult<[RequestGuard<'_>; 2]> {
        Ok([self.lock_lun(target, id.lun)?, self.lock_wwn(&id.wwn)?])
    }

    /// Whether the pool confirms that a volume occupies no space, which saves reading all of it.
    fn is_unallocated(&self, volume: &StagedVolume<'_>) -> bool {
        let Some(api) = &self.api else { return false };
        match VolumeId::volume(volume.id).and_then(|id| api.get::<VolumeView>(&id.api_path())) {
            Ok(view) => view.wwn == volume.address.id.wwn && view.used_bytes == 0,
            Err(status) => {
                let error = status.message();
                tracing::warn!(
                    volume = volume.id,
                    error,
                    "cannot query a volume's usage; reading it instead"
                );
                false
            }
        }
    }

    /// In a full pool, mkfs, e2fsck and mount fail as if the volume were damaged.
    fn with_pool_problems(&self, volume: &StagedVolume<'_>, status: Status) -> Status {
        let Some(api) = &self.api else { return status };
        match VolumeId::volume(volume.id).and_then(|id| api.get::<PoolView>(&format!("pools/{}", id.pool))) {
            Ok(PoolView { name, problems, .. }) if !problems.is_empty() => Status::new(
                status.code(),
                format!(
                    "pool {name} has a problem ({}), which may have caused this: {}",
                    problems.join("; "),
                    status.message()
                ),
            ),
            _ => status,
        }
    }

    fn is_disk_of(&self, disk: &Disk, id: &LunId) -> CsiResult<bool> {
        match id.transport {
            Transport::Iscsi => self.initiator.is_disk_of(disk, id),
            Transport::Nvme => self.nvme.is_disk_of(disk, id),
        }
    }

    /// Whether a disk belongs to an earlier mapping of the volume, which may have had the other transport.
    fn is_outdated(&self, disk: &Disk, id: &LunId) -> CsiResult<bool> {
        if self.is_disk_of(disk, id)? {
            return Ok(false);
        }

        Ok(match self.nvme.namespace_of(disk)? {
            Some(namespace) => namespace.path.has_wwn(&id.wwn),
            None => iscsi::may_have_wwn(disk, &id.wwn),
        })
    }

    fn attach(
        &self,
        StagedVolume { id, address, .. }: &StagedVolume<'_>,
        secrets: &StringMap,
    ) -> CsiResult<Disk> {
        if address.id.transport == Transport::Iscsi {
            return self.initiator.attach(address, secrets);
        }

        let shared_secret = self.initiator.logins.shared_secret(address, secrets)?;
        let key =
            shared_secret.zip(address.chap.salt.as_ref()).map(|(secret, salt)| chap::node_key(&secret, salt));

        self.nvme.attach(address, key, |host| {
            let Some(api) = &self.api else { return Ok(false) };
            Ok(!api.get::<HostView>(&format!("hosts/{host}?pool={}", VolumeId::volume(id)?.pool))?.chap)
        })
    }

    /// Waits until a disk has at least `bytes`, and returns its size.
    fn grow(&self, disk: &Disk, bytes: i64) -> CsiResult<i64> {
        let Some(namespace) = self.nvme.namespace_of(disk)? else { return self.initiator.grow(disk, bytes) };

        self.nvme.rescan(&namespace.subsystem)?;
        disk.wait_for_size(bytes)
    }

    /// Whether `mount` is this volume in the requested mode.
    fn is_mount_of(&self, mount: &Mount, volume: &StagedVolume<'_>) -> CsiResult<bool> {
        Ok(mount.is_file_system() == volume.access.mount.is_some()
            && self.is_disk_of(&mount.disk()?, &volume.address.id)?)
    }

    fn mount(&self, volume: &StagedVolume<'_>, disk: &Disk) -> CsiResult<()> {
        let StagedVolume { directory, access, address, .. } = volume;
        let device = disk.path();
        let Some(options) = &access.mount else { return mounts::bind(&device, &directory.device_file()) };

        let read_only = address.read_only || access.is_read_only;
        let contents = VolumeContents { device: &device, wwn: &address.id.wwn };
        let prepared = if read_only {
            file_system::expect_type(&contents, &options.fs_type)
        } else {
            file_system::prepare(&contents, &options.fs_type, || self.is_unallocated(volume))
        };

        prepared
            .and_then(|()| file_system::mount(&device, directory.path, options, read_only))
            .map_err(|status| self.with_pool_problems(volume, status))?;
        grow_if_writable(directory)
    }

    /// Unmounts a volume and removes its disk.
    fn tear_down(&self, directory: &StagingDirectory<'_>) -> CsiResult<()> {
        // The disk may be gone after a forced detach.
        let mounted = directory.mount()?.and_then(|mount| mount.disk().ok());
        directory.unmount()?;

        let records = directory.records()?;
        if records.is_empty() {
            migrate_unrecorded_staging(mounted)?;
        }

        for id in &records {
            if id.transport == Transport::Iscsi {
                self.initiator.detach(id)?;
            }
            directory.remove_record(id)?;
        }
        Ok(())
    }

    /// Removes what a forced detach has left. kubelet does not unstage a volume that returns before it has noticed the detach.
    fn tear_down_outdated(&self, volume: &StagedVolume<'_>) -> CsiResult<()> {
        let StagedVolume { directory, address, .. } = volume;
        let Some(mount) = directory.mount()? else { return Ok(()) };
        if let Ok(disk) = mount.disk() {
            if !self.is_outdated(&disk, &address.id)? {
                return Ok(());
            }

            // Its last writes, and so the unmount, would otherwise wait for a storage node that is down.
            self.nvme.drop_disk(&disk)?;
        }

        if let Some(published) = mount.published_copy()? {
            return Err(Status::failed_precondition(format!(
                "a disk from an earlier attachment of the volume is still mounted at {}; delete that pod",
                published.entry.at.display()
            )));
        }

        self.tear_down(directory)?;
        directory.add_record(&address.id)
    }

    pub fn stage(&self, request: &NodeStage) -> CsiResult {
        let _guard = self.lock_volume(&request.volume_id)?;
        let volume = StagedVolume {
            id: &request.volume_id,
            directory: staging_directory(&request.staging_path)?,
            access: VolumeAccess::of(request.volume_capability.as_ref())?,
            address: LunAddress::from_context(&request.publish_context)?,
        };
        let directory = &volume.directory;
        let _devices = self.lock_devices(&volume.address)?;
        self.tear_down_outdated(&volume)?;

        if let Some(mount) = directory.mount()? {
            if !self.is_mount_of(&mount, &volume)? {
                return Err(Status::already_exists(format!(
                    "something else is mounted at {}",
                    directory.path
                )));
            }

            // Publishing repairs a file system that has a fault.
            if mount.is_file_system() && FileSystemFault::of(&mount, &mount.disk()?).is_none() {
                grow_if_writable(directory)?;
            }
            return Ok(Empty {});
        }

        directory.add_record(&volume.address.id)?;
        let attached = self.attach(&volume, &request.secrets);
        let result = attached.and_then(|disk| self.mount(&volume, &disk));

        // kubelet does not unstage a volume whose staging has failed.
        if result.is_err()
            && let Err(status) = self.tear_down(directory)
        {
            tracing::warn!(volume = volume.id, error = status.message(), "cannot undo a failed staging");
        }
        result.map(|()| Empty {})
    }

    pub fn unstage(&self, VolumePath { volume_id, path }: &VolumePath) -> CsiResult {
        let _guard = self.lock_volume(volume_id)?;
        let directory = staging_directory(path)?;

        if let Some(staged) = directory.mount()?
            && let Some(published) = staged.published_copy()?
        {
            return Err(Status::failed_precondition(format!(
                "the volume is still published at {}",
                published.entry.at.display()
            )));
        }

        self.tear_down(&directory).map(|()| Empty {})
    }

    /// Mounts a volume again if its mount is outdated or has a fault. kubelet does not restage a volume for a pod that replaces another.
    fn recover(&self, volume: &StagedVolume<'_>) -> CsiResult<()> {
        let StagedVolume { directory, address, .. } = volume;
        let _devices = self.lock_devices(address)?;
        self.tear_down_outdated(volume)?;

        if let Some(mount) = directory.mount()? {
            if !mount.is_file_system() || !self.is_mount_of(&mount, volume)? {
                return Ok(());
            }

            let Some(fault) = FileSystemFault::of(&mount, &mount.disk()?) else { return Ok(()) };
            match (mount.published_copy()?, fault) {
                (Some(_), FileSystemFault::Aborted) => {
                    return Err(Status::failed_precondition(fault.message()));
                }
                (Some(_), FileSystemFault::HasErrors) => return Ok(()),
                (None, _) => tracing::warn!(volume = volume.id, ?fault, "mounting a file system again"),
            }

            directory.unmount()?;
            directory.add_record(&address.id)?;
        }

        // If the mount fails, the record makes the next request try again.
        if directory.records()?.contains(&address.id) {
            self.mount(volume, &self.attach(volume, &StringMap::new())?)?;
        }
        Ok(())
    }

    pub fn publish(&self, request: &NodePublish) -> CsiResult {
        let _guard = self.lock_volume(&request.volume_id)?;
        let target = absolute("the target path", &request.target_path)?;
        let volume = StagedVolume {
            id: &request.volume_id,
            access: VolumeAccess::of(request.volume_capability.as_ref())?,
            address: LunAddress::from_context(&request.publish_context)?,
            directory: staging_directory(&request.staging_path)?,
        };

        let is_block = volume.access.mount.is_none();
        let read_only = request.readonly || volume.access.is_read_only;
        if is_block && read_only && !volume.address.read_only {
            return Err(Status::invalid_argument(
                "a block volume is read-only only if its PersistentVolume is; use ReadOnlyMany",
            ));
        }

        let published = Mount::at(target)?;
        if published.is_none() {
            self.recover(&volume)?;
        }

        // Otherwise the pod would write to the node's own disk.
        let staged = match volume.directory.mount()? {
            Some(staged) if self.is_mount_of(&staged, &volume)? => staged,
            _ => {
                let path = volume.directory.path;
                return Err(Status::failed_precondition(format!("the volume is not staged at {path}")));
            }
        };

        let source = staged.entry.at.to_string_lossy();
        match published {
            None if read_only => mounts::bind_read_only(&source, target)?,
            None => mounts::bind(&source, target)?,
            Some(published)
                if published.disk()? == staged.disk()?
                    && published.is_read_only == (read_only || staged.is_read_only) => {}
            Some(_) => {
                return Err(Status::already_exists(format!("{target} has another volume or access mode")));
            }
        }

        Ok(Empty {})
    }

    pub fn unpublish(&self, VolumePath { volume_id, path }: &VolumePath) -> CsiResult {
        let _guard = self.lock_volume(volume_id)?;
        mounts::unbind(absolute("the target path", path)?).map(|()| Empty {})
    }

    pub fn expand(&self, request: &NodeExpand) -> CsiResult<Expanded> {
        let _guard = self.lock_volume(&request.volume_id)?;
        let path = required("the volume path", &request.volume_path)?;

        // The path is that of either a pod or the staging directory.
        let mount = StagingDirectory { path }.mount()?.ok_or_else(|| not_mounted(path))?;
        let required_bytes = request.capacity_range.as_ref().map_or(0, |range| range.required_bytes);
        let capacity_bytes = self.grow(&mount.disk()?, required_bytes)?;

        if mount.is_file_system() {
            // The pod's mount may be read-only.
            let staged = Mount::at(&request.staging_path)?;

            // If the claim itself is read-only, its file system grows when it is next staged for writing.
            if !staged.as_ref().is_some_and(|staged| staged.is_read_only) {
                file_system::grow(&staged.unwrap_or(mount))?;
            }
        }

        Ok(Expanded { capacity_bytes, ..Expanded::default() })
    }

    pub fn stats(&self, VolumePath { volume_id, path }: &VolumePath) -> CsiResult<VolumeStats> {
        required("the volume ID", volume_id)?;

        // Requests must not pile up behind a file system that hangs.
        let _guard = self.lock_request(required("the volume path", path)?)?;
        volume_stats(&Mount::at(path)?.ok_or_else(|| not_mounted(path))?, &self.nvme)
    }
}

/// Removes the disk that was mounted without a record, as release 0.3 staged volumes.
fn migrate_unrecorded_staging(mounted: Option<Disk>) -> CsiResult<()> {
    mounted.filter(Disk::is_kernel_iscsi).map_or(Ok(()), |disk| disk.remove())
}

/// A clone can be larger than its source, and a volume can be expanded while it is detached.
fn grow_if_writable(directory: &StagingDirectory<'_>) -> CsiResult<()> {
    match Mount::at(directory.path)? {
        Some(mount) if !mount.is_read_only => file_system::grow(&mount),
        _ => Ok(()),
    }
}
