//! Tells the users of replicated devices when a device opens, closes or changes.
//!
//! This has its own thread because it waits for the target. The target may be waiting for requests that only the cluster's verdict can
//! end, so the thread that delivers verdicts must never wait for it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use attach::Attachment;
use replicator_engine::Replicator;

use super::backlog::Backlog;
use crate::node::context::NodeContext;
use crate::node::{attachments, target};

/// An event on a device. See [`replicator_engine::cluster::ReplicaEvent`].
#[derive(PartialEq)]
pub enum DeviceEvent {
    Appeared { minor: u32 },
    Changed(String),
    Opened(String),
    Closed(String),
}

/// Starts the thread.
pub fn start(
    context: Weak<NodeContext>,
    replicator: Arc<Replicator>,
) -> std::io::Result<Backlog<DeviceEvent>> {
    // The attachments of closed devices, so that they can be restored.
    let mut detached: BTreeMap<String, Attachment> = BTreeMap::new();
    Backlog::start("replica-users", move |event| {
        let Some(context) = context.upgrade() else { return };
        match event {
            DeviceEvent::Appeared { minor } => super::came(&context, &replicator, minor),
            DeviceEvent::Changed(device) => context.state::<target::RunningTarget>().follow(&device),
            DeviceEvent::Opened(device) => {
                context.state::<target::RunningTarget>().renew(&device);
                if let (Some(gone), Some(attached)) =
                    (detached.remove(&device), attachments::attached(&context))
                {
                    attached.restore(&gone);
                }
            }
            DeviceEvent::Closed(device) => {
                match attachments::attached(&context).map(|attached| attached.detach(&device, true)) {
                    Some(Ok(gone)) => {
                        tracing::warn!(
                            "{} was detached by force: what uses it gets errors",
                            gone.path.display()
                        );
                        detached.insert(device, gone);
                    }
                    Some(Err(e)) if !e.is_not_attached() => tracing::error!("{device}: {e}"),
                    _ => {}
                }
            }
        }
    })
}
