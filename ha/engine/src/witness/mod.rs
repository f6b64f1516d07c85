//! Both ends of the channel to a witness (TCP, port 5406), whose machines are in ha/witness.
//!
//! | part | what it is |
//! |---|---|
//! | `server`, `caller` | the thread that serves, and its connections |
//! | `service` | what is done for a request: the storage's admission, votes and their files |
//! | `vote_files` | where each cluster's state is stored |
//! | `keys` | the clusters that a machine serves |
//! | `client`, `agent` | the other end, and `fence_plinth` |
//! | `vote` | a node's thread that asks for the vote, and renews it |

mod agent;
mod caller;
mod client;
mod keys;
mod server;
mod service;
pub(crate) mod vote;
mod vote_files;

pub use agent::fence_plinth;
pub use client::{AskError, Channel};
pub use keys::{KEYS, is_configured, read as read_keys};
pub use server::{Server, Status};
pub use service::Admission;

/// The port of the channel, beside corosync's 5405.
pub const PORT: u16 = 5406;
/// What a witness keeps for each cluster, below the root.
pub const STATE: &str = "/var/lib/plinth/witness";
