//! Refuses to share a disk that this node could still write to after it has been fenced.
//!
//! `fence_plinth` stops the sessions that have declared the node's incarnation, and those with a listed initiator name. A kernel
//! session of another initiator, or one that Plinth has adopted, declares none.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;

use base::{NodeId, lock};
use ha_conf::ClusterConf;
use ha_engine::cluster::SetupError;
use initiator_engine::HeldPath;
use initiator_engine::api::Sid;
use initiator_engine::kernel::undeclared_sessions;

use super::context::NodeContext;
use super::fence_changes::PendingChanges;
use super::fence_reach::{StorageFencing, UnreachedDisk, device_path, is_on_imported_disk, unreached_disk};
use super::membership::Membership;
use super::running::target::RunningTarget;
use super::running::volumes::running_engine;

/// Why a disk must not be shared with other nodes.
#[derive(Debug, thiserror::Error)]
pub enum CoverageError {
    #[error(
        "fence method {method} cannot stop this node's writes to {disk}, because iSCSI session {sid} has declared no incarnation; log \
         in again with Plinth's initiator, or add initiator=\"{initiator}\" to the method's fence_plinth device in cluster.conf"
    )]
    Unfenceable { disk: String, sid: Sid, initiator: String, method: String },
    #[error(transparent)]
    Unreached(#[from] UnreachedDisk),
    #[error("a shared disk is in use, and after this change, on node {0}, {1}")]
    Weakened(String, UnreachedDisk),
    #[error("cluster.conf is being changed, and afterwards, {0}")]
    Changing(UnreachedDisk),
    #[error("session {0} is not used as a path to a shared disk, because {1}")]
    NewPath(Sid, UnreachedDisk),
    #[error("cannot check whether fencing stops this node's writes to {0}: {1}")]
    Configuration(String, SetupError),
}

/// The name of a fence method of this node that would not stop an undeclared session of `initiator`.
fn method_that_misses(context: &NodeContext, initiator: &str) -> Result<Option<String>, SetupError> {
    let Ok(Some(incarnation)) = context.state::<Membership>().for_session() else { return Ok(None) };
    let conf = ha_engine::cluster::configured(&context.root)?;

    Ok(conf.method_that_misses(incarnation.node, initiator).map(|method| method.name.clone()))
}

/// Checks that each of this node's fence methods stops its writes to `disk`. Anything but a kernel block device passes.
fn check_disk(context: &NodeContext, disk: &str) -> Result<(), CoverageError> {
    let path = device_path(disk);

    // Any other path may be on a stalled file system.
    if !path.starts_with(Path::new("/dev")) {
        return Ok(());
    }

    for session in undeclared_sessions(&context.root, &path) {
        let initiator = session.initiator.unwrap_or_else(|| "NAME".to_owned());
        let method = method_that_misses(context, &initiator)
            .map_err(|cause| CoverageError::Configuration(disk.to_owned(), cause))?;

        if let Some(method) = method {
            return Err(CoverageError::Unfenceable {
                disk: disk.to_owned(),
                sid: session.sid,
                initiator,
                method,
            });
        }
    }

    Ok(())
}

/// Like [`check_disk`], but `device` may also be an active logical volume, or `/dev/VG/` for a whole group.
pub fn check_device(context: &NodeContext, device: &str) -> Result<(), CoverageError> {
    let volumes = running_engine(context);
    for pv in volumes.iter().flat_map(|engine| engine.pvs_of_group_with(device)) {
        check_disk(context, &pv)?;
    }

    check_disk(context, device)
}

/// Checks a device that other nodes use as soon as this one is fenced, without waiting for a guard.
pub fn check_shared(context: &NodeContext, device: &str) -> Result<(), CoverageError> {
    check_device(context, device)?;

    let unreadable = |cause| CoverageError::Configuration(device.to_owned(), cause);
    let changes = context.state::<PendingChanges>();

    changes.admit(device, || {
        // The pending methods come first, because they may be installed at any moment.
        let active =
            super::running::cluster::configuration(context).and_then(|text| ha_conf::parse(&text).ok());
        let pending = active.and_then(|active| changes.fencing_after(active.version));

        if let Some(disk) = unreached_disk(context, device).map_err(unreadable)? {
            return Err(disk.into());
        }

        pending
            .and_then(|fencing| fencing.unreached(context, device))
            .map_or(Ok(()), |disk| Err(CoverageError::Changing(disk)))
    })
}

/// Checks a path of the user-space initiator before its first command.
pub fn check_path(context: &NodeContext, path: &HeldPath) -> Result<(), CoverageError> {
    let Some(fencing) = StorageFencing::active(context).filter(StorageFencing::has_methods) else {
        return Ok(());
    };

    // The users of the devices may be waiting for this very path, so they are asked only if it might have to be refused.
    let unreached = fencing.unreached_session(context, path).filter(|_| {
        shared_devices(context).iter().any(|device| is_on_imported_disk(context, device, &path.device))
    });

    unreached.map_or(Ok(()), |disk| Err(CoverageError::NewPath(path.sid, disk)))
}

/// The disks that [`check_shared_lun`] has admitted. Their LUNs may have been deleted since.
#[derive(Default)]
struct SharedLunDisks(Mutex<BTreeSet<String>>);

/// Like [`check_shared`], for the disk of a clustered LUN.
pub fn check_shared_lun(context: &NodeContext, disk: &str) -> Result<(), CoverageError> {
    check_shared(context, disk)?;

    lock(&context.state::<SharedLunDisks>().0).insert(disk.to_owned());
    Ok(())
}

/// The devices of this node's cluster mounts, shared groups and clustered LUNs, including those that are starting.
pub fn shared_devices(context: &NodeContext) -> BTreeSet<String> {
    let mut devices = BTreeSet::from_iter(context.state::<gfs2_engine::MountManager>().shared_devices());
    devices.extend(running_engine(context).iter().flat_map(|engine| engine.shared_pvs()));

    // Listing the LUNs delays the target's other requests, so nodes without clustered LUNs skip it.
    let admitted = lock(&context.state::<SharedLunDisks>().0).clone();
    let target = context.state::<RunningTarget>().handle().filter(|_| !admitted.is_empty());
    let targets = target.and_then(|target| target.summary()).into_iter().flat_map(|summary| summary.targets);
    let disks = targets.flat_map(|target| target.units).filter_map(|lun| lun.cluster_name.and(lun.medium));

    devices.extend(disks.filter(|disk| admitted.contains(disk)));
    devices.extend(context.state::<PendingChanges>().starting_devices(&devices));
    devices
}

/// Checks the cluster.conf `proposed` for all nodes, as if they used the same disks as this one. Each member also checks its own disks
/// when it votes, but nodes that are down or run release 0.4 do not.
pub fn check_proposal(context: &NodeContext, proposed: &str) -> Result<(), CoverageError> {
    // The cluster engine reports an invalid file.
    let Ok(proposed) = ha_conf::parse(proposed) else { return Ok(()) };

    check_change(context, &proposed, &Vec::from_iter(proposed.nodes.iter().map(|node| node.id)))
}

/// Checks `proposed` before the node `me`, which is this one, votes for it.
pub fn check_vote(context: &NodeContext, proposed: &ClusterConf, me: NodeId) -> Result<(), CoverageError> {
    let fencing = proposed.node(me).map(|node| StorageFencing::of(proposed, node)).unwrap_or_default();

    context
        .state::<PendingChanges>()
        .vote(proposed.version, fencing, || check_change(context, proposed, &[me]))
}

/// Checks that the fence methods that `proposed` gives to `nodes` still reach this node's shared devices.
fn check_change(
    context: &NodeContext,
    proposed: &ClusterConf,
    nodes: &[NodeId],
) -> Result<(), CoverageError> {
    // The file on disk may be the proposal already.
    let active = super::running::cluster::configuration(context);
    let Some(current) = active.and_then(|text| ha_conf::parse(&text).ok()) else { return Ok(()) };
    let devices = LazyCell::new(|| shared_devices(context));

    for &id in nodes {
        // A new node checks for itself.
        let (Some(before), Some(after)) = (current.node(id), proposed.node(id)) else { continue };
        let old = StorageFencing::of(&current, before);
        let new = StorageFencing::of(proposed, after);

        // Other changes must not wait for a hung disk or server.
        if new == old {
            continue;
        }

        // Neither must a gap that exists already block them.
        let newly_unreached = |device: &String| {
            new.unreached(context, device).filter(|_| old.unreached(context, device).is_none())
        };
        if let Some(disk) = devices.iter().find_map(newly_unreached) {
            return Err(CoverageError::Weakened(after.name.clone(), disk));
        }
    }

    Ok(())
}
