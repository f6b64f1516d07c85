//! The rules for schedules.

use base::SharedSort;

use crate::api::ScheduleSettings;
use crate::error::check_limit;
use crate::transaction::Planner;
use crate::{
    Catalog, Change, ErrorKind, INTERVAL_SECONDS_MAX, PoolResult, SCHEDULES_MAX, SNAPSHOTS_MAX, Schedule,
    names,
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

impl Catalog {
    /// Looks up a schedule.
    pub fn schedule(&self, name: &str) -> PoolResult<&Schedule> {
        self.schedules
            .get(name)
            .ok_or_else(|| ErrorKind::NotFound.error(format!("schedule {name} does not exist")))
    }
}

impl Planner<'_> {
    pub fn set_schedule(&mut self, name: &str, settings: &ScheduleSettings) -> PoolResult {
        let &ScheduleSettings { every_seconds, keep, retention, .. } = settings;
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
        check_limit(
            self.catalog.schedules.len() + usize::from(old.is_none()),
            SCHEDULES_MAX,
            "schedules in the pool",
        )?;

        let last_run = old.map_or(self.context.now, |old| old.last_run);
        self.put_schedule(name, Schedule { volumes, every_seconds, keep, last_run, retention })
    }

    /// Stores a schedule's record, if it has changed.
    pub(crate) fn put_schedule(&mut self, name: &str, schedule: Schedule) -> PoolResult {
        let each = schedule.retention.total().saturating_add(schedule.keep as usize);
        check_limit(schedule.volumes.len().saturating_mul(each), SNAPSHOTS_MAX, "snapshots in the pool")?;

        if self.catalog.schedules.get(name) != Some(&schedule) {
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
        let now = self.context.now;
        let Some(schedule) = self.catalog.schedules.get(name).filter(|schedule| schedule.is_due(now)) else {
            return Ok(());
        };

        // Old snapshots expire first, because `take_snapshots` subtracts them when it checks the limit.
        // A move copies the oldest snapshot first, and would have to start again without it.
        for volume in schedule.volumes.iter().filter(|volume| self.catalog.running_move(volume).is_none()) {
            self.expire_snapshots(name, schedule, volume);
        }

        self.change(Change::Schedule(name.to_owned(), Some(Schedule { last_run: now, ..schedule.clone() })));
        self.take_snapshots(&schedule.volumes, &format!("{name}-{now}"), Some(name))
    }

    /// A snapshot that is mapped or locked expires in the first run after that has ended.
    fn expire_snapshots(&mut self, name: &str, schedule: &Schedule, volume: &str) {
        let catalog = self.catalog;
        let mut own: Vec<_> =
            catalog.snapshots_of(volume).filter(|(_, s)| s.schedule.as_deref() == Some(name)).collect();
        own.shared_sort_by_key(|(_, snapshot)| std::cmp::Reverse(snapshot.sequence));

        // The snapshot of this run is the newest.
        let mut is_last_of_period = schedule.retention.selector();
        is_last_of_period(self.context.now);

        for (newer, (key, snapshot)) in (1..).zip(own) {
            let is_kept = is_last_of_period(snapshot.created) || newer < schedule.keep;

            if !is_kept && !catalog.snapshot_exports.contains_key(&format!("{volume}@{}", key.1)) {
                self.delete_unless_locked(volume, &key.1);
            }
        }
    }
}
