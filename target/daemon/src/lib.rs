//! The iSCSI target daemon, a replacement for tgtd: the threads, sockets and files around the control plane, and the engine that
//! runs the sessions.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod engine;
mod fences;
pub mod keeper;
mod metrics;
mod onlooker;
pub mod persist;
pub mod socket;
pub mod tgtd;

pub use engine::{Admission, Cluster, Services};
pub use onlooker::{Activity, Onlooker};
