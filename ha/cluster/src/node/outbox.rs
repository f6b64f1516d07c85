//! The queue of the actions that the driver must perform, and what the driver has last been told.

use std::collections::VecDeque;

use base::{Incarnation, NodeId};

use crate::node::configuration::Addresses;
use crate::node::group::Groups;
use crate::node::{NodeEvent, NodeOutput, StartupRecord, View, log_lines};

#[derive(Default)]
pub(crate) struct Outbox {
    outputs: VecDeque<NodeOutput>,
    /// The last reported quorum state and its reason.
    quorate: Option<(bool, String)>,
    /// The members of the last reported view.
    previous_members: Vec<(NodeId, Incarnation)>,
}

impl Outbox {
    pub fn push(&mut self, output: NodeOutput) {
        self.outputs.push_back(output);
    }

    pub fn pop(&mut self) -> Option<NodeOutput> {
        self.outputs.pop_front()
    }

    pub fn log(&mut self, text: String) {
        self.push(NodeOutput::Log(text));
    }

    pub fn emit_event(&mut self, event: NodeEvent) {
        self.push(NodeOutput::Event(event));
    }

    pub fn emit_group_events(&mut self, groups: &mut Groups) {
        for (group, event) in groups.take_pending_events() {
            self.emit_event(NodeEvent::Group { group, event });
        }
    }

    /// Persists the startup record, if it has changed.
    pub fn store_startup_record(&mut self, changed: Option<StartupRecord>) {
        self.outputs.extend(changed.map(NodeOutput::Mark));
    }

    /// Logs how `view` differs from the last one.
    pub fn log_view(&mut self, addresses: &Addresses, view: &View) {
        for line in log_lines::view_change(addresses, &self.previous_members, view) {
            self.log(line);
        }

        self.previous_members = view.members.iter().map(|m| (m.id, m.incarnation)).collect();
    }

    /// Returns the members of the last reported view.
    pub fn reported_members(&self) -> impl Iterator<Item = NodeId> {
        self.previous_members.iter().map(|(id, _)| *id)
    }

    /// Reports a gain or loss of quorum. If only the reason differs, it is just recorded.
    pub fn report_quorum(&mut self, quorate: bool, reason: String) {
        let was_quorate = self.quorate.replace((quorate, reason.clone())).map(|previous| previous.0);
        if was_quorate != Some(quorate) {
            self.log(log_lines::quorum(quorate, &reason));
            self.emit_event(NodeEvent::Quorum { quorate, reason });
        }
    }

    pub fn reported_quorum(&self) -> Option<&(bool, String)> {
        self.quorate.as_ref()
    }
}
