//! Connects the volume manager to the lock manager's exclusive locks on volumes.

use std::sync::Arc;
use std::time::Duration;

pub use ha_engine::lock_service::Mode;
use ha_engine::lock_service::{ExclusiveLockError, LockService};

use super::context::NodeContext;
use super::locks;

/// See [`LockService::acquire_exclusive`].
pub fn acquire(
    context: &Arc<NodeContext>,
    name: &str,
    mode: Mode,
    timeout: Duration,
) -> Result<(), ExclusiveLockError> {
    context.state::<LockService>().acquire_exclusive(&locks::host(context), name, mode, timeout)
}

/// See [`LockService::holds_volume_lock`].
pub fn is_held(context: &NodeContext, name: &str) -> bool {
    context.state::<LockService>().holds_volume_lock(name)
}

/// See [`LockService::share_volume_lock`].
pub fn share(context: &NodeContext, name: &str) {
    context.state::<LockService>().share_volume_lock(name);
}

/// See [`LockService::release_exclusive`].
pub fn release(context: &Arc<NodeContext>, name: &str) {
    context.state::<LockService>().release_exclusive(&locks::host(context), name);
}
