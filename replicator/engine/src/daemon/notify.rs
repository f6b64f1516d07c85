//! Tells the users of replicated devices when a device opens, closes or changes.
//!
//! Notifications run on their own thread because they wait for the target. The target may in turn be waiting for requests that can
//! finish only after the cluster's verdict. The thread that delivers verdicts must therefore never wait for the target.

use std::collections::BTreeMap;
use std::iter;
use std::sync::{Arc, Weak};

use attach::Attachment;
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};

use crate::daemon::dedup_worker::DedupWorker;
use crate::daemon::devices::{ReplicaDevices, device_name};
use crate::daemon::host::{DaemonServices, HostError};
use crate::daemon::role_worker::RoleWorkers;
use crate::daemon::running::ReplicatorSlot;
use crate::{Replicator, RoleRecovery, api};

/// An event on a device. See [`crate::cluster::ReplicaEvent`].
#[derive(PartialEq)]
pub enum DeviceEvent {
    Appeared { minor: u32 },
    Changed(String),
    Opened(String),
    Closed(String),
    StaleUsers { minor: u32 },
}

/// The attachments of closed devices, so that they can be restored.
type DetachedDevices = BTreeMap<String, Attachment>;

/// Restores the attachment that a device had before it was closed, as soon as that is possible.
fn restore_attachment(host: &dyn DaemonServices, device: &str, detached: &mut DetachedDevices) {
    if detached.get(device).is_some_and(|attachment| host.restore_attachment(attachment)) {
        detached.remove(device);
    }
}

/// What a notification has to update, apart from the device's users.
#[derive(Clone)]
pub(crate) struct UserNotifier {
    pub slot: Arc<ReplicatorSlot>,
    pub devices: Arc<ReplicaDevices>,
    pub role_workers: Arc<RoleWorkers>,
}

impl UserNotifier {
    pub fn start(
        self,
        host: Weak<dyn DaemonServices>,
        replicator: Arc<Replicator>,
    ) -> std::io::Result<DedupWorker<DeviceEvent>> {
        let mut detached = DetachedDevices::new();
        DedupWorker::start("replica-users", move |event| {
            let Some(host) = host.upgrade() else { return };
            let update_offer = |device: &str| {
                let minor = device.strip_prefix("/dev/drbd").and_then(|minor| minor.parse().ok());
                if let Some(minor) = minor {
                    self.devices.update_offer(&*host, &replicator, minor);
                }
            };

            match event {
                DeviceEvent::Appeared { minor } => self.disk_appeared(&*host, &replicator, minor),
                DeviceEvent::Changed(device) => {
                    host.device_changed(&device);
                    restore_attachment(&*host, &device, &mut detached);
                    update_offer(&device);
                }
                DeviceEvent::Opened(device) => {
                    host.device_opened(&device);
                    restore_attachment(&*host, &device, &mut detached);
                    update_offer(&device);
                }
                DeviceEvent::Closed(_) if host.is_handing_over() => {}
                DeviceEvent::Closed(device) => {
                    // If the daemon is stopping, the next one removes the users.
                    if let Err(e) = self.remove_users(&*host, &device, &mut detached)
                        && self.slot.replicator().is_some()
                    {
                        tracing::error!(%device, error = %e, "cannot detach the block device");
                    }
                }
                DeviceEvent::StaleUsers { minor } => {
                    self.revoke_stale_users(&*host, &replicator, minor, &mut detached);
                }
            }
        })
    }

    /// Removes the block devices on top of a device whose I/O gate has closed.
    fn remove_users(
        &self,
        host: &dyn DaemonServices,
        device: &str,
        detached: &mut DetachedDevices,
    ) -> Result<(), HostError> {
        // A promoting device outlives an automatic demotion. After any other demotion, the role worker revokes it.
        if !host.automatic_devices().is_some_and(|automatic| automatic.uses_substitute(device)) {
            self.devices.withdraw_offer(host, device);
            detached
                .extend(host.revoke_attachment(device)?.map(|attachment| (device.to_owned(), attachment)));
        }
        host.revoke_stacked(device)
    }

    /// Removes the users of a former primary, and then promotes it if it is one of two primaries.
    fn revoke_stale_users(
        &self,
        host: &dyn DaemonServices,
        replicator: &Replicator,
        minor: u32,
        detached: &mut DetachedDevices,
    ) {
        let remove = || {
            self.role_workers.update_block_devices(host, replicator, minor);
            self.remove_users(host, &device_name(minor), detached)?;
            self.slot.save(host.root());
            Ok(())
        };
        match replicator.revoke_stale_users(minor, remove) {
            Ok(None | Some(RoleRecovery::Manual)) => {}
            Ok(Some(RoleRecovery::Automatic)) => {
                let reply = replicator.call(&ReplicatorRequest::Device {
                    minor,
                    action: DeviceAction::Primary { force: false },
                });
                if reply.code != 0 {
                    tracing::error!(minor, error = %reply.stderr.trim(), "cannot promote the device again; run `drbdadm primary`");
                }

                self.slot.save(host.root());
            }
            Err(e) => {
                tracing::error!(minor, error = %e, "cannot remove the device's stale users; `drbdadm primary` tries again");
            }
        }
    }

    /// Called when a device has got its disk. Notifies the users that are waiting for the device or for a readable divergence snapshot.
    pub fn disk_appeared(&self, host: &dyn DaemonServices, replicator: &Replicator, minor: u32) {
        // With auto-promote, the previous daemon's block device must not resume on the device in the registry.
        while !self.role_workers.update_block_devices(host, replicator, minor) {
            if self.slot.replicator().is_none() {
                return;
            }
            tracing::warn!(minor, "timed out waiting for the replicator; retrying");
        }

        let snapshots = replicator.list_divergence_snapshots().map(|list| list.snapshots).unwrap_or_else(|e| {
        tracing::warn!(minor, error = %e, "cannot notify the users of the device's divergence snapshots");
        Vec::new()
    });

        let is_readable =
            |snapshot: &api::DivergenceSnapshot| snapshot.disk.is_some() || snapshot.is_copy_stopped;
        let readable = snapshots.into_iter().filter(is_readable).map(|snapshot| snapshot.device);
        for device in iter::once(device_name(minor)).chain(readable) {
            host.device_appeared(&device);
        }

        self.devices.update_offer(host, replicator, minor);
    }
}
