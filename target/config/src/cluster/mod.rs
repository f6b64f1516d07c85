//! Cluster-wide LUN state: the state that all nodes of a cluster persist for each LUN, and support for LUNs that several nodes
//! serve concurrently. Sans-IO, built on the group [`GROUP`] of [`ha_cluster::node::group`].
//!
//! ```text
//!   target_core::scsi::LogicalUnit ── ClusterRequest ──▶ LedgerMachine ── message ──▶ total order ──▶ Ledger, identical on every ledger holder ──▶ its file
//!          ▲                                                                               │ one round: every server has applied it,
//!          └──────────────── install, hold, abort; ClusterVerdict ◀────────────────────────┘ and every ledger holder has persisted it
//! ```
//!
//! The *ledger* is the replicated state. A *ledger holder* is a member that has it. A *server* of a LUN
//! is a ledger holder that exports the LUN.
//!
//! Invariants (tests/world checks them, and breaks each on purpose):
//! 1. A change is acknowledged or reported only after every ledger holder has persisted it and every server has applied it. If a
//!    server has failed, the change waits until that server is fenced.
//! 2. A LUN has only one server, unless all of its servers declare it shared. A new server serves nothing until it has the LUN's
//!    state.
//! 3. *State never rolls back.* Each state file lists the nodes that may have newer state, because a member becomes a ledger holder
//!    only after all holders have persisted its name. If no member has the ledger, the members choose the latest of their files. They
//!    use that file only once every node that it lists is present. That is sufficient: a node with newer state is either listed, or
//!    was admitted by a listed node, and that listed node would then have a later file. A missing file is treated as listing all nodes
//!    of the cluster.
//! 4. All servers queue the locks of atomic writes in the group's total order, so they cannot deadlock.
//! 5. A node that was fenced at one member's target is refused by every later server of a LUN. See the module `fences`.
//! 6. A command on a shared LUN does not overtake a fenced initiator's write on another node. See [`target_core::scsi::shared_writes`].

mod events;
mod fence_table;
mod fences;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod ledger;
mod local_luns;
mod report;
mod resume;
mod state_machine;
mod wire;

pub use events::{
    EventSender, FenceRequestId, LedgerAction, LedgerEvent, LocalLunId, OpenLunRequest, ResultCallback,
};
pub use fence_table::{FenceChange, FenceEntry, FenceTable};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use ledger::LedgerError;
pub use report::{LedgerReport, NodeReport, UnitReport};
pub use state_machine::LedgerMachine;
pub use wire::{InvalidLedger, InvalidUnit, LedgerFile, NAME_BYTES_MAX, PersistedLedger, UNITS_MAX, is_name};

/// The name of the cluster group that carries this module's messages.
pub const GROUP: &str = "units";
