//! Typed administration of cluster nodes, on this host or on others. Every command that sets up a cluster builds on it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod channel;
pub mod conf_file;
pub mod daemon;
pub mod dedication;
pub mod error;
pub mod files;
pub mod invitations;
pub mod invite;
pub mod join;
pub mod known_hosts;
pub mod names;
pub mod new_cluster;
pub mod node;
pub mod pcsd;
mod program;
pub mod protocol;
pub mod quorum_disk;
mod secrets;
pub mod ssh;
pub mod units;
