//! Fencing: if a node fails while it has state, it is provably fenced before another node takes over its resources. This sans-IO state
//! machine builds on the views and ordered broadcasts of ha/cluster/src/membership (group `fence`). It outputs requests for fence devices.
//!
//! ```text
//!            Hello             unfenced by its devices
//!   (new) ─────────▶ member ─────────────────────────────▶ usable ──announces that it is leaving──▶ (no fencing needed)
//!                      │                                     │
//!                      │ fails                               │ fails, rejoins as a new incarnation, or fence_node
//!                      ▼                                     ▼
//!             (no fencing needed)                          victim ──a method, an operator, or its return──▶ Fenced
//! ```
//!
//! All members keep the same state, which changes only through broadcasts ([`state`]). They therefore agree on who fences whom,
//! another member can take over if the fencing node dies, and a joining node receives the whole state in one message. The member
//! with the lowest ID reports a failed node, and the first member to report a node fences it.
//!
//! Invariants:
//! * [`FenceOutput::Fenced`] follows a device's success, an operator's confirmation, or the node's own return without state. It is
//!   emitted on every member, in the same order, once per incarnation. A timeout is a failure.
//! * A device is told to turn something off only in a quorate view, and only by the member that all members have agreed on as the
//!   victim's executor.
//! * A success applies to the incarnation that was the victim when the method began, not to a later one.
//! * No device harms a node that has rejoined. Only the storage, which distinguishes incarnations, is asked to refuse the old
//!   one.
//! * No node is used before its own unfence devices have admitted it.
//! * In a fence race, nothing waits for a broadcast that was sent to the lost node (`state_machine::race`).

mod agreement;
mod api;
mod context;
mod delays;
mod disks;
mod drill;
mod execute;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod job;
mod leader;
mod offline;
mod outbox;
mod plan;
mod power;
mod predecessors;
mod restart_tracker;
mod state;
mod state_machine;
mod unfence;

pub use api::*;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use plan::STALL_THRESHOLD;
pub use state::restart::{Restart, RestartRefusal, RestartStage};
pub use state_machine::Fence;
pub use unfence::Registrations;
