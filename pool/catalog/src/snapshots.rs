//! The rules for snapshots, rollbacks and schedules.

use std::collections::BTreeSet;

use base::SharedSort;

use crate::api::{NewSnapshot, ScheduleSettings, SnapshotName};
use crate::error::check_limit;
use crate::transaction::Planner;
use crate::{
    Change, ErrorKind, INTERVAL_SECONDS_MAX, PoolResult, SCHEDULES_MAX, SNAPSHOT_GROUP_MAX, SNAPSHOTS_MAX,
    Schedule, Snapshot, Volume, names,
};

/// Leaves space for the time in the names of a schedule's snapshots.
const SCHEDULE_NAME_BYTES_MAX: usize = 40;

pub(crate) fn check_schedule_name(name: &str) -> PoolResult {
    names::check_with_limit("schedule", name, SCHEDULE_NAME_BYTES_MAX)
}

impl Schedule {
    /// When the next run is due.
    pub fn next_run(&self) -> u64 {
        (self.last_run / self.every_seconds.max(1)).saturating_add(1).saturating_mul(self.every_seconds)
    }

    /// Whether a run is due. That includes a clock that was set back by more than an interval, which must not stop the schedule.
    pub fn is_due(&self, now: u64) -> bool {
        now >= self.next_run() || now.saturating_add(self.every_seconds) < self.last_run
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
            let snapshot =
                Snapshot { device: self.new_device(Some(device)), size_bytes, created, sequence, schedule };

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

    pub fn delete_snapshot(&mut self, volume: &str, name: &str) {
        if self.catalog.snapshot(volume, name).is_ok() {
            self.change(Change::Snapshot((volume.to_owned(), name.to_owned()), None));
        }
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
        let record = self.shut_out_device_holders(volume, old);

        let device = self.new_device(Some(snapshot.device));
        self.discard_contents(volume);
        self.put_volume(volume, Volume { device, size_bytes, ..record });
        Ok(())
    }

    pub fn set_schedule(&mut self, name: &str, settings: &ScheduleSettings) -> PoolResult {
        let &ScheduleSettings { every_seconds, keep, .. } = settings;
        check_schedule_name(name)?;
        if !(1..=INTERVAL_SECONDS_MAX).contains(&every_seconds) {
            return Err(ErrorKind::Invalid
                .error(format!("invalid interval of {every_seconds} s: expected 1 s to 366 days")));
        }
        if keep == 0 {
            return Err(ErrorKind::Invalid.error("a schedule must keep at least one snapshot"));
        }

        let volumes = self.volume_group(&settings.volumes)?;
        let old = self.catalog.schedules.get(name);
        check_limit(volumes.len().saturating_mul(keep as usize), SNAPSHOTS_MAX, "snapshots in the pool")?;
        check_limit(
            self.catalog.schedules.len() + usize::from(old.is_none()),
            SCHEDULES_MAX,
            "schedules in the pool",
        )?;

        let schedule = Schedule {
            volumes,
            every_seconds,
            keep,
            last_run: old.map_or(self.context.now, |old| old.last_run),
        };
        if old != Some(&schedule) {
            self.change(Change::Schedule(name.to_owned(), Some(schedule)));
        }
        Ok(())
    }

    pub fn delete_schedule(&mut self, name: &str) {
        if self.catalog.schedules.contains_key(name) {
            self.change(Change::Schedule(name.to_owned(), None));
        }
    }

    pub fn run_schedule(&mut self, name: &str) -> PoolResult {
        let catalog = self.catalog;
        let now = self.context.now;
        let Some(schedule) = catalog.schedules.get(name).filter(|schedule| schedule.is_due(now)) else {
            return Ok(());
        };

        // Old snapshots expire first, because `take_snapshots` subtracts them when it checks the limit.
        for volume in &schedule.volumes {
            let mut own: Vec<_> =
                catalog.snapshots_of(volume).filter(|(_, s)| s.schedule.as_deref() == Some(name)).collect();
            own.shared_sort_by_key(|(_, snapshot)| std::cmp::Reverse(snapshot.sequence));

            for (key, _) in own.into_iter().skip(schedule.keep.saturating_sub(1) as usize) {
                // A mapped snapshot expires in the first run after it was unmapped.
                if !catalog.snapshot_exports.contains_key(&format!("{volume}@{}", key.1)) {
                    self.change(Change::Snapshot(key.clone(), None));
                }
            }
        }

        self.change(Change::Schedule(name.to_owned(), Some(Schedule { last_run: now, ..schedule.clone() })));
        self.take_snapshots(&schedule.volumes, &format!("{name}-{now}"), Some(name))
    }
}
