//! What a mount knows about its resource groups without reading their blocks.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use gfs2_formats::ondisk::resource_group::{Group, Index};

/// What is known about a resource group without reading its blocks.
#[derive(Clone, Debug)]
pub struct GroupSummary {
    pub index: Index,
    /// The number of free blocks according to the header, or `None` if unknown.
    pub free: Option<u32>,
    /// How many of the free blocks become usable only after the next commit.
    pub pending_free: u32,
    /// The value of `steal_count` when another node took the group. 0 if no node has taken the group since this node acquired it.
    pub stolen_at: u64,
    /// Free blocks that are reserved for the next inodes.
    pub spare: BTreeSet<u64>,
    /// The size of the last batch of spare blocks.
    pub spare_batch_size: u32,
}

impl GroupSummary {
    fn new(index: Index) -> GroupSummary {
        GroupSummary {
            index,
            free: None,
            pending_free: 0,
            stolen_at: 0,
            spare: BTreeSet::new(),
            spare_batch_size: 0,
        }
    }
}

/// All resource groups, sorted by address.
#[derive(Clone, Debug)]
pub struct ResourceGroups {
    pub list: Vec<GroupSummary>,
    /// The group at which the search starts for the next subdirectory of the root or of a top directory.
    pub next_directory_group: usize,
    /// This node's share of the groups.
    pub preferred: Range<usize>,
    /// How often other nodes have taken a group from this node.
    pub steal_count: u64,
    /// New spare blocks whose glocks have not been requested yet.
    pub glocks_to_prefetch: Vec<u64>,
}

impl ResourceGroups {
    pub fn new(groups: &[Index], jid: usize, journals: usize) -> Self {
        let list: Vec<_> = groups.iter().copied().map(GroupSummary::new).collect();

        // The first groups hold the journals and are full.
        let first = if list.len() >= 2 * journals { journals } else { 0 };
        let begin = |jid: usize| first + (list.len() - first) * jid / journals.max(1);
        let preferred = begin(jid)..begin(jid + 1).max(begin(jid) + 1);
        ResourceGroups {
            next_directory_group: preferred.start,
            preferred,
            steal_count: 0,
            list,
            glocks_to_prefetch: Vec::new(),
        }
    }

    /// Appends a group.
    pub fn push(&mut self, index: Index) {
        self.list.push(GroupSummary::new(index));
    }

    pub fn len(&self) -> usize {
        self.list.len()
    }

    pub fn index(&self, number: usize) -> Option<&Index> {
        self.list.get(number).map(|summary| &summary.index)
    }

    /// The number of the group that contains a block. For a block between two groups, the number of the earlier group.
    pub fn group_number(&self, at: u64) -> usize {
        self.list.partition_point(|summary| summary.index.addr <= at).saturating_sub(1)
    }

    pub fn summary_mut(&mut self, at: u64) -> Option<&mut GroupSummary> {
        let number = self.group_number(at);
        self.list.get_mut(number).filter(|summary| at < summary.index.end())
    }

    pub fn add_pending_free(&mut self, at: u64) {
        if let Some(summary) = self.summary_mut(at) {
            summary.pending_free += 1;
        }
    }

    pub fn remove_pending_free(&mut self, at: u64) {
        if let Some(summary) = self.summary_mut(at) {
            summary.pending_free = summary.pending_free.saturating_sub(1);
        }
    }

    /// Records the free count from a modified group header.
    pub fn update_free_count(&mut self, at: u64, block: &Arc<[u8]>) {
        if let Some(summary) = self.summary_mut(at).filter(|summary| summary.index.addr == at) {
            summary.free = Some(Group::read(block).free);
        }
    }

    /// The group whose data area contains the block.
    pub fn containing(&self, at: u64) -> Option<Index> {
        self.index(self.group_number(at)).filter(|index| (index.data0..index.end()).contains(&at)).copied()
    }

    /// Records that this node has been granted a group's glock.
    pub fn granted(&mut self, at: u64) {
        if let Some(summary) = self.summary_mut(at) {
            (summary.free, summary.stolen_at) = (None, 0);
        }
    }

    /// Records that another node wants a group's glock.
    pub fn mark_contended(&mut self, at: u64) {
        self.steal_count += 1;
        let steal_count = self.steal_count;

        if let Some(summary) = self.summary_mut(at) {
            summary.stolen_at = steal_count;
            summary.spare_batch_size = 0;
            summary.spare.clear();
        }
    }

    /// Forgets which groups are full, because another node may have freed blocks in them.
    pub fn forget_full_groups(&mut self) {
        for summary in self.list.iter_mut() {
            summary.free = None;
        }
    }
}
