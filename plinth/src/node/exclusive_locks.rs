//! Connects the volume manager to the lock manager's exclusive locks on volumes.

use std::sync::Arc;
use std::time::Duration;

use ha_engine::lock_service::{ExclusiveLockError, LockService};

use super::context::NodeContext;
use super::locks;

/// See [`LockService::acquire_exclusive`].
pub fn acquire(context: &Arc<NodeContext>, name: &str, timeout: Duration) -> Result<(), ExclusiveLockError> {
    context.state::<LockService>().acquire_exclusive(&locks::host(context), name, timeout)
}

/// See [`LockService::release_exclusive`].
pub fn release(context: &Arc<NodeContext>, name: &str) {
    context.state::<LockService>().release_exclusive(&locks::host(context), name);
}
