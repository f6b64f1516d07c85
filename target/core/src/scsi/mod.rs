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
//!
//! The modules form layers. `task` runs the handlers in `commands`, which are written against `handler` and `context`. They act on
//! a `logical_unit`, which is made of parts that know nothing of it, such as `reservation`, `alua` and `range_lock`.

pub mod alua;
mod api;
mod buffers;
mod cdb;
mod commands;
mod config;
mod context;
mod continuity;
mod copy_parameters;
mod copy_results;
mod fast_path;
mod flush_errors;
mod handler;
mod inventory;
mod io_op;
mod lifecycle;
mod limits;
mod logical_unit;
mod missing_lun;
mod nexus;
mod page_loans;
mod range_lock;
mod reinstatement;
mod sanitize_state;
mod sense;
mod step;
mod task;
mod transfer;
mod unit_attention;

pub mod reservation;

pub use api::{
    AbortScope, Attribute, Command, DataIn, InitiatorPort, Nexus, NexusId, ScsiReply, Status, StepContext,
    TargetPort, TaskInput, Waker,
};
pub use commands::command_name;
pub use io_op::IoOp;

pub use config::{ConfigError, IDENTITY_MAX, LuChange, LuConfig, LuKind, ModePage};
pub use continuity::ContinuitySource;
pub use fast_path::{FAST_PATH_BYTES_MAX, blocks_of};
pub use inventory::LunInventory;
pub use lifecycle::ResetKind;
pub use logical_unit::LogicalUnit;
pub use logical_unit::cluster::{self, shared_writes};
pub use missing_lun::no_such_lun;
pub use nexus::ItNexusLun;
pub use step::TaskStep;
pub use task::Task;

#[cfg(test)]
mod tests;
