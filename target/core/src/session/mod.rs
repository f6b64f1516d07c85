//! The iSCSI target's sans-IO session state machine (RFC 7143): connections, login, sessions, commands, task management and error
//! recovery.
//!
//! Each [`SessionMachine`] belongs to one thread, and owns that thread's connections and sessions. The engine feeds it bytes,
//! completions and time, and takes out bytes and [`TargetAction`]s.
//!
//! ```text
//!   bytes ─▶ rx ─▶ login ─▶ session                           TargetAction::Execute ─▶ engine ─▶ task_done ─▶ reply
//!             └──▶ command ─▶ task_order ─▶ write_buffers ─▶ write_data ─┘                                      │
//!             └──▶ tmf, text, logout, nop                                                                       ▼
//!             └──▶ retention (SNACK, reassign)                      bytes ◀──────── tx ◀──────── queued PDUs
//! ```
//!
//! Each of those parts owns its state, and returns what must happen next. Only `state_machine` starts and ends tasks,
//! connections and sessions.
//!
//! Buffers move out for an operation, and come back with its completion. The batches from [`SessionMachine::take_rx`] and
//! [`SessionMachine::take_tx`] return through [`SessionMachine::rx_done`] and [`SessionMachine::tx_done`]. A command's data leaves with
//! [`TargetAction::Execute`], and comes back in its [`crate::scsi::ScsiReply`].
//!
//! An engine whose LUNs complete reads and writes synchronously uses the fast path: [`SessionMachine::rx_store`] and
//! [`SessionMachine::pump_fast_path`].
//!
//! Invariants:
//! * Every accepted connection ends with exactly one [`TargetAction::Close`], or with [`SessionMachine::extract`] or [`SessionMachine::migrate_out`].
//! * Every session announced by [`TargetAction::SessionUp`] ends with exactly one [`TargetAction::SessionDown`], after its last task has
//!   ended. That action comes from this state machine, or from the one that the session has moved to.
//! * Every [`TargetAction::Execute`] is answered once, by `task_done` or (after [`TargetAction::AbortTask`]) by `task_aborted`. Only then is
//!   the command's tag free.
//! * The memory that a peer can make the state machine hold is bounded by `base::limits` and by the constants next to the code
//!   that holds it.

mod api;
mod conn;
mod fast_path;
mod keepalive;
mod login;
mod retention;
mod rx;
mod session_state;
mod slots;
mod stalls;
mod state_machine;
mod task;
mod task_order;
mod text;
mod timers;
mod tmf;
mod tx;
mod unauthenticated;
mod write_buffers;
mod write_data;

pub use api::*;
pub use fast_path::FastPathUnits;
pub use session_state::IdMap;
pub use state_machine::{MigrationReadiness, SessionHandover, SessionMachine};
