//! A node that has just come to its cluster is given services before it has its disks: sessions log in, replicas become primary and
//! clustered volumes active at the same time. A start that failed for that would keep the service from the node until a cleanup.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::lock;
use ha_agents::Call;

use crate::node::context::Context;
use crate::node::membership::Membership;
use crate::node::{attachments, initiator};

/// For how long after that a disk may still come.
const YOUNG: Duration = Duration::from_secs(30);

/// Whether a start is to wait for a disk.
pub fn are_coming(context: &Arc<Context>) -> impl Fn(&Call) -> bool + Send + Sync + use<> {
    let came = Arc::new(Mutex::new(Instant::now()));
    let (told, node) = (Arc::clone(&came), Arc::downgrade(context));
    context.state::<Membership>().follow(move || *lock(&told) = Instant::now());
    move |call| {
        let is_young = lock(&came).elapsed() < YOUNG;
        is_young && node.upgrade().is_some_and(|context| lacks(&context, call))
    }
}

fn lacks(context: &Context, call: &Call) -> bool {
    let logs_in = context.state::<initiator::Running>().is_coming_up();
    // A node without any device of its own has nothing of which another one could come.
    let may_come = logs_in || !context.registry.names().is_empty();
    let is_missing = |path: &String| {
        let name = attachments::registered(context, path.clone());
        path.starts_with("/dev/") && context.registry.get(&name).is_none() && !Path::new(path).exists()
    };
    call.parameters.iter().any(|(name, value)| match name.as_str() {
        "device" | "path" => may_come && is_missing(value),
        "vgname" | "vg_name" | "volgrpname" => logs_in,
        _ => false,
    })
}
