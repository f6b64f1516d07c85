//! The replicator's state machines: replication itself, divergence snapshots, and the decision which replica continues.

pub mod cluster;
pub mod peer;
pub mod snapshot;
