//! Removes the paths that a shared disk gains after it was admitted, unless fencing reaches them too.
//!
//! The kernel's multipath driver uses a new path immediately, so its paths are polled. The user-space initiator holds a new path until
//! it is admitted. One that was refused is checked again here, because its server may only have been unreachable.

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::lock;
use initiator_engine::manager::RunningInitiator;
use runtime::task::Worker;

use crate::node::context::NodeContext;
use crate::node::fence_coverage::shared_devices;
use crate::node::fence_reach::StorageFencing;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
struct PathMonitor {
    worker: Mutex<Option<Worker>>,
    /// The paths that were refused, or could not be removed.
    problems: Mutex<BTreeSet<String>>,
}

/// Starts the monitor unless it is already running.
pub fn start(context: &Arc<NodeContext>) -> io::Result<()> {
    let monitor = context.state::<PathMonitor>();
    let mut worker = lock(&monitor.worker);
    if worker.is_some() {
        return Ok(());
    }

    let context = Arc::downgrade(context);
    let poll = move || {
        let Some(context) = context.upgrade() else { return ControlFlow::Break(()) };
        let refusals = context.state::<RunningInitiator>().admit_paths();
        let mut problems = remove_unreached_paths(&context);
        problems.extend(refusals.into_iter().map(|refusal| refusal.message));

        *lock(&context.state::<PathMonitor>().problems) = problems;
        ControlFlow::Continue(())
    };

    *worker = Some(Worker::every("fence-paths", POLL_INTERVAL, poll)?);
    Ok(())
}

/// Describes the paths that fencing does not reach.
pub fn problems(context: &NodeContext) -> BTreeSet<String> {
    lock(&context.state::<PathMonitor>().problems).clone()
}

fn remove_unreached_paths(context: &NodeContext) -> BTreeSet<String> {
    let mut problems = BTreeSet::new();
    let devices = shared_devices(context);
    let Some(fencing) =
        devices.first().and_then(|_| StorageFencing::active(context)).filter(StorageFencing::has_methods)
    else {
        return problems;
    };

    for (path, reason) in devices.iter().flat_map(|device| fencing.unreached_paths(context, device)) {
        match take_offline(&path) {
            Ok(true) => tracing::error!("removed a path to a shared disk, because {reason}"),
            Ok(false) => {}
            Err(error) => {
                problems
                    .insert(format!("cannot remove a path to a shared disk ({error}), although {reason}"));
            }
        }
    }

    problems
}

/// Returns whether the path was still in use. The session may belong to open-iscsi, so it stays. multipathd fails the path of a disk
/// that is offline.
fn take_offline(disk: &Path) -> io::Result<bool> {
    let state = disk.join("device/state");
    if std::fs::read_to_string(&state)?.trim() != "running" {
        return Ok(false);
    }

    std::fs::write(state, "offline\n").map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_kernel_disk_is_taken_offline_once() {
        let directory = world::TestDir::new();
        let state = directory.write_file("/sdb/device/state", "running\n");

        assert_eq!([(); 2].map(|()| take_offline(&directory.path("/sdb")).unwrap()), [true, false]);
        assert_eq!(std::fs::read_to_string(state).unwrap(), "offline\n");
    }
}
