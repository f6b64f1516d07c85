//! The cluster's own administration channel, which carries one request per TCP connection. It uses the
//! witness's handshake and encrypted frames (`ha_cluster::witness::channel`).
//!
//! ```text
//!   client                                      server
//!     ── handshake, naming a credential ───────▶  finds that credential's key, and with it the caller
//!     ── protocol version ─────────────────────▶  the caller is authenticated: this cannot be a replay
//!     ── request ──────────────────────────────▶  starts `plinth host-request` for that caller
//!     ◀─ `Working`, every few seconds ──────────
//!     ◀─ reply ─────────────────────────────────
//! ```
//!
//! [`credentials`] lists who may request what.

pub mod client;
pub mod credentials;
pub mod grants;
mod password;
pub mod server;
pub mod stream;
#[cfg(test)]
mod tests;
