//! The rules for mapping volumes and snapshots. Each mapping has a LUN, and all mappings through which a host sees one volume have the
//! same one.

use std::collections::BTreeMap;

use crate::api::{MapOptions, SnapshotName};
use crate::error::check_limit;
use crate::luns::LUN_MAX;
use crate::transaction::Planner;
use crate::{
    Catalog, Change, ErrorKind, Host, PoolResult, Snapshot, VOLUME_INITIATORS_MAX, VOLUMES_MAX, Volume,
    VolumeExtras,
};

/// How an initiator sees a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LunAccess {
    /// The number.
    pub lun: u16,
    /// Whether writes are refused.
    pub is_read_only: bool,
}

impl Volume {
    /// The LUN of the mapping to a host or group.
    pub fn lun_of(&self, to: &str) -> u16 {
        self.extras.luns.get(to).copied().unwrap_or(self.lun)
    }

    /// The LUNs of the mappings that include the host `name`.
    pub(crate) fn luns_for<'a>(&'a self, name: &'a str, host: &'a Host) -> impl Iterator<Item = u16> {
        self.mappings
            .keys()
            .filter(move |to| *to == name || host.groups.contains(*to))
            .map(|to| self.lun_of(to))
    }

    /// The ID in the SCSI identity of one of its snapshots.
    pub fn id_of(&self, snapshot: &Snapshot) -> u64 {
        self.id.wrapping_add(snapshot.sequence)
    }

    /// Makes `lun` a number that some mapping has, and stores only the other numbers separately.
    pub(crate) fn normalize_luns(&mut self) {
        let mut luns: BTreeMap<String, u16> =
            self.mappings.keys().map(|to| (to.clone(), self.lun_of(to))).collect();
        if !luns.values().any(|lun| *lun == self.lun) {
            self.lun = luns.values().next().copied().unwrap_or(self.lun);
        }

        luns.retain(|_, lun| *lun != self.lun);
        self.extras.luns = luns;
    }
}

impl Catalog {
    /// Whether a host or group has a read-only mapping of a volume, or a host has none and one of its groups has a read-only one.
    fn is_read_only_for(&self, volume: &Volume, to: &str) -> bool {
        let mut groups = self.hosts.get(to).into_iter().flat_map(|host| &host.groups);

        volume
            .mappings
            .get(to)
            .copied()
            .unwrap_or_else(|| groups.any(|group| volume.mappings.get(group) == Some(&true)))
    }

    /// The initiators that see a volume. A host's own mapping overrides those of its groups, and among groups, a read-only mapping wins.
    pub fn initiators_of(&self, volume: &Volume) -> BTreeMap<&str, LunAccess> {
        let mut all = BTreeMap::new();
        for (to, is_read_only) in &volume.mappings {
            for (member, host) in self.members(to) {
                for initiator in &host.initiators {
                    let writable = LunAccess { lun: volume.lun_of(to), is_read_only: false };
                    all.entry(initiator.as_str()).or_insert(writable).is_read_only |=
                        volume.mappings.get(member).unwrap_or(is_read_only);
                }
            }
        }

        all
    }
}

/// Fails if a host would see a volume under two numbers.
pub(crate) fn check_single_lun(name: &str, volume: &Volume, host: &str, record: &Host) -> PoolResult {
    let mut luns = volume.luns_for(host, record);
    let Some(first) = luns.next() else { return Ok(()) };

    match luns.find(|lun| *lun != first) {
        Some(second) => Err(ErrorKind::Refused.error(format!(
            "host {host} would see {name} as both LUN {first} and LUN {second}; remove one of those mappings first"
        ))),
        None => Ok(()),
    }
}

impl Planner<'_> {
    fn check_host_exists(&self, name: &str) -> PoolResult {
        if self.catalog.members(name).is_empty() {
            return Err(ErrorKind::NotFound.error(format!(
                "the pool has no host or group {name:?}; create it with `plinth host create`"
            )));
        }
        Ok(())
    }

    pub fn map(&mut self, name: &str, volume: Volume, hosts: &[String], options: &MapOptions) -> PoolResult {
        let volume = self.with_mappings(name, volume, hosts, options)?;

        self.put_volume(name, volume);
        Ok(())
    }

    /// Gives hosts their LUNs for a volume, and returns the record that the caller must store.
    pub(crate) fn with_mappings(
        &mut self,
        name: &str,
        mut volume: Volume,
        hosts: &[String],
        options: &MapOptions,
    ) -> PoolResult<Volume> {
        if options.exclusive
            && let Some(other) = volume.mappings.keys().find(|other| !hosts.contains(other))
        {
            return Err(ErrorKind::InUse.error(format!("volume {name} is already mapped to {other}")));
        }

        for to in hosts {
            self.check_host_exists(to)?;
        }

        let lun = match options.lun {
            Some(lun) => self.requested_lun(name, &volume, hosts, lun)?,
            None => self.automatic_lun(&volume, hosts, options.exclusive)?,
        };
        if volume.mappings.is_empty() {
            volume.lun = lun;
        }

        // The old mappings decide, so that the order of `hosts` does not matter.
        let read_only =
            |to: &String| options.read_only.unwrap_or_else(|| self.catalog.is_read_only_for(&volume, to));
        for (to, is_read_only) in Vec::from_iter(hosts.iter().map(|to| (to, read_only(to)))) {
            if volume.mappings.insert(to.clone(), is_read_only).is_none() {
                volume.extras.luns.insert(to.clone(), lun);
            }
        }
        volume.normalize_luns();

        let initiators = self.catalog.initiators_of(&volume);
        check_limit(initiators.len(), VOLUME_INITIATORS_MAX, "initiators for one volume")?;
        self.check_lun_conflicts(name, &volume, hosts)?;
        self.catalog.check_transport(name, &volume, self.catalog.running_move(name).is_some())?;

        for (initiator, access) in initiators {
            self.bind_luns(initiator, [(access.lun, (name, volume.id))])?;
        }
        Ok(volume)
    }

    fn requested_lun(&self, name: &str, volume: &Volume, hosts: &[String], lun: u16) -> PoolResult<u16> {
        if !(1..=LUN_MAX).contains(&lun) {
            return Err(ErrorKind::Invalid.error(format!("invalid LUN {lun}: expected 1 to {LUN_MAX}")));
        }

        let must_match = |to: &&String| hosts.contains(to) || !self.context.has_format_2;
        match volume.mappings.keys().filter(must_match).find(|to| volume.lun_of(to) != lun) {
            Some(to) => Err(ErrorKind::InUse.error(format!(
                "volume {name} is mapped to {to} as LUN {}; unmap it before you change its LUN",
                volume.lun_of(to)
            ))),
            None => Ok(lun),
        }
    }

    /// The LUN for the mappings that `volume` does not have yet. It is the volume's usual one if possible.
    fn automatic_lun(&mut self, volume: &Volume, hosts: &[String], is_exclusive: bool) -> PoolResult<u16> {
        let catalog = self.catalog;
        let added = hosts.iter().filter(|to| !volume.mappings.contains_key(*to));
        let members: Vec<_> = added.flat_map(|to| catalog.members(to)).collect();
        if let Some(current) = members.iter().find_map(|(name, host)| volume.luns_for(name, host).next()) {
            return Ok(current);
        }

        let initiators: Vec<&str> =
            members.iter().flat_map(|(_, host)| &host.initiators).map(String::as_str).collect();
        let is_bound_to_other = initiators.iter().any(|initiator| {
            catalog.binding(initiator, volume.lun).is_some_and(|bound| bound.volume != Some(volume.id))
        });

        let needs_new_lun = if volume.mappings.is_empty() {
            // An exclusive mapping must not revive a mount from before a forced detach, because its cache is out of date.
            is_exclusive || volume.lun == 0 || is_bound_to_other
        } else {
            is_bound_to_other && self.context.has_format_2
        };

        if needs_new_lun { self.choose_lun(&initiators, !is_exclusive) } else { Ok(volume.lun) }
    }

    fn check_lun_conflicts(&self, name: &str, volume: &Volume, hosts: &[String]) -> PoolResult {
        for to in hosts {
            let lun = volume.lun_of(to);

            for (host, record) in self.catalog.members(to) {
                check_single_lun(name, volume, host, record)?;

                let mut others = self.catalog.volumes_of(host, record).filter(|(other, _)| *other != name);
                if let Some((other, _)) =
                    others.find(|(_, other)| other.luns_for(host, record).any(|used| used == lun))
                {
                    let advice = if self.context.has_format_2 {
                        "choose another LUN"
                    } else {
                        "run `plinth pool upgrade`, so that each mapping can have its own LUN"
                    };
                    return Err(ErrorKind::Refused.error(format!(
                        "cannot map volume {name} as LUN {lun}: host {host} sees volume {other} under that number; {advice}"
                    )));
                }
            }
        }

        Ok(())
    }

    pub fn unmap(&mut self, name: &str, mut volume: Volume, hosts: &[String]) -> PoolResult {
        volume.mappings.retain(|host, _| !hosts.contains(host));
        volume.normalize_luns();

        for host in hosts {
            self.check_host_exists(host)?;
            let mut groups = self.catalog.hosts.get(host).into_iter().flat_map(|record| &record.groups);
            if let Some(group) = groups.find(|group| volume.mappings.contains_key(*group)) {
                return Err(ErrorKind::Refused.error(format!(
                    "host {host} sees volume {name} through group {group}; unmap the group, or remove the host from it"
                )));
            }
        }

        self.put_volume(name, volume);
        Ok(())
    }

    /// A snapshot's record in [`Catalog::snapshot_exports`], or one without mappings.
    fn snapshot_export(&self, key: &SnapshotName) -> PoolResult<Volume> {
        let volume = self.catalog.volume(&key.volume)?;
        let snapshot = self.catalog.snapshot(&key.volume, &key.name)?;
        let unmapped = || Volume {
            id: volume.id_of(snapshot),
            device: snapshot.device,
            size_bytes: snapshot.size_bytes,
            created: snapshot.created,
            source: None,
            limits: volume.limits,
            lun: 0,
            mappings: BTreeMap::new(),
            extras: VolumeExtras::default(),
            identity: None,
        };

        Ok(self.catalog.snapshot_exports.get(&key.to_string()).cloned().unwrap_or_else(unmapped))
    }

    pub fn map_snapshot(&mut self, key: &SnapshotName, hosts: &[String], lun: Option<u16>) -> PoolResult {
        let export = self.snapshot_export(key)?;
        let count = self.catalog.snapshot_exports.len() + usize::from(export.mappings.is_empty());
        check_limit(count, VOLUMES_MAX, "mapped snapshots in the pool")?;

        for (name, mirror) in &self.catalog.mirrors {
            if mirror.local_volumes().contains(&key.volume) && mirror.snapshot_names().contains(&key.name) {
                return Err(ErrorKind::InUse.error(format!(
                    "mirror {name} deletes snapshot {key} when it is due; map a clone of it instead"
                )));
            }
        }

        self.map(
            &key.to_string(),
            export,
            hosts,
            &MapOptions { read_only: Some(true), lun, exclusive: false },
        )
    }

    pub fn unmap_snapshot(&mut self, key: &SnapshotName, hosts: &[String]) -> PoolResult {
        self.unmap(&key.to_string(), self.snapshot_export(key)?, hosts)
    }

    /// Refuses a transaction that takes its device from a mapped snapshot.
    pub fn protect_mapped_snapshots(&self) -> PoolResult {
        let changes = &self.transaction.changes;

        for change in changes {
            let Change::Snapshot((volume, name), _) = change else { continue };
            let name = format!("{volume}@{name}");
            let Some(export) = self.catalog.snapshot_exports.get(&name) else { continue };

            if !changes.contains(&Change::SnapshotExport(name.clone(), None)) {
                let hosts = Vec::from_iter(export.mappings.keys().map(String::as_str)).join(", ");
                return Err(ErrorKind::InUse.error(format!(
                    "snapshot {name} is mapped to {hosts}; run `plinth snapshot unmap` first"
                )));
            }
        }

        Ok(())
    }
}
