//! Agreed views, and messages in one total order over all quorate views, for up to [`base::NODES_MAX`] nodes. Sans-IO: it
//! stands on messages that arrive once and in order between two lives of two nodes, or not at all (ha/link).
//!
//! ```text
//!             a member is lost, somebody comes or leaves
//!   Operational ─────────────▶ Gather ──lowest node proposes──▶ Promised ──all promised──▶ Accepted ──all accepted──▶ Operational
//!   (OPERATIONAL)            (GATHER) ◀── somebody did not ────  (COMMIT)                 (RECOVERY)
//!                                          answer in time
//! ```
//!
//! *Who belongs together* follows from what everybody reaches: nodes tell each other which peers they have links with, and all
//! compute the same parts, each a set in which everybody reaches everybody ([`parts`]). So a node that is deaf to one other
//! does not take a third one with it.
//!
//! *Messages* are entries of one log that only quorate views extend. The lowest continuing member numbers them; an entry is
//! delivered when every active member of the view has it. A change of views cuts the log at the shortest of its members'
//! logs, which is never before anything that was delivered anywhere; what lies behind the cut is sent again by its sender.
//!
//! Invariants:
//! * A node promises growing epochs only, and a promise is on stable storage before it is sent.
//! * A view is installed by somebody only after all of its members accepted it. So a view that a participant of the next one
//!   belongs to, and has not accepted, was installed by nobody; any other one may have been, and the next one builds on it.
//! * Two nodes that continue from one quorate view to the next delivered the same entries in between.
//! * A node that holds state while others went on without it is [`Standing::Stale`] until it gave that up.

mod api;
mod change;
mod decide;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod log;
mod membership;
pub mod parts;
mod wire;

pub use api::*;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use membership::Membership;
pub use wire::VIEWS_FORMAT;
