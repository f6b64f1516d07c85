//! The cluster engine and the witness, on real loopback sockets.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod configuration;
mod engine;
mod hostile;
mod witness;
