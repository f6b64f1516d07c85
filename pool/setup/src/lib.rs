//! Creates, repairs and deletes pools. Each procedure can be repeated after an interruption, and changes nothing in a dry run.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod addresses;
mod ceph;
pub mod cluster;
mod creation;
mod deletion;
mod disk_states;
mod disks;
mod erasure;
mod maintenance;
mod removal;
mod replacement;
mod replicated;
mod retired_disks;
mod setup;
mod shared;
pub mod site;
mod target_name;

pub use creation::Replication;
pub use replacement::DiskReplacement;
pub use setup::PoolSetup;
