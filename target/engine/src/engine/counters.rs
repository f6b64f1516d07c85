//! I/O counters of one initiator on one LUN, maintained by its worker.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use base::{Histogram, Mono};
use target_config::backend::{IoStats, NexusStats};

/// Direction of a command's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IoDirection {
    Read,
    Write,
    Other,
}

/// A count over the last whole second.
#[derive(Debug, Default)]
struct PerSecondRate {
    second: u64,
    current: u64,
    last: u64,
}

impl PerSecondRate {
    fn add(&mut self, now: Mono, amount: u64) {
        self.roll(now);
        self.current += amount;
    }

    fn roll(&mut self, now: Mono) {
        let second = now.as_nanos() / 1_000_000_000;
        if second != self.second {
            self.last = if second == self.second + 1 { self.current } else { 0 };
            self.current = 0;
            self.second = second;
        }
    }
}

#[derive(Debug, Default)]
struct DirectionCounters {
    submitted: u64,
    submitted_bytes: u64,
    done: u64,
    done_bytes: u64,
    commands: PerSecondRate,
    bytes: PerSecondRate,
    latency: Histogram,
}

impl DirectionCounters {
    fn absorb(&mut self, other: &DirectionCounters) {
        self.submitted += other.submitted;
        self.submitted_bytes += other.submitted_bytes;
        self.done += other.done;
        self.done_bytes += other.done_bytes;
        self.latency.merge(&other.latency);
    }
}

/// The totals of a LUN's ended sessions. Monitoring polls once a minute, and could otherwise miss a short session entirely.
#[derive(Debug, Default)]
pub(crate) struct EndedSessionTotals(Mutex<BTreeMap<String, Box<IoCounters>>>);

impl EndedSessionTotals {
    /// The name shown in place of an initiator's.
    pub const NAME: &str = "(ended sessions)";

    /// Adds the counters of a session that has ended or no longer has the LUN.
    pub fn add(&self, name: &str, counters: &IoCounters) {
        base::lock(&self.0).entry(name.to_owned()).or_default().absorb(counters);
    }

    /// The totals under each name, reported as session 0.
    pub fn view(&self) -> Vec<NexusStats> {
        let view = |(name, totals): (&String, &mut Box<IoCounters>)| {
            let (read, write) = totals.view(Mono::ZERO);
            NexusStats { sid: 0, initiator: name.clone(), read, write, errors: totals.errors }
        };

        base::lock(&self.0).iter_mut().map(view).collect()
    }
}

/// The read, write and error counters of one session on one LUN.
#[derive(Debug, Default)]
pub(crate) struct IoCounters {
    read: DirectionCounters,
    write: DirectionCounters,
    pub errors: u64,
}

impl IoCounters {
    fn for_direction(&mut self, direction: IoDirection) -> Option<&mut DirectionCounters> {
        match direction {
            IoDirection::Read => Some(&mut self.read),
            IoDirection::Write => Some(&mut self.write),
            IoDirection::Other => None,
        }
    }

    /// Counts the start of a command that requests `bytes`.
    pub fn began(&mut self, direction: IoDirection, bytes: u64) {
        if let Some(counters) = self.for_direction(direction) {
            counters.submitted += 1;
            counters.submitted_bytes += bytes;
        }
    }

    /// Counts a command that ended after `took` and transferred `bytes`.
    pub fn ended(&mut self, now: Mono, direction: IoDirection, bytes: u64, took: Duration) {
        if let Some(counters) = self.for_direction(direction) {
            counters.done += 1;
            counters.done_bytes += bytes;
            counters.commands.add(now, 1);
            counters.bytes.add(now, bytes);
            counters.latency.record(took);
        }
    }

    /// Adds the counters of an ended session.
    fn absorb(&mut self, other: &IoCounters) {
        self.read.absorb(&other.read);
        self.write.absorb(&other.write);
        self.errors += other.errors;
    }

    /// The read and write statistics, for display.
    pub fn view(&mut self, now: Mono) -> (IoStats, IoStats) {
        (view(&mut self.read, now), view(&mut self.write, now))
    }
}

fn view(counters: &mut DirectionCounters, now: Mono) -> IoStats {
    counters.commands.roll(now);
    counters.bytes.roll(now);
    IoStats {
        submitted_bytes: counters.submitted_bytes,
        submitted: counters.submitted,
        done_bytes: counters.done_bytes,
        done: counters.done,
        per_second: counters.commands.last,
        bytes_per_second: counters.bytes.last,
        latency: counters.latency.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_of_ended_sessions_are_accumulated() {
        let totals = EndedSessionTotals::default();
        assert!(totals.view().is_empty());

        for bytes in [512, 1024] {
            let mut counters = IoCounters { errors: 1, ..IoCounters::default() };
            counters.began(IoDirection::Read, 4096);
            counters.ended(Mono::from_nanos(5), IoDirection::Read, bytes, Duration::from_micros(7));
            totals.add(EndedSessionTotals::NAME, &counters);
        }

        let [all] = &totals.view()[..] else { panic!("one name must have one entry") };
        assert_eq!((all.read.submitted, all.read.submitted_bytes, all.errors), (2, 8192, 2));
        assert_eq!((all.read.done, all.read.done_bytes, all.read.latency.count()), (2, 1536, 2));
        assert_eq!((all.read.per_second, all.write.done), (0, 0));
    }
}
