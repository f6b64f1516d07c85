//! Agreed views, and messages in one total order across all quorate views, for up to [`base::NODES_MAX`] nodes. This module is
//! sans-IO. It relies on links (ha/cluster/src/link) on which messages between two node incarnations arrive once and in order, or not at all.
//!
//! ```text
//!             a member fails, or a node joins or leaves
//!   Operational ─────────────▶ Gather ──lowest node proposes──▶ Promised ──all promised──▶ Accepted ──all accepted──▶ Operational
//!   (OPERATIONAL)            (GATHER) ◀── a node did not ──────  (COMMIT)                 (RECOVERY)
//!                                         reply in time
//! ```
//!
//! *Membership* follows from connectivity. Each node publishes the peers that it has links to, and all nodes compute the same
//! partitions, each of which is fully connected ([`partitions`]). A node that cannot hear one peer therefore does not cause a third
//! node to be excluded.
//!
//! *Messages* are entries in one log, which only quorate views extend. The lowest continuing member, the sequencer, numbers them.
//! An entry is delivered once every active member of the view has it. A view change cuts the log at the end of the shortest log among
//! the members. The cut never removes an entry that any node has delivered. Senders resubmit their entries that were beyond the cut.
//!
//! Invariants:
//! * A node promises only increasing epochs, and persists each promise before sending it.
//! * A view is installed only after all its members have accepted it. If a member of a view takes part in the next round and has
//!   not accepted that view, no node has installed it. Any other view may have been installed, so the next view builds on it.
//! * Two nodes that continue from one quorate view to the next have delivered the same entries in between.
//! * A node that holds state while others have continued without it is [`MemberStanding::Stale`] until it discards that state.

mod api;
mod connectivity;
mod decide;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod history;
mod log;
mod outbox;
pub mod partitions;
mod state_machine;
mod total_order;
mod wire;

pub use api::*;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use history::{PastView, ViewHistory};
pub use state_machine::Membership;
pub use wire::VIEWS_FORMAT;
