//! Fencing: a node that was lost with state is made harmless, with proof, before anybody takes over what it had. Sans-IO: it
//! stands on the views and the ordered broadcasts of ha/membership (group `fence`), and says which device is to do what.
//!
//! ```text
//!              hello                  let in by its devices
//!   (fresh) ─────────▶ member ──────────────────────────────▶ usable ──said that it leaves──▶ (nothing to fear)
//!                        │                                       │
//!                        │ lost                                  │ lost, or back in another life, or fence_node
//!                        ▼                                       ▼
//!                 (nothing to fear)                            victim ──a method, a person, or its return──▶ Fenced
//! ```
//!
//! All members keep the same state: it changes only by what is broadcast ([`state`]). So who fences whom is agreed, another
//! member goes on where one dies, and a newcomer gets it all in one message. Who says first that somebody is lost, which is
//! the lowest member, fences it.
//!
//! Invariants:
//! * [`Output::Fenced`] follows a device's success, a person's word, or the return of the node itself without state; it comes on
//!   every member, in the same order, once for a life. A timeout is a failure.
//! * A device is asked to turn something off only in a quorate view, by the one that all members agree on.
//! * A success speaks for the life that was to be fenced when the method began, not for a later one.
//! * A node that is back is hurt by no device; only the storage, which tells lives apart, is asked to refuse the old one.
//! * No node is used before its own devices let it in.
//! * In a fence race, nothing waits for a broadcast that was sent to the lost node ([`race`]).

mod api;
mod carry;
mod drill;
mod fence;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod job;
mod offline;
mod plan;
mod race;
mod state;
mod unfence;
mod words;

pub use api::*;
pub use fence::Fence;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use plan::STANDSTILL;
