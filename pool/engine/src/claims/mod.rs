//! Keeps a new pool or replica off the disks and the target names that belong to another pool.
//!
//! The daemon checks these claims, and so do setup commands, on hosts that may not run a daemon yet.

mod disk;
mod earlier_target;
mod owner;
mod server;
pub mod target_names;

pub use disk::{OwnedDisk, UnusedDisk, usable_bytes};
pub use earlier_target::EarlierTarget;
pub use owner::{Heartbeat, Owner};
pub use server::{PORTALS_MAX, answering_portal, describe_server, serving_host, stored_target};
