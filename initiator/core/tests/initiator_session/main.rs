//! The initiator's session state machine, driven by a scripted target.
#![allow(missing_docs, clippy::unwrap_used)]

#[macro_use]
mod common;
mod logins;
mod protocol_violations;
mod timeouts;
mod write_data;
