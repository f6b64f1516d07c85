//! What logical units must remember, kept by all nodes of a cluster; and units that several nodes serve at once. Sans-IO, on the group
//! [`GROUP`] of [`ha_node::group`].
//!
//! ```text
//!   scsi::LogicalUnit ── Wish ──▶ Machine ── message ──▶ one order ──▶ Ledger, the same on every keeper ──▶ its file
//!          ▲                                                              │ a round: every server has done its part,
//!          └──────────────── install, hold, abort; Verdict ◀──────────────┘ and every keeper has stored it
//! ```
//!
//! A *keeper* is a member that has the ledger; a *server* of a unit is a keeper that exports it.
//!
//! Invariants (tests/world holds them, and breaks each on purpose):
//! 1. A change is answered, or told of, once every keeper has stored it and every server goes by it. A server that is lost is waited
//!    for until it is harmless.
//! 2. A unit has one server, unless all of them say that it is shared. One that comes serves nothing before it has the unit's memory.
//! 3. *No older state comes back.* Each file names the nodes that may have gone on without it: a member becomes a keeper only after all
//!    keepers have stored its name. Where no member has the ledger, the latest file among theirs counts once all nodes that it names are
//!    there: whoever went on later is one of these, or was let in by one of these, whose file would then be later. No file names all
//!    nodes of the cluster.
//! 4. All servers queue the locks of atomic writes in the one order, so that none waits for another in a circle.
//! 5. A node that was fenced at one member's target is refused by every later server of a unit; see the module `fences`.

mod fences;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod ledger;
mod machine;
mod report;
mod resume;
mod server;
mod wire;

pub use fences::{FenceChange, FenceEntry, FenceTable};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use ledger::{Refusal, UNITS_MAX};
pub use machine::{Event, Machine, Output, Post, Told};
pub use report::{NodeReport, Report, UnitReport};
pub use server::{Opening, Seat};
pub use wire::{File, Kept, NAME_BYTES_MAX, is_name};

/// The group.
pub const GROUP: &str = "units";
