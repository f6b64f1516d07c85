//! A host outside a cluster can provide two services to the cluster over one authenticated channel. It fences a failed node from the
//! host's storage, and it acts as the witness that decides which of two nodes continues. This module is sans-IO. ha/engine/src/cluster has
//! the sockets, threads and files for both ends.
//!
//! | module | purpose |
//! |---|---|
//! | [`channel`] | framing, and the handshake with the cluster key |
//! | `messages` | requests and replies |
//! | [`lease`] | the witness's side of the vote |
//! | [`holder`] | a node's side of the vote |
//! | [`fenced`] | the incarnations that are refused |
//!
//! # The vote in a two-node cluster
//!
//! The witness has N - 1 votes in a cluster of N nodes, so with two nodes there are three equal votes. The witness leases its vote to
//! one node at a time, and that node renews the lease four times per lease period. The vote counts for the holder's view. A node
//! requests the vote if its view would be quorate with it. The current holder keeps the vote. Among the other nodes, a node with a
//! lower ID sends its request a moment earlier.
//!
//! * *The nodes lose contact, and both reach the witness.* The holder keeps renewing, so its peer does not get the vote and is
//!   inquorate. The holder's view is quorate, and fences the peer. If neither node held the vote, the first to ask gets it.
//! * *The holder dies or is isolated.* It cannot renew. The holder starts its lease timer before it sends a request, so its lease
//!   expires on its own clock before the witness grants the vote to its peer. The peer is then quorate, and fences the dead node.
//! * *The holder is paused.* When it resumes, it checks the lease's expiry before anything else (`Node::set_device`), so it does not
//!   rely on an expired vote. The storage has fenced the node, and refuses any writes that were in flight. A virtual machine whose
//!   clock stopped during the pause does not notice the elapsed time. As with every lease, only the storage then protects the data.
//! * *The witness restarts.* It does not know who holds the vote, so it grants the vote to no other node until any earlier lease
//!   must have expired. Only the current holder may renew immediately (`lease`). Two nodes that see each other have two of three
//!   votes, and are unaffected. A node that is alone has a longer lease, so that it survives the restart.
//! * *The witness is unreachable.* Two nodes that see each other continue. A node that is alone stops when its lease expires,
//!   because it cannot know whether its peer is dead or holds the vote. The witness must therefore not be a cluster node, and
//!   should not run on a host that fails together with a node.
//! * *There are three or more nodes.* The members of the holder's view rely on its vote until they notice that the vote is gone. After
//!   the lease has expired, the witness also waits for this handover time (`handover_ms`).
//! * *A node was fenced* and does not know it. If the witness's storage refuses the node, the witness replies with the reason instead
//!   of the vote, and the node discards its state. The witness persists what the holders last agreed on, such as the set of voters
//!   (`StoreRecord`), and each new holder starts from that record.

pub mod channel;
pub mod fenced;
#[cfg(feature = "fuzzing")]
mod fuzz;
pub mod holder;
pub mod lease;
mod messages;

#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz_witness;
pub use messages::*;
