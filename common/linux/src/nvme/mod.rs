//! The kernel's NVMe/TCP host. It needs no nvme-cli, so no secret appears in a process's arguments.
//!
//! Each portal of a subsystem gets one controller, which the kernel reconnects forever. The kernel does not retry a first connection
//! that has failed, and it removes a controller that the target rejects. Callers therefore repeat [`Connector::connect_missing`].

mod connector;
mod error;
mod fabrics;
mod identity;
mod saved;
mod sysfs;
#[cfg(test)]
mod tests;

pub use connector::{Connector, Subsystem};
pub use error::NvmeError;
pub use fabrics::Fabrics;
pub use identity::HostIdentity;
pub use saved::SavedSubsystems;
pub use sysfs::{Controller, Controllers, Namespace, NamespacePath};
