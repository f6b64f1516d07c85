//! The running iSCSI target.

use std::sync::{Arc, Mutex};

use base::lock;
use target_engine::Admission;
use target_engine::tgtd::{TargetDaemon, TargetHandle};

/// The running target, if there is one. The lock is held only briefly, because fencing needs it and must not wait for a
/// configuration change or a status request.
#[derive(Default)]
pub struct RunningTarget(pub Mutex<Option<TargetDaemon>>);

impl RunningTarget {
    /// A handle to the target's control plane.
    pub fn handle(&self) -> Option<TargetHandle> {
        lock(&self.0).as_ref().map(TargetDaemon::handle)
    }

    /// The interface for fencing cluster nodes from the target.
    pub fn admission(&self) -> Option<Admission> {
        lock(&self.0).as_ref().map(TargetDaemon::admission)
    }

    /// The interface for observing the target's sessions and their activity.
    pub fn activity_monitor(&self) -> Option<target_engine::ActivityMonitor> {
        lock(&self.0).as_ref().map(TargetDaemon::activity_monitor)
    }

    /// Describes the LUNs that are backed by the device with these names.
    pub fn users(&self, names: &[String]) -> Vec<String> {
        let daemon = self.handle();
        let units = daemon.iter().flat_map(|d| names.iter().flat_map(|name| d.luns_backed_by(name)));
        units.map(|(target, lun)| format!("{target} LUN {lun}")).collect()
    }

    /// Describes the LUNs that have `device` open, under any name.
    pub fn users_of_device(&self, device: &Arc<dyn block::BlockDevice>) -> Vec<String> {
        let units = self.handle().into_iter().flat_map(|daemon| daemon.luns_using(device));
        units.map(|(target, lun)| format!("{target} LUN {lun}")).collect()
    }

    /// Reports that the device with these names has appeared, so that the LUNs that are waiting for it can open it.
    pub fn on_device_added(&self, names: &[String]) {
        if let Some(daemon) = self.handle() {
            for name in names.iter() {
                daemon.on_device_available(name);
            }
        }
    }

    /// Reports that the device `name` has appeared, or has changed in a way that initiators can see.
    pub fn on_device_changed(&self, name: &str) {
        if let Some(daemon) = self.handle() {
            daemon.on_device_available(name);
            daemon.sync_with_device(name);
        }
    }

    /// Reopens the device `name` after this node has regained access to it. This is necessary because handles that were opened earlier
    /// stay invalid permanently.
    pub fn renew(&self, name: &str) {
        if let Some(daemon) = self.handle() {
            daemon.on_device_available(name);
            daemon.renew(name);
        }
    }

    pub fn take(&self) -> Option<TargetDaemon> {
        lock(&self.0).take()
    }
}
