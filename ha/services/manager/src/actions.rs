//! The outputs of the service manager's state machine.

use base::NodeId;

use crate::agent::AgentCall;
use crate::api::AdminRefusal;
use crate::event::ManagerEvent;
use crate::persisted::{AdminSettings, Ledger};
use crate::wire::ManagerMessage;

/// Identifies an agent run or an administrative request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub(crate) u64);

/// An action for the caller to perform. Actions must be performed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ManagerAction {
    /// Send the message to the group. No message may be dropped unless the node is evicted.
    Say(Vec<u8>),
    /// Run an agent, and pass its result to [`crate::Manager::answered`].
    Run(Ticket, AgentCall),
    /// Save the ledger for the next daemon, before running any agent.
    Note(Ledger),
    /// Persist the settings permanently.
    Keep(AdminSettings),
    /// Ask the cluster to fence a member.
    Fence(NodeId),
    /// Announce the service addresses again, because the network may have healed.
    Announce,
    /// Log the event.
    LogEvent(ManagerEvent),
    /// Call the group's `released`.
    Release,
    /// Leave the group. This is the last action.
    Part,
}

/// Why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedRequest {
    /// The machine-readable reason.
    pub refusal: AdminRefusal,
    /// The human-readable message.
    pub words: String,
}

#[derive(Default)]
pub(crate) struct ManagerOutbox {
    pub messages: Vec<ManagerMessage>,
    pub acts: Vec<ManagerAction>,
}

impl ManagerOutbox {
    pub fn say(&mut self, message: ManagerMessage) {
        self.messages.push(message);
    }

    pub fn tell(&mut self, event: ManagerEvent) {
        self.acts.push(ManagerAction::LogEvent(event));
    }
}
