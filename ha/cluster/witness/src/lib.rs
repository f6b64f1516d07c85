//! The services that a host outside a cluster provides to it over one authenticated channel: it fences a lost node from its
//! storage, and it acts as the witness that decides which of two nodes continues. This crate is sans-IO. ha/cluster/engine has the
//! sockets, threads and files for both ends.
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
//! The witness has one vote fewer than there are nodes, so with two nodes there are three equal votes. It leases its vote to one
//! node at a time, which renews it four times per lease period. The vote counts for the view that the holder takes part in. Every
//! node whose view would be quorate with the vote requests it. The current holder keeps it, and among the others the lower node
//! asks a moment earlier.
//!
//! * *The nodes lose contact, and both reach the witness.* The holder keeps renewing, so its peer does not get the vote and is
//!   inquorate. The holder's view is quorate, and fences the peer. If neither node held the vote, the first to ask gets it.
//! * *The holder dies or is isolated.* It cannot renew. Because it counts from before its request, its lease expires on its own
//!   clock before the witness grants the vote to its peer. The peer is then quorate, and fences the dead node.
//! * *The holder is paused.* When it resumes, it checks the lease's expiry before anything else (`Node::set_device`), so it does
//!   not continue on the strength of the vote. The storage has fenced it, and refuses any writes that were in flight. A virtual
//!   machine whose clock stopped during the pause does not notice the elapsed time. As with every lease, only the storage then
//!   protects the data.
//! * *The witness restarts.* It does not know who holds the vote, so it grants the vote to no other node until any earlier lease
//!   must have expired. Only the current holder may renew immediately (`lease`). Two nodes that see each other have two of three
//!   votes, and are unaffected. A node that is alone has a longer lease, so that it survives the restart.
//! * *The witness is unreachable.* Two nodes that see each other continue. A node that is alone stops when its lease expires,
//!   because it cannot know whether its peer is dead or holds the vote. The witness must therefore not be a cluster node, and
//!   should not run on a host that fails together with a node.
//! * *There are three or more nodes.* The members of the holder's view rely on its vote until they notice that it is gone. The
//!   witness waits for that time after the lease has expired (`handover_ms`).
//! * *A node was fenced* and does not know it. The witness whose storage refuses the node replies with the reason instead of the
//!   vote, and the node discards its state. The witness persists what the holders last agreed on, such as the set of voters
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
