//! Writes that were under way when a connection broke. The server may still make them, after newer ones of the next connection, and the
//! protocol has no way to call them back. So sectors that got other content since are watched: one that has the old write's again
//! was overtaken, and is an error until it is written anew.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::change::{Change, Content};

pub(crate) const SECTOR: u64 = 512;
/// Memory for old writes; beyond it the oldest are not watched any more.
const COST_MAX: u64 = 128 << 20;
const DOUBTS_MAX: usize = 1024;

struct Doubt {
    old: Change,
    /// First bytes of sectors with other content, and the first cookie of reads that have to see it.
    newer: BTreeMap<u64, u64>,
}

#[derive(Default)]
pub(crate) struct Doubts {
    all: VecDeque<Doubt>,
    /// First bytes of sectors.
    overtaken: BTreeSet<u64>,
}

/// What a change leaves in a sector. Servers make zeroes of what is trimmed.
fn sector(content: &Content, at: u64) -> &[u8] {
    content.data(at, at + SECTOR).unwrap_or(&[0; SECTOR as usize])
}

impl Doubts {
    pub fn add(&mut self, old: Change) {
        self.all.push_back(Doubt { old, newer: BTreeMap::new() });
        let cost = |all: &VecDeque<Doubt>| all.iter().map(|d| d.old.end - d.old.start).sum::<u64>();
        while self.all.len() > DOUBTS_MAX || cost(&self.all) > COST_MAX {
            self.all.pop_front();
        }
    }

    /// While a change is under way, its sectors may have anything.
    pub fn begins(&mut self, start: u64, end: u64) {
        for doubt in &mut self.all {
            while let Some((&at, _)) = doubt.newer.range(start..end).next() {
                doubt.newer.remove(&at);
            }
        }
    }

    /// A change is made: reads from `cookie` on see it.
    pub fn made(&mut self, change: &Change, cookie: u64) {
        self.overtaken.retain(|at| !(change.start..change.end).contains(at));
        for Doubt { old, newer } in &mut self.all {
            for at in (old.start.max(change.start)..old.end.min(change.end)).step_by(SECTOR as usize) {
                if matches!(change.content, Content::Trim)
                    || sector(&change.content, at) == sector(&old.content, at)
                {
                    newer.remove(&at);
                } else {
                    newer.insert(at, cookie);
                }
            }
        }
    }

    /// Whether what is read of a range has to be looked at.
    pub fn watches(&self, start: u64, end: u64) -> bool {
        self.overtaken.range(start..end).next().is_some()
            || self.all.iter().any(|doubt| doubt.newer.range(start..end).next().is_some())
    }

    /// Looks at what the read with `cookie` got at `start`; gives the first byte of it that was overtaken.
    pub fn judge(&mut self, start: u64, bytes: &[u8], cookie: u64) -> Option<u64> {
        let end = start + bytes.len() as u64;
        for Doubt { old, newer } in &self.all {
            let is_old = |at: u64| bytes[(at - start) as usize..].starts_with(sector(&old.content, at));
            let found = newer.range(start..end).filter(|(at, since)| cookie >= **since && is_old(**at));
            self.overtaken.extend(found.map(|(at, _)| *at));
        }
        self.overtaken.range(start..end).next().copied()
    }

    /// The first range from `from` on that is watched, of `bytes` at most.
    pub fn next_watched(&self, from: u64, bytes: u64) -> Option<(u64, u64)> {
        let firsts = self.all.iter().filter_map(|doubt| doubt.newer.range(from..).next());
        let start = *firsts.min()?.0;
        let lasts = self.all.iter().filter_map(|doubt| doubt.newer.range(start..start + bytes).next_back());
        Some((start, lasts.max()?.0 + SECTOR))
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Nothing more is to be expected of old connections.
    pub fn end(&mut self) {
        self.all.clear();
    }

    pub fn overtaken(&self) -> Option<u64> {
        self.overtaken.first().copied()
    }

    /// Somebody takes the sectors as they are.
    pub fn accept(&mut self) {
        let overtaken = std::mem::take(&mut self.overtaken);
        self.all.iter_mut().for_each(|doubt| doubt.newer.retain(|at, _| !overtaken.contains(at)));
    }
}
