//! What the server has taken and not flushed: a server that was started anew gets it again.
//!
//! Only the newest content of each byte is kept, so that all of it can be written again at once, and nothing old comes back.

use std::collections::BTreeMap;

use crate::change::Change;

/// From this cost on a flush is asked for.
const FLUSH_AT: u64 = 16 << 20;
/// From this one on writes wait for it.
const COST_MAX: u64 = 48 << 20;

#[derive(Default)]
pub(crate) struct Unflushed {
    /// By their first bytes, each with the mark that a flush has to have to cover it.
    pieces: BTreeMap<u64, (Change, u64)>,
    /// The cost of all that was ever noted: it is the mark, too.
    noted: u64,
    flushed: u64,
}

impl Unflushed {
    /// The server has made `change`; unless it is `durable`, it may lose it.
    pub fn note(&mut self, change: Change, durable: bool) {
        let (start, end) = (change.start, change.end);
        while let Some(at) = self.last_within(start, end) {
            let Some((old, mark)) = self.pieces.remove(&at) else { break };
            if old.end > end {
                self.pieces.insert(end, (Change { start: end, ..old.clone() }, mark));
            }
            if old.start < start {
                self.pieces.insert(old.start, (Change { end: start, ..old }, mark));
            }
        }
        if !durable {
            self.noted += change.content.cost();
            self.pieces.insert(start, (change, self.noted));
        }
    }

    fn last_within(&self, start: u64, end: u64) -> Option<u64> {
        self.pieces.range(..end).next_back().filter(|(_, (old, _))| old.end > start).map(|(at, _)| *at)
    }

    /// What a flush covers that is sent now.
    pub fn mark(&self) -> u64 {
        self.noted
    }

    /// Forgets what a flush with that mark covers.
    pub fn forget(&mut self, mark: u64) {
        if mark > self.flushed {
            self.flushed = mark;
            self.pieces.retain(|_, (_, own)| *own > mark);
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &Change> {
        self.pieces.values().map(|(change, _)| change)
    }

    pub fn is_empty(&self) -> bool {
        self.noted == self.flushed
    }

    pub fn is_much(&self) -> bool {
        self.noted - self.flushed >= FLUSH_AT
    }

    pub fn is_full(&self) -> bool {
        self.noted - self.flushed >= COST_MAX
    }
}
