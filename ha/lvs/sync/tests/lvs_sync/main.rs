//! Seeded simulation tests of connection synchronization between directors.

#![allow(clippy::unwrap_used)]

mod cases;
mod datagrams;
mod failover;
mod site;
