//! Typed administration of cluster nodes, on this host or on others. Every command that sets up a cluster builds on it.

pub mod conf_file;
pub mod daemon;
pub mod error;
pub mod files;
pub mod names;
pub mod new_cluster;
pub mod node;
mod program;
pub mod protocol;
pub mod quorum_disk;
pub mod ssh;
pub mod units;
