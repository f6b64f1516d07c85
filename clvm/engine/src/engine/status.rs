//! The engine's queries. None of them waits for a change in progress.

use std::collections::{BTreeMap, BTreeSet};

use clvm_formats::metadata::Uuid;
use clvm_formats::volume::mapping;

use super::VolumeEngine;
use crate::active_groups::groups_by_pv;
use crate::api;
use crate::api::ActiveVolume;
use crate::group::ActiveGroup;
use crate::persisted::PersistedGroup;

impl VolumeEngine {
    /// Handles [`api::ListDevices`].
    pub fn devices(&self) -> Vec<api::CandidateDevice> {
        self.scanner.registered_devices()
    }

    /// Handles [`api::ListOpenPvs`].
    pub fn open_pvs(&self) -> BTreeMap<Uuid, String> {
        self.groups.open_pvs()
    }

    /// Returns the device names of the active volumes that are stacked on the device called `name`.
    pub fn on(&self, name: &str) -> Vec<String> {
        self.groups.volumes_on(name)
    }

    /// Whether no volume is active or waiting to be reactivated.
    pub fn is_idle(&self) -> bool {
        let has_groups = !self.groups.view().is_empty();
        !has_groups && self.waiting.is_empty()
    }

    /// Handles [`api::ListVolumes`].
    pub fn list(&self) -> Vec<ActiveVolume> {
        let groups = self.groups.all();
        let policy = self.policies.get().pools;
        let autoextend_summary = match policy.is_on() {
            true => format!("autoextends by {}% when it is {}% full", policy.percent, policy.threshold),
            false => "autoextend is off".to_owned(),
        };

        let names: Vec<String> = groups.iter().flat_map(|group| group.devices().into_keys()).collect();
        let users = [groups_by_pv(&groups), self.host.users_of_all(&names)];
        let users =
            |name: &str| users.iter().filter_map(|users| users.get(name)).flatten().cloned().collect();
        let mut all: Vec<ActiveVolume> = groups.iter().flat_map(|group| group.list(users)).collect();
        let conflicts = self.reservations.conflicts();

        for volume in &mut all {
            if let Some(message) = conflicts.get(&format!("{}/{}", volume.group, volume.name)) {
                volume.problem = Some(message.clone());
                volume.health_problem_kind = Some(api::ProblemKind::ReservationConflict);
            }
        }

        // Only pools report metadata usage.
        for pool in all.iter_mut().filter(|volume| volume.metadata.is_some()) {
            pool.autoextend_summary = Some(autoextend_summary.clone());
        }
        all
    }

    /// Handles [`api::ListUnderlyingDevices`].
    pub fn underlying_devices(&self, group: &str, volume: &str) -> Option<Vec<String>> {
        let groups = self.groups.view();
        let group = groups.iter().find(|active_group| active_group.vg.name == group)?;
        group.objects.active_lv(group.vg.lv(volume)?.uuid)?;

        let pvs = mapping::pvs(&group.vg, volume);
        let mut names: Vec<String> =
            pvs.iter().filter_map(|pv| Some(group.pvs.get(pv)?.name.clone())).collect();
        names.sort_unstable();
        Some(names)
    }

    /// The device names of the PVs of the active group that contains the volume `/dev/VG/LV`.
    pub fn pvs_of_group_with(&self, volume: &str) -> Vec<String> {
        let groups = self.groups.view();
        let matching = groups.iter().filter(|group| volume.starts_with(&format!("/dev/{}/", group.vg.name)));

        matching.flat_map(|group| group.pvs.values().map(|pv| pv.name.clone())).collect()
    }

    /// Returns the device names of the PVs of all active shared groups.
    pub fn shared_pvs(&self) -> Vec<String> {
        let groups = self.groups.view();
        let shared = groups.iter().filter(|group| group.vg.is_shared());

        shared.flat_map(|group| group.pvs.values().map(|pv| pv.name.clone())).collect()
    }

    /// Returns the device name of each volume that was active under the previous daemon and is not active yet, with the reason for the
    /// delay. Omits the VGs on a secondary replica, because they are expected to be inactive.
    pub fn awaiting_reactivation(&self) -> Vec<(String, String)> {
        let mut pending = self.waiting.all();
        pending.retain(|persisted| !self.waits_for_replica(persisted));

        let volumes = pending
            .iter()
            .flat_map(|persisted| persisted.volumes.iter().map(move |volume| (persisted, volume)));
        volumes
            .map(|(persisted, volume)| {
                (format!("/dev/{}/{}", persisted.name, volume.name), persisted.reason_for(volume).to_owned())
            })
            .filter(|(name, _)| self.devices.registry().get(name).is_none())
            .collect()
    }

    /// Whether one of a VG's PVs is a replicated device that this node may not read.
    fn waits_for_replica(&self, group: &PersistedGroup) -> bool {
        let mut unreadable = self.host.stacked().into_iter().filter(|replica| replica.skip_reason.is_some());
        unreadable.any(|replica| group.devices.values().any(|name| *name == replica.name))
    }

    /// The device names of all volumes that are waiting to be reactivated. Only their block devices may resume later.
    pub fn waiting_volumes(&self) -> BTreeSet<String> {
        self.waiting.device_names()
    }

    /// Returns the names of the VGs whose volumes are suspended for a change on another node.
    pub fn suspended_vgs(&self) -> Vec<String> {
        let suspended = self.suspensions.groups();
        let groups = self.groups.view();
        groups
            .iter()
            .filter(|group| suspended.contains(&group.vg.uuid))
            .map(|group| group.vg.name.clone())
            .collect()
    }

    /// The device names of the volumes whose deferred merge the daemon has cancelled.
    pub fn cancelled_merges(&self) -> Vec<String> {
        let groups = self.groups.view();
        let in_group = |group: &ActiveGroup| -> Vec<String> {
            let cancelled = group.requested_lvs.iter().filter(|(_, mode)| mode.is_merge_cancelled);
            cancelled.filter_map(|(uuid, _)| group.device_name(*uuid)).collect()
        };

        groups.iter().flat_map(in_group).collect()
    }
}
