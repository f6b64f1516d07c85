//! `plinth backup` and `plinth restore`, and the node daemon's side of both.
//!
//! ```text
//!   backup:  freeze ◀─ command ◀─ data socket ─ serve ◀─ clvm_engine::backup_restore::BackupCoordinator: a snapshot on all nodes
//!                         └─▶ image, checksum, description
//!   restore: image ─ verified ─▶ command ─ socket ─▶ serve ─▶ clvm_engine::backup_restore::RestoreCoordinator: exclusive use of the volume
//! ```
//!
//! The daemon makes and undoes all changes to volumes, and a helper process freezes and thaws the file system. Both processes clean up
//! when their connection to the command closes, so a killed command leaves nothing behind.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod admin_helper;
pub mod api;
mod backup;
mod data_socket;
mod description;
pub mod freeze;
mod image;
mod output_paths;
mod restore;
pub mod serve;
mod source;
mod sys;

pub use backup::{BackupArgs, BackupSummary};
pub use description::ImageDescription;
#[cfg(feature = "fuzzing")]
pub use description::fuzz;
pub use output_paths::OutputPaths;
pub use restore::{RestoreArgs, RestoreSummary};
