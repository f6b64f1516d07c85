//! Sends requests for which the daemon returns the list of services in chunks.

use base::Root;
use runtime::control::{CallError, ControlClient, Operation};
use serde::de::DeserializeOwned;
use tool::LONG_REQUEST_TIMEOUT;

/// Requests `O` and assembles the chunks. This also works for a user with read-only access.
pub fn request_chunked<O: Operation, S: DeserializeOwned>(
    root: &Root,
    request: &O::Request,
    services: fn(&mut O::Reply) -> &mut Vec<S>,
) -> Result<O::Reply, CallError> {
    let mut chunks = Vec::new();
    let on_chunk = |chunk| chunks.push(serde_json::from_value::<Vec<S>>(chunk));
    let mut reply =
        ControlClient::connect_read_only(root)?.request_with::<O>(request, LONG_REQUEST_TIMEOUT, on_chunk)?;

    for chunk in chunks {
        services(&mut reply)
            .extend(chunk.map_err(|e| CallError::Broken { op: O::NAME.into(), source: e.into() })?);
    }
    Ok(reply)
}
