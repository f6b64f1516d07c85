//! This node's pending statfs and quota changes, and the per-node files that record them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use gfs2_formats::ondisk::{Dinode, Geometry, HEADER_BYTES, MetaType, Owner, QuotaChange, StatfsChange};

/// Capacity of [`LocalAccounting::unlimited`].
const UNLIMITED_MAX: usize = 1 << 16;

/// The quota mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum QuotaMode {
    /// Usage is not tracked.
    #[default]
    Off,
    /// Usage is tracked, but limits are not enforced.
    Account,
    /// Usage is tracked, and limits are enforced.
    On,
}

/// The statfs and quota changes that this node has not yet merged into the shared files.
#[derive(Debug)]
pub struct LocalAccounting {
    local: StatfsChange,
    /// The value recorded in the node's `statfs_change` file.
    persisted_local: StatfsChange,
    /// The address and content of the dinode block of `statfs_change`.
    statfs: (u64, Arc<[u8]>),
    /// Each owner's slot in `quota_change`, and its change in blocks.
    quotas: HashMap<Owner, (usize, i64)>,
    /// Free slots. All slots from `first_unused_slot` on are free too.
    free_slots: BTreeSet<usize>,
    first_unused_slot: usize,
    /// The addresses of the blocks of `quota_change`.
    quota_change_blocks: Vec<u64>,
    slots_per_block: usize,
    /// Blocks of `quota_change` that are out of date.
    dirty_blocks: BTreeSet<usize>,
    /// Owners that had no limit when the quota file was last read for them.
    pub unlimited: BTreeSet<Owner>,
    /// Whether the wait for the quota file's glock has timed out. If so, owners in [`LocalAccounting::unlimited`] allocate blocks
    /// without reading the file. This lasts until the glock is granted.
    pub is_quota_file_overdue: bool,
}

/// The changes recorded in one block of a node's `quota_change` file, with their slots in the block.
pub fn recorded_quota_changes(block: &[u8]) -> impl Iterator<Item = (usize, QuotaChange)> {
    let body = &block[HEADER_BYTES..];

    // Nearly all blocks contain only zeroes.
    let is_empty = body[0] == 0 && body[1..] == body[..body.len() - 1];
    let records = if is_empty { &[] } else { body }.chunks_exact(QuotaChange::BYTES);
    records.map(QuotaChange::read).enumerate().filter(|(_, record)| record.change != 0)
}

impl LocalAccounting {
    /// Loads the changes from the dinode of `statfs_change` and the blocks of `quota_change`.
    pub fn new(geometry: Geometry, statfs: (u64, Arc<[u8]>), changes: &[(u64, Vec<u8>)]) -> Self {
        let local = StatfsChange::read(&statfs.1[Dinode::BYTES..]);
        let slots_per_block = (geometry.block_bytes - HEADER_BYTES) / QuotaChange::BYTES;
        let mut accounting = LocalAccounting {
            local,
            persisted_local: local,
            statfs,
            quotas: HashMap::new(),
            free_slots: BTreeSet::new(),
            first_unused_slot: 0,
            quota_change_blocks: changes.iter().map(|(at, _)| *at).collect(),
            slots_per_block,
            dirty_blocks: BTreeSet::new(),
            unlimited: BTreeSet::new(),
            is_quota_file_overdue: false,
        };

        let records = changes.iter().enumerate().flat_map(|(number, (_, block))| {
            recorded_quota_changes(block).map(move |(slot, record)| (number * slots_per_block + slot, record))
        });
        for (slot, record) in records {
            accounting.free_slots.extend(accounting.first_unused_slot..slot);
            accounting.first_unused_slot = slot + 1;

            // If an owner has two records, merge them into the first.
            match accounting.quotas.get_mut(&record.owner()) {
                Some((first, change)) => {
                    *change = change.saturating_add(record.change);
                    accounting.dirty_blocks.extend([*first / slots_per_block, slot / slots_per_block]);
                }
                None => {
                    accounting.quotas.insert(record.owner(), (slot, record.change));
                    continue;
                }
            }

            accounting.free_slots.insert(slot);
        }

        accounting
    }

    pub fn local(&self) -> StatfsChange {
        self.local
    }

    pub fn quota(&self, owner: Owner) -> i64 {
        self.quotas.get(&owner).map_or(0, |(_, change)| *change)
    }

    /// Remembers whether the quota file has a limit for `owner`.
    pub fn record_limit(&mut self, owner: Owner, limit: u64) {
        if limit > 0 {
            self.unlimited.remove(&owner);
        } else if self.unlimited.insert(owner) && self.unlimited.len() > UNLIMITED_MAX {
            self.unlimited = BTreeSet::from([owner]);
        }
    }

    pub fn has_quotas(&self) -> bool {
        !self.quotas.is_empty()
    }

    /// All changes that have not been merged into the quota file.
    pub fn quotas(&self) -> Vec<(Owner, i64)> {
        let mut all: Vec<_> = self.quotas.iter().map(|(owner, (_, change))| (*owner, *change)).collect();
        all.sort_unstable();
        all
    }

    /// Whether `quota_change` has a slot for each of these owners.
    pub fn has_quota_change_slots(&self, quotas: &BTreeMap<Owner, i64>) -> bool {
        let free = self.free_slots.len()
            + (self.quota_change_blocks.len() * self.slots_per_block).saturating_sub(self.first_unused_slot);
        quotas.keys().filter(|owner| !self.quotas.contains_key(owner)).count() <= free
    }

    /// Adds the changes of one operation.
    pub fn add_changes(&mut self, totals: StatfsChange, quotas: BTreeMap<Owner, i64>) {
        self.local = self.local.plus(totals);
        for (owner, blocks) in quotas {
            let slot = match self.quotas.get(&owner) {
                Some((slot, _)) => *slot,
                None if blocks == 0 => continue,
                None => self.free_slots.pop_first().unwrap_or_else(|| {
                    self.first_unused_slot += 1;
                    self.first_unused_slot - 1
                }),
            };

            let change = self.quota(owner).saturating_add(blocks);
            self.dirty_blocks.insert(slot / self.slots_per_block);

            if change == 0 {
                self.quotas.remove(&owner);
                self.free_slots.insert(slot);
            } else {
                self.quotas.insert(owner, (slot, change));
            }
        }
    }

    /// The number of blocks that [`LocalAccounting::take_dirty_blocks`] will return.
    pub fn dirty_block_count(&self) -> usize {
        self.dirty_blocks.len() + usize::from(self.persisted_local != self.local)
    }

    /// Returns new content for the blocks that are out of date.
    pub fn take_dirty_blocks(&mut self, geometry: Geometry) -> Vec<(u64, Arc<[u8]>)> {
        let mut out = Vec::new();
        if self.persisted_local != self.local {
            self.persisted_local = self.local;
            let (at, block) = &mut self.statfs;
            self.local.write(&mut Arc::make_mut(block)[Dinode::BYTES..]);
            out.push((*at, Arc::clone(block)));
        }

        let dirty_blocks = std::mem::take(&mut self.dirty_blocks);
        let mut blocks: BTreeMap<usize, Vec<u8>> = BTreeMap::new();

        for number in &dirty_blocks {
            let mut block = vec![0; geometry.block_bytes];
            MetaType::QuotaChange.write_header(&mut block);
            blocks.insert(*number, block);
        }

        for (owner, (slot, change)) in &self.quotas {
            if let Some(block) = blocks.get_mut(&(slot / self.slots_per_block)) {
                let at = HEADER_BYTES + slot % self.slots_per_block * QuotaChange::BYTES;
                QuotaChange::of(*owner, *change).write(&mut block[at..]);
            }
        }

        out.extend(
            blocks.into_iter().map(|(number, block)| (self.quota_change_blocks[number], block.into())),
        );
        out
    }
}
