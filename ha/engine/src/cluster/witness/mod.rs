//! The client and server for the witness protocol (TCP port 5406). Its state machines are in ha/cluster/src/witness.
//!
//! | module | purpose |
//! |---|---|
//! | `service` | starts the server, and reloads its keys |
//! | `server`, `connection` | the server thread and its connections |
//! | `handler` | request handling: storage admission, votes and their files |
//! | `vote_files` | where each cluster's state is stored |
//! | `client`, `fence_agent` | the client, and `fence_plinth` |
//! | `vote` | the thread with which a node requests and renews the vote |

mod client;
mod connection;
mod fence_agent;
mod handler;
mod paths;
mod portals;
mod server;
mod service;
pub(crate) mod vote;
mod vote_files;

pub use client::{WitnessClient, WitnessClientError};
pub(crate) use fence_agent::add_witness_addresses;
pub use fence_agent::fence_plinth;
pub use ha_api::local::served_keys::{KEYS_DIR, is_configured, read as read_keys};
pub use ha_cluster::witness::PortalOwner;
pub use handler::{Admission, AdmissionError};
pub use portals::{Evidence, TargetPortal, is_fenced_portal};
pub use server::{Server, WitnessServerStatus};

pub use self::service::{ListenError, WitnessService};

/// The witness port, next to Corosync's 5405.
pub const PORT: u16 = 5406;
/// The directory, below the root, in which a witness persists each cluster's state.
pub const STATE_DIR: &str = "/var/lib/plinth/witness";
