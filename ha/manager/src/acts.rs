//! What comes out of a manager.

use base::NodeId;

use crate::agent::Call;
use crate::api::Refusal;
use crate::event::Event;
use crate::stored::{Kept, Ledger};
use crate::wire::Message;

/// Names a run of an agent, or a wish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub(crate) u64);

/// What is to be done, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Act {
    /// Send it to the group. None may be left out, unless the node is evicted.
    Say(Vec<u8>),
    /// Run an agent, and tell [`crate::Manager::answered`].
    Run(Ticket, Call),
    /// Write it where the next daemon finds it, before any agent is run.
    Note(Ledger),
    /// Write it for good.
    Keep(Kept),
    /// Have the cluster fence a member.
    Fence(NodeId),
    /// The network may have healed: addresses are announced again.
    Announce,
    /// Log it.
    Tell(Event),
    /// The group's `released`.
    Release,
    /// Leave the group. Nothing follows.
    Part,
}

/// Why a question has no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// For programs.
    pub refusal: Refusal,
    /// For people.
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
