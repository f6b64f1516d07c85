//! Reads drbd.conf, and keeps other writers off the disks that it lists or that `drbdsetup` has attached.
//!
//! A replica locks its disks only while it is up. A write to them at any other time would be in no bitmap, so both nodes would
//! report different data as up to date. Everything that opens a disk for writing therefore asks [`ReplicaDisks`] first.

pub mod config_files;
mod metadata;
pub mod records;
mod replica_disks;
mod stacking;

pub use replica_disks::{ReplicaDiskError, ReplicaDisks, check_writable};
