//! The lock manager of a node ([`ha_dlm`]) with its threads and connections.
//!
//! ```text
//!   callers ── Locks ──▶ ┌ "locks": one thread ┐ ◀── News ── a thread for each lockspace's group
//!                        │  ha_dlm::Dlm        │
//!   TCP, encrypted ────▶ └─────────────────────┘ ──▶ a writer for each member
//! ```
//!
//! Between two members there is one connection, made by the one with the lower number, and encrypted by the cluster's key ([`ha_stream`]).
//! Where it breaks, the machine tells the other end anew what it has. A node that wants to know of a lockspace that it is not in
//! makes one, too.
//!
//! Locks belong to processes ([`Locks::lock`]), or to a command and all that it has started ([`Locks::claim`]). Whoever ends gives up what it held,
//! however it ended; a lockspace that this node loses takes all of its locks along, and whoever held one hears of it ([`Locks::wait_for_loss`]).
//! The other nodes may have these locks once their users here have ended. A part of the daemon that has many locks, and waits for none, opens a
//! [`session`].
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod api;
mod claims;
mod cluster;
mod diary;
mod driver;
pub mod family;
mod links;
mod locks;
mod processes;
mod progress;
mod questions;
mod reports;
pub mod session;
mod spaces;
pub mod waiter;

pub use cluster::{Cluster, Member};
pub use ha_dlm::Refusal;
pub use links::PORT;
pub use locks::{Locks, Relies, Trouble};
