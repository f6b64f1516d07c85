//! `targetcli` and `targetctl`: LIO's commands, as a front end to the target (docs/migration/tgt.md).
//!
//! ```text
//!   a command edits a Draft of LIO's model ─▶ import::convert_lio ─▶ target_cli::owned ─▶ one atomic change in the daemon
//! ```
//!
//! The daemon persists the targets itself. The model is stored too, because it has what the daemon does not know: backstores without a
//! LUN, and the names and numbers that the administrator has chosen. Invariants:
//!
//! - A refused command has changed nothing, and has printed none of its messages.
//! - The stored ownership includes everything that `targetcli` has created in the daemon, even after a crash.
//! - Each target of the model has exactly one portal group.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod backstores;
mod commands;
mod daemon;
mod disks;
mod draft;
mod error;
mod listing;
mod luns;
mod portals;
mod save_file;
pub mod service;
mod sessions;
mod setting_tables;
mod settings;
mod shell;
mod state;
mod syntax;
mod targetctl;
mod targets;
#[cfg(test)]
mod tests;
mod transaction;
mod tree;
mod validation;

pub use daemon::DaemonControl;
pub use error::Error;
pub use shell::run as run_targetcli;
pub use targetctl::run as run_targetctl;
