//! Tests of check scheduling, and of how results become verdicts.

use std::collections::BTreeSet;
use std::time::Duration;

use base::Mono;
use lvs_core::model::check::{Check, CheckHealth, Probe};
use lvs_engine::checks::schedule::{CheckOutcome, CheckSchedule, IN_FLIGHT_MAX};

const START: Mono = Mono::from_nanos(1);

fn checks(count: u16, fall: u32, rise: u32) -> BTreeSet<Check> {
    let one = |port| Check::new(([10, 0, 0, 1], port).into(), Probe::Tcp);
    (1..=count).map(|port| Check { interval_ms: 1000, retry_ms: 100, fall, rise, ..one(port) }).collect()
}

fn new_schedule(checks: &BTreeSet<Check>) -> CheckSchedule {
    let mut schedule = CheckSchedule::default();
    schedule.set(checks, START);
    schedule
}

fn health(schedule: &CheckSchedule) -> CheckHealth {
    schedule.health().into_values().next().unwrap()
}

/// Feeds in results (`+` passed, `-` failed, `?` not attempted), and returns the verdict after each (`U` up, `D` down, `.`
/// unknown).
fn feed_results(schedule: &mut CheckSchedule, results: &str) -> String {
    let step = |result| {
        let now = schedule.next_deadline().unwrap().max(START);
        let outcome = match result {
            '+' => CheckOutcome::Passed(None),
            '-' => CheckOutcome::Failed("no".into()),
            _ => CheckOutcome::NotRun("no descriptor".into()),
        };

        let id = schedule.pop_due(now).unwrap().id;
        let before = health(schedule).is_up;
        assert_eq!(schedule.done(id, outcome, now), before != health(schedule).is_up);
        health(schedule).is_up.map_or('.', |is_up| if is_up { 'U' } else { 'D' })
    };
    results.chars().map(step).collect()
}

#[test]
fn health_changes_only_at_fall_and_rise_thresholds() {
    assert_eq!(feed_results(&mut new_schedule(&checks(1, 3, 2)), "+--+---+-++"), "UUUUUUDDDDU");
    assert_eq!(
        feed_results(&mut new_schedule(&checks(1, 3, 1)), "-+"),
        "DU",
        "the first result is a verdict"
    );
    assert_eq!(
        feed_results(&mut new_schedule(&checks(1, 1, 1)), "?+??-?"),
        ".UUUDD",
        "a failure on the director does not count"
    );
}

#[test]
fn flapping_check_is_damped() {
    let mut tolerant = new_schedule(&checks(1, 2, 1));
    feed_results(&mut tolerant, &"++-".repeat(100));
    assert_eq!(health(&tolerant).changes, 0);

    let mut strict = new_schedule(&checks(1, 1, 1));
    feed_results(&mut strict, &"++-".repeat(100));
    assert_eq!((health(&strict).changes, health(&strict).is_up), (3, Some(false)));
    assert_eq!(feed_results(&mut strict, "++"), "DD");
    assert_eq!(health(&strict).last_error.unwrap(), "flapping: 2 of 3 consecutive successes so far");

    feed_results(&mut strict, &"+".repeat(300));
    assert_eq!(feed_results(&mut strict, "-+"), "DU", "the flap penalty has expired");
}

#[test]
fn health_survives_reload_and_stale_result_is_dropped() {
    let mut schedule = new_schedule(&checks(1, 1, 1));
    feed_results(&mut schedule, "+-");

    let known = health(&schedule);
    let due = schedule.next_deadline();
    schedule.set(&checks(2, 1, 1), START);

    let new = schedule.pop_due(START).unwrap();
    assert_eq!((new.check.address.port(), health(&schedule), schedule.next_deadline()), (2, known, due));

    schedule.set(&checks(1, 1, 1), START);
    schedule.set(&checks(2, 1, 1), START);
    assert!(!schedule.done(new.id, CheckOutcome::Passed(None), START));
    assert_eq!(schedule.health().values().last().unwrap().runs, 0);
}

#[test]
fn checks_are_limited_in_flight_and_spread_over_the_interval() {
    let mut schedule = new_schedule(&checks(1000, 1, 1));
    for expected in [IN_FLIGHT_MAX, IN_FLIGHT_MAX, IN_FLIGHT_MAX, 1000 - 3 * IN_FLIGHT_MAX] {
        let runs: Vec<_> = std::iter::from_fn(|| schedule.pop_due(START)).collect();
        assert_eq!(runs.len(), expected);
        assert!(runs.iter().all(|run| schedule.done(run.id, CheckOutcome::Passed(None), START)));
    }

    for tenth in 1..=30 {
        let now = START + Duration::from_millis(100 * tenth);
        let mut count = 0;

        while let Some(run) = schedule.pop_due(now) {
            schedule.done(run.id, CheckOutcome::Passed(None), now);
            count += 1;
        }

        assert!((95..=105).contains(&count), "{count} in tenth {tenth}");
    }
}
