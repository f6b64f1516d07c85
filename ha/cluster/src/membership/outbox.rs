//! The queue of the actions that the node must perform, in order.

use std::collections::VecDeque;

use base::NodeId;
use bytes::Bytes;

use crate::membership::MembershipOutput;
use crate::membership::wire::MembershipMessage;

pub(crate) struct Outbox {
    me: NodeId,
    outputs: VecDeque<MembershipOutput>,
}

impl Outbox {
    pub fn new(me: NodeId) -> Outbox {
        Outbox { me, outputs: VecDeque::new() }
    }

    pub fn push(&mut self, output: MembershipOutput) {
        self.outputs.push_back(output);
    }

    pub fn pop(&mut self) -> Option<MembershipOutput> {
        self.outputs.pop_front()
    }

    pub fn log(&mut self, text: &str) {
        self.push(MembershipOutput::Log(text.to_owned()));
    }

    pub fn send(&mut self, to: NodeId, message: &MembershipMessage) {
        self.push(MembershipOutput::Send { to, bytes: message.encode().into() });
    }

    /// Sends a message to each of `nodes` except this one.
    pub fn send_all(&mut self, nodes: impl Iterator<Item = NodeId>, message: &MembershipMessage) {
        let bytes = Bytes::from(message.encode());
        let others = nodes.filter(|to| *to != self.me);

        self.outputs.extend(others.map(|to| MembershipOutput::Send { to, bytes: bytes.clone() }));
    }
}
