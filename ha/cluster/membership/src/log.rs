//! The message log of quorate views, and this node's part in sequencing and delivering it.

use std::collections::{BTreeMap, VecDeque};

use base::{NodeId, ViewId};

use crate::wire::{AcceptedView, InstalledView, LogEntry, MemberIncarnation};

/// The most recently installed quorate view, and its log.
#[derive(Clone, Debug)]
pub(crate) struct PrimaryView {
    pub view: ViewId,
    /// The view's active members.
    pub members: Vec<MemberIncarnation>,
    pub sequencer: NodeId,
    /// The log position at which this view begins.
    pub start_position: u64,
    /// Entries after `delivered`.
    pub log: VecDeque<LogEntry>,
    pub delivered: u64,
    /// All members have all entries up to this position.
    pub stable: u64,
    /// On the sequencer: the end of each member's log.
    pub acks: BTreeMap<NodeId, u64>,
    /// Whether an update is pending: `stable` from the sequencer to the members, or `have` from a member to the sequencer.
    pub is_update_pending: bool,
    /// On the sequencer: the entries that are held back until the groups have been sent.
    pub held_back: Option<Vec<LogEntry>>,
}

impl PrimaryView {
    pub fn new(view: ViewId, members: Vec<MemberIncarnation>, sequencer: NodeId, cut: u64) -> Self {
        let acks = members.iter().map(|m| (m.0, cut)).collect();
        let log = VecDeque::new();
        PrimaryView {
            view,
            members,
            sequencer,
            start_position: cut,
            log,
            delivered: cut,
            stable: cut,
            acks,
            is_update_pending: false,
            held_back: None,
        }
    }

    /// Returns the end of this node's contiguous log.
    pub fn have(&self) -> u64 {
        self.delivered + self.log.len() as u64
    }

    pub fn as_installed(&self) -> InstalledView {
        InstalledView { view: self.view, members: self.members.clone(), have: self.have() }
    }

    /// Describes the view as it is known to a node that has none of its log.
    pub fn as_accepted(&self) -> AcceptedView {
        AcceptedView {
            view: self.view,
            members: self.members.clone(),
            lost: Vec::new(),
            log_cut: self.start_position,
        }
    }

    /// Appends the next entry. An entry that is out of sequence cannot be the sequencer's, and is rejected.
    pub fn push(&mut self, index: u64, entry: LogEntry) -> bool {
        let next = index == self.have() + 1;
        if next {
            self.log.push_back(entry);
        }
        next
    }

    /// On the sequencer: records that `node` has all entries up to `have`.
    pub fn acknowledge(&mut self, node: NodeId, have: u64) {
        let own = self.have();
        if let Some(ack) = self.acks.get_mut(&node) {
            *ack = (*ack).max(have.min(own));
        }
        let stable = self.acks.values().copied().min().unwrap_or(own);
        if stable > self.stable {
            self.stable = stable;
            self.is_update_pending = true;
        }
    }

    /// Returns the next entry that may be delivered.
    pub fn deliver(&mut self) -> Option<LogEntry> {
        if self.delivered >= self.stable {
            return None;
        }
        let entry = self.log.pop_front()?;
        self.delivered += 1;
        Some(entry)
    }

    /// Truncates the log at `cut`, and makes everything up to there deliverable. Returns false if `cut` is outside the log.
    pub fn truncate(&mut self, cut: u64) -> bool {
        if cut < self.delivered || cut > self.have() {
            return false;
        }
        self.log.truncate((cut - self.delivered) as usize);
        self.stable = cut;
        true
    }
}
