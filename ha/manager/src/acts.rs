//! The outputs of the service manager's state machine.

use base::NodeId;

use crate::agent::Call;
use crate::api::Refusal;
use crate::event::Event;
use crate::stored::{Kept, Ledger};
use crate::wire::Message;

/// Identifies an agent run or an administrative request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub(crate) u64);

/// An action for the caller to perform. Actions must be performed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Act {
    /// Send the message to the group. No message may be dropped unless the node is evicted.
    Say(Vec<u8>),
    /// Run an agent, and pass its result to [`crate::Manager::answered`].
    Run(Ticket, Call),
    /// Save the ledger for the next daemon, before running any agent.
    Note(Ledger),
    /// Persist the settings permanently.
    Keep(Kept),
    /// Ask the cluster to fence a member.
    Fence(NodeId),
    /// Announce the service addresses again, because the network may have healed.
    Announce,
    /// Log the event.
    Tell(Event),
    /// Call the group's `released`.
    Release,
    /// Leave the group. This is the last action.
    Part,
}

/// Why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The machine-readable reason.
    pub refusal: Refusal,
    /// The human-readable message.
    pub words: String,
}

#[derive(Default)]
pub(crate) struct Out {
    pub messages: Vec<Message>,
    pub acts: Vec<Act>,
}

impl Out {
    pub fn say(&mut self, message: Message) {
        self.messages.push(message);
    }

    pub fn tell(&mut self, event: Event) {
        self.acts.push(Act::Tell(event));
    }
}
