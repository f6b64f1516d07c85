//! The cluster's state machines. [`node`] combines links, membership, quorum and fencing, and [`witness`] is the third voter.

mod codec;
pub mod fence;
pub mod link;
pub mod membership;
pub mod node;
pub mod quorum;
pub mod witness;
