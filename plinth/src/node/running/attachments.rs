//! The attached block devices.
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use attach::AttachmentManager;
use attach::AutomaticDevices;

use crate::node::context::NodeContext;

/// How long the start of the daemon waits for the block devices of restored volumes and replicas.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct AttachmentsState(pub OnceLock<(Arc<AttachmentManager>, Arc<AutomaticDevices>)>);

/// The attachment manager, if it is running. This subsystem starts before the subsystems that use the manager.
pub fn manager(context: &NodeContext) -> Option<Arc<AttachmentManager>> {
    context.state::<AttachmentsState>().0.get().map(|(manager, _)| Arc::clone(manager))
}

/// The automatic block devices, if the attachment manager is running.
pub fn automatic(context: &NodeContext) -> Option<Arc<AutomaticDevices>> {
    context.state::<AttachmentsState>().0.get().map(|(_, automatic)| Arc::clone(automatic))
}

/// Starts creating automatic block devices, and waits briefly for them. The target must have read its configuration.
pub fn start_automatic_devices(context: &NodeContext) {
    let Some(automatic) = automatic(context) else { return };
    match automatic.start() {
        Ok(()) => automatic.settle(|_| true, RESTORE_TIMEOUT),
        Err(e) => {
            tracing::error!(error = %e, "cannot start the thread that creates block devices; use `plinth attach`");
        }
    }
}

/// Returns the name under which the registry lists the device `name`.
pub fn registered_name(context: &NodeContext, name: String) -> String {
    attach::registered_name(&context.registry, name)
}
