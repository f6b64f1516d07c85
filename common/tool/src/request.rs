//! Requests to the node daemon.

use std::time::Duration;

use base::Root;
use runtime::control::{CallError, ControlClient, Operation};

/// The timeout for a request that the daemon can answer from its own state.
pub const SHORT_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a request that involves the kernel or other hosts.
pub const LONG_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The polling interval for repeated requests.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Sends a request for the operation `O` to the daemon of `root`.
pub fn request<O: Operation>(
    root: &Root,
    request: &O::Request,
    timeout: Duration,
) -> Result<O::Reply, CallError> {
    ControlClient::connect(root)?.request::<O>(request, timeout)
}

/// Like `request`, for a read-only operation without arguments, which users with view-only access may also send.
pub fn query<O: Operation<Request = ()>>(root: &Root) -> Result<O::Reply, CallError> {
    ControlClient::connect_read_only(root)?.request::<O>(&(), SHORT_REQUEST_TIMEOUT)
}
