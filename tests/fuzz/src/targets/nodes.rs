//! What the nodes of a cluster say to each other, what they keep, and what they are asked. The machines know best what may follow
//! from it: each brings a `fuzz` of its own.

use crate::Target;

const fn target(name: &'static str, about: &'static str, run: fn(&[u8])) -> Target {
    Target { name, about, input_bytes_max: 8192, run }
}

/// Datagrams of strangers, and of a peer.
pub const LINK: Target = target("link", "datagrams between the nodes of a cluster", ha_link::fuzz);
/// Encrypted connections, before and after both ends know each other.
pub const STREAM: Target =
    target("stream", "encrypted connections between the nodes of a cluster", ha_stream::fuzz);
/// Membership's messages.
pub const MEMBERSHIP: Target =
    target("membership", "what a member says about views and messages", ha_membership::fuzz);
/// What judges know.
pub const QUORUM: Target = target("quorum", "what members know of votes", ha_quorum::fuzz);
/// Fencing's broadcasts.
pub const FENCE: Target = target("fence", "what a member says about fencing", ha_fence::fuzz);
/// The file of a node's stable storage.
pub const STATE: Target = target("state", "what a node finds on its stable storage", ha_engine::fuzz_state);
/// The witness's channel, at both ends.
pub const WITNESS: Target =
    target("witness", "the channel to a witness, and who gets its vote", ha_witness::fuzz_witness);
/// Words about cluster.conf.
pub const CONFIGURATION: Target =
    target("configuration", "what a member says about cluster.conf", ha_node::fuzz_configuration);
/// Frames of the lock manager.
pub const LOCKS: Target = target("locks", "what a member says about locks", ha_dlm::fuzz);
/// Messages about logical units, and their file.
pub const UNITS: Target =
    target("units", "what a member says about logical units, and stores of them", target_cluster::fuzz);
/// Questions about the cluster.
pub const QUESTIONS: Target =
    target("questions", "what plinthd is asked about the cluster", ha_engine::fuzz_questions);
