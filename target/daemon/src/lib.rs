//! The iSCSI target daemon, a replacement for tgtd: the threads, sockets and files around the control plane, and the engine that
//! runs the sessions.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod activity;
pub mod engine;
mod fences;
pub mod ledger_driver;
pub mod ledger_error;
mod metrics;
pub mod mgmt_socket;
pub mod operations;
pub mod persist;
pub mod tgtd;

pub use activity::{ActivityMonitor, LunActivity, TargetActivity};
pub use engine::{Admission, FenceError, ServiceCluster, ServiceTargets};

/// The directory for the state of LUNs that are not clustered. Each file's name starts with the LUN's NAA designator.
pub const RESERVATIONS_DIR: &str = "/var/lib/plinth/reservations";
