//! Fuzzes the messages between cluster nodes, their persisted state, and requests to them. Each state machine provides its own
//! `fuzz` function, because it knows its invariants best.

use crate::Target;

const fn target(name: &'static str, about: &'static str, run: fn(&[u8])) -> Target {
    Target { name, about, input_bytes_max: 8192, run }
}

/// Datagrams from unauthenticated senders and from a peer.
pub const LINK: Target = target("link", "datagrams between the nodes of a cluster", ha_link::fuzz);
/// Encrypted connections, before and after authentication.
pub const STREAM: Target =
    target("stream", "encrypted connections between the nodes of a cluster", ha_stream::fuzz);
/// Membership messages.
pub const MEMBERSHIP: Target =
    target("membership", "what a member says about views and messages", ha_membership::fuzz);
/// The vote information that members exchange.
pub const QUORUM: Target = target("quorum", "what members know of votes", ha_quorum::fuzz);
/// Fencing broadcasts.
pub const FENCE: Target = target("fence", "what a member says about fencing", ha_fence::fuzz);
/// A node's persistent state file.
pub const STATE: Target = target("state", "what a node finds on its stable storage", ha_engine::fuzz_state);
/// Both ends of the channel to the witness.
pub const WITNESS: Target =
    target("witness", "the channel to a witness, and who gets its vote", ha_witness::fuzz_witness);
/// Messages about cluster.conf.
pub const CONFIGURATION: Target =
    target("configuration", "what a member says about cluster.conf", ha_node::fuzz_configuration);
/// Frames of the lock manager.
pub const LOCKS: Target = target("locks", "what a member says about locks", ha_dlm::fuzz);
/// Messages about logical units, and their file.
pub const UNITS: Target =
    target("units", "what a member says about logical units, and stores of them", target_cluster::fuzz);
/// Control requests about the cluster.
pub const QUESTIONS: Target =
    target("questions", "what plinthd is asked about the cluster", ha_engine::fuzz_questions);
