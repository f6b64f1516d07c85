//! The machine that runs services on a cluster: one [`Manager`] on each node, all of them members of the group [`GROUP`].
//!
//! ```text
//!            ┌──────────────── the group's one order ◀───────────────────────────────┐
//!            ▼                                                                       │
//!   agreed state, alike on all ─▶ on the oldest member: ha_services' plan ─▶ orders ─┤
//!            └─▶ orders for this node ─▶ worker ─▶ agents ─▶ done, failed, found ────┘
//! ```
//!
//! One node plans, so that releases which place differently can be in one cluster; since all have the state and know what is
//! under way, the next one goes on where it ended. What holds:
//!
//! - An order counts only if nothing that bears on a plan has happened since the state that it was made from.
//! - A node alone says what runs on it. Nothing starts until every member has said so for the present configuration.
//! - A fence proves that a *daemon* does no harm. Where the node is in the cluster again, the proof may be no more than a restart of
//!   the daemon, under which services go on: then its own word is waited for.
//! - A slow agent holds up its family (the services that constraints tie to its own), and no others.
//! - A node that is evicted stops what it has before it comes back, and one without quorum does after a grace.
//! - A resource is in the node's ledger before its agent starts it, so that the next daemon can stop it whatever the configuration
//!   says by then.

mod acts;
pub mod agent;
mod agreed;
pub mod api;
mod catalog;
mod coordinator;
mod course;
mod event;
mod machine;
mod newcomer;
mod problems;
mod retreat;
mod status;
mod stored;
mod view;
mod wire;
mod wishes;
mod worker;

pub use acts::{Act, Refused, Ticket};
pub use catalog::Catalog;
pub use event::{Event, Level};
pub use machine::{Manager, Now, Setup};
pub use stored::{Kept, Ledger};
pub use view::{PATIENCE, Sign};

/// The name of the group.
pub const GROUP: &str = "services";
