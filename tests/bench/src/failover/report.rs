//! Formats the results as Markdown and compares Plinth's times with its failover budget.

use std::fmt::Write;
use std::time::Duration;

use ha_cluster::node::api::FailoverBudget;

use super::{FailoverStack, FailoverTrigger};

/// The steps from a crash to the first write.
pub const STEPS: [&str; 5] = ["detect", "agree", "fence", "start", "first I/O"];
/// Plinth's limit for the median time from a crash to the first write.
const CRASH_MEDIAN_LIMIT_MS: u64 = 1000;
/// Plinth's limit for the longest time from a crash to the first write.
const CRASH_WORST_LIMIT_MS: u64 = 2000;
/// Plinth's limit for the longest write stall during a clean move.
const MOVE_WORST_LIMIT_MS: u64 = 300;

/// The timing of one crash or move.
#[derive(Debug)]
pub struct FailoverTiming {
    pub stack: FailoverStack,
    pub fault: FailoverTrigger,
    pub total: Duration,
    /// For a crash, the duration of each of [`STEPS`].
    pub steps: Vec<Duration>,
}

/// Times in ms, sorted.
struct SortedTimes(Vec<u64>);

impl SortedTimes {
    fn of(runs: &[&FailoverTiming], time: impl Fn(&FailoverTiming) -> Option<Duration>) -> SortedTimes {
        let mut all: Vec<u64> =
            runs.iter().filter_map(|timing| time(timing)).map(|t| t.as_millis() as u64).collect();
        all.sort_unstable();
        SortedTimes(all)
    }

    fn median(&self) -> Option<u64> {
        self.0.get(self.0.len() / 2).copied()
    }

    fn worst(&self) -> Option<u64> {
        self.0.last().copied()
    }
}

fn cell(ms: Option<u64>) -> String {
    ms.map(|ms| ms.to_string()).unwrap_or_default()
}

/// Returns the table of all clusters, grouped by fault.
pub fn comparison(all: &[FailoverTiming]) -> String {
    let mut table = format!(
        "| fault | cluster | runs | median, ms | worst, ms | {} |\n|---|---|{}\n",
        STEPS.join(" | "),
        "---:|".repeat(3 + STEPS.len())
    );

    let mut sorted: Vec<&FailoverTiming> = all.iter().collect();
    sorted.sort_by_key(|timing| (timing.fault, timing.stack));

    for runs in sorted.chunk_by(|a, b| (a.fault, a.stack) == (b.fault, b.stack)) {
        let totals = SortedTimes::of(runs, |timing| Some(timing.total));
        let step = |n: usize| cell(SortedTimes::of(runs, |timing| timing.steps.get(n).copied()).median());
        let _ = writeln!(
            table,
            "| {} | {} | {} | {} | {} | {} |",
            runs[0].fault.name(),
            runs[0].stack.name(),
            runs.len(),
            cell(totals.median()),
            cell(totals.worst()),
            (0..STEPS.len()).map(step).collect::<Vec<_>>().join(" | ")
        );
    }

    table
}

/// Returns the budget table. The limits of the first two steps follow from the cluster's timers. The other three steps wait for no
/// timer except `post_fail_delay`, so they share one limit: the rest of the time allowed for a crash.
pub fn budget(all: &[FailoverTiming], budget: FailoverBudget) -> String {
    let plinth_runs = all.iter().filter(|timing| timing.stack == FailoverStack::Plinth);
    let (moves, crashes): (Vec<&FailoverTiming>, Vec<&FailoverTiming>) =
        plinth_runs.partition(|timing| timing.fault == FailoverTrigger::Move);
    let steps = |from: usize, to: usize| {
        SortedTimes::of(&crashes, |timing| Some(timing.steps.get(from..to)?.iter().sum()))
    };

    let left = CRASH_WORST_LIMIT_MS.saturating_sub(budget.detection_ms + budget.agreement_ms);
    let total = |runs| SortedTimes::of(runs, |timing| Some(timing.total));
    let rows = [
        (STEPS[0], Some(budget.detection_ms), steps(0, 1)),
        (STEPS[1], Some(budget.agreement_ms), steps(1, 2)),
        (STEPS[2], None, steps(2, 3)),
        (STEPS[3], None, steps(3, 4)),
        (STEPS[4], None, steps(4, 5)),
        ("fence, start and first I/O together", Some(left), steps(2, 5)),
        ("whole failover", Some(CRASH_WORST_LIMIT_MS), total(&crashes)),
        ("clean move", Some(MOVE_WORST_LIMIT_MS), total(&moves)),
    ];

    let mut table = String::from(
        "| Plinth | budget, ms | median, ms | worst, ms | within budget |\n|---|---:|---:|---:|---|\n",
    );

    for (name, limit, times) in rows.iter().filter(|(.., times)| !times.0.is_empty()) {
        let verdict = limit.map(|limit| {
            let within = times.0.iter().filter(|ms| **ms <= limit).count();
            let runs = times.0.len();
            if within == runs { format!("in all {runs}") } else { format!("**in {within} of {runs}**") }
        });

        let median = cell(times.median());
        let worst = cell(times.worst());
        let _ = writeln!(
            table,
            "| {name} | {} | {median} | {worst} | {} |",
            cell(*limit),
            verdict.unwrap_or_default()
        );
    }

    if let Some(median) = total(&crashes).median() {
        let verdict = if median < CRASH_MEDIAN_LIMIT_MS { "yes" } else { "**no**" };
        let _ = writeln!(table, "| median failover | {CRASH_MEDIAN_LIMIT_MS} | {median} |  | {verdict} |");
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_timings() -> Vec<FailoverTiming> {
        let crash = |stack, steps: [u64; 5]| {
            let steps = steps.map(Duration::from_millis).to_vec();
            FailoverTiming { stack, fault: FailoverTrigger::Kill, total: steps.iter().sum(), steps }
        };

        let total = Duration::from_millis(120);
        vec![
            crash(FailoverStack::Plinth, [500, 50, 10, 30, 40]),
            crash(FailoverStack::Plinth, [480, 400, 10, 900, 400]),
            crash(FailoverStack::Plinth, [490, 60, 20, 20, 50]),
            FailoverTiming {
                stack: FailoverStack::Plinth,
                fault: FailoverTrigger::Move,
                total,
                steps: Vec::new(),
            },
            crash(FailoverStack::Pacemaker, [3000, 3600, 100, 300, 200]),
        ]
    }

    #[test]
    fn comparison_table_groups_rows_by_fault() {
        let table = comparison(&sample_timings());
        let rows = [
            "| kill -9 | Plinth | 3 | 640 | 2190 | 490 | 60 | 10 | 30 | 50 |",
            "| kill -9 | Pacemaker | 1 | 7200 | 7200 | 3000 | 3600 | 100 | 300 | 200 |",
            "| clean move | Plinth | 1 | 120 | 120 |  |  |  |  |  |",
        ];

        assert_eq!(table.lines().skip(2).collect::<Vec<_>>(), rows);
    }

    #[test]
    fn budget_table_highlights_runs_over_budget() {
        let table = budget(
            &sample_timings(),
            FailoverBudget { detection_ms: 550, agreement_ms: 210, post_fail_delay_ms: 0 },
        );
        for row in [
            "| detect | 550 | 490 | 500 | in all 3 |",
            "| agree | 210 | 60 | 400 | **in 2 of 3** |",
            "| fence, start and first I/O together | 1240 | 90 | 1310 | **in 2 of 3** |",
            "| whole failover | 2000 | 640 | 2190 | **in 2 of 3** |",
            "| clean move | 300 | 120 | 120 | in all 1 |",
            "| median failover | 1000 | 640 |  | yes |",
        ] {
            assert!(table.lines().any(|line| line == row), "missing row {row} in\n{table}");
        }
    }
}
