//! The request handler of the control socket.

use std::sync::Weak;

use control::{Failure, Handler, Peer};
use serde_json::Value;

use super::parts::Parts;
use super::question::Question;

/// Dispatches requests to the node's subsystems while they exist.
pub struct Control(pub Weak<Parts>);

impl Control {
    /// Handles a request. `looks_on` marks a read-only client, which may neither change anything nor read data.
    pub fn answer(
        &self,
        (peer, looks_on): (Peer, bool),
        op: &str,
        body: Value,
        progress: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        tracing::debug!("process {} of user {} asks {op}", peer.pid, peer.uid);
        let parts = self.0.upgrade().ok_or_else(|| Failure::new("stopping", "the node daemon is ending"))?;
        parts.answer(&mut Question::new(op, body, progress).by(peer.pid, looks_on))
    }
}

impl Handler for Control {
    fn handle(
        &self,
        peer: Peer,
        op: &str,
        body: Value,
        progress: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        self.answer((peer, false), op, body, progress)
    }
}
