//! The queue of the actions that the node must perform, and the broadcasts that have not come back yet.

use std::collections::VecDeque;

use base::NodeId;

use crate::fence::FenceOutput;
use crate::fence::state::FenceBroadcast;

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    outputs: VecDeque<FenceOutput>,
    /// This node's broadcasts that have not been delivered yet.
    undelivered: Vec<FenceBroadcast>,
    last_id: u64,
}

impl Outbox {
    pub fn push(&mut self, output: FenceOutput) {
        self.outputs.push_back(output);
    }

    pub fn pop(&mut self) -> Option<FenceOutput> {
        self.outputs.pop_front()
    }

    /// Returns an unused ID for a [`FenceOutput::Run`].
    pub fn next_request_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn log(&mut self, text: String) {
        self.outputs.push_back(FenceOutput::Log(text));
    }

    /// Broadcasts a message, unless an identical one is in flight.
    pub fn send_broadcast(&mut self, broadcast: FenceBroadcast) {
        if !self.undelivered.contains(&broadcast) {
            self.outputs.push_back(FenceOutput::Broadcast(broadcast.encode()));
            self.undelivered.push(broadcast);
        }
    }

    /// Whether one of this node's undelivered broadcasts matches.
    pub fn is_in_flight(&self, is_match: impl Fn(&FenceBroadcast) -> bool) -> bool {
        self.undelivered.iter().any(is_match)
    }

    /// Whether this node's broadcast that `node` is fenced is still in flight.
    pub fn is_proof_in_flight(&self, node: NodeId) -> bool {
        self.is_in_flight(
            |pending| matches!(pending, FenceBroadcast::Done { record, .. } if record.node == node),
        )
    }

    /// Stops waiting for the broadcasts that `keep` rejects, so that they can be sent again.
    pub fn retain_in_flight(&mut self, keep: impl FnMut(&FenceBroadcast) -> bool) {
        self.undelivered.retain(keep);
    }
}
