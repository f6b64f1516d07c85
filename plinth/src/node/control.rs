//! The request handler of the control socket.

use std::sync::Weak;

use runtime::control::{ControlHandler, ControlRequest, Failure, PeerCredentials};
use serde_json::Value;

use super::subsystems::Subsystems;

/// Dispatches requests to the node's subsystems while they exist.
pub struct ControlDispatcher(pub Weak<Subsystems>);

impl ControlDispatcher {
    /// Handles a request. `is_read_only_client` marks a read-only client, which may neither change anything nor read data.
    pub fn serve_request(
        &self,
        (peer, is_read_only_client): (PeerCredentials, bool),
        op: &str,
        body: Value,
        progress: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        tracing::debug!(pid = peer.pid, uid = peer.uid, op, "received control request");
        let subsystems = self
            .0
            .upgrade()
            .ok_or_else(|| Failure::new(Failure::STOPPING, "the node daemon is shutting down"))?;

        subsystems
            .serve_request(&mut ControlRequest::new(op, body, progress).by(peer.pid, is_read_only_client))
    }
}

impl ControlHandler for ControlDispatcher {
    fn handle(
        &self,
        peer: PeerCredentials,
        op: &str,
        body: Value,
        progress: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        self.serve_request((peer, false), op, body, progress)
    }
}
