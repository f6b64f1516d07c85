//! The `ipvsadm`, `keepalived` and `plinth lvs` commands.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod chunked_reply;
pub mod ipvsadm;
mod keepalived;
mod lvs;
mod sys;

pub use ipvsadm::{ipvsadm, ipvsadm_restore, ipvsadm_save};
pub use keepalived::keepalived;
pub use lvs::{lvs, matches_subcommand, summary};
