//! Requests to the node daemon, each with a timeout.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use base::Root;
use initiator_engine::api::ConnectParams;
use initiator_engine::local::exit_code::{AdmError, AdmExitCode};
use initiator_engine::local::operations::error_kind_of;
use runtime::control::{CallError, Failure, Operation};

/// The maximum number of concurrent requests.
const CONCURRENT_REQUESTS_MAX: usize = 32;
/// The time allowed for the daemon in addition to a request's own timeouts.
const DAEMON_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);

/// Sends a request for the operation `O`, and waits at most `timeout`.
pub fn request<O: Operation>(
    root: &Root,
    body: &O::Request,
    timeout: Duration,
) -> Result<O::Reply, AdmError> {
    tool::request::<O>(root, body, timeout).map_err(|e| adm_error(&e))
}

/// Converts a failed request to an error with the matching exit code.
pub fn adm_error(e: &CallError) -> AdmError {
    let code = match e {
        CallError::NoDaemon { source, .. } if source.kind() == std::io::ErrorKind::PermissionDenied => {
            AdmExitCode::Access
        }
        CallError::NoDaemon { .. } => AdmExitCode::NoDaemon,
        CallError::TimedOut { .. } => AdmExitCode::RequestTimeout,
        CallError::Broken { .. } => AdmExitCode::Communication,
        CallError::Refused(failure) if failure.kind == Failure::ACCESS => AdmExitCode::Access,
        CallError::Refused(failure) if failure.kind == Failure::VERSION => AdmExitCode::Communication,
        CallError::Refused(failure) => error_kind_of(failure).map_or(AdmExitCode::Other, AdmExitCode::from),
    };
    AdmError::new(code, e.to_string())
}

/// Returns the timeout for a login or discovery, which allows the full login timeout for every attempt.
pub fn login_reply_timeout(connect: &ConnectParams) -> Duration {
    let attempts = connect.limits.initial_login_retry_max.saturating_add(1).min(1000);
    Duration::from_secs(u64::from(connect.limits.login_timeout.max(1))) * attempts + DAEMON_TIMEOUT_MARGIN
}

pub fn logout_reply_timeout(connect: &ConnectParams) -> Duration {
    Duration::from_secs(u64::from(connect.limits.logout_timeout)) + DAEMON_TIMEOUT_MARGIN
}

/// Runs `work` on all `jobs` concurrently. Passes the results to `report` in job order, each as soon as its job and all earlier jobs
/// have finished.
pub fn run_concurrently<J: Sync, T: Send>(
    jobs: &[J],
    work: &(impl Fn(&J) -> Result<T, AdmError> + Sync),
    mut report: impl FnMut(&J, Result<T, AdmError>),
) {
    let next = AtomicUsize::new(0);
    let (done, receivers): (Vec<_>, Vec<_>) = jobs.iter().map(|_| mpsc::channel()).unzip();
    std::thread::scope(|scope| {
        for _ in 0..jobs.len().min(CONCURRENT_REQUESTS_MAX) {
            let next = &next;
            let done = done.clone();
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
        for (job, receiver) in jobs.iter().zip(&receivers) {
            let lost = || {
                Err(AdmError::new(AdmExitCode::Internal, "an iscsiadm worker thread exited without a result"))
            };
            report(job, receiver.recv().unwrap_or_else(|_| lost()));
        }
    });
}
