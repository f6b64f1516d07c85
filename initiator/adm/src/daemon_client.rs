//! Requests to the node daemon, each with a timeout.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use base::Root;
use control::{CallError, Failure};
use initiator_engine::api::{ConnectParams, InitiatorErrorKind};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::exit_code::{AdmError, AdmExitCode};

/// The maximum number of concurrent requests.
const CONCURRENT_REQUESTS_MAX: usize = 32;
/// The time allowed for the daemon in addition to a request's own timeouts.
const DAEMON_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);

/// Sends `op` with `body`, and waits at most `limit`.
pub fn ask<T: DeserializeOwned>(
    root: &Root,
    op: &str,
    body: &impl Serialize,
    limit: Duration,
) -> Result<T, AdmError> {
    tool::ask(root, op, body, limit).map_err(|e| fault(&e))
}

fn fault(e: &CallError) -> AdmError {
    let code = match e {
        CallError::NoDaemon { source, .. } if source.kind() == std::io::ErrorKind::PermissionDenied => {
            AdmExitCode::Access
        }
        CallError::NoDaemon { .. } => AdmExitCode::NoDaemon,
        CallError::TimedOut { .. } => AdmExitCode::RequestTimeout,
        CallError::Broken { .. } => AdmExitCode::Communication,
        CallError::Refused(failure) => match failure.kind.name() {
            "access" => AdmExitCode::Access,
            "version" => AdmExitCode::Communication,
            kind => serde_json::from_value::<InitiatorErrorKind>(kind.into())
                .map_or(AdmExitCode::Other, AdmExitCode::from),
        },
    };
    AdmError::new(code, e.to_string())
}

/// Returns the timeout for a login or discovery, which allows the full login timeout for every attempt.
pub fn patience(connect: &ConnectParams) -> Duration {
    let attempts = connect.limits.initial_login_retry_max.saturating_add(1).min(1000);
    Duration::from_secs(u64::from(connect.limits.login_timeout.max(1))) * attempts + DAEMON_TIMEOUT_MARGIN
}

/// Returns the timeout for a logout.
pub fn logout_reply_timeout(connect: &ConnectParams) -> Duration {
    Duration::from_secs(u64::from(connect.limits.logout_timeout)) + DAEMON_TIMEOUT_MARGIN
}

/// Runs `work` on all `jobs` concurrently. Passes the results to `tell` in job order, each as soon as all earlier ones have been
/// passed.
pub fn at_once<J: Sync, T: Send>(
    jobs: &[J],
    work: &(impl Fn(&J) -> Result<T, AdmError> + Sync),
    mut tell: impl FnMut(&J, Result<T, AdmError>),
) {
    let next = AtomicUsize::new(0);
    let (done, ends): (Vec<_>, Vec<_>) = jobs.iter().map(|_| mpsc::channel()).unzip();
    std::thread::scope(|scope| {
        for _ in 0..jobs.len().min(CONCURRENT_REQUESTS_MAX) {
            let (next, done) = (&next, done.clone());
            scope.spawn(move || {
                while let Some((job, done)) = {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    jobs.get(at).zip(done.get(at))
                } {
                    // The receiver is gone if the command has ended early.
                    let _ = done.send(work(job));
                }
            });
        }
        drop(done);
        for (job, end) in jobs.iter().zip(&ends) {
            let lost = || Err(AdmError::new(AdmExitCode::Internal, "a thread of iscsiadm ended"));
            tell(job, end.recv().unwrap_or_else(|_| lost()));
        }
    });
}
