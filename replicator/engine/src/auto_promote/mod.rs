//! DRBD 9's `auto-promote`: a write to a secondary's block device promotes the resource, which is demoted again once it is idle.
//!
//! The kernel does not report who opens a block device, and caches what it has read. Each volume of such a resource therefore has a
//! *promoting device*, which only the kernel's block device uses. The device in the registry never promotes. The daemon performs the
//! promotions and demotions with ordinary requests, so all of their checks apply.
//!
//! Invariants:
//!
//! - A write reaches the state machine only while the volume is primary, and after the daemon has confirmed the promotion.
//! - A secondary serves reads only while its disk is UpToDate and its peer is not primary.
//! - Once a promoting device has served data, it is fenced permanently before anything else can change that data. A write that is
//!   based on stale reads therefore never reaches the disk. A new device replaces the fenced one.
//! - A device is also fenced if one of its writes is refused, because its later writes may depend on that one.

mod device;
mod io;

use std::collections::BTreeMap;
use std::sync::Arc;

use base::invariant::{Checked, ensure};
use block::{BlockDevice, Features, Geometry};
pub use device::DeviceOrigin;
pub(crate) use io::{HELD_POLL_INTERVAL, PromotingRequest};
use replicator_formats::conf::AUTO_PROMOTE_TIMEOUT_TENTHS_MAX;
use replicator_formats::wire::{DiskState, ReplicaState, Role};

use self::device::{PromotingDevice, Stage};
use crate::cluster::ReplicaEvent;
use crate::connection::Connection;
use crate::error_code;
pub use crate::persisted_config::AutoPromoteState;
use crate::reply::RequestRefusal;
use crate::resource::{Context, SharedState};

/// What the daemon needs to know to change a resource's role.
#[derive(Clone, Debug, Default)]
pub struct RoleStatus {
    /// The volumes, sorted by number.
    pub volumes: Vec<VolumeRoleStatus>,
    /// A cluster service manages the role.
    pub is_service: bool,
    /// A write is waiting for a promotion.
    pub wants_promotion: bool,
    /// The number of writes through the promoting devices, or `None` if a request is in flight.
    pub writes: Option<u64>,
}

/// One volume of a [`RoleStatus`].
#[derive(Clone, Debug)]
pub struct VolumeRoleStatus {
    /// Its minor number.
    pub minor: u32,
    /// Its state.
    pub state: ReplicaState,
    /// It was primary before the daemon restarted, and is about to be promoted again.
    pub is_repromoting: bool,
    /// The device for the kernel's block device, and the data that such a block device may already have cached.
    pub promoting_device: Option<(Arc<dyn BlockDevice>, DeviceOrigin)>,
}

/// Checks a request that sets `auto-promote`. The option takes effect when it is recorded in the persisted configuration.
pub(crate) fn check_timeout(resource: &str, timeout_tenths: Option<u32>) -> Result<(), RequestRefusal> {
    let Some(tenths) = timeout_tenths.filter(|tenths| *tenths > AUTO_PROMOTE_TIMEOUT_TENTHS_MAX) else {
        return Ok(());
    };
    let message =
        format!("invalid auto-promote-timeout {tenths}: expected at most {AUTO_PROMOTE_TIMEOUT_TENTHS_MAX}");

    Err(RequestRefusal::new(error_code::INVALID_REQUEST, message).of(resource))
}

/// A resource's promoting devices, by volume.
#[derive(Default)]
pub(crate) struct AutoPromotion {
    devices: BTreeMap<u16, PromotingDevice>,
}

impl AutoPromotion {
    /// Gives a volume a promoting device, unless it has one.
    pub fn create_device(&mut self, cx: &mut Context<'_>, number: u16, origin: DeviceOrigin) -> Checked {
        let volume = cx.volume(number)?;

        if !self.devices.contains_key(&number)
            && let Some(id) = volume.env.promoting.insert(volume.machine.key(), number)
        {
            self.devices.insert(number, PromotingDevice::new(id, origin, volume.volume, volume.env));
        }

        Ok(())
    }

    /// Removes the device of a volume that is being deleted.
    pub fn remove_volume(&mut self, cx: &mut Context<'_>, number: u16) {
        if let Some(device) = self.devices.remove(&number) {
            cx.env.promoting.remove(device.id);
        }
    }

    /// Fails all current and future requests of a volume's promoting device, if it has one.
    pub fn fence(&mut self, cx: &mut Context<'_>, number: u16, reason: &str) {
        if let Some(device) = self.devices.remove(&number) {
            tracing::info!(minor = device.minor, %reason, "auto-promote: fencing the block device");
            cx.env.promoting.remove(device.id);
            cx.env.report_event(ReplicaEvent::AutoPromote { resource: cx.resource.name.clone() });
        }
    }

    /// Publishes a volume's current geometry and features.
    pub fn update_device(&self, number: u16, geometry: Geometry, features: Features) {
        if let Some(device) = self.devices.get(&number) {
            device.update(geometry, features);
        }
    }

    /// Fences a volume's promoting device if a state change allows its data to change.
    pub fn on_state_change(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        old: &ReplicaState,
        new: &ReplicaState,
    ) {
        let Some(device) = self.devices.get_mut(&number) else { return };
        let returns = cx.resource.machine.awaits_peer_to_repromote(number);
        let reason = match device.stage {
            Stage::Restoring if new.role == Role::Primary => {
                device.stage = Stage::Serving;
                return;
            }
            _ if new.role == Role::Primary => return,
            Stage::Serving if old.role == Role::Primary && returns => {
                device.stage = Stage::Restoring;
                return;
            }
            Stage::Serving if old.role == Role::Primary => "this node was demoted",
            _ if !device.has_served_data => return,
            _ if new.peer == Role::Primary => "the peer is primary",
            Stage::Serving | Stage::Demoting if new.disk != DiskState::UpToDate => {
                "the local disk is not up to date"
            }
            _ => return,
        };

        self.fence(cx, number, reason);
    }

    /// Creates the missing promoting devices, or removes those that the resource may no longer have.
    fn update_devices(&mut self, cx: &mut Context<'_>) -> Checked {
        let refusal = if !cx.env.persisted_config().auto_promote.contains_key(&cx.resource.name) {
            Some("auto-promote is off")
        } else if cx.resource.guard.is_service {
            Some("the resource is a cluster service")
        } else {
            cx.resource.allows_two_primaries().then_some("the resource allows two primaries")
        };

        for (number, state) in cx.resource.states() {
            let is_restoring =
                self.devices.get(&number).is_some_and(|device| device.stage == Stage::Restoring);
            if is_restoring || cx.volume(number)?.volume.device.geometry().size_bytes == 0 {
                continue;
            }

            match (refusal, state.role) {
                (None, Role::Primary) => self.create_device(cx, number, DeviceOrigin::Primary)?,
                (None, _) => self.create_device(cx, number, DeviceOrigin::Secondary)?,
                // The block device may be in use. The demotion fences it.
                (Some(_), Role::Primary) => {}
                (Some(reason), _) => self.fence(cx, number, reason),
            }
        }

        Ok(())
    }

    fn write_count_if_idle(&self, resource: &SharedState) -> Option<u64> {
        let is_idle = resource.volumes().all(|volume| resource.machine.pending(volume.number).users == 0)
            && self.devices.values().all(|device| device.held.is_empty());

        is_idle.then(|| self.devices.values().map(|device| device.writes).sum())
    }

    /// Updates the promoting devices, and returns the resource's status.
    pub fn role_status(&mut self, cx: &mut Context<'_>, connection: &Connection) -> Checked<RoleStatus> {
        self.update_devices(cx)?;

        let resource = &*cx.resource;
        let volumes = resource.volumes().map(|volume| VolumeRoleStatus {
            minor: volume.minor,
            state: connection.complete_state(resource.state(volume.number)),
            is_repromoting: resource.machine.awaits_peer_to_repromote(volume.number),
            promoting_device: self
                .devices
                .get(&volume.number)
                .map(|d| (Arc::clone(&d.served) as _, d.origin)),
        });

        Ok(RoleStatus {
            volumes: volumes.collect(),
            is_service: resource.guard.is_service,
            wants_promotion: self.devices.values().any(|device| device.awaits_promotion),
            writes: self.write_count_if_idle(resource),
        })
    }

    /// Releases the writes that are waiting for a promotion, or fences their devices if the promotion has failed.
    pub fn finish_promotion(&mut self, cx: &mut Context<'_>, is_promoted: bool) {
        let devices = self.devices.iter_mut();
        let waiting = devices
            .filter_map(|(number, device)| std::mem::take(&mut device.awaits_promotion).then_some(*number));

        for number in Vec::from_iter(waiting).into_iter().filter(|_| !is_promoted) {
            self.fence(cx, number, "the promotion failed");
        }
    }

    /// Holds back all requests if the resource is idle and has had exactly `writes` writes. Returns whether it does.
    pub fn begin_demotion(&mut self, resource: &SharedState, writes: u64) -> bool {
        let is_unwritten = self.write_count_if_idle(resource) == Some(writes);
        if is_unwritten {
            self.change_stage(Stage::Serving, Stage::Demoting);
        }

        is_unwritten
    }

    pub fn finish_demotion(&mut self) {
        self.change_stage(Stage::Demoting, Stage::Serving);
    }

    fn change_stage(&mut self, from: Stage, to: Stage) {
        for device in self.devices.values_mut().filter(|device| device.stage == from) {
            device.stage = to;
        }
    }

    pub fn check_invariants(&self, cx: &Context<'_>) -> Checked {
        self.devices.iter().try_for_each(|(&number, device)| {
            let is_indexed = cx.env.promoting.get(device.id) == Some((cx.resource.key(), number));
            ensure(is_indexed, "the engine finds every promoting device")
        })
    }
}
