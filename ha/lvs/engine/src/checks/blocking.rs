//! Keeps slow work off the checker's thread.

use crate::checks::failure::{ProbeFailure, ProbeResult};

/// Runs blocking or CPU-intensive work on another thread.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> ProbeResult<T> + Send + 'static,
) -> ProbeResult<T> {
    // tokio panics if the system cannot create a thread.
    let spawned =
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| tokio::task::spawn_blocking(work)));
    let task = spawned.map_err(|_| ProbeFailure::DirectorSide("cannot start a thread".into()))?;
    task.await.map_err(|error| ProbeFailure::DirectorSide(error.to_string()))?
}
