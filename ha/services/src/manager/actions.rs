//! The outputs of the service manager's state machine.

use base::NodeId;

use crate::manager::agent::AgentCall;
use crate::manager::api::AdminRefusal;
use crate::manager::event::ManagerEvent;
use crate::manager::extension::Extension;
use crate::manager::persisted::{AdminSettings, Ledger};
use crate::manager::unguarded::UnguardedNodes;
use crate::manager::wire::ManagerMessage;

/// Identifies an agent run or an administrative request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub(crate) u64);

/// An action for the caller to perform. Actions must be performed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ManagerAction {
    /// Send the message to the group. No message may be dropped unless the node is evicted.
    Broadcast(Vec<u8>),
    /// Run an agent, and pass its result to [`crate::manager::Manager::on_agent_result`].
    Run(Ticket, AgentCall),
    /// Save the ledger for the next daemon, before running any agent.
    SaveLedger(Ledger),
    /// Write the settings to stable storage.
    PersistSettings(AdminSettings),
    /// Write the list to stable storage.
    PersistUnguarded(UnguardedNodes),
    /// Ask the cluster to fence a member.
    Fence(NodeId),
    /// Announce the service addresses again, because the network may have healed.
    Announce,
    /// Log the event.
    LogEvent(ManagerEvent),
    /// Report that this evicted node has released its resources, by calling the group's `released`.
    Release,
    /// Leave the group. This is the last action.
    LeaveGroup,
}

/// Why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedRequest {
    /// The machine-readable reason.
    pub refusal: AdminRefusal,
    /// The human-readable message.
    pub message: String,
}

#[derive(Default)]
pub(crate) struct ManagerOutbox {
    pub messages: Vec<ManagerMessage>,
    pub actions: Vec<ManagerAction>,
}

impl ManagerOutbox {
    pub fn broadcast(&mut self, message: ManagerMessage) {
        self.messages.push(message);
    }

    pub fn broadcast_extension(&mut self, extension: Extension) {
        self.broadcast(ManagerMessage::Extension(extension));
    }

    pub fn log_event(&mut self, event: ManagerEvent) {
        self.actions.push(ManagerAction::LogEvent(event));
    }
}
