//! Transport-independent SCSI logical units (SPC-4, SBC-3/4).
//!
//! ```text
//!  transport ── Command ──▶ Task::new(&ItNexusLun) ── step(TaskInput::Start) ──▶ TaskStep::Io ... TaskStep::Done(ScsiReply)
//!                                       ▲                                            │
//!                                       └────── step(TaskInput::Io { .. }) ◀─────────┘  the engine runs the operation
//! ```
//!
//! A [`Task`] is a sans-IO state machine: it requests one operation at a time, and is resumed with the result. The engine owns
//! the channels, buffers and threads. A plain READ or WRITE that its device completes synchronously needs no task. See
//! [`ItNexusLun::try_fast_read`].

pub mod alua;
mod api;
mod atomic;
mod cache;
mod capacity;
mod cdb;
pub mod cluster;
mod commands;
mod config;
mod continuity;
mod copy;
mod diagnostics;
mod fast_path;
mod flush_errors;
mod inquiry;
mod lifecycle;
mod limits;
mod logical_unit;
mod missing_lun;
mod mode_commands;
mod mode_pages;
mod nexus;
mod opcodes;
mod page_loans;
mod primary;
mod provisioning;
mod range_lock;
mod read_write;
mod reinstatement;
mod removable;
mod report_supported;
mod sanitize;
mod sense;
pub mod shared_writes;
mod task;
mod unit_attention;
mod verify;

pub mod reservation;

pub use api::*;
pub use config::{ConfigError, IDENTITY_MAX, LuChange, LuConfig, LuKind, ModePage};
pub use continuity::ContinuitySource;
pub use fast_path::{FAST_PATH_BYTES_MAX, blocks_of};
pub use lifecycle::ResetKind;
pub use logical_unit::LogicalUnit;
pub use missing_lun::no_such_lun;
pub use mode_pages::parse_mode_page;
pub use nexus::ItNexusLun;
pub use opcodes::command_name;
pub use task::{LunInventory, Task};

#[cfg(test)]
mod tests;
