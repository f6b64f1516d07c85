//! The assignment of LUNs.
//!
//! A kernel addresses a disk only by its LUN, and keeps the device after the volume is unmapped. If another volume got that LUN, an old
//! mount would overwrite it. So a mapping *binds* the LUN to the volume for each initiator, and the binding outlives the mapping, the
//! volume and the host. Such a *stale* LUN is reused only after it has been released.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use base::limits::LUNS_PER_TARGET_MAX;
use base::shell_command;

use crate::api::LunRelease;
use crate::mapping_index::MappingIndex;
use crate::transaction::Planner;
use crate::{Catalog, Change, ErrorKind, Host, LunBinding, PORTABLE_LUN_MAX, PoolResult, Volume, names};

pub(crate) const LUN_MAX: u16 = LUNS_PER_TARGET_MAX as u16 - 1;

impl Catalog {
    /// The host that has an initiator.
    pub fn host_of(&self, initiator: &str) -> Option<(&String, &Host)> {
        self.hosts.iter().find(|(_, host)| host.initiators.contains(initiator))
    }

    /// The LUNs that an initiator no longer sees, but for which it may still have a device.
    pub fn stale_luns(&self, initiator: &str) -> BTreeSet<u16> {
        self.stale_luns_with(initiator, |name, host| self.volumes_of(name, host).collect())
    }

    /// The initiators that are selected and have stale LUNs, each with those LUNs.
    pub fn list_stale_luns(&self, is_selected: impl Fn(&str) -> bool) -> Vec<(String, BTreeSet<u16>)> {
        let mappings = MappingIndex::of(self);
        let mut list = Vec::new();

        for initiator in self.bindings.keys().filter(|initiator| is_selected(initiator)) {
            let luns = self.stale_luns_with(initiator, |name, host| mappings.volumes_of(name, host));
            if !luns.is_empty() {
                list.push((initiator.clone(), luns));
            }
        }

        list
    }

    fn stale_luns_with<'a>(
        &'a self,
        initiator: &str,
        volumes_of: impl FnOnce(&'a str, &'a Host) -> Vec<(&'a String, &'a Volume)>,
    ) -> BTreeSet<u16> {
        let mut luns: BTreeSet<u16> =
            self.bindings.get(initiator).into_iter().flat_map(BTreeMap::keys).copied().collect();

        if let Some((name, host)) = self.host_of(initiator) {
            for lun in volumes_of(name, host).into_iter().flat_map(|(_, volume)| volume.luns_for(name, host))
            {
                luns.remove(&lun);
            }
        }
        luns
    }

    pub(crate) fn binding(&self, initiator: &str, lun: u16) -> Option<LunBinding> {
        self.bindings.get(initiator)?.get(&lun).copied()
    }
}

impl Planner<'_> {
    /// Picks a LUN that none of `initiators` has bound. If more hosts may get the volume, the least used number is preferred.
    pub fn choose_lun(&mut self, initiators: &[&str], may_be_shared: bool) -> PoolResult<u16> {
        let catalog = self.catalog;
        let mut uses = [0_u32; PORTABLE_LUN_MAX as usize + 1];

        if may_be_shared {
            let bound = catalog.bindings.values().flat_map(BTreeMap::keys).copied();
            let luns = catalog.volumes.values().map(|volume| volume.lun).chain(bound);
            for lun in luns.filter(|lun| *lun <= PORTABLE_LUN_MAX) {
                uses[usize::from(lun)] += 1;
            }
        }

        let is_free =
            |lun: &u16| initiators.iter().all(|initiator| catalog.binding(initiator, *lun).is_none());
        let portable = (1..=PORTABLE_LUN_MAX)
            .filter(is_free)
            .min_by_key(|lun| (uses[usize::from(*lun)], *lun <= catalog.last_lun));
        let lun = portable.or_else(|| (PORTABLE_LUN_MAX..=LUN_MAX).find(is_free)).ok_or_else(|| {
            ErrorKind::Limit.error(format!(
                "all {LUN_MAX} LUNs of the volume's hosts are in use or stale; see `plinth host stale-luns`"
            ))
        })?;

        self.change(Change::LastLun(lun));
        Ok(lun)
    }

    /// Binds the LUNs that an initiator is about to see, each to a volume with a name and an ID.
    pub fn bind_luns<'v>(
        &mut self,
        initiator: &str,
        volumes: impl IntoIterator<Item = (u16, (&'v str, u64))>,
    ) -> PoolResult {
        let catalog = self.catalog;
        let mut added = Vec::new();
        let stale = LazyCell::new(|| catalog.stale_luns(initiator));

        for (lun, (name, id)) in volumes {
            match catalog.binding(initiator, lun) {
                Some(bound) if bound.volume != Some(id) => {
                    let host = catalog.host_of(initiator).map_or(initiator, |(host, _)| host);
                    let owner = catalog.units().find(|(_, other)| Some(other.id) == bound.volume);
                    let owner = owner.map_or("a volume that was deleted or rolled back", |(name, _)| name);
                    return Err(ErrorKind::InUse.error(format!(
                        "{host} cannot get volume {name} as LUN {lun}, because it may still have a device for {owner} under that \
                         number; once it has lost access and removed the device, run `{}`", shell_command!("plinth host release-luns {}", host))));
                }
                Some(_) if !stale.contains(&lun) => {}
                _ => {
                    added.push((lun, Some(LunBinding { volume: Some(id), sequence: self.context.sequence })));
                }
            }
        }

        self.change_bindings(initiator, added);
        Ok(())
    }

    /// Keeps the devices that hosts may have for a volume from ever reaching it again, because its contents are replaced under their
    /// caches. Returns the record without the mappings of those hosts.
    ///
    /// A new LUN alone would not do: multipath software would add it to the old device, because the WWN is the same.
    pub fn shut_out_device_holders(&mut self, name: &str, old: &Volume) -> Volume {
        let catalog = self.catalog;
        let holders = self.context.device_holders;
        for initiator in holders {
            self.invalidate(initiator, old, None);
        }

        let is_group = |to: &String| !catalog.hosts.contains_key(to);
        let has_holder =
            |to: &String| catalog.members(to).iter().any(|(_, host)| !host.initiators.is_disjoint(holders));

        // Without a read-only group, its members could write through their other groups.
        let lifts_restriction =
            old.mappings.iter().any(|(to, is_read_only)| *is_read_only && is_group(to) && has_holder(to));

        let mut volume = old.clone();
        volume.mappings.retain(|to, _| !(has_holder(to) || (lifts_restriction && is_group(to))));
        volume.normalize_luns();

        if volume.mappings != old.mappings {
            self.transaction.unmappings.push(Change::Volume(name.to_owned(), Some(volume.clone())));
        }
        volume
    }

    /// Keeps the stale devices of all hosts from reaching a volume again, even if a host has logged out.
    pub fn invalidate_all_stale_luns(&mut self, volume: &Volume) {
        let catalog = self.catalog;
        let current = catalog.initiators_of(volume);

        for initiator in catalog.bindings.keys() {
            self.invalidate(initiator, volume, current.get(initiator.as_str()).map(|access| access.lun));
        }
    }

    /// Invalidates an initiator's bindings to a volume, except that of the LUN `spared`.
    fn invalidate(&mut self, initiator: &str, volume: &Volume, spared: Option<u16>) {
        let bindings = self.catalog.bindings.get(initiator).into_iter().flatten();
        let invalidated = bindings
            .filter(|(lun, bound)| bound.volume == Some(volume.id) && Some(**lun) != spared)
            .map(|(lun, bound)| (*lun, Some(LunBinding { volume: None, ..*bound })));

        self.change_bindings(initiator, invalidated.collect());
    }

    /// Releases stale LUNs. A LUN that has been mapped again since the caller listed it stays bound.
    pub fn release_luns(&mut self, LunRelease { initiator, luns, sequence, .. }: &LunRelease) -> PoolResult {
        let catalog = self.catalog;
        let initiator = names::initiator(initiator)?;
        let was_listed =
            |lun: &&u16| catalog.binding(&initiator, **lun).is_some_and(|bound| bound.sequence <= *sequence);
        let stale = catalog.stale_luns(&initiator);

        let released = stale.intersection(luns).filter(was_listed).map(|lun| (*lun, None)).collect();
        self.change_bindings(&initiator, released);
        Ok(())
    }

    fn change_bindings(&mut self, initiator: &str, luns: Vec<(u16, Option<LunBinding>)>) {
        if !luns.is_empty() {
            self.change(Change::Bindings(initiator.to_owned(), luns));
        }
    }
}
