//! Requests whose reply delivers its services in chunks.

use base::Root;
use control::{CallError, ControlClient};
use serde::de::DeserializeOwned;
use tool::LONG_REQUEST_TIMEOUT;

/// Calls `op` and assembles the chunks. This also works for a user with read-only access.
pub fn gather<T: DeserializeOwned, S: DeserializeOwned>(
    root: &Root,
    op: &str,
    request: &impl serde::Serialize,
    services: fn(&mut T) -> &mut Vec<S>,
) -> Result<T, CallError> {
    let mut pieces = Vec::new();
    let piece = |piece| pieces.push(serde_json::from_value::<Vec<S>>(piece));
    let mut whole: T =
        ControlClient::connect_read_only(root)?.call_with(op, request, LONG_REQUEST_TIMEOUT, piece)?;
    for piece in pieces {
        services(&mut whole)
            .extend(piece.map_err(|e| CallError::Broken { op: op.into(), source: e.into() })?);
    }
    Ok(whole)
}
