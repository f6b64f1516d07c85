//! The fence agents that are built into the daemon, selected by a `fencedevice`'s `agent="..."`. Any other name refers to an
//! external program.

use std::path::Path;
use std::sync::Arc;

use base::Root;
use ha_cluster::node::{DeviceAction, FenceRun};
use ha_engine::cluster::witness::fence_plinth;
use ha_engine::cluster::{BuiltInFencer, FenceAgentError, read_key};
use member::fence_scsi::{self, RegisteredKey, ScsiFenceAgent};

use crate::node::context::{NodeContext, names_of};
use crate::node::initiator;
use crate::node::membership::Membership;
use crate::node::running::attachments;

/// Returns the dispatcher for the built-in agents. Each call runs on its own thread, and may take as long as the request's
/// timeout.
pub fn built_in(context: &Arc<NodeContext>) -> BuiltInFencer {
    let context = Arc::downgrade(context);
    let registered_key = RegisteredKey::default();
    Arc::new(move |run, _victim| {
        let context = context.upgrade()?;
        if run.verb == DeviceAction::On && run.node == run.by.node {
            // The node is being unfenced before it becomes usable, so its sessions with the fence devices belong to the new
            // incarnation.
            context.state::<Membership>().begin_incarnation(&run.by);
        }

        match run.parameters.get("agent").map(String::as_str) {
            Some("fence_plinth") => Some(run_fence_plinth(&context.root, run)),
            Some("fence_ceph") => Some(member::fence_ceph::run(run)),
            Some("fence_scsi") => run_fence_scsi(&context, run, &registered_key),
            _ => None,
        }
    })
}

/// Runs `fence_scsi` on this node's disks. Returns `None` if the devices are kernel disks, which the external agent handles.
fn run_fence_scsi(
    context: &NodeContext,
    run: &FenceRun,
    registered_key: &RegisteredKey,
) -> Option<Result<(), FenceAgentError>> {
    let manager = attachments::manager(context);
    let name_of = |name: &str| {
        let device =
            context.registry.get(name).is_none().then(|| Path::new(name).canonicalize().ok()).flatten();
        let attachment = manager.iter().flat_map(|a| a.list()).find(|a| Some(&a.path) == device.as_ref());

        // A disk has its links only once it is attached, which can be after the node is unfenced.
        let name = attachment
            .map_or_else(|| name.replacen("/dev/disk/by-id/wwn-0x", "/dev/disk/by-id/scsi-3", 1), |a| a.name);
        names_of(&context.registry, &name).into_iter().next().unwrap_or(name)
    };

    if fence_scsi::names_only_kernel_disks(run, |name| context.registry.get(&name_of(name)).is_some()) {
        return None;
    }

    let running = context.state::<initiator::RunningInitiator>();
    let initiator = match running.engine() {
        Ok(initiator) => initiator,
        Err(error) => return Some(Err(FenceAgentError::failed(error))),
    };

    let is_logging_in = &|| running.is_first_login_pending();
    let is_incomplete = &|| running.may_lack_disks(&context.root);
    Some(
        ScsiFenceAgent {
            initiator,
            registered: registered_key,
            name_of: &name_of,
            is_logging_in,
            is_incomplete,
            has_kernel_sessions: &|| running.views().0.iter().any(|session| session.kernel_host.is_some()),
        }
        .run(run),
    )
}

fn run_fence_plinth(root: &Root, run: &FenceRun) -> Result<(), FenceAgentError> {
    // Read the key each time, so that a replaced key takes effect immediately.
    let key = read_key(root).map_err(FenceAgentError::failed)?;
    fence_plinth(root, run, &key)
}
