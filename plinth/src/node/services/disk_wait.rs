//! Delays the start of a service until its disks appear. A node that has just joined its cluster receives services while its
//! sessions are still logging in, its replicas are being promoted, and its clustered volumes are being activated. A start that
//! failed for that reason would ban the service from the node until a cleanup.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::lock;
use ha_engine::agents::AgentCall;

use crate::node::context::NodeContext;
use crate::node::initiator;
use crate::node::membership::Membership;
use crate::node::running::attachments;

/// How long a disk may take to appear after the node has joined its cluster.
const DISK_ARRIVAL_WINDOW: Duration = Duration::from_secs(30);

/// Returns a function that checks whether the start of a resource must wait for a disk.
pub fn pending_disk_check(context: &Arc<NodeContext>) -> impl Fn(&AgentCall) -> bool + Send + Sync + use<> {
    let joined_at = Arc::new(Mutex::new(Instant::now()));
    let last_join = Arc::clone(&joined_at);
    let node = Arc::downgrade(context);
    context.state::<Membership>().subscribe(move || *lock(&last_join) = Instant::now());

    move |call| {
        let joined_recently = lock(&joined_at).elapsed() < DISK_ARRIVAL_WINDOW;
        joined_recently && node.upgrade().is_some_and(|context| is_disk_missing(&context, call))
    }
}

fn is_disk_missing(context: &NodeContext, call: &AgentCall) -> bool {
    let is_logging_in = context.state::<initiator::RunningInitiator>().is_first_login_pending();

    // If the node has no devices and no pending logins, no further device can appear.
    let may_appear = is_logging_in || !context.registry.names().is_empty();
    let is_missing = |path: &String| {
        let name = attachments::registered_name(context, path.clone());
        path.starts_with("/dev/") && context.registry.get(&name).is_none() && !Path::new(path).exists()
    };

    call.parameters.iter().any(|(name, value)| match name.as_str() {
        "device" | "path" => may_appear && is_missing(value),
        "vgname" | "vg_name" | "volgrpname" => is_logging_in,
        _ => false,
    })
}
