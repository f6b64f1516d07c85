//! What every daemon and command needs from its host: state files, threads, health, process setup and the control socket.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod control;
pub mod health;
pub mod journal_files;
pub mod own_devices;
pub mod service;
pub mod state;
pub mod task;
