//! In-doubt writes: writes that were in flight when a connection broke. The server may still execute them after newer writes from the
//! next connection, and the protocol cannot cancel them. The client therefore monitors the sectors of an in-doubt write that have
//! since received different data. If such a sector contains the in-doubt write's data again, the server has executed that stale write
//! late. Reads of the sector then fail until it is rewritten.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::nbd::change::{ChangeContent, DataChange};

pub(crate) const SECTOR: u64 = 512;
/// The memory limit for in-doubt writes. If it is exceeded, the client stops monitoring the oldest writes.
const IN_DOUBT_BYTES_MAX: u64 = 128 << 20;
const IN_DOUBT_WRITES_MAX: usize = 1024;

struct InDoubtWrite {
    change: DataChange,
    /// Maps the offset of each sector with newer data to the cookie of the first read that must see that data.
    newer: BTreeMap<u64, u64>,
}

#[derive(Default)]
pub(crate) struct InDoubtWrites {
    writes: VecDeque<InDoubtWrite>,
    /// The offsets of the sectors that a stale write has overwritten.
    stale_overwrites: BTreeSet<u64>,
}

/// Returns the data that a change leaves in a sector. Servers zero trimmed ranges.
pub(crate) fn sector(content: &ChangeContent, at: u64) -> &[u8] {
    content.data(at, at + SECTOR).unwrap_or(&[0; SECTOR as usize])
}

impl InDoubtWrites {
    pub fn add(&mut self, old: DataChange) {
        self.writes.push_back(InDoubtWrite { change: old, newer: BTreeMap::new() });
        let cost = |writes: &VecDeque<InDoubtWrite>| {
            writes.iter().map(|d| d.change.end - d.change.start).sum::<u64>()
        };
        while self.writes.len() > IN_DOUBT_WRITES_MAX || cost(&self.writes) > IN_DOUBT_BYTES_MAX {
            self.writes.pop_front();
        }
    }

    /// Stops monitoring a range, because its content is undefined while a change is in flight.
    pub fn on_change_sent(&mut self, start: u64, end: u64) {
        for write in &mut self.writes {
            while let Some((&at, _)) = write.newer.range(start..end).next() {
                write.newer.remove(&at);
            }
        }
    }

    /// Records a completed change. Every read whose cookie is `cookie` or higher must see it.
    pub fn on_change_completed(&mut self, change: &DataChange, cookie: u64) {
        self.stale_overwrites.retain(|at| !(change.start..change.end).contains(at));
        for InDoubtWrite { change: old, newer } in &mut self.writes {
            for at in (old.start.max(change.start)..old.end.min(change.end)).step_by(SECTOR as usize) {
                if matches!(change.content, ChangeContent::Trim)
                    || sector(&change.content, at) == sector(&old.content, at)
                {
                    newer.remove(&at);
                } else {
                    newer.insert(at, cookie);
                }
            }
        }
    }

    /// Whether data read from this range must be checked.
    pub fn is_monitored(&self, start: u64, end: u64) -> bool {
        self.stale_overwrites.range(start..end).next().is_some()
            || self.writes.iter().any(|write| write.newer.range(start..end).next().is_some())
    }

    /// Checks the data that the read with `cookie` returned at `start`. Returns the offset of the first overwritten sector.
    pub fn check_read(&mut self, start: u64, bytes: &[u8], cookie: u64) -> Option<u64> {
        let end = start + bytes.len() as u64;
        for InDoubtWrite { change: old, newer } in &self.writes {
            let is_old = |at: u64| bytes[(at - start) as usize..].starts_with(sector(&old.content, at));
            let found = newer.range(start..end).filter(|(at, since)| cookie >= **since && is_old(**at));
            self.stale_overwrites.extend(found.map(|(at, _)| *at));
        }

        self.stale_overwrites.range(start..end).next().copied()
    }

    /// Returns the first monitored range at or after `from`, at most `bytes` long.
    pub fn next_monitored_range(&self, from: u64, bytes: u64) -> Option<(u64, u64)> {
        let firsts = self.writes.iter().filter_map(|write| write.newer.range(from..).next());
        let start = *firsts.min()?.0;
        let lasts =
            self.writes.iter().filter_map(|write| write.newer.range(start..start + bytes).next_back());

        Some((start, lasts.max()?.0 + SECTOR))
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Stops monitoring, because no more writes from old connections are expected.
    pub fn stop_monitoring(&mut self) {
        self.writes.clear();
    }

    pub fn first_stale_overwrite(&self) -> Option<u64> {
        self.stale_overwrites.first().copied()
    }

    /// Accepts the current content of the overwritten sectors.
    pub fn accept(&mut self) {
        let overwritten = std::mem::take(&mut self.stale_overwrites);
        for write in self.writes.iter_mut() {
            write.newer.retain(|at, _| !overwritten.contains(at));
        }
    }
}
