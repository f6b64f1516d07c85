//! `plinth backup` and `plinth restore`, and the node daemon's end of both.
//!
//! ```text
//!   backup:  freeze ◀─ the command ◀─ a socket of their own ─ serve ◀─ clvm_engine::copy::Backup: a snapshot on all nodes
//!                          └─▶ image, checksum, description
//!   restore: image ─ checked ─▶ the command ─ socket ─▶ serve ─▶ clvm_engine::copy::Restore: the volume, for nobody else
//! ```
//!
//! The daemon makes and undoes all that concerns volumes, and a process of its own freezes and thaws: each of them sees the command's end
//! as that of a connection, so a command that is killed leaves nothing.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod api;
mod backup;
mod description;
pub mod freeze;
mod image;
mod names;
mod restore;
pub mod serve;
mod source;
mod sys;
mod talk;

pub use backup::{Backup, Made};
#[cfg(feature = "fuzzing")]
pub use description::fuzz;
pub use description::{Description, hex};
pub use names::Names;
pub use restore::{Restore, Restored};
