//! Refuses to share a disk that this node could still write to after it has been fenced.
//!
//! `fence_plinth` stops the sessions that have declared the node's incarnation, and those with a listed initiator name. A kernel
//! session of another initiator, or one that Plinth has adopted, declares none.

use std::path::Path;

use ha_engine::SetupError;
use initiator_engine::api::Sid;
use initiator_engine::kernel::undeclared_sessions;

use super::context::NodeContext;
use super::fence_reach::{UnreachedDisk, device_path, unreached_by_methods, unreached_disk};
use super::membership::Membership;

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
    #[error("cannot check whether fencing stops this node's writes to {0}: {1}")]
    Configuration(String, SetupError),
}

/// The name of a fence method of this node that would not stop an undeclared session of `initiator`.
fn method_that_misses(context: &NodeContext, initiator: &str) -> Result<Option<String>, SetupError> {
    let Ok(Some(incarnation)) = context.state::<Membership>().for_session() else { return Ok(None) };
    let conf = ha_engine::configured(&context.root)?;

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
    let volumes = super::running::volumes::running_engine(context);
    for pv in volumes.iter().flat_map(|engine| engine.pvs_of_group_with(device)) {
        check_disk(context, &pv)?;
    }

    check_disk(context, device)
}

/// Checks a device that other nodes use as soon as this one is fenced, without waiting for a guard.
pub fn check_shared(context: &NodeContext, device: &str) -> Result<(), CoverageError> {
    check_device(context, device)?;

    unreached_disk(context, device)
        .map_err(|cause| CoverageError::Configuration(device.to_owned(), cause))?
        .map_or(Ok(()), |disk| Err(disk.into()))
}

/// Checks that fencing would still reach this node's cluster mounts and shared groups with the cluster.conf `proposed`.
pub fn check_proposal(context: &NodeContext, proposed: &str) -> Result<(), CoverageError> {
    // The cluster engine reports an invalid file.
    let Ok(proposed) = ha_conf::parse(proposed) else { return Ok(()) };

    // The file on disk may be the proposal already.
    let active = super::running::cluster::configuration(context);
    let Some(current) = active.and_then(|text| ha_conf::parse(&text).ok()) else { return Ok(()) };

    let mut devices = context.state::<gfs2_fs::MountManager>().shared_devices();
    devices.extend(
        super::running::volumes::running_engine(context).iter().flat_map(|engine| engine.shared_pvs()),
    );

    for node in &proposed.nodes {
        // A new node checks for itself, and a gap that exists already must not block other changes.
        let Some(before) = current.node(node.id) else { continue };
        let mut covered =
            devices.iter().filter(|device| unreached_by_methods(context, &current, before, device).is_none());

        if let Some(disk) = covered.find_map(|device| unreached_by_methods(context, &proposed, node, device))
        {
            return Err(CoverageError::Weakened(node.name.clone(), disk));
        }
    }

    Ok(())
}
