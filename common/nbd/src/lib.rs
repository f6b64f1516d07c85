//! An NBD server's export as a block device, and the protocol's wire format for clients and servers.
//!
//! ```text
//!   users ══relay══▶ link (dedicated reactor: socket, timers) ─▶ Client (sans-IO) ─▶ commands, replies
//!                      ▲ connection                                ├─ unflushed: replayed after a disconnect
//!                      └─ handshake, on a thread that may block    └─ doubts: writes that an old connection may still execute
//! ```
//!
//! Invariants: a flush succeeds only if the server that answered it has every previously acknowledged write. If that cannot be
//! achieved, the loss is recorded in [`block::Losses`]. No request waits much longer than the address's timeout.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod address;
mod change;
mod client;
mod device;
mod doubts;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod handshake;
mod link;
mod unflushed;
pub mod wire;

pub use address::{Address, Server};
pub use client::Client;
pub use device::Device;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz_server;
pub use handshake::{Export, handshake};
