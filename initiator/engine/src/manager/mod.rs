//! The node daemon's iSCSI sessions: automatic logins, restoring sessions after a restart, and attaching their disks.
//!
//! [`RunningInitiator`] is the entry point. It reaches the rest of the daemon through [`NodeServices`] and [`DiskAttachments`].

mod auto_login;
mod kernel_path;
mod lifecycle;
mod multipath;
mod node;
mod open_iscsi;
mod scanner;
mod session_store;
mod sessions;
mod write_protection;

pub use lifecycle::{INITIATOR_NAME_FILE, NotRunning, RunningInitiator, configuration_advice};
pub use node::{AttachmentFailure, DetachError, DiskAttachments, NodeResources, NodeServices};
pub use open_iscsi::enabled_login_unit;
pub use sessions::{EndIncarnationError, degraded};
