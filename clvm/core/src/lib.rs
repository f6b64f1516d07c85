//! The volume manager's state machines: mapping tables, snapshots, thin pools, and changes across a cluster.

pub mod cluster;
pub mod map;
pub mod snapshot;
pub mod thin;
