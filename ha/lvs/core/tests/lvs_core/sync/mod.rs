//! Seeded simulation tests of connection synchronization between directors.

#![allow(clippy::unwrap_used)]

mod datagrams;
mod failover;
mod scenarios;
mod simulation;
