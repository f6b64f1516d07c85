//! What a machine outside of a cluster does for it, over one authenticated channel: it closes its storage to a node that was lost,
//! and it is the witness that decides which one of two nodes goes on. Sans-IO; ha/engine has the sockets, the threads and the
//! files of both ends.
//!
//! | part | what it is |
//! |---|---|
//! | [`channel`] | frames, and the handshake by the cluster's key |
//! | `messages` | requests and answers |
//! | [`lease`] | who has the vote: the witness's side |
//! | [`holder`] | who has the vote: a node's side |
//! | [`fenced`] | which lives get nothing any more |
//!
//! # The vote of two nodes
//!
//! The witness has one vote less than there are nodes; with two, each of three votes counts one. Its vote belongs to one node at a time, by
//! a lease that this one renews four times while it lasts. The view that this node takes part in has the vote. Each node asks whose
//! view could go on with it; the one that has it keeps it, and of others the lower one asks a moment earlier.
//!
//! * *The nodes lose each other, and both reach the witness.* The holder goes on renewing, so that the other one does not get the vote
//!   and is not quorate. The holder's view is, and fences the other one. Where nobody had the vote, the first to ask has it.
//! * *The holder dies, or loses everybody.* It cannot renew. By its own clock, which counts from before it asked, its lease is
//!   over before the witness gives the vote to the other node. That one is quorate from then on, and fences the dead one.
//! * *The holder is paused.* When it wakes, the node looks at the end of the lease before anything else (`Node::set_device`): what it did
//!   before is not continued by the vote. Writes that were on their way are refused by the storage, which was closed to it. A
//!   virtual machine whose clock stood still while it was paused does not see that time; there it is the storage alone that
//!   keeps the data whole, as with every lease.
//! * *The witness restarts.* It does not know who has the vote, and gives it to nobody for as long as somebody may have it; only who
//!   has it at this moment may renew it at once (`lease`). Two nodes that see each other have two of three votes, and do not
//!   notice. A node that is alone has a longer lease, so that it outlives the restart.
//! * *The witness cannot be reached.* Two nodes that see each other go on. A node that is alone stops when its lease is over:
//!   it cannot know whether the other one is dead or has the vote. Which is why the witness is no node, and better no machine
//!   that dies with one.
//! * *Three nodes or more.* The members of the holder's view go on by its vote until they notice that it is gone. The witness waits
//!   for that time after the lease (`handover_ms`).
//! * *A node that was fenced* and does not know it gets no vote from the storage that refuses it, but the reason, and gives up what
//!   it had. What the holders agreed on last, such as whose votes count, is kept by the witness (`Remember`), and each new
//!   holder starts from that.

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
