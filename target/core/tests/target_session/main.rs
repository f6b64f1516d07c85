//! The target's session state machine, driven by a scripted initiator.
#![allow(clippy::unwrap_used)]

mod arbitrary_input;
mod commands;
mod common;
mod fast_path;
mod logins;
mod management;
mod recovery;
mod resource_limits;
mod task_order;
