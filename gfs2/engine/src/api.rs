//! The control operations of [`gfs2_api`], and the parts of the engine that the commands and the daemon use with them.

pub use gfs2_api::*;

pub use crate::claim::tools::ToolClaim;
pub use crate::mount_host::ClusterState;
pub use crate::probes::{DeviceCheck, MOUNT_TYPE, UTAB, utab_escaped};
