//! Sets up and repairs storage services on several hosts. Every procedure has the same four phases:
//!
//! ```text
//!   check: facts, doctor ─▶ plan: typed steps for what is missing ─▶ apply: runner, on each host ─▶ verify: wait
//! ```
//!
//! A plan depends only on the facts, so repeating a command resumes it.

mod apply;
pub mod disk_command;
mod disk_list;
pub mod doctor;
pub mod doctor_command;
mod equivalent_commands;
pub mod erasure;
pub mod facts;
pub mod ha_init;
pub mod hosts;
mod inspection;
pub mod inventory;
pub mod networks;
pub(crate) mod pairing;
mod ports;
mod quoting;
pub mod replicated;
pub mod resource_file;
pub mod runner;
mod served;
pub mod service;
pub mod steps;
pub mod survey;
#[cfg(test)]
mod tests;
mod wait;

pub use ports::{LISTENER_COMMAND, listener_main};
