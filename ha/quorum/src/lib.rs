//! Quorum: which side of a partition may go on. Votes of nodes, and of a quorum device.
//!
//! Who votes is itself agreed state. A quorate view may take the votes of nodes that were fenced or left cleanly out of the
//! count, so that the last of four nodes with a quorum disk stays quorate; all of its members store the new [`Voters`] before
//! the view is there. Whether a view that was stored came to be is not always known: until it is, its voters count beside
//! those before ([`Known::attempts`]), and a side needs its majority of each. Two sides can then not both be quorate: the
//! members of a quorate view are a majority of all voters that another side may go by, or have told it of newer ones.
//!
//! With two nodes neither is a majority. The one that is left may fence ([`Ruling::may_fence`]), and is quorate once the other
//! one is proven harmless: never before, so that there are not two sides at any time. The same holds for one that starts alone,
//! whatever it knows: the other one may have gone on without it, and outlived it then ([`Ruling::outlives`]).
//!
//! A node that leaves for good has its votes taken out of the count by a view that it is still in ([`Quorum::resign`]): so the
//! majority of before agrees to that, and the last one stays quorate.

mod api;
pub mod disk;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod last_man;
mod quorum;

pub use api::*;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use last_man::LastMan;
pub use quorum::{Quorum, is_whole, shorter};
