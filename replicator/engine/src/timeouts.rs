//! How long other threads wait for an engine.

use std::time::Duration;

pub(crate) const ENGINE_CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Retry delay for a request that conflicted with another operation.
pub(crate) const CONFLICT_RETRY_DELAY: Duration = Duration::from_millis(20);
