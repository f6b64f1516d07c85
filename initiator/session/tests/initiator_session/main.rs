//! The initiator's session state machine, driven by a scripted target.
#![allow(missing_docs, clippy::unwrap_used)]

#[macro_use]
mod common;
mod data;
mod hostile;
mod logins;
mod time;
