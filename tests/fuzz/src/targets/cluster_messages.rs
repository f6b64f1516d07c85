//! Fuzzes the messages between cluster nodes, their persisted state, and requests to them. Each state machine provides its own
//! `fuzz` function, because it knows its invariants best.

use crate::FuzzTarget;

const fn target(name: &'static str, description: &'static str, run: fn(&[u8])) -> FuzzTarget {
    FuzzTarget { name, description, input_bytes_max: 8192, run }
}

/// Datagrams from unauthenticated senders and from a peer.
pub const LINK: FuzzTarget =
    target("cluster-link", "datagrams between cluster nodes", ha_cluster::link::fuzz);
/// Encrypted connections, before and after authentication.
pub const STREAM: FuzzTarget =
    target("cluster-stream", "encrypted connections between cluster nodes", ha_stream::fuzz);
/// Membership messages.
pub const MEMBERSHIP: FuzzTarget =
    target("membership", "membership messages about views and broadcasts", ha_cluster::membership::fuzz);
/// The vote information that members exchange.
pub const QUORUM: FuzzTarget =
    target("quorum", "vote information exchanged between members", ha_cluster::quorum::fuzz);
/// Fencing broadcasts.
pub const FENCE: FuzzTarget = target("fence", "fencing messages between members", ha_cluster::fence::fuzz);
/// A node's persistent state file.
pub const STATE: FuzzTarget =
    target("cluster-state", "a node's persistent state file", ha_engine::cluster::fuzz_state);
/// Both ends of the channel to the witness.
pub const WITNESS: FuzzTarget =
    target("witness", "the witness protocol and vote arbitration", ha_cluster::witness::fuzz_witness);
/// Messages about cluster.conf.
pub const CONFIGURATION: FuzzTarget = target(
    "cluster-conf-sync",
    "messages between members about cluster.conf",
    ha_cluster::node::fuzz_configuration,
);
/// Frames of the lock manager.
pub const LOCKS: FuzzTarget = target("locks", "lock manager messages between members", ha_locks::fuzz);
/// Messages about clustered LUNs, and the files that store their state.
pub const CLUSTERED_LUNS: FuzzTarget =
    target("clustered-luns", "messages and state files of clustered LUNs", target_config::cluster::fuzz);
/// Messages about the replicated state, and its files.
pub const REPLICATED_STATE: FuzzTarget =
    target("replicated-state", "messages and files of the replicated state", ha_state::fuzz);
/// Control requests about the cluster.
pub const CONTROL_REQUESTS: FuzzTarget = target(
    "cluster-requests",
    "control requests to plinthd about the cluster",
    ha_engine::cluster::fuzz_api_requests,
);
