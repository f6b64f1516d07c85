//! Gives a node that joins its cluster again new iSCSI sessions, because the existing ones belong to the incarnation that left.

use initiator_engine::api::DiskView;
use initiator_engine::manager::RunningInitiator;

use crate::node::context::NodeContext;
use crate::node::running::volumes;
use crate::node::{device_users, replicas};

/// Runs `join`, and renews the sessions whose disks are not in use.
pub fn with_renewed_sessions<T>(context: &NodeContext, join: impl FnOnce() -> T) -> T {
    let has_user = |disk: &DiskView| {
        std::iter::once(&disk.device).chain(&disk.aliases).any(|name| is_used(context, name))
    };

    context.state::<RunningInitiator>().with_renewed_sessions(&has_user, join)
}

/// Whether a LUN, pool, file system, replica or active volume is on the device `name`.
fn is_used(context: &NodeContext, name: &str) -> bool {
    !device_users::of(context, name).is_empty()
        || !replicas::devices_on(context, name).is_empty()
        || !volumes::active_on(context, name).is_empty()
}
