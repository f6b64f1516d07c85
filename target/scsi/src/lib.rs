//! Transport-independent SCSI logical units (SPC-4, SBC-3/4).
//!
//! ```text
//!  transport ── Command ──▶ Task::new(&ItNexusLun) ── step(Input::Start) ──▶ Step::Io ... Step::Done(Reply)
//!                                       ▲                                      │
//!                                       └────── step(Input::Io { .. }) ◀───────┘  the engine runs the operation
//! ```
//!
//! A [`Task`] is a sans-IO state machine: it requests one operation at a time, and is resumed with the result. The engine owns
//! the channels, buffers and threads. A plain READ or WRITE that its device completes synchronously needs no task. See
//! [`ItNexusLun::read_at_once`].

pub mod alua;
mod api;
mod at_once;
mod atomic;
mod attention;
mod cache;
mod capacity;
mod cdb;
pub mod cluster;
mod commands;
mod config;
mod copy;
mod diagnostics;
mod forcing;
mod inquiry;
mod lending;
mod lifecycle;
mod limits;
mod mode;
mod mode_pages;
mod nexus;
mod nowhere;
mod opcodes;
mod primary;
mod provisioning;
mod range_lock;
mod removable;
mod report;
mod rw;
mod sanitize;
mod sense;
mod task;
mod unit;
mod verify;

pub mod reservation;

pub use api::*;
pub use at_once::{AT_ONCE_BYTES_MAX, blocks_of};
pub use config::{ConfigError, IDENTITY_MAX, LuChange, LuConfig, LuKind, ModePage};
pub use lifecycle::ResetKind;
pub use mode_pages::parse_mode_page;
pub use nexus::ItNexusLun;
pub use nowhere::no_such_lun;
pub use opcodes::command_name;
pub use task::{Inventory, Task};
pub use unit::LogicalUnit;

#[cfg(test)]
mod tests;
