//! No lost data, no second writer and no silent outage: one module per subsystem.

mod fencing;
mod gfs2_mounts;
mod lvm_commands;
mod lvm_devices;
mod overlap;
mod replica_disks;
mod services;
mod status;

use crate::Registry;

/// Registers the cases.
pub fn register(registry: &mut Registry<'_, '_>) {
    fencing::register(registry);
    gfs2_mounts::register(registry);
    lvm_commands::register(registry);
    lvm_devices::register(registry);
    overlap::register(registry);
    replica_disks::register(registry);
    services::register(registry);
    status::register(registry);
}
