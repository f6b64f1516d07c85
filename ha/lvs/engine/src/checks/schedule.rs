//! Schedules the checks and turns their results into verdicts. It performs no I/O and reads no clock.
//!
//! - A new check is due immediately, and its first result is its verdict. Its later runs have their own phase within the
//!   interval.
//! - Each time a check goes down soon after coming up, it needs more successes to come up again. This penalty decays while the check's
//!   results are stable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use lvs_core::model::check::{Check, CheckHealth, Probe};

/// Maximum number of checks in flight.
pub const IN_FLIGHT_MAX: usize = 256;
const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// A check's flap count is the number of times that it has gone from up to down. The count drops by one for each period in which the
/// results stay the same. The period is this duration or [`FLAP_DECAY_INTERVALS`] intervals, whichever is longer.
const FLAP_DECAY_TIME: Duration = Duration::from_secs(60);
const FLAP_DECAY_INTERVALS: u32 = 20;
/// Successes required in addition to `rise`, indexed by the flap count.
const FLAP_PENALTIES: [u32; 6] = [0, 0, 2, 6, 14, 30];
/// The maximum time that the additional successes may take. The limit never reduces the penalty below two successes.
const FLAP_PENALTY_MAX_MS: u32 = 300_000;

/// The result of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckOutcome {
    /// The server is healthy, and may have requested a weight.
    Passed(Option<u32>),
    /// The server failed the check.
    Failed(String),
    /// The director could not run the check.
    NotRun(String),
}

/// A check that is due to run now.
#[derive(Clone, Debug)]
pub struct DueCheck {
    /// The ID to pass to [`CheckSchedule::done`].
    pub id: u64,
    /// The check to run.
    pub check: Arc<Check>,
    /// Number of successes since the check's last failure.
    pub successes: u32,
}

struct ScheduledCheck {
    check: Arc<Check>,
    health: CheckHealth,
    /// The time of the last or next regular run. `None` until the first run has finished.
    regular_run_at: Option<Mono>,
    successes: u32,
    failures: u32,
    flap_count: usize,
    flap_decay_since: Mono,
}

/// The schedule and state of all checks.
#[derive(Default)]
pub struct CheckSchedule {
    ids: BTreeMap<Arc<Check>, u64>,
    entries: BTreeMap<u64, ScheduledCheck>,
    waiting: BTreeSet<(Mono, u64)>,
    in_flight_runs: BTreeSet<u64>,
    last_id: u64,
}

impl CheckSchedule {
    /// Replaces the set of checks. Existing checks keep their state and schedule.
    pub fn set(&mut self, checks: &BTreeSet<Check>, now: Mono) {
        self.ids.retain(|check, _| checks.contains(&**check));
        self.entries.retain(|_, entry| checks.contains(&*entry.check));
        self.waiting.retain(|(_, id)| self.entries.contains_key(id));
        self.in_flight_runs.retain(|id| self.entries.contains_key(id));

        for check in checks {
            if !self.ids.contains_key(check) {
                self.last_id += 1;
                let check = Arc::new(check.clone());
                let health = CheckHealth::default();
                self.ids.insert(check.clone(), self.last_id);

                let entry = ScheduledCheck {
                    check,
                    health,
                    regular_run_at: None,
                    successes: 0,
                    failures: 0,
                    flap_count: 0,
                    flap_decay_since: now,
                };

                self.entries.insert(self.last_id, entry);

                // Queue the new check ahead of all checks that are waiting for a free slot.
                self.waiting.insert((Mono::from_nanos(0), self.last_id));
            }
        }
    }

    /// Takes the next check that is due, if a slot is free.
    pub fn pop_due(&mut self, now: Mono) -> Option<DueCheck> {
        self.next_deadline().filter(|due| *due <= now)?;
        let (_, id) = self.waiting.pop_first()?;
        let entry = self.entries.get(&id)?;
        self.in_flight_runs.insert(id);

        Some(DueCheck { id, check: entry.check.clone(), successes: entry.successes })
    }

    /// When [`CheckSchedule::pop_due`] will next return a check, unless a run finishes first.
    pub fn next_deadline(&self) -> Option<Mono> {
        self.waiting.first().map(|(due, _)| *due).filter(|_| self.in_flight_runs.len() < IN_FLIGHT_MAX)
    }

    /// Whether the run is in flight and its result is still wanted.
    pub fn is_run_in_flight(&self, id: u64) -> bool {
        self.in_flight_runs.contains(&id)
    }

    /// Records the result of a run. Returns whether the verdict or the weight changed.
    pub fn done(&mut self, id: u64, outcome: CheckOutcome, now: Mono) -> bool {
        let Some(entry) = self.entries.get_mut(&id).filter(|_| self.in_flight_runs.remove(&id)) else {
            return false;
        };

        let before = (entry.health.is_up, entry.health.weight);
        let should_retry = entry.record_outcome(outcome, now);
        let regular_run = entry.next_regular_run(id, now);
        let retry = now + Duration::from_millis(entry.check.retry_ms.into()).max(INTERVAL_MIN);

        self.waiting.insert((if should_retry { retry } else { regular_run }, id));
        before != (entry.health.is_up, entry.health.weight)
    }

    /// Returns the current state of each check.
    pub fn health(&self) -> BTreeMap<Check, CheckHealth> {
        self.entries.values().map(|entry| ((*entry.check).clone(), entry.health.clone())).collect()
    }
}

impl ScheduledCheck {
    fn interval(&self) -> Duration {
        Duration::from_millis(self.check.interval_ms.into()).max(INTERVAL_MIN)
    }

    /// Records an outcome. Returns whether the check should be retried soon.
    fn record_outcome(&mut self, outcome: CheckOutcome, now: Mono) -> bool {
        self.decay_flap_count(now);
        match outcome {
            CheckOutcome::NotRun(reason) => {
                self.health.last_error = Some(format!("not checked: {reason}"));
                true
            }
            CheckOutcome::Passed(weight) => {
                self.record_success(weight, now);
                false
            }
            CheckOutcome::Failed(reason) => {
                self.record_failure(reason, now);
                self.health.is_up == Some(true)
            }
        }
    }

    fn record_success(&mut self, weight: Option<u32>, now: Mono) {
        if self.failures > 0 {
            self.flap_decay_since = now;
        }

        self.successes = self.successes.saturating_add(1);
        self.failures = 0;
        self.health.runs += 1;
        self.health.weight = weight;

        let successes = self.successes;
        let required = self.check.rise.saturating_add(self.penalty());
        if self.health.is_up != Some(false) || successes >= required {
            self.set_verdict(true);
            self.health.last_error = None;
        } else {
            let flaps = if self.penalty() > 0 { "flapping: " } else { "" };
            self.health.last_error =
                Some(format!("{flaps}{successes} of {required} consecutive successes so far"));
        }
    }

    fn record_failure(&mut self, reason: String, now: Mono) {
        if self.successes > 0 {
            self.flap_decay_since = now;
        }

        (self.successes, self.failures) = (0, self.failures.saturating_add(1));
        self.health.runs += 1;
        self.health.failures += 1;
        self.health.last_error = Some(reason);

        if self.health.is_up != Some(true) {
            self.set_verdict(false);
        } else if self.failures >= self.check.fall {
            self.flap_count = (self.flap_count + 1).min(FLAP_PENALTIES.len() - 1);
            self.set_verdict(false);
        }
    }

    fn set_verdict(&mut self, is_up: bool) {
        self.health.changes += u64::from(self.health.is_up == Some(!is_up));
        self.health.is_up = Some(is_up);
    }

    fn penalty(&self) -> u32 {
        // An administrator's changes to a file do not count as flapping.
        if matches!(self.check.probe, Probe::File { .. } | Probe::Maintenance(_)) {
            return 0;
        }
        FLAP_PENALTIES[self.flap_count].min((FLAP_PENALTY_MAX_MS / self.check.interval_ms.max(1)).max(2))
    }

    fn decay_flap_count(&mut self, now: Mono) {
        let decay_time = FLAP_DECAY_TIME.max(self.interval() * FLAP_DECAY_INTERVALS);
        while self.flap_count > 0 && now.since(self.flap_decay_since) >= decay_time {
            self.flap_count -= 1;
            self.flap_decay_since = self.flap_decay_since + decay_time;
        }
    }

    /// Returns the time of the next regular run. Missed runs are skipped, so that the check keeps its phase.
    fn next_regular_run(&mut self, id: u64, now: Mono) -> Mono {
        let interval = self.interval().as_nanos() as u64;
        let regular_run_at = match self.regular_run_at {
            // Multiples of the golden ratio are evenly spread for any number of checks.
            None => {
                let share = (u128::from(id.wrapping_mul(0x9e37_79b9_7f4a_7c15)) * u128::from(interval)) >> 64;
                now + Duration::from_nanos(interval - share as u64)
            }
            Some(regular_run_at) if regular_run_at > now => regular_run_at,
            Some(regular_run_at) => {
                now + Duration::from_nanos(interval - now.since(regular_run_at).as_nanos() as u64 % interval)
            }
        };

        *self.regular_run_at.insert(regular_run_at)
    }
}
