//! The iSCSI target's sans-IO session state machine (RFC 7143): connections, login, sessions, commands, task management and error
//! recovery.
//!
//! Each [`Machine`] belongs to one thread, and owns that thread's connections and sessions. The engine feeds it bytes,
//! completions and time, and takes out bytes and [`Action`]s.
//!
//! ```text
//!   bytes ─▶ rx ─▶ login ─▶ join ─▶ session            Action::Execute ─▶ engine ─▶ task_done ─▶ reply
//!             └──▶ full ─▶ command ─▶ write (data) ─────────┘                                     │
//!                   ├────▶ tmf, text, logout, nop                                                 ▼
//!                   └────▶ erl (SNACK, reassign)              bytes ◀──────── tx ◀──────── queued PDUs
//! ```
//!
//! Buffers move out for an operation, and come back with its completion. The batches from [`Machine::take_rx`] and
//! [`Machine::take_tx`] return through [`Machine::rx_done`] and [`Machine::tx_done`]. A command's data leaves with
//! [`Action::Execute`], and comes back in its [`scsi::Reply`].
//!
//! An engine whose LUNs complete reads and writes synchronously uses the fast path: [`Machine::rx_put`] and
//! [`Machine::pump_at_once`].
//!
//! Invariants:
//! * Every accepted connection ends with exactly one [`Action::Close`], or with [`Machine::extract`] or [`Machine::move_out`].
//! * Every session announced by [`Action::SessionUp`] ends with exactly one [`Action::SessionDown`], after its last task has
//!   ended. That action comes from this state machine, or from the one that the session has moved to.
//! * Every [`Action::Execute`] is answered once, by `task_done` or (after [`Action::AbortTask`]) by `task_aborted`. Only then is
//!   the command's tag free.
//! * The memory that a peer can make the state machine hold is bounded by `base::limits` and by the constants next to the code
//!   that holds it.

mod api;
mod at_once;
mod close;
mod command;
mod conn;
mod erl;
mod full;
mod join;
mod login;
mod machine;
mod moving;
mod order;
mod room;
mod rx;
mod session;
mod slots;
mod strangers;
mod task;
mod text;
mod tmf;
mod tx;
mod write;

pub use api::*;
pub use at_once::Units;
pub use machine::Machine;
pub use moving::{Leaving, Moved};
pub use session::IdMap;
