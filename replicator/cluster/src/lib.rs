//! A replicated device whose two nodes are in one cluster: where they lose each other, the cluster says who goes on.
//!
//! ```text
//!   cluster's group ─ News ─▶ Referee ─ Word ─▶ Guard ─ Step ─▶ the device's machine, its connection, its users
//!                               ▲                                                  │
//!                               └────────────── "the peer is lost" ────────────────┘
//! ```
//!
//! [`Referee`] is one for each node, and decides alike on both; [`Guard`] is one for each resource.

mod guard;
mod referee;
mod rules;

pub use guard::{Guard, Step, waits_for_word};
pub use referee::Referee;
pub use rules::Act;

/// What the cluster says to a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Word {
    /// The peer is a member: both may connect.
    Together,
    /// The peer is no member, or it is not said yet who goes on: nobody connects.
    Apart,
    /// The peer does nothing with its data any more: this node goes on without it.
    Harmless,
    /// Others may go on without this node: it does not. With the reason.
    GiveUp(String),
    /// The same for lack of quorum: nobody has gone on without this node, unless [`Word::GiveUp`] follows.
    Withdraw(String),
}
