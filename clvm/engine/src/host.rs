//! What the engine needs from the rest of the node daemon.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use ha_locks::Mode;

use crate::error::{HostError, JoinError, VolumeError};

/// The engine's interface to the rest of the node daemon: queries and notifications.
pub trait VolumeHost: Send + Sync {
    /// Returns the replicated devices. The engine has to ask, because a disk's contents do not show that the disk backs a replicated
    /// device.
    fn stacked(&self) -> Vec<ReplicatedDevice>;
    /// Returns the disks that are configured to back replicated devices, even if those devices do not exist yet. May read files.
    ///
    /// # Errors
    /// The disks cannot be determined. The message says why.
    fn configured_backing_disks(&self) -> Result<Vec<String>, HostError>;
    /// Checks that a file or kernel device is not the disk of a replica, which may be down.
    ///
    /// # Errors
    /// It is. The message names the replica.
    fn check_unreplicated(&self, _path: &str) -> Result<(), HostError> {
        Ok(())
    }
    /// Waits until the engine has joined the other nodes ([`crate::VolumeEngine::set_peer_nodes`]). Waits only if the join can be expected
    /// within `timeout`. Returns false if this node is not in a cluster.
    ///
    /// # Errors
    /// The node is in a cluster, but the engine has not joined.
    fn wait_for_join(&self, timeout: Duration) -> Result<bool, JoinError>;
    /// Checks that fencing this node stops its writes to the PV `name`.
    ///
    /// # Errors
    /// A fence method would not stop them.
    fn check_fencing(&self, name: &str) -> Result<(), HostError>;
    /// Takes a cluster-wide reservation, waiting up to `timeout`. Does nothing if this node already holds it in `mode` or exclusively.
    ///
    /// # Errors
    /// Another node holds it. The message names the holder, for example `in use on node 2`.
    fn reserve(&self, name: &str, mode: Mode, timeout: Duration) -> Result<(), HostError>;
    /// Whether this node holds a reservation in any mode.
    fn holds_reservation(&self, name: &str) -> bool;
    /// Weakens a reservation that this node holds to a shared one.
    fn share_reservation(&self, name: &str);
    /// Releases a reservation.
    fn release_reservation(&self, name: &str);
    /// Describes the users of the device called `name`.
    fn users(&self, name: &str) -> Vec<String>;
    /// Returns the users of many volumes, by device name. The node daemon implements this in linear time.
    fn users_of_all(&self, names: &[String]) -> HashMap<String, Vec<String>> {
        names.iter().map(|name| (name.clone(), self.users(name))).collect()
    }
    /// Whether this host is not a cluster node, and the device called `name` is used only through its local block device.
    fn is_confined_to_host(&self, _name: &str) -> bool {
        false
    }
    /// Returns the attached devices by name, with their kernel block devices.
    fn attached(&self) -> Vec<(String, PathBuf)> {
        Vec::new()
    }
    /// Returns the file systems that are mounted on a device.
    fn mounts(&self, _name: &str) -> Vec<String> {
        Vec::new()
    }
    /// Writes back the data that the kernel has cached for the device called `name`.
    ///
    /// # Errors
    /// Some of the data may still be cached.
    fn write_back(&self, _name: &str) -> Result<(), VolumeError> {
        Ok(())
    }
    /// Announces that the device called `name` is about to be removed, so that idle holders release it.
    fn device_removing(&self, name: &str);
    /// Announces that the device called `name` exists, so that anything waiting for it can open it.
    fn device_added(&self, name: &str);
    /// Announces that an unused device has been removed.
    fn device_removed(&self, name: &str);
    /// Announces that a device has been renamed, so that its users adopt the new name.
    fn renamed(&self, old: &str, new: &str);
    /// Describes a LUN that has opened its device as `name`, even if no device has that name any more.
    fn lun_with_path(&self, _name: &str) -> Option<String> {
        None
    }
    /// Like `lun_with_path`, for a replicated device and its backing disks.
    fn replica_with_path(&self, _name: &str) -> Option<String> {
        None
    }
}

/// A replicated device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicatedDevice {
    /// The device's name.
    pub name: String,
    /// Its backing files and devices. A write to one of them would bypass replication.
    pub backing_devices: Vec<String>,
    /// Why scans must currently skip the device.
    pub skip_reason: Option<String>,
}
