//! Protects non-clustered VGs on disks that other cluster nodes can also access. A volume that is active on one node cannot be
//! activated on another, unless it holds GFS2.
//!
//! Only one node at a time may write such a VG's metadata.
//!
//! The protection uses cluster-wide reservations. Every node derives a reservation's name from the volume's UUID and its disk's
//! cluster-wide name. The UUID alone is not enough, because copies of a disk have the same UUIDs.
//!
//! A node takes a reservation exclusively to activate or change a volume, which proves that no other node uses it. While a plain
//! volume is active, the node keeps only a shared reservation. Another node that finds GFS2 on the volume asks for no more than that,
//! so it can activate the volume too. The extents then cannot change until only one node is left.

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
use ha_locks::Mode;
use runtime::{state, task};

use crate::active_groups::ActiveGroups;
use crate::change_effects::{alters_locks_or_export, remapped_lvs};
use crate::cluster_file_system;
use crate::clustered::can_be_shared;
use crate::devices::PvDevices;
use crate::error::{HostError, VolumeError};
use crate::group::{ActivationMode, ActiveGroup};
use crate::host::VolumeHost;
use crate::open_pv::OpenPv;
use crate::table_swap::DesiredGroup;

/// How long to wait for another node to finish writing a VG's metadata.
const METADATA_WRITE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long to wait for another node to make its reservation of a volume with GFS2 shared.
const SHARING_TIMEOUT: Duration = Duration::from_secs(5);

/// What a reservation protects.
#[derive(Clone)]
pub(crate) struct Reserved {
    /// `VG/LV`, or the name of a VG.
    volume: String,
    /// The LV's name, if a shared reservation is enough while it is active.
    shareable_lv: Option<String>,
}

/// Reservations by name.
pub(crate) type ReservationMap = BTreeMap<String, Reserved>;

/// The reservations that a change needs. Dropping the guard reduces them to what the active volumes need.
pub(crate) struct ReservationGuard<'v>(&'v Reservations, ReservationMap);

impl<'v> ReservationGuard<'v> {
    fn new(owner: &'v Reservations, reservations: ReservationMap) -> Self {
        let mut guards = lock(&owner.guard_counts);
        for name in reservations.keys() {
            *guards.entry(name.clone()).or_default() += 1;
        }

        ReservationGuard(owner, reservations)
    }
}

impl Drop for ReservationGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.guard_counts).retain(|name, count| {
            *count -= usize::from(self.1.contains_key(name));
            *count > 0
        });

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

fn has_no_owner(vg: &VolumeGroup) -> bool {
    vg.system_id.as_deref().is_none_or(str::is_empty)
}

fn refusal(volume: &str, error: &HostError) -> VolumeError {
    VolumeError::busy(format!("Logical volume {volume} is {error}"))
}

/// Returns the LVs that `next` resizes, or makes unshareable. Another node that has one of them active would not notice.
fn reshaped_lvs(before: &VolumeGroup, next: &VolumeGroup) -> Vec<Uuid> {
    let after = next.by_uuid();
    let origins = Vec::from_iter(snapshot::all(next).map(|snapshot| &snapshot.origin));
    let is_reshaped = |lv: &&LogicalVolume| {
        after.get(&lv.uuid).is_some_and(|new| new.segments != lv.segments || origins.contains(&&new.name))
            && can_be_shared(before, &lv.name)
    };

    before.lvs.iter().filter(is_reshaped).map(|lv| lv.uuid).collect()
}

/// Like [`refusal`], but also says how to share the VG, because lvm2 would activate the volume on both nodes.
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
        "Logical volume {volume} is {error}. To use it on several nodes, put GFS2 on it, or make its group clustered: run `{}` on every \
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
    /// The number of guards for each reservation. A reservation is neither released nor weakened while it has one.
    guard_counts: Mutex<BTreeMap<String, usize>>,
}

impl Reservations {
    pub fn new(
        host: Arc<dyn VolumeHost>,
        devices: Arc<PvDevices>,
        groups: Arc<ActiveGroups>,
    ) -> Reservations {
        Reservations { host, devices, groups, conflicts: Mutex::default(), guard_counts: Mutex::default() }
    }

    /// Returns the exclusive reservations for LVs of a VG. `device` maps each PV to its device name.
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

            Some((name, Reserved { volume: format!("{}/{}", vg.name, unit.name), shareable_lv: None }))
        };

        // An external origin may be a raid or a thin volume, which only one node can open.
        let selected = vg.lvs.iter().filter(is_selected);
        selected.flat_map(|lv| external_origin::chain(vg, lv)).filter_map(reservation).collect()
    }

    /// Returns the reservations that an active VG needs.
    pub fn required_reservations(&self, group: &ActiveGroup) -> ReservationMap {
        self.reservations_of_active(&group.vg, &group.requested_lvs, &group.pvs)
    }

    fn reservations_of_active(
        &self,
        vg: &VolumeGroup,
        requested: &BTreeMap<Uuid, ActivationMode>,
        pvs: &BTreeMap<Uuid, OpenPv>,
    ) -> ReservationMap {
        let device = |pv| Some(pvs.get(&pv)?.name.clone());
        let mut all = self.reservations_for(vg, &Vec::from_iter(requested.keys().copied()), &device);

        let allows_sharing =
            has_no_owner(vg) && pvs.values().all(|pv| remote::check_shared(&pv.name).is_ok());
        for reserved in all.values_mut().filter(|_| allows_sharing) {
            let lv = reserved.volume.split_once('/').and_then(|(_, name)| vg.lv(name));
            let lv = lv.filter(|lv| requested.get(&lv.uuid).is_some_and(|mode| !mode.exclusive));

            reserved.shareable_lv = lv.filter(|lv| can_be_shared(vg, &lv.name)).map(|lv| lv.name.clone());
        }

        all
    }

    /// Takes the reservation that lets this node start to use a volume.
    fn reserve_for_use(
        &self,
        (name, reserved): (&str, &Reserved),
        vg: &VolumeGroup,
        pvs: &BTreeMap<Uuid, OpenPv>,
    ) -> Result<(), HostError> {
        let result = self.host.reserve(name, Mode::Ex, Duration::ZERO);
        let has_gfs2 = |lv: &String| cluster_file_system::is_on_volume(vg, lv, pvs);
        if result.is_ok() || !reserved.shareable_lv.as_ref().is_some_and(has_gfs2) {
            return result;
        }

        // A node that activates the volume at the same time holds it exclusively until it has finished.
        self.host.reserve(name, Mode::Pr, SHARING_TIMEOUT)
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
        let mut new = self.reservations_of_active(&desired.vg, &desired.requested_lvs, &desired.pvs);

        new.retain(|name, new| {
            old.get(name).is_none_or(|old| old.shareable_lv.is_some() && new.shareable_lv.is_none())
        });

        let new = ReservationGuard::new(self, new);
        for (name, reserved) in &new.1 {
            self.reserve_for_use((name, reserved), &desired.vg, &desired.pvs)
                .map_err(|error| activation_refusal(&desired.vg, &reserved.volume, &error))?;
        }

        Ok([new, ReservationGuard::new(self, old)])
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
        let Some(before) = before else { return Ok(ReservationGuard::new(self, ReservationMap::new())) };
        let gets_owner = |next: &VolumeGroup| has_no_owner(before) && !has_no_owner(next);
        let lvs = match next.filter(|next| !alters_locks_or_export(before, next) && !gets_owner(next)) {
            Some(next) if has_no_owner(before) => {
                [remapped_lvs(before, next), reshaped_lvs(before, next)].concat()
            }
            Some(next) => remapped_lvs(before, next),
            None => before.lvs.iter().map(|lv| lv.uuid).collect(),
        };

        self.reserve_lvs(scan, before, &lvs)
    }

    /// Keeps other nodes from using these volumes.
    ///
    /// # Errors
    /// Another node is using one of them.
    pub fn reserve_lvs(
        &self,
        scan: &ScanResult,
        vg: &VolumeGroup,
        lvs: &[Uuid],
    ) -> Result<ReservationGuard<'_>, VolumeError> {
        self.reserve(self.reservations_for(vg, lvs, &|pv| {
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
        let volumes = self.reserve_lvs(scan, source, &lvs)?;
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
        let result = self.host.reserve(&name, Mode::Ex, METADATA_WRITE_TIMEOUT);
        result.map_err(|error| VolumeError::busy(format!("VG {} is {error}", group.name)))?;

        let reserved = Reserved { volume: group.name.clone(), shareable_lv: None };
        Ok(Some(ReservationGuard::new(self, ReservationMap::from([(name, reserved)]))))
    }

    /// Takes reservations exclusively.
    ///
    /// # Errors
    /// Another node holds one of the reservations. The reservations that this call has already acquired are released.
    fn reserve(&self, reservations: ReservationMap) -> Result<ReservationGuard<'_>, VolumeError> {
        let guard = ReservationGuard::new(self, reservations);
        for (name, reserved) in &guard.1 {
            let result = self.host.reserve(name, Mode::Ex, Duration::ZERO);
            result.map_err(|error| refusal(&reserved.volume, &error))?;
        }

        Ok(guard)
    }

    /// Reduces each of `reservations` to what the active volumes need, unless a change still needs it.
    pub fn release_unneeded(&self, reservations: &ReservationMap) {
        if reservations.is_empty() {
            return;
        }

        let guards = lock(&self.guard_counts);
        let groups = self.groups.all();
        let needed: ReservationMap =
            groups.iter().flat_map(|group| self.required_reservations(group)).collect();

        for name in reservations.keys().filter(|name| !guards.contains_key(*name)) {
            match needed.get(name) {
                Some(Reserved { shareable_lv: Some(_), .. }) => self.host.share_reservation(name),
                Some(_) => {}
                None => {
                    self.host.release_reservation(name);
                    lock(&self.conflicts).remove(name);
                }
            }
        }
    }

    /// Takes the reservation of an active volume again, and records whether another node holds it.
    fn renew_one(&self, group: &ActiveGroup, name: &str, reserved: &Reserved) {
        let result = if reserved.shareable_lv.is_some() && self.host.holds_reservation(name) {
            self.host.reserve(name, Mode::Pr, Duration::ZERO)
        } else {
            self.reserve_for_use((name, reserved), &group.vg, &group.pvs)
        };

        let mut conflicts = lock(&self.conflicts);
        let volume = &reserved.volume;

        match result {
            Ok(()) => drop(conflicts.remove(name)),
            Err(error) => {
                let message = format!("it is in use here, but its cluster lock is {error}");
                if conflicts.insert(name.to_owned(), (volume.clone(), message)).is_none() {
                    tracing::error!(%volume, %error, "cannot take the cluster lock of an active volume; two nodes may write to it");
                }
            }
        }
    }

    /// Takes the reservations of all active volumes, for a node that has joined or rejoined its cluster. This may wait for other
    /// nodes.
    pub fn renew(self: &Arc<Self>, is_renewing_reservations: &Arc<AtomicBool>) {
        let is_needed = self.groups.all().iter().any(|group| !self.required_reservations(group).is_empty());
        if !is_needed || is_renewing_reservations.swap(true, Ordering::AcqRel) {
            return;
        }

        let this = Arc::clone(self);
        let is_renewing = Arc::clone(is_renewing_reservations);
        let started = task::detach("volumes-renew", move || {
            for group in this.groups.all().iter() {
                let reservations = this.required_reservations(group);
                for (name, reserved) in &reservations {
                    this.renew_one(group, name, reserved);
                }

                this.release_unneeded(&reservations);
            }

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
