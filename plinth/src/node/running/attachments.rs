//! The attached block devices.
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub use attach::AttachmentManager;
use attach::AutomaticDevices;

use crate::node::context::{NodeContext, names_of};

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

/// Returns `device` and its names in the registry. `device` may also be an attached block device, or a link to one.
pub fn aliases(context: &NodeContext, device: &str) -> Vec<String> {
    // Resolve only paths in /dev, because any other path may be on a stalled file system.
    let path = device.starts_with("/dev/").then(|| std::fs::canonicalize(device).ok()).flatten();
    let attached_devices = manager(context).map(|manager| manager.list()).unwrap_or_default();
    let name =
        attached_devices.into_iter().find(|entry| Some(&entry.path) == path.as_ref()).map(|entry| entry.name);
    let name = name.unwrap_or_else(|| registered_name(context, device.to_owned()));

    names_of(&context.registry, &name).into_iter().chain([name, device.to_owned()]).collect()
}
