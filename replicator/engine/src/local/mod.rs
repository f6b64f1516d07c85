//! This host's drbd.conf, backing disks and agent parameters. The daemon and the commands both use them.

pub mod agent;
mod backing_disks;
pub mod device;
pub mod handler;
pub mod last_known_size;
mod resources;

pub use backing_disks::{
    BackingDisk, backing_disks, local_backing_disks, migrate_disk_bindings, read_superblock,
};
pub use device::superblock_at;
pub use replicator_api::guard::config_files::{self, NODE_VARIABLE};
pub use replicator_api::guard::records as disk_records;
pub use resources::{
    configuration, host_names, local_host_sections, main_file, node_addresses, peer_address, read_files,
    section_names,
};
