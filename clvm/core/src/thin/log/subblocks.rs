//! The subblocks that are valid only through the log.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use bytes::Bytes;

use crate::thin::subblocks::Subblocks;

/// The number of a volume's subblocks that a flush logs as patches. For more, a commit is cheaper.
const RETAINED_MAX: usize = 64;

/// The logged subblocks of one volume block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LoggedSubblocks {
    pub data: u64,
    /// The base that its records name.
    pub base: Option<u64>,
    pub all: Subblocks,
    /// Those that have no patch, so that replay depends on their data in place.
    pub in_place: Subblocks,
}

/// The subblocks that became valid in one epoch.
#[derive(Debug, Default)]
struct Epoch {
    blocks: HashMap<(u32, u64), LoggedSubblocks>,
    /// By volume, block and offset, the contents of the subblocks with neither a patch nor parity.
    retained: BTreeMap<u32, BTreeMap<(u64, u64), Bytes>>,
}

#[derive(Debug, Default)]
pub(crate) struct SubblockLog {
    /// The open epoch, and the one whose commit is in progress or has failed.
    epochs: [Epoch; 2],
    /// The volumes whose flushes have needed patches in the open epoch. Parity for their writes saves a batch for each flush.
    flushing: BTreeSet<u32>,
}

impl SubblockLog {
    pub fn find(&self, volume: u32, block: u64) -> Option<LoggedSubblocks> {
        let found = self.epochs.iter().filter_map(|epoch| epoch.blocks.get(&(volume, block)).copied());

        found.reduce(|new, old| LoggedSubblocks {
            all: new.all | old.all,
            in_place: new.in_place | old.in_place,
            ..new
        })
    }

    /// Adds subblocks to the open epoch.
    pub fn insert(&mut self, volume: u32, block: u64, new: LoggedSubblocks) {
        let [open, _] = &mut self.epochs;
        let logged = open.blocks.entry((volume, block)).or_insert(new);

        logged.all = logged.all | new.all;
        logged.in_place = logged.in_place | new.in_place;
    }

    /// Keeps the contents of an inserted subblock for a flush. Returns false if the volume has too many.
    pub fn retain(&mut self, volume: u32, block: u64, offset: u64, contents: impl FnOnce() -> Bytes) -> bool {
        let [open, _] = &mut self.epochs;
        let retained = open.retained.entry(volume).or_default();
        let has_space = retained.len() < RETAINED_MAX;

        retained.extend(has_space.then(|| ((block, offset), contents())));
        has_space
    }

    pub fn mark_patched(&mut self, volume: u32, block: u64, patched: Subblocks) {
        for epoch in self.epochs.iter_mut().filter(|_| !patched.is_empty()) {
            if let Some(logged) = epoch.blocks.get_mut(&(volume, block)) {
                logged.in_place = logged.in_place - patched;
            }

            if let Some(retained) = epoch.retained.get_mut(&volume) {
                for offset in patched.offsets() {
                    retained.remove(&(block, offset));
                }
            }
        }
    }

    /// The block, offset, state and contents of each of a volume's retained subblocks.
    pub fn retained(&self, volume: u32) -> impl Iterator<Item = (u64, u64, LoggedSubblocks, &Bytes)> {
        self.epochs.iter().flat_map(move |epoch| {
            let retained = epoch.retained.get(&volume).into_iter().flatten();

            retained.map(move |(&(block, offset), contents)| {
                (block, offset, epoch.blocks[&(volume, block)], contents)
            })
        })
    }

    pub fn mark_flushing(&mut self, volume: u32) {
        self.flushing.insert(volume);
    }

    pub fn is_flushing(&self, volume: u32) -> bool {
        self.flushing.contains(&volume)
    }

    /// Forgets blocks that have been unmapped.
    pub fn remove(&mut self, volume: u32, blocks: &Range<u64>) {
        for epoch in &mut self.epochs {
            epoch.blocks.retain(|(owner, block), _| *owner != volume || !blocks.contains(block));

            if let Some(retained) = epoch.retained.get_mut(&volume) {
                retained.retain(|(block, _), _| !blocks.contains(block));
            }
        }
    }

    pub fn begin_commit(&mut self) {
        self.epochs.swap(0, 1);
        self.flushing.clear();
    }

    pub fn committed(&mut self) {
        let [_, committed] = &mut self.epochs;

        committed.blocks.clear();
        committed.retained.clear();
    }
}
