//! Formats the results as Markdown and checks them against the performance goals.

use std::fmt::Write;
use std::ops::RangeInclusive;

use crate::cases::{CASES, Idle, Row};
use crate::load::Outcome;
use crate::server::Kind::{self, Bare, Before, Plinth, Tgt};

/// The metric that a goal compares, as the ratio of Plinth's value to the other server's.
#[derive(Clone, Copy)]
enum Figure {
    /// The server's CPU time per command.
    Cpu,
    /// Commands per second of the server's CPU time.
    AtAFullCore,
    /// Commands per second.
    Rate,
    /// The mean latency at queue depth 1.
    Latency,
}

impl Figure {
    fn of(self, outcome: &Outcome) -> f64 {
        match self {
            Figure::Cpu => outcome.cpu_us(),
            Figure::AtAFullCore => 1.0 / outcome.cpu_us(),
            Figure::Rate => outcome.iops(),
            Figure::Latency => 1.0 / outcome.iops(),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Figure::Cpu => "CPU",
            Figure::AtAFullCore => "IOPS at a full core",
            Figure::Rate => "IOPS",
            Figure::Latency => "latency",
        }
    }
}

/// A goal: Plinth's case, the metric, the other server, its case (`None` for the same case), and the acceptable range of the
/// ratio.
type Bar = (&'static str, Figure, Kind, Option<&'static str>, RangeInclusive<f64>);

const ANY: f64 = f64::INFINITY;

const BARS: &[Bar] = &[
    ("null-read-4k-8x32", Figure::AtAFullCore, Before, None, 1.6..=ANY),
    ("null-read-4k-qd32", Figure::AtAFullCore, Before, None, 1.1..=ANY),
    ("tmpfs-read-4k-8x32", Figure::AtAFullCore, Before, Some("null-read-4k-8x32"), 1.6..=ANY),
    ("tmpfs-read-4k-qd32", Figure::AtAFullCore, Before, Some("null-read-4k-qd32"), 1.1..=ANY),
    ("read-256k", Figure::Cpu, Before, None, 0.0..=0.5),
    ("read-256k-zero-copy", Figure::Cpu, Before, None, 0.0..=0.5),
    ("tmpfs-read-256k-zero-copy", Figure::Cpu, Before, None, 0.0..=0.5),
    ("direct-read-256k", Figure::Rate, Before, None, 2.5..=ANY),
    ("read-4k-8x32", Figure::Cpu, Bare, None, 0.0..=1.2),
    ("read-4k-qd32", Figure::Cpu, Bare, None, 0.0..=1.2),
    ("read-4k-64x4-64luns", Figure::Cpu, Bare, None, 0.0..=1.2),
    ("write-4k-qd32", Figure::Cpu, Bare, None, 0.0..=1.6),
    ("read-4k-qd1", Figure::Latency, Bare, None, 0.0..=1.05),
    ("write-4k-qd1", Figure::Latency, Bare, None, 0.0..=1.05),
    ("read-4k-64x4-64luns", Figure::Cpu, Plinth, Some("read-4k-64x4"), 0.0..=1.1),
    ("two-null-4k-8x32", Figure::Cpu, Plinth, Some("two-null-4k-8x32-8luns"), 0.0..=1.05),
    ("perf-4k-qd32", Figure::Cpu, Tgt, None, 0.0..=0.2),
    ("write-4k-qd32", Figure::Cpu, Tgt, None, 0.0..=0.2),
    ("perf-256k", Figure::Cpu, Tgt, None, 0.0..=0.5),
    ("write-256k", Figure::Cpu, Tgt, None, 0.0..=0.5),
    ("perf-4k-qd1", Figure::Rate, Tgt, None, 2.0..=ANY),
    ("write-4k-qd1", Figure::Rate, Tgt, None, 2.0..=ANY),
];

/// Returns the whole report. Each value is the median of all time slices, and each ratio is the median of the ratios of adjacent
/// slices.
pub fn report(rows: &[Row], idle: &[Idle]) -> String {
    let kinds: Vec<Kind> =
        Kind::ALL.into_iter().filter(|&kind| rows.iter().any(|r| r.kind == kind)).collect();
    let heads: String = kinds.iter().map(|kind| format!(" {} |", kind.name())).collect();
    let mut out = format!("| 1,000 IOPS (server's CPU us/IO) |{heads} client's CPU us/IO | p99 us |\n");
    let _ = writeln!(out, "|---|{}", "---:|".repeat(kinds.len() + 2));
    for case in CASES.iter().filter(|case| rows.iter().any(|row| row.case.name == case.name)) {
        let middle = |kind, of: fn(&Outcome) -> f64| median(turns(rows, case.name, kind).map(of).collect());
        let _ = write!(out, "| {} |", case.name);
        for &kind in &kinds {
            let cell = middle(kind, Outcome::iops).zip(middle(kind, Outcome::cpu_us));
            let cell = cell.map(|(iops, cpu)| format!("{} ({})", short(iops / 1000.0), short(cpu)));
            let _ = write!(out, " {} |", cell.unwrap_or_default());
        }
        let client = middle(Plinth, Outcome::client_us).map(short);
        let p99 = middle(Plinth, |outcome| outcome.latency_us[1].into()).filter(|&us| us > 0.0);
        let _ = writeln!(
            out,
            " {} | {} |",
            client.unwrap_or_default(),
            p99.map(|us| us.to_string()).unwrap_or_default()
        );
    }
    let judged: String = BARS.iter().filter_map(|bar| judge(rows, bar)).collect();
    if !judged.is_empty() {
        let _ = write!(
            out,
            "\n| case | ours over | asked | median | quartiles | |\n|---|---|---|---:|---:|---|\n{judged}"
        );
    }
    for i in idle {
        let _ = writeln!(
            out,
            "\n{} idle sessions on {} with {} units: {:.0} us CPU a second, {:.1} MiB resident ({:.1} MiB before them).",
            i.sessions,
            i.kind.name(),
            i.units,
            i.cpu_us_a_second,
            i.resident as f64 / 1_048_576.0,
            i.resident_before as f64 / 1_048_576.0
        );
    }
    out
}

fn turns<'a>(rows: &'a [Row], case: &'a str, kind: Kind) -> impl Iterator<Item = &'a Outcome> {
    rows.iter().filter(move |row| row.kind == kind && row.case.name == case).map(|row| &row.outcome)
}

fn median(mut all: Vec<f64>) -> Option<f64> {
    all.sort_by(f64::total_cmp);
    all.get(all.len() / 2).copied()
}

/// Formats a number with three digits.
fn short(number: f64) -> String {
    let decimals = usize::from(number < 100.0) + usize::from(number < 10.0);
    format!("{number:.decimals$}")
}

fn judge(rows: &[Row], (case, figure, other, its_case, enough): &Bar) -> Option<String> {
    let pairs = turns(rows, case, Plinth).zip(turns(rows, its_case.unwrap_or(case), *other));
    let mut ratios: Vec<f64> = pairs.map(|(ours, theirs)| figure.of(ours) / figure.of(theirs)).collect();
    ratios.sort_by(f64::total_cmp);
    let [least, ratio, most] = [1, 2, 3].map(|quarters| ratios.get(ratios.len() * quarters / 4).copied());
    let (least, ratio, most) = (least?, ratio?, most?);
    let asked = match *enough.end() {
        ANY => format!("at least {}", enough.start()),
        most => format!("at most {most}"),
    };
    Some(format!(
        "| {case} | {}, {}{} | {asked} | {ratio:.2} | {least:.2}-{most:.2} | {} |\n",
        figure.name(),
        other.name(),
        its_case.map(|case| format!(" in {case}")).unwrap_or_default(),
        if enough.contains(&ratio) { "met" } else { "**missed**" }
    ))
}
