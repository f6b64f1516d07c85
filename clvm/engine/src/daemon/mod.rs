//! The volume subsystem of the node daemon. It runs the volume engine, serves its control socket operations, and does the work of
//! clvmd: it connects the engine to the other nodes and to the lock manager.

mod agent;
mod block_devices;
mod cluster;
mod lock_daemon_stub;
mod maintenance;
mod requests;
mod status;
mod volume_service;

pub use agent::VOLUME_AGENT;
pub use block_devices::{ActivatedVolumes, BlockDeviceHost};
pub use cluster::{ClusterHost, ClusterMembership};
pub use lock_daemon_stub::run_placeholder;
pub use requests::{OPERATIONS, READ_ONLY_OPERATIONS};
pub use status::VolumeStatus;
pub use volume_service::VolumeService;
