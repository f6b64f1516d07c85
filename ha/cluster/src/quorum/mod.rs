//! Quorum decides which partition may continue, from the votes of the nodes and of a quorum device.
//!
//! The set of voters is itself agreed state. A quorate view may remove the votes of nodes that were fenced or left cleanly, so
//! that the last of four nodes with a quorum disk stays quorate. All members of the view persist the new [`Voters`] before it is
//! installed. A node does not always know whether a view that it stored was installed. Until the node finds out, that view's voter set
//! applies in addition to the earlier sets ([`VoterHistory::attempts`]), and a partition needs a majority of each set. Two partitions
//! therefore cannot both be quorate. Either a quorate view's members are a majority of every voter set that another partition may use,
//! or they have told that partition about a newer set.
//!
//! In a two-node cluster, neither node is a majority. The remaining node may fence ([`QuorumDecision::may_fence`]), and becomes
//! quorate only once its peer is proven fenced, so there are never two quorate partitions. The same applies to a node that starts
//! alone, whatever its stored state, because its peer may have continued without it and outlived it
//! ([`QuorumDecision::outlives_fenced_peers`]).
//!
//! A view of all nodes does not need the device, even if the last voters did. No node is left to form another partition, and every
//! earlier view had a member that is present.
//!
//! An operator who lowers the expected votes of an inquorate partition vouches for the missing nodes. Its members then replace all
//! earlier voter sets ([`Quorum::set_expected`]).
//!
//! When a node leaves permanently, its votes are removed in a view that still includes the node ([`Quorum::resign`]). The previous
//! majority thus agrees to the change, and the last node stays quorate.

mod api;
pub mod disk;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod last_man_standing;
mod votes;

pub use api::*;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use last_man_standing::LastManStanding;
pub use votes::{ExpectedVotesError, Quorum, drop_oldest_attempts, is_valid_state};
