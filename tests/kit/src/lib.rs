//! The test library for everything that runs in real time: external commands, polling, network namespaces, and the harness of the
//! interop and end-to-end suites. Simulated time is in `common/world`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod command;
pub mod interrupt;
pub mod loop_device;
pub mod netns;
pub mod nvme;
pub mod ports;
pub mod suite;
pub mod wait;
