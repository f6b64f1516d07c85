//! The target's session state machine, driven by a scripted initiator.
#![allow(clippy::unwrap_used)]

mod at_once;
mod commands;
mod common;
mod hostile;
mod logins;
mod management;
mod order;
mod recovery;
mod shares;
