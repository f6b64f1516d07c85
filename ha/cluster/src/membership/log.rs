//! The message log of quorate views, and this node's part in sequencing and delivering it.

use std::collections::{BTreeMap, VecDeque};

use base::{NodeId, ViewId};

use crate::membership::wire::{AcceptedView, InstalledView, LogEntry, MemberIncarnation};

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
    /// The position up to which all members have all entries.
    pub stable: u64,
    /// On the sequencer: the end of each member's log.
    pub acks: BTreeMap<NodeId, u64>,
    /// Whether an update is pending: `stable` from the sequencer to the members, or `have` from a member to the sequencer.
    pub is_update_pending: bool,
    /// On the sequencer: the entries that are held back until the group memberships have been sent to the new members.
    pub held_back: Option<Vec<LogEntry>>,
}

impl PrimaryView {
    pub fn new(view: ViewId, members: Vec<MemberIncarnation>, sequencer: NodeId, log_cut: u64) -> Self {
        let acks = members.iter().map(|m| (m.0, log_cut)).collect();
        let log = VecDeque::new();
        PrimaryView {
            view,
            members,
            sequencer,
            start_position: log_cut,
            log,
            delivered: log_cut,
            stable: log_cut,
            acks,
            is_update_pending: false,
            held_back: None,
        }
    }

    /// Returns the end of this node's contiguous log.
    pub fn log_end(&self) -> u64 {
        self.delivered + self.log.len() as u64
    }

    pub fn as_installed(&self) -> InstalledView {
        InstalledView { view: self.view, members: self.members.clone(), have: self.log_end() }
    }

    /// Describes the view as an [`AcceptedView`], as if this node had none of its log entries.
    pub fn as_accepted(&self) -> AcceptedView {
        AcceptedView {
            view: self.view,
            members: self.members.clone(),
            lost: Vec::new(),
            log_cut: self.start_position,
        }
    }

    /// Appends the next entry. Returns false for an entry that is out of sequence, because the sequencer cannot have sent it.
    pub fn push(&mut self, index: u64, entry: LogEntry) -> bool {
        let is_next = index == self.log_end() + 1;
        if is_next {
            self.log.push_back(entry);
        }
        is_next
    }

    /// On the sequencer: records that `node` has all entries up to `have`.
    pub fn acknowledge(&mut self, node: NodeId, have: u64) {
        let local_end = self.log_end();
        if let Some(ack) = self.acks.get_mut(&node) {
            *ack = (*ack).max(have.min(local_end));
        }

        let stable = self.acks.values().copied().min().unwrap_or(local_end);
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
        if cut < self.delivered || cut > self.log_end() {
            return false;
        }

        self.log.truncate((cut - self.delivered) as usize);
        self.stable = cut;
        true
    }
}
