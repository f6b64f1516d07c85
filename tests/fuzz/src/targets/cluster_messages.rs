//! Fuzzes the messages between cluster nodes, their persisted state, and requests to them. Each state machine provides its own
//! `fuzz` function, because it knows its invariants best.

use crate::FuzzTarget;

const fn target(name: &'static str, about: &'static str, run: fn(&[u8])) -> FuzzTarget {
    FuzzTarget { name, description: about, input_bytes_max: 8192, run }
}

/// Datagrams from unauthenticated senders and from a peer.
pub const LINK: FuzzTarget = target("link", "datagrams between the nodes of a cluster", ha_link::fuzz);
/// Encrypted connections, before and after authentication.
pub const STREAM: FuzzTarget =
    target("stream", "encrypted connections between the nodes of a cluster", ha_stream::fuzz);
/// Membership messages.
pub const MEMBERSHIP: FuzzTarget =
    target("membership", "what a member says about views and messages", ha_membership::fuzz);
/// The vote information that members exchange.
pub const QUORUM: FuzzTarget = target("quorum", "what members know of votes", ha_quorum::fuzz);
/// Fencing broadcasts.
pub const FENCE: FuzzTarget = target("fence", "what a member says about fencing", ha_fence::fuzz);
/// A node's persistent state file.
pub const STATE: FuzzTarget =
    target("state", "what a node finds on its stable storage", ha_engine::fuzz_state);
/// Both ends of the channel to the witness.
pub const WITNESS: FuzzTarget =
    target("witness", "the channel to a witness, and who gets its vote", ha_witness::fuzz_witness);
/// Messages about cluster.conf.
pub const CONFIGURATION: FuzzTarget =
    target("configuration", "what a member says about cluster.conf", ha_node::fuzz_configuration);
/// Frames of the lock manager.
pub const LOCKS: FuzzTarget = target("locks", "what a member says about locks", ha_dlm::fuzz);
/// Messages about logical units, and their file.
pub const CLUSTERED_LUNS: FuzzTarget =
    target("units", "what a member says about logical units, and stores of them", target_cluster::fuzz);
/// Control requests about the cluster.
pub const CONTROL_REQUESTS: FuzzTarget =
    target("questions", "what plinthd is asked about the cluster", ha_engine::fuzz_api_requests);
