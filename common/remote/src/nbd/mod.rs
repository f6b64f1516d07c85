//! An NBD server's export as a block device, and the protocol's wire format for clients and servers.
//!
//! ```text
//!   users ══relay══▶ connection (dedicated reactor: socket, timers) ─▶ NbdClient (sans-IO) ─▶ commands, replies
//!                      ▲ new socket                                      ├─ unflushed: read back after a disconnect
//!                      └─ handshake, on a thread that may block          └─ in_doubt: writes that an old connection may still execute
//! ```
//!
//! Invariants: a flush succeeds only if the server that answered it has every previously acknowledged write. An acknowledged write
//! is never sent again, because another client may have overwritten it. If the server may have lost one, the client records the loss
//! in [`block::WriteLossTracker`]. A [`write_journal`] extends this to the writes of an earlier daemon. No request waits much longer than
//! [`ExportAddress::timeout`].

mod address;
mod change;
mod client;
mod connection;
mod device;
mod error;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod handshake;
mod in_doubt;
mod unflushed;
pub mod wire;

pub use address::{AddressError, ExportAddress, ServerAddress};
pub use client::NbdClient;
pub use device::Device;
pub use error::ClientError;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz_server;
pub use handshake::{Export, handshake};
