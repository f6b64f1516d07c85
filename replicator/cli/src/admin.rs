//! Typed administration of replicas, for setup and repair procedures.
use base::Root;
use linux::disks;
use replicator_engine::api::op;
use replicator_engine::local::configuration;
use replicator_engine::local::device::MetadataDevice;
use replicator_engine::local::read_superblock;
use replicator_engine::local::superblock_at;
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use replicator_formats::ondisk::{
    LogStripes, MetadataLayout, MetadataLocation, SECTOR_BYTES, Superblock, SuperblockFlags, change,
};
use runtime::control;
use serde::{Deserialize, Serialize};
use tool::{ExitError, LONG_REQUEST_TIMEOUT};

use crate::daemon_client::RequestFailure;
use crate::drbdadm::{self, ResourceOperation, perform};

/// A change to one volume of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaChange {
    /// Makes the disk that now has the path in drbd.conf the resource's disk, without data.
    CreateMetadata,
    /// Brings the resource up as drbd.conf describes it.
    Adjust,
    /// Attaches its disk.
    Attach,
    /// Detaches its disk.
    Detach,
    /// Declares two new disks identical.
    SkipInitialSync,
    /// Declares the local data current, and promotes it.
    StartInitialSync,
    /// Makes it primary.
    Promote,
    /// Makes it secondary.
    Demote,
    /// Extends it over the space that both disks have gained, without copying that space.
    Grow,
    /// Turns its checksums on.
    EnableChecksums,
    /// Demotes and detaches the volumes that drbd.conf no longer lists, even while the others are primary.
    ReleaseVolumes,
    /// Deletes those volumes. Both nodes must have released them, because a peer disconnects if it hears of a volume that it lacks.
    DropVolumes,
}

impl ReplicaChange {
    /// Applies the change to the device `minor` of `resource`. `volume` is needed if the resource has several.
    pub fn apply(
        self,
        root: &Root,
        resource: &str,
        volume: Option<u16>,
        minor: u32,
    ) -> Result<(), ExitError> {
        let operand = volume.map_or_else(|| resource.to_owned(), |volume| format!("{resource}/{volume}"));
        let configured = |operation| perform(root, operation, Some(&operand), None).map(drop);
        let device = |action| send(root, &ReplicatorRequest::Device { minor, action });

        match self {
            ReplicaChange::CreateMetadata => {
                let user = disks::DiskUser::Replica(resource.to_owned(), volume.unwrap_or(0));
                disks::forget(root, &|binding| binding.user == user).map_err(|error| error.to_string())?;
                configured(ResourceOperation::CreateMetadata)
            }
            ReplicaChange::Adjust => perform(root, ResourceOperation::Adjust, Some(resource), None).map(drop),
            ReplicaChange::Attach => configured(ResourceOperation::Attach),
            ReplicaChange::Grow => configured(ResourceOperation::Grow),
            ReplicaChange::Detach => send(root, &ReplicatorRequest::Detach { minor, force: false }),
            ReplicaChange::SkipInitialSync => device(DeviceAction::NewCurrentUuid { clear_bitmap: true }),
            ReplicaChange::StartInitialSync => device(DeviceAction::Primary { force: true }),
            ReplicaChange::Promote => device(DeviceAction::Primary { force: false }),
            ReplicaChange::Demote => device(DeviceAction::Secondary),
            ReplicaChange::ReleaseVolumes => release_volumes(root, resource).map(drop),
            ReplicaChange::DropVolumes => drop_volumes(root, resource),
            ReplicaChange::EnableChecksums => {
                let request = (minor, scrub::IntegrityAction::Enable(None));
                tool::request::<op::Integrity>(root, &request, crate::integrity::REQUEST_TIMEOUT)?;
                Ok(())
            }
        }
    }
}

fn send(root: &Root, request: &ReplicatorRequest) -> Result<(), ExitError> {
    let reply = tool::request::<op::Request>(root, request, LONG_REQUEST_TIMEOUT)
        .map_err(|error| RequestFailure::from(error).exit_error)?;

    if reply.code == 0 { Ok(()) } else { Err(ExitError::new(reply.code.into(), reply.stderr.trim_end())) }
}

/// Returns the volumes that are no longer configured, each with its minor number.
fn release_volumes(root: &Root, resource: &str) -> Result<Vec<(u32, disks::DiskUser)>, ExitError> {
    let configured = replicator_engine::local::backing_disks(root).map_err(|error| format!("{error:#}"))?;
    let running =
        tool::request::<op::View>(root, &(), LONG_REQUEST_TIMEOUT).map_err(|error| error.to_string())?;
    let mut dropped = Vec::new();

    for volume in running.into_iter().filter(|other| other.name == resource).flat_map(|own| own.volumes) {
        let user = disks::DiskUser::Replica(resource.to_owned(), volume.number);

        if configured.iter().all(|disk| disk.user != user) {
            send(root, &ReplicatorRequest::Device { minor: volume.minor, action: DeviceAction::Secondary })?;
            send(root, &ReplicatorRequest::Detach { minor: volume.minor, force: false })?;
            dropped.push((volume.minor, user));
        }
    }

    Ok(dropped)
}

fn drop_volumes(root: &Root, resource: &str) -> Result<(), ExitError> {
    for (minor, user) in release_volumes(root, resource)? {
        disks::forget(root, &|binding| binding.user == user).map_err(|error| error.to_string())?;
        send(root, &ReplicatorRequest::DelMinor { minor, is_final: true })?;
    }

    Ok(())
}

/// Whether the daemon has any resource.
pub fn is_any_up(root: &Root) -> Result<bool, control::CallError> {
    Ok(!tool::query::<op::View>(root)?.is_empty())
}

/// Whether `become-primary-on` names this host for any resource.
fn promotes_at_boot(root: &Root) -> anyhow::Result<bool> {
    let Some(conf) = configuration(root)? else { return Ok(false) };
    let local = replicator_engine::local::local_host_sections(
        root,
        conf.clone(),
        std::env::var(replicator_engine::local::NODE_VARIABLE).ok(),
    )?;

    Ok(local.iter().any(|(name, host)| {
        conf.resource(name).is_some_and(|resource| drbdadm::becomes_primary(&conf, resource, host))
    }))
}

/// All of drbd.conf as one text, without includes.
pub fn dump(root: &Root) -> Result<String, ExitError> {
    perform(root, ResourceOperation::Dump, None, None)
}

/// Whether a disk's internal metadata marks it as a consistent copy. `None` if it has no metadata.
pub fn is_consistent(path: &str) -> Option<bool> {
    Some(read_superblock(path, MetadataLocation::Internal)?.flags.has(SuperblockFlags::CONSISTENT))
}

fn change_flags(path: &str, change: impl FnOnce(SuperblockFlags) -> SuperblockFlags) -> anyhow::Result<()> {
    let device = MetadataDevice::open(path, MetadataLocation::Internal, true)?;
    let (block, bytes) = superblock_at(path, MetadataLocation::Internal)?;
    let (mut superblock, layout) = Superblock::decode(&block, MetadataLocation::Internal, bytes)?;

    superblock.flags = change(superblock.flags);
    device.write(layout.superblock, &superblock.encode(&layout))?;
    Ok(device.flush()?)
}

/// Marks a detached disk as outdated, so that no host serves it without `primary --force`. Its data stays intact.
pub fn retire(path: &str) -> anyhow::Result<()> {
    change_flags(path, |flags| flags.with(SuperblockFlags::WAS_UP_TO_DATE, false))
}

/// Makes the next resync cover all of a detached disk, and keeps the disk from being served until then.
pub fn invalidate(path: &str) -> anyhow::Result<()> {
    change_flags(path, |flags| {
        flags
            .with(SuperblockFlags::CONSISTENT, false)
            .with(SuperblockFlags::WAS_UP_TO_DATE, false)
            .with(SuperblockFlags::FULL_SYNC, true)
    })
}

/// Gives an unused disk the metadata of an up-to-date volume without data, so that adding it never keeps its resource from being promoted.
/// The peer's disk must get the same `generation` and `disk_bytes`, which is the size of the smaller disk.
/// The volume's last `blank_bytes` are zeroed, because on the larger disk, they are not near its end.
pub fn create_blank_volume(
    path: &str,
    generation: u64,
    disk_bytes: u64,
    blank_bytes: u64,
) -> anyhow::Result<()> {
    let device = MetadataDevice::open(path, MetadataLocation::Internal, true)?;
    let layout_of = |bytes| MetadataLayout::new(MetadataLocation::Internal, bytes, LogStripes::default());

    let current = [
        SuperblockFlags::CONSISTENT,
        SuperblockFlags::WAS_UP_TO_DATE,
        SuperblockFlags::PEER_OUTDATED,
        SuperblockFlags::UNVERIFIED,
    ];
    let flags = current.into_iter().fold(Superblock::default().flags, |flags, flag| flags.with(flag, true));
    let size_sectors = layout_of(disk_bytes)?.data_sectors_max();
    let superblock = Superblock { current: generation, size_sectors, flags, ..Superblock::default() };

    let end = size_sectors * SECTOR_BYTES;
    let offset = end.saturating_sub(blank_bytes);
    device.change(&[change::MetadataStep::Zero { offset, len: end - offset }])?;
    device.change(&change::create(&superblock, &layout_of(device.bytes)?, device.bytes / SECTOR_BYTES))?;
    Ok(())
}

/// Returns a resource's disks to the host.
pub fn forget_disks(root: &Root, resource: &str) -> std::io::Result<()> {
    disks::forget(root, &|binding| binding.user.resource() == Some(resource)).map(drop)
}

/// Makes a resource match the drbd.conf at `file`, from any state.
pub fn adjust(root: &Root, resource: &str, file: String) -> Result<(), ExitError> {
    perform(root, ResourceOperation::Adjust, Some(resource), Some(file)).map(drop)
}

/// Attaches one volume's disk, as the drbd.conf at `file` describes it.
pub fn attach(root: &Root, resource: &str, volume: u16, file: String) -> Result<(), ExitError> {
    perform(root, ResourceOperation::Attach, Some(&format!("{resource}/{volume}")), Some(file)).map(drop)
}

/// Connects a resource, as the drbd.conf at `file` describes it.
pub fn connect(root: &Root, resource: &str, file: String) -> Result<(), ExitError> {
    perform(root, ResourceOperation::Connect, Some(resource), Some(file)).map(drop)
}

/// Makes all resources match drbd.conf.
pub fn adjust_all(root: &Root) -> Result<(), ExitError> {
    perform(root, ResourceOperation::Adjust, Some("all"), None).map(drop)
}

/// Brings all resources up, and applies `become-primary-on`.
/// Returns a warning if no node has data yet, as before the first sync.
pub fn start_all(root: &Root) -> anyhow::Result<Option<String>> {
    const EXIT_NO_UP_TO_DATE_DATA: i32 = 17;

    adjust_all(root)?;
    if !promotes_at_boot(root)? {
        return Ok(None);
    }

    // The peer may have newer data, so wait for it first.
    perform(root, ResourceOperation::WaitForPeers, None, None)?;
    match perform(root, ResourceOperation::PromoteAtBoot, None, None) {
        Ok(_) => Ok(None),
        Err(error) if error.code == EXIT_NO_UP_TO_DATE_DATA => Ok(Some(format!(
            "{}\nif the disks are new, start the first sync with `drbdadm primary --force` on one node",
            error.message
        ))),
        Err(error) => Err(error.into()),
    }
}

/// Takes all resources down.
pub fn stop_all(root: &Root) -> Result<(), ExitError> {
    perform(root, ResourceOperation::Down, Some("all"), None).map(drop)
}

/// The data generations in a disk's internal metadata, newest first, without the bit for the role.
pub fn generations(path: &str) -> Vec<u64> {
    let all = read_superblock(path, MetadataLocation::Internal)
        .into_iter()
        .flat_map(|found| [found.current, found.bitmap, found.history[0], found.history[1]]);

    all.filter(|uuid| *uuid > Superblock::default().current | 1).map(|uuid| uuid & !1).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blank_volume_ends_with_zeroes_on_the_larger_disk() {
        const MIB: usize = 1 << 20;
        let dir = world::TestDir::new();
        let path = dir.write_file("disk", vec![0xee; 8 * MIB]);
        create_blank_volume(path.to_str().unwrap(), 6, 4 * MIB as u64, MIB as u64).unwrap();

        let smaller = MetadataLayout::new(MetadataLocation::Internal, 4 * MIB as u64, LogStripes::default());
        let end = smaller.unwrap().bitmap as usize;
        assert!(base::bytes::is_zero(&std::fs::read(path).unwrap()[end - MIB..end]));
    }
}
