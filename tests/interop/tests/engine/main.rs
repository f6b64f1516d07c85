//! Tests the initiator engine in this process, against Plinth's target in a separate process.
//!
//! Needs the plinth binary alongside the test binary (`cargo build -p plinth`), or `$PLINTH_BINARY`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod connection_loss;
mod disks;
mod fixture;
mod incarnations;
mod logins;
