//! Requests to the helper process that sets up and repairs pools for the daemon.
//!
//! A procedure opens disks that the daemon may serve, and waits for the daemon, so it cannot run in the daemon's process.
use serde::{Deserialize, Serialize};

/// The helper's arguments. It reads a [`HelperRequest`] from its standard input.
pub const HELPER_ARGUMENTS: [&str; 3] = ["pool", "helper", "--yes"];

/// The helper's input.
#[derive(Debug, Serialize, Deserialize)]
pub enum HelperRequest {
    /// A pool's name, and what to do with it.
    V1(String, PoolProcedure),
}

/// Where a pool fails over to.
#[derive(Debug, Serialize, Deserialize)]
pub struct Failover {
    /// The host that holds the second copy.
    pub peer: Option<String>,
    /// Its disk, if the path differs.
    pub peer_disk: Option<String>,
    /// The host that breaks ties.
    pub witness: Option<String>,
    /// The floating address.
    pub address: String,
}

/// A procedure that never overwrites data.
#[derive(Debug, Serialize, Deserialize)]
pub enum PoolProcedure {
    /// Creates a pool on this disk. If it fails over without a peer, all nodes share the disk.
    Create(String, Option<Failover>),
    /// Replicates the pool.
    AddPeer(Failover),
    /// Uses the space that was added to the disks.
    Grow,
    /// Moves the pool to this node.
    Move(String),
    /// Copies the data to a new disk.
    ReplaceDisk {
        /// The new disk.
        disk: String,
        /// The node that has it, unless that is this one.
        node: Option<String>,
    },
    /// Deletes the pool if it has no volumes.
    Delete,
}
