//! The client and server for the witness protocol (TCP port 5406). Its state machines are in ha/witness.
//!
//! | module | purpose |
//! |---|---|
//! | `server`, `caller` | the server thread and its connections |
//! | `service` | request handling: storage admission, votes and their files |
//! | `vote_files` | where each cluster's state is stored |
//! | `keys` | the clusters that a host serves |
//! | `client`, `agent` | the client, and `fence_plinth` |
//! | `vote` | the thread with which a node requests and renews the vote |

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

/// The witness port, next to Corosync's 5405.
pub const PORT: u16 = 5406;
/// The directory, below the root, in which a witness persists each cluster's state.
pub const STATE: &str = "/var/lib/plinth/witness";
