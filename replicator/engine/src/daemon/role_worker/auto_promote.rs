//! The daemon's part of `auto-promote`: it gives the kernel the promoting devices of [`crate::auto_promote`], promotes a
//! resource for a waiting write, and demotes the resource once it is idle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attach::{AttachError, ExistingAttachment};
use block::BlockDevice;
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use replicator_formats::wire::Role;

use super::RoleContext;
use crate::auto_promote::{DeviceOrigin, RoleStatus, VolumeRoleStatus};
use crate::daemon::devices::device_name;
use crate::daemon::service_config;

/// The interval at which a promotion checks whether the peer has been demoted.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for the flush before a demotion.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// The promoting device that each minor's block device uses.
pub(super) type OfferedDevices = BTreeMap<u32, Arc<dyn BlockDevice>>;

/// Why an automatic role change failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum RoleChangeError {
    #[error("{0}")]
    Refused(String),
    #[error("the peer is primary")]
    PeerIsPrimary,
    #[error("the resource is a cluster service, so the cluster decides which node is primary")]
    Service,
    #[error("{device} is in use by {user}, which needs `drbdadm primary`")]
    InUse { device: String, user: String },
    #[error("timed out waiting for the replicator")]
    Timeout,
    #[error(transparent)]
    Flush(#[from] AttachError),
}

fn is_primary(volume: &VolumeRoleStatus) -> bool {
    volume.state.role == Role::Primary
}

impl RoleContext<'_> {
    /// Replaces the block devices whose promoting device has changed, and returns the resource's status.
    pub fn update_block_devices(&self) -> Option<RoleStatus> {
        let mut offered = base::lock(&self.worker.offered);
        let status = self.replicator.role_status(&self.worker.resource)?;
        let Some(automatic) = self.host.automatic_devices() else { return Some(status) };
        let current: BTreeMap<u32, &(Arc<dyn BlockDevice>, DeviceOrigin)> =
            status.volumes.iter().filter_map(|v| Some((v.minor, v.promoting_device.as_ref()?))).collect();

        for minor in offered.keys().copied().filter(|minor| !current.contains_key(minor)).collect::<Vec<_>>()
        {
            offered.remove(&minor);
            automatic.remove_substitute(&device_name(minor));
            self.devices.update_offer(self.host, self.replicator, minor);
        }

        for (minor, (device, origin)) in current {
            // An inherited device has no size until its disk is attached.
            if device.geometry().size_bytes == 0
                || offered.get(&minor).is_some_and(|old| Arc::ptr_eq(old, device))
            {
                continue;
            }

            let existing = match (offered.insert(minor, Arc::clone(device)), origin) {
                (None, DeviceOrigin::Primary) => ExistingAttachment::KeepIfServed,
                (None, DeviceOrigin::Inherited) => ExistingAttachment::Resume,
                _ => ExistingAttachment::Revoke,
            };

            automatic.offer_substitute(&device_name(minor), device, existing);
        }

        Some(status)
    }

    /// Sends a role change for one volume.
    pub fn change_role(&self, minor: u32, action: DeviceAction) -> Result<(), RoleChangeError> {
        let reply = self.replicator.call(&ReplicatorRequest::Device { minor, action });
        if reply.code == 0 { Ok(()) } else { Err(RoleChangeError::Refused(reply.stderr.trim().to_owned())) }
    }

    /// Promotes the resource, and then releases or fails the writes that are waiting for that.
    pub fn promote_for_write(&self, timeout: Duration) {
        let resource = &self.worker.resource;
        let deadline = Instant::now() + timeout;
        let result = loop {
            match self.try_promotion() {
                Err(RoleChangeError::PeerIsPrimary) if Instant::now() < deadline => {
                    std::thread::sleep(PEER_POLL_INTERVAL);
                }
                result => break result,
            }
        };

        if let Err(e) = &result {
            tracing::warn!(%resource, error = %e, "auto-promote failed; the write fails, and the block device is replaced");
        }

        self.replicator.finish_auto_promotion(resource, result.is_ok());
    }

    fn try_promotion(&self) -> Result<(), RoleChangeError> {
        let _role = base::lock(&self.worker.role_change);
        let resource = &self.worker.resource;
        let is_peer_primary =
            |status: &RoleStatus| status.volumes.iter().any(|v| v.state.peer == Role::Primary);
        let status = self.update_block_devices().ok_or(RoleChangeError::Timeout)?;
        if status.volumes.iter().all(is_primary) {
            return Ok(());
        }

        // Without a waiting write, the peer's promotion has fenced the device.
        if is_peer_primary(&status) || !status.wants_promotion {
            return Err(RoleChangeError::PeerIsPrimary);
        }
        if status.is_service || service_config::find_in_any_config(self.host, resource).is_some() {
            return Err(RoleChangeError::Service);
        }

        for device in status.volumes.iter().map(|volume| device_name(volume.minor)) {
            if let Some(user) = self.host.device_user(&device) {
                return Err(RoleChangeError::InUse { device, user });
            }
        }

        let is_configured_primary = |volume: &VolumeRoleStatus| {
            self.replicator.with_persisted_config(|config| config.is_primary(volume.minor))
        };
        if !status.volumes.iter().any(is_configured_primary) {
            self.replicator.set_auto_promoted(resource, true);
        }

        // Both nodes promote the volumes in the same order, so one of two concurrent promotions fails at the first volume.
        let promote =
            |v: &VolumeRoleStatus| self.change_role(v.minor, DeviceAction::Primary { force: false });
        let result = status.volumes.iter().try_for_each(promote);
        self.slot.save(self.host.root());

        match result {
            Ok(()) => tracing::info!(%resource, "auto-promote: promoted for a write"),
            Err(_)
                if self.replicator.role_status(resource).is_some_and(|status| is_peer_primary(&status)) =>
            {
                return Err(RoleChangeError::PeerIsPrimary);
            }
            Err(_) => {}
        }

        result
    }

    /// Demotes an automatically promoted resource if nothing uses it, and it has had no writes since `status` was read.
    pub fn demote_if_idle(&self, status: &RoleStatus) -> Result<(), RoleChangeError> {
        let resource = &self.worker.resource;
        let is_changing = status.is_service || status.volumes.iter().any(|volume| volume.is_repromoting);
        let (Some(writes), Some(automatic), false) =
            (status.writes, self.host.automatic_devices(), is_changing)
        else {
            return Ok(());
        };

        for device in status.volumes.iter().filter(|v| is_primary(v)).map(|v| device_name(v.minor)) {
            if !automatic.flush_if_idle(&device, FLUSH_TIMEOUT)? || self.host.device_user(&device).is_some() {
                return Ok(());
            }
        }

        let _role = base::lock(&self.worker.role_change);

        // `drbdadm primary` may have taken over the role.
        if !self.auto_promote_state().is_some_and(|state| state.is_promoted) {
            return Ok(());
        }

        // Demoting a secondary cancels the promotion that would follow a demotion by the cluster.
        let demote =
            || status.volumes.iter().try_for_each(|v| self.change_role(v.minor, DeviceAction::Secondary));
        let Some(result) = self.replicator.demote_if_unwritten(resource, writes, demote) else {
            return Ok(());
        };

        self.replicator.set_auto_promoted(resource, result.is_err());
        self.slot.save(self.host.root());

        if result.is_ok() && status.volumes.iter().any(is_primary) {
            tracing::info!(%resource, "auto-promote: demoted, because the block devices are idle");
        }
        result
    }
}
