//! Protects non-clustered VGs on disks that other cluster nodes can also access. A volume that is active on one node cannot be
//! activated on another.
//!
//! Only one node at a time may write such a VG's metadata.
//!
//! The protection uses cluster-wide reservations. Every node derives a reservation's name from the volume's UUID and its disk's
//! cluster-wide name. The UUID alone is not enough, because copies of a disk have the same UUIDs.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::{lock, shell_command};
use clvm_api::store::ScanResult;
use clvm_formats::metadata::transfer::Transfer;
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_formats::volume::{component, external_origin, mapping, snapshot};
use ha_engine::lock_service::ExclusiveLockError;
use runtime::{state, task};

use crate::active_groups::ActiveGroups;
use crate::change_effects::{alters_locks_or_export, remapped_lvs};
use crate::clustered::can_be_shared;
use crate::devices::PvDevices;
use crate::error::{HostError, VolumeError};
use crate::group::ActiveGroup;
use crate::host::VolumeHost;
use crate::table_swap::DesiredGroup;

/// How long to wait for another node to finish writing a VG's metadata.
const METADATA_WRITE_TIMEOUT: Duration = Duration::from_secs(20);

/// Reservation names, each with the volume that it protects.
pub(crate) type ReservationMap = BTreeMap<String, String>;

/// The reservations that a change needs. Dropping the guard releases each reservation that no active volume needs.
pub(crate) struct ReservationGuard<'v>(&'v Reservations, ReservationMap);

impl Drop for ReservationGuard<'_> {
    fn drop(&mut self) {
        self.0.release_unneeded(&self.1);
    }
}

/// Returns the LV whose reservation covers `lv`: a component's owner, a thin volume's pool, a snapshot's origin, or else `lv` itself.
fn exclusive_unit<'g>(vg: &'g VolumeGroup, lv: &'g LogicalVolume) -> &'g LogicalVolume {
    let lv = component::owner(vg, lv).unwrap_or(lv);
    let pool = lv.thin().map(|thin| thin.pool.as_str());

    let origin = || snapshot::snapshot_of_cow_store(vg, &lv.name).map(|snapshot| snapshot.origin.as_str());
    pool.or_else(origin).and_then(|name| vg.lv(name)).unwrap_or(lv)
}

fn refusal(volume: &str, error: &HostError) -> VolumeError {
    VolumeError::busy(format!("Logical volume {volume} is {error}"))
}

/// Like [`refusal`], but also says how to share the VG. lvm2 would activate the volume on both nodes, and guides for GFS2 rely on that.
fn activation_refusal(vg: &VolumeGroup, volume: &str, error: &HostError) -> VolumeError {
    let is_held = matches!(
        error.downcast_ref::<ExclusiveLockError>(),
        Some(ExclusiveLockError::Held { .. } | ExclusiveLockError::HeldByUnknown)
    );
    let is_shareable = volume.split_once('/').is_some_and(|(_, lv)| can_be_shared(vg, lv));
    if !is_held || !is_shareable {
        return refusal(volume, error);
    }

    VolumeError::busy(format!(
        "Logical volume {volume} is {error}. To use it on several nodes, as GFS2 does, make its group clustered: run `{}` on every \
         node, and then `{}` on one.",
        shell_command!("vgchange -an {}", vg.name),
        shell_command!("vgchange -cy {} && vgchange -ay {}", vg.name, vg.name)
    ))
}

/// Takes and releases the reservations of this node.
pub(crate) struct Reservations {
    host: Arc<dyn VolumeHost>,
    devices: Arc<PvDevices>,
    groups: Arc<ActiveGroups>,
    /// The reservations that another node holds although their volumes are active here. Each name maps to the
    /// volume and a message that names the holder.
    conflicts: Mutex<BTreeMap<String, (String, String)>>,
}

impl Reservations {
    pub fn new(
        host: Arc<dyn VolumeHost>,
        devices: Arc<PvDevices>,
        groups: Arc<ActiveGroups>,
    ) -> Reservations {
        Reservations { host, devices, groups, conflicts: Mutex::default() }
    }

    /// Returns the reservations for LVs of a VG. `device` maps each PV to its device name.
    fn reservations_for(
        &self,
        vg: &VolumeGroup,
        lvs: &[Uuid],
        device: &dyn Fn(Uuid) -> Option<String>,
    ) -> ReservationMap {
        let is_shared_disk = |pv: Uuid| device(pv).and_then(|name| self.devices.common_name(&name)).is_some();
        if vg.is_shared() || !vg.pvs.iter().any(|pv| is_shared_disk(pv.uuid)) {
            return ReservationMap::new();
        }

        let is_selected = |lv: &&LogicalVolume| lvs.contains(&lv.uuid);
        let reservation = |lv: &LogicalVolume| {
            let unit = exclusive_unit(vg, lv);
            let mut pvs = mapping::pvs(vg, &unit.name).into_iter();
            let disk = pvs.find_map(|pv| self.devices.common_name(&device(pv)?))?;
            let disk = state::checksum(disk.as_bytes());
            let disk = disk.rsplit(' ').next().unwrap_or_default();
            let name = format!("{}-{disk}", unit.uuid.to_string().replace('-', ""));

            Some((name, format!("{}/{}", vg.name, unit.name)))
        };

        // An external origin may be a raid or a thin volume, which only one node can open.
        let selected = vg.lvs.iter().filter(is_selected);
        selected.flat_map(|lv| external_origin::chain(vg, lv)).filter_map(reservation).collect()
    }

    /// Returns the reservations that an active VG needs.
    pub fn required_reservations(&self, group: &ActiveGroup) -> ReservationMap {
        let lvs: Vec<Uuid> = group.requested_lvs.keys().copied().collect();
        self.reservations_for(&group.vg, &lvs, &|pv| Some(group.pvs.get(&pv)?.name.clone()))
    }

    /// Takes the reservations of the volumes that are being activated. Dropping the result releases the reservations of the volumes
    /// that were deactivated.
    ///
    /// # Errors
    /// Another node is using one of the volumes.
    pub fn reserve_new(
        &self,
        group: &ActiveGroup,
        desired: &DesiredGroup,
    ) -> Result<[ReservationGuard<'_>; 2], VolumeError> {
        let old = self.required_reservations(group);
        let lvs: Vec<Uuid> = desired.requested_lvs.keys().copied().collect();
        let mut new =
            self.reservations_for(&desired.vg, &lvs, &|pv| Some(desired.pvs.get(&pv)?.name.clone()));

        new.retain(|name, _| !old.contains_key(name));
        let new = self.reserve_with(new, &|volume, error| activation_refusal(&desired.vg, volume, error))?;

        Ok([new, ReservationGuard(self, old)])
    }

    /// Takes the reservations of all volumes that a VG change affects.
    ///
    /// # Errors
    /// Another node is using one of the volumes.
    pub fn reserve_changed(
        &self,
        scan: &ScanResult,
        before: Option<&VolumeGroup>,
        next: Option<&VolumeGroup>,
    ) -> Result<ReservationGuard<'_>, VolumeError> {
        let Some(before) = before else { return Ok(ReservationGuard(self, ReservationMap::new())) };
        let lvs = match next.filter(|next| !alters_locks_or_export(before, next)) {
            Some(next) => remapped_lvs(before, next),
            None => before.lvs.iter().map(|lv| lv.uuid).collect(),
        };

        self.reserve(self.reservations_for(before, &lvs, &|pv| {
            Some(scan.devices.get(scan.device_index(pv)?)?.name().to_owned())
        }))
    }

    /// If `next` takes PVs from another VG, reserves that VG's metadata and the volumes that it loses.
    ///
    /// # Errors
    /// One of those volumes is active, on this node or on another.
    pub fn reserve_transfer(
        &self,
        scan: &ScanResult,
        next: Option<&VolumeGroup>,
    ) -> Result<Vec<ReservationGuard<'_>>, VolumeError> {
        let source = next.and_then(Transfer::of).and_then(|transfer| scan.group(transfer.source));
        let (Some(source), Some(next)) = (source.map(|found| &found.group), next) else {
            return Ok(Vec::new());
        };

        let moving = clvm_formats::volume::transfer::moving_lvs(source, &source.pvs_also_in(next));
        for group in self.groups.view().iter().filter(|group| group.vg.uuid == source.uuid) {
            if let Some(lv) = moving.iter().find(|lv| group.objects.active_lv(lv.uuid).is_some()) {
                return Err(VolumeError::busy(format!(
                    "Logical volume {}/{} must be inactive.",
                    source.name, lv.name
                )));
            }
        }

        let lvs: Vec<Uuid> = moving.iter().map(|lv| lv.uuid).collect();
        let device = |pv: Uuid| Some(scan.devices.get(scan.device_index(pv)?)?.name().to_owned());
        let volumes = self.reserve(self.reservations_for(source, &lvs, &device))?;
        Ok(self.reserve_metadata_write(scan, source.uuid)?.into_iter().chain([volumes]).collect())
    }

    /// Takes the reservation for writing a VG's metadata, if other nodes could write it concurrently. Otherwise two nodes could
    /// start from the same seqno, and one change would be lost.
    ///
    /// # Errors
    /// Another node holds the reservation for too long, or the cluster cannot be reached.
    pub fn reserve_metadata_write(
        &self,
        scan: &ScanResult,
        uuid: Uuid,
    ) -> Result<Option<ReservationGuard<'_>>, VolumeError> {
        let is_shared_disk =
            || scan.devices.iter().any(|device| self.devices.common_name(device.name()).is_some());
        let group = scan.group(uuid).map(|found| &found.group);
        let Some(group) = group.filter(|group| !group.is_shared() && is_shared_disk()) else {
            return Ok(None);
        };

        let name = format!("V_{uuid}");
        let result = self.host.reserve(&name, METADATA_WRITE_TIMEOUT);
        result.map_err(|error| VolumeError::busy(format!("VG {} is {error}", group.name)))?;

        Ok(Some(ReservationGuard(self, ReservationMap::from([(name, group.name.clone())]))))
    }

    /// Takes reservations.
    ///
    /// # Errors
    /// Another node holds one of the reservations. The reservations that this call has already acquired are released.
    fn reserve(&self, reservations: ReservationMap) -> Result<ReservationGuard<'_>, VolumeError> {
        self.reserve_with(reservations, &refusal)
    }

    /// Like [`Self::reserve`]. `refuse` builds the error for a volume.
    fn reserve_with(
        &self,
        reservations: ReservationMap,
        refuse: &dyn Fn(&str, &HostError) -> VolumeError,
    ) -> Result<ReservationGuard<'_>, VolumeError> {
        let reserved = ReservationGuard(self, reservations);
        for (name, volume) in &reserved.1 {
            self.host.reserve(name, Duration::ZERO).map_err(|error| refuse(volume, &error))?;
        }
        Ok(reserved)
    }

    /// Releases each of `reservations` that no active volume needs.
    pub fn release_unneeded(&self, reservations: &ReservationMap) {
        if reservations.is_empty() {
            return;
        }

        let groups = self.groups.all();
        let needed: Vec<ReservationMap> =
            groups.iter().map(|group| self.required_reservations(group)).collect();
        let is_needed = |name: &&String| needed.iter().any(|reservations| reservations.contains_key(*name));
        for name in reservations.keys().filter(|name| !is_needed(name)) {
            self.host.release_reservation(name);
            lock(&self.conflicts).remove(name);
        }
    }

    /// Takes the reservations of all active volumes, for a node that has joined or rejoined its cluster. This may wait for other
    /// nodes.
    pub fn renew(self: &Arc<Self>, is_renewing_reservations: &Arc<AtomicBool>) {
        let groups = self.groups.all();
        let reservations: ReservationMap =
            groups.iter().flat_map(|group| self.required_reservations(group)).collect();
        if reservations.is_empty() || is_renewing_reservations.swap(true, Ordering::AcqRel) {
            return;
        }

        let this = Arc::clone(self);
        let is_renewing = Arc::clone(is_renewing_reservations);
        let started = task::detach("volumes-renew", move || {
            for (name, volume) in &reservations {
                let result = this.host.reserve(name, Duration::ZERO);
                let mut conflicts = lock(&this.conflicts);

                match result {
                    Ok(()) => drop(conflicts.remove(name)),
                    Err(error) => {
                        let message = format!("it is in use here, but its cluster lock is {error}");
                        if conflicts.insert(name.clone(), (volume.clone(), message)).is_none() {
                            tracing::error!(%volume, %error, "cannot take the cluster lock of an active volume; two nodes may write to it");
                        }
                    }
                }
            }

            this.release_unneeded(&reservations);
            is_renewing.store(false, Ordering::Release);
        });

        if let Err(e) = started {
            tracing::error!(error = %e, "cannot start a thread to renew volume reservations");
            is_renewing_reservations.store(false, Ordering::Release);
        }
    }

    /// Returns a message for each active volume whose reservation another node holds, by `VG/LV`.
    pub fn conflicts(&self) -> HashMap<String, String> {
        lock(&self.conflicts).values().cloned().collect()
    }
}
