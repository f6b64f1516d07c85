//! Connects the review of agent outcomes ([`ha_engine::services::review_outcome`]) to the subsystems that provide a resource's devices.

use std::sync::Arc;

use ha_conf::rm::Operation;
use ha_engine::agents::{AgentCall, AgentOutcome, OcfCode};
use pool_engine::ha_target;
use replicator_formats::wire::{DiskState, Role};
use runtime::health;

use crate::node::context::NodeContext;
use crate::node::fence_coverage::check_device;
use crate::node::fence_reach::unreached_disk;
use crate::node::replicas;
use crate::node::running::attachments::aliases;

/// Returns the review function for [`ha_engine::agents::Agents::with_outcome_review`].
pub fn review(
    context: &Arc<NodeContext>,
) -> impl Fn(&AgentCall, AgentOutcome) -> AgentOutcome + Send + Sync + use<> {
    let context = Arc::downgrade(context);
    move |call, outcome| {
        let Some(context) = context.upgrade() else { return outcome };
        let names = || device_names(&context, call);

        // A volume group's disks are known only after its start. The failure stops the resource before anything starts on it.
        let has_started = call.operation == Operation::Start && outcome.code == OcfCode::Ok;
        if has_started && let Err(error) = names().iter().try_for_each(|name| check_device(&context, name)) {
            return AgentOutcome::because(OcfCode::Error, &error.to_string());
        }

        // The failure gets this node fenced, so that the write cannot overwrite the next node's data.
        let has_stopped = call.operation == Operation::Stop && outcome.code == OcfCode::Ok;
        if has_stopped && let Some(image) = image_with_stale_writes(&context, call) {
            let reason = format!("Ceph may still execute failed writes to {image}");
            return AgentOutcome::because(OcfCode::Error, &reason);
        }

        ha_engine::services::review_outcome(call, outcome, &health::verdict(), names, || {
            can_fail_over(&context, call)
        })
    }
}

/// Returns the function that finds out whether a resource needs no guard, because every fence method stops its writes.
pub fn disk_reach(context: &Arc<NodeContext>) -> ha_engine::services::DiskReachCheck {
    let context = Arc::downgrade(context);
    Arc::new(move |call| {
        let Some(context) = context.upgrade() else { return false };
        let group =
            parameter(call, &["vgname", "vg_name", "volgrpname"]).map(|group| format!("/dev/{group}/"));
        let device = parameter(call, &["device", "path"]).map(str::to_owned).or(group);

        device.is_some_and(|device| matches!(unreached_disk(&context, &device), Ok(None)))
    })
}

fn parameter<'a>(call: &'a AgentCall, names: &[&str]) -> Option<&'a str> {
    let matching = call.parameters.iter().filter(|(name, _)| names.contains(&name.as_str()));
    matching.map(|(_, value)| value.trim()).rfind(|value| !value.is_empty())
}

fn replicas(context: &NodeContext) -> Option<Vec<replicator_engine::api::ResourceStatus>> {
    replicas::replicator(context).map_or(Some(Vec::new()), |replicator| replicator.view())
}

/// The names under which probes report the devices that `call` uses. Empty for agents without a built-in equivalent.
fn device_names(context: &NodeContext, call: &AgentCall) -> Vec<String> {
    match ha_engine::agents::plinth_equivalent(&call.agent) {
        "ocf:plinth:Filesystem" | "fs" | "clusterfs" => {
            let directory =
                parameter(call, &["directory", "mountpoint"]).map(|path| path.trim_end_matches('/'));
            let devices = parameter(call, &["device"]).map(|device| aliases(context, device));
            devices.into_iter().flatten().chain(directory.map(str::to_owned)).collect()
        }
        ha_target::agents::LUN_AGENT => {
            let resolved = crate::node::ha_target::with_device(context, call).ok();
            parameter(resolved.as_ref().unwrap_or(call), &["path"])
                .map(|path| aliases(context, path))
                .unwrap_or_default()
        }
        ha_target::agents::POOL_AGENT => Vec::from_iter(parameter(call, &["device"]).map(str::to_owned)),
        "ocf:plinth:LVM-activate" | "ocf:heartbeat:LVM" | "lvm" => {
            let volume = parameter(call, &["lvname", "lv_name"]).unwrap_or_default();
            Vec::from_iter(
                parameter(call, &["vgname", "vg_name", "volgrpname"])
                    .map(|group| format!("/dev/{group}/{volume}")),
            )
        }
        agent if replicator_engine::daemon::services::AGENTS.contains(&agent) => {
            let name = parameter(call, &["drbd_resource", "resource"]);
            let matching =
                replicas(context).into_iter().flatten().filter(|replica| Some(replica.name.as_str()) == name);
            matching.flat_map(|replica| replica.volumes).map(|volume| volume.device).collect()
        }
        _ => Vec::new(),
    }
}

/// A Ceph image that the resource may have used, and that may still execute a failed write of this node.
fn image_with_stale_writes(context: &NodeContext, call: &AgentCall) -> Option<String> {
    let is_used = |image: &String| match ha_engine::agents::plinth_equivalent(&call.agent) {
        // The next node blocklists this one's client.
        ha_target::agents::POOL_AGENT => false,
        // The disks of a group that has stopped are unknown, but are among those that were added to the node.
        "ocf:plinth:LVM-activate" | "ocf:heartbeat:LVM" | "lvm" => {
            remote::aliases(image.clone()).iter().any(|name| context.registry.get(name).is_some())
        }
        _ => device_names(context, call).iter().any(|name| {
            // With tgt's syntax, a LUN's path has no scheme.
            let name = format!("rbd:{}", name.strip_prefix("rbd:").unwrap_or(name));
            remote::common_name(&name) == remote::common_name(image)
        }),
    };

    remote::images_with_stale_writes().into_iter().find(is_used)
}

/// Whether another node with current data would take over this node's part of the resource's service.
fn can_fail_over(context: &NodeContext, call: &AgentCall) -> bool {
    let has_current_peer = |volume: &replicator_engine::api::VolumeStatus| {
        volume.state.role != Role::Primary || volume.state.peer_disk == DiskState::UpToDate
    };
    let is_replicated = replicas(context)
        .is_some_and(|all| all.iter().flat_map(|entry| &entry.volumes).all(has_current_peer));

    is_replicated
        && context
            .state::<ha_engine::services::RunnerCell>()
            .get()
            .is_some_and(|runner| runner.has_failover_target(call))
}
