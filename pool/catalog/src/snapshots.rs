//! The rules for snapshots, rollbacks and the refreshing of clones.

use std::collections::BTreeSet;

use crate::api::{CloneRefresh, NewSnapshot, SnapshotName};
use crate::error::check_limit;
use crate::transaction::Planner;
use crate::{Change, ErrorKind, PoolResult, SNAPSHOT_GROUP_MAX, SNAPSHOTS_MAX, Snapshot, Volume, names};

impl Volume {
    /// The volume that it was cloned from.
    pub fn origin(&self) -> Option<&str> {
        self.source.as_ref()?.split('@').next()
    }
}

impl Planner<'_> {
    pub fn volume_group(&self, volumes: &[String]) -> PoolResult<BTreeSet<String>> {
        if volumes.is_empty() {
            return Err(ErrorKind::Invalid.error("expected at least one volume"));
        }

        check_limit(volumes.len(), SNAPSHOT_GROUP_MAX, "volumes in one snapshot")?;
        volumes.iter().map(|name| self.catalog.volume(name).map(|_| name.clone())).collect()
    }

    pub fn take_snapshots(
        &mut self,
        volumes: &BTreeSet<String>,
        name: &str,
        schedule: Option<&str>,
    ) -> PoolResult {
        let expired = self
            .transaction
            .changes
            .iter()
            .filter(|change| matches!(change, Change::Snapshot(_, None)))
            .count();
        check_limit(
            self.catalog.snapshots.len() + volumes.len() - expired,
            SNAPSHOTS_MAX,
            "snapshots in the pool",
        )?;

        for volume in volumes {
            if self.catalog.snapshot(volume, name).is_ok() {
                return Err(ErrorKind::Exists.error(format!(
                    "snapshot {volume}@{name} already exists, and is from another point in time; choose a different name"
                )));
            }

            let &Volume { device, size_bytes, .. } = self.catalog.volume(volume)?;
            let created = self.context.now;
            let sequence = self.context.sequence;
            let schedule = schedule.map(str::to_owned);
            let device = self.new_device(Some(device));
            let snapshot = Snapshot { device, size_bytes, created, sequence, schedule, locked_until: 0 };

            self.suspend(volume);
            self.change(Change::Snapshot((volume.clone(), name.to_owned()), Some(snapshot)));
        }

        Ok(())
    }

    pub fn create_snapshot(&mut self, new: &NewSnapshot) -> PoolResult {
        names::check("snapshot", &new.name)?;
        let volumes = self.volume_group(&new.volumes)?;
        let sequence =
            |volume: &String| self.catalog.snapshot(volume, &new.name).ok().map(|snapshot| snapshot.sequence);
        let existing: Option<BTreeSet<u64>> = volumes.iter().map(sequence).collect();
        let were_taken_together = existing.is_some_and(|sequences| sequences.len() == 1);
        if were_taken_together {
            return Ok(());
        }

        self.take_snapshots(&volumes, &new.name, None)
    }

    /// Deletes a snapshot that a schedule or mirror no longer needs. A lock must not stop either of them.
    pub fn delete_unless_locked(&mut self, volume: &str, name: &str) {
        if self.catalog.snapshot(volume, name).is_ok_and(|snapshot| !snapshot.is_locked(self.context.now)) {
            self.change(Change::Snapshot((volume.to_owned(), name.to_owned()), None));
        }
    }

    /// Takes snapshots of volumes whose contents this transaction replaces, if a name is given.
    pub fn keep_contents(&mut self, volumes: &BTreeSet<String>, name: Option<&String>) -> PoolResult {
        let Some(name) = name else { return Ok(()) };
        names::check("snapshot", name)?;

        self.take_snapshots(volumes, name, None)
    }

    /// Makes clones forget their origin `name`, because another volume takes that name. A refresh would otherwise give them its data.
    pub(crate) fn detach_clones(&mut self, name: &str, is_affected: impl Fn(&Volume) -> bool) {
        for (clone_name, clone) in &self.catalog.volumes {
            if clone.origin() == Some(name) && is_affected(clone) {
                self.put_volume(clone_name, Volume { source: None, ..clone.clone() });
            }
        }
    }

    pub fn refresh_clone(
        &mut self,
        name: &str,
        CloneRefresh { snapshot, keep_as }: &CloneRefresh,
    ) -> PoolResult {
        let catalog = self.catalog;
        let clone = catalog.volume(name)?;
        let origin = clone.origin().ok_or_else(|| {
            ErrorKind::Refused.error(format!("volume {name} is not a clone; see `plinth snapshot rollback`"))
        })?;

        // A volume that is newer than the clone only has the name of its origin.
        if catalog.volume(origin)?.created > clone.created {
            return Err(ErrorKind::Refused.error(format!(
                "volume {name} was cloned from an earlier volume called {origin}, which was deleted; make a new clone"
            )));
        }

        let record = catalog.snapshot(origin, snapshot)?;
        self.check_received_sectors(name, self.logical_sector_bytes(origin))?;
        self.keep_contents(&[name.to_owned()].into(), keep_as.as_ref())?;

        let size_bytes = record.size_bytes.max(clone.size_bytes);
        let refreshed = self.with_contents(name, clone, record);
        self.put_volume(
            name,
            Volume { size_bytes, source: Some(format!("{origin}@{snapshot}")), ..refreshed },
        );
        Ok(())
    }

    /// The record of a volume once it has the contents of `snapshot`.
    fn with_contents(&mut self, name: &str, old: &Volume, snapshot: &Snapshot) -> Volume {
        let record = self.shut_out_device_holders(name, old);
        self.discard_contents(name);

        Volume { device: self.new_device(Some(snapshot.device)), ..record }
    }

    pub fn roll_back(
        &mut self,
        SnapshotName { volume, name }: &SnapshotName,
        restores_size: bool,
    ) -> PoolResult {
        let catalog = self.catalog;
        let old = catalog.volume(volume)?;
        let snapshot = catalog.snapshot(volume, name)?;

        // After an earlier rollback has shrunk the volume, a snapshot can be the larger one.
        let size_bytes =
            if restores_size { snapshot.size_bytes } else { snapshot.size_bytes.max(old.size_bytes) };
        if size_bytes < old.size_bytes
            && let Some((mirror, _)) =
                catalog.mirrors.iter().find(|(_, mirror)| mirror.local_volumes().contains(volume))
        {
            return Err(ErrorKind::InUse.error(format!(
                "volume {volume} cannot shrink, because it belongs to mirror {mirror}; roll back without restoring the size"
            )));
        }

        if restores_size {
            self.invalidate_all_stale_luns(old);
        }

        let record = self.with_contents(volume, old, snapshot);
        self.put_volume(volume, Volume { size_bytes, ..record });
        Ok(())
    }
}
