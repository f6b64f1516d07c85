//! Sequences and delivers the log's entries, and keeps the groups that those entries define.

use std::collections::{BTreeSet, VecDeque};

use base::{NodeId, ViewId};

use crate::membership::log::PrimaryView;
use crate::membership::outbox::Outbox;
use crate::membership::wire::{EntryBody, Groups, LogEntry, MemberIncarnation, MembershipMessage};
use crate::membership::{
    BROADCAST_BYTES_MAX, BroadcastError, GROUP_BYTES_MAX, MemberStanding, MembershipOutput, PENDING_MAX, View,
};

/// This node's part in the total order. Its owner decides when messages may flow.
pub(crate) struct TotalOrder {
    me: NodeId,
    primary: Option<PrimaryView>,
    /// This node's undelivered entries, oldest first.
    pending: VecDeque<(u64, EntryBody)>,
    next_local: u64,
    joined: BTreeSet<String>,
    groups: Groups,
    /// Whether `groups` matches the other members' groups. A new member that has not received them yet has delivered nothing.
    has_groups: bool,
}

impl TotalOrder {
    pub fn new(me: NodeId) -> TotalOrder {
        let (pending, joined, groups) = Default::default();
        TotalOrder { me, primary: None, pending, next_local: 1, joined, groups, has_groups: false }
    }

    /// Returns the last quorate view that this node has installed, unless it has discarded its state since.
    pub fn primary(&self) -> Option<&PrimaryView> {
        self.primary.as_ref()
    }

    /// Returns the ID of that view.
    pub fn state_view(&self) -> Option<ViewId> {
        self.primary.as_ref().map(|p| p.view)
    }

    pub fn has_groups(&self) -> bool {
        self.has_groups
    }

    /// Returns the entry that joins a group, unless the name is too long or this node has already joined.
    pub fn join(&mut self, group: &str) -> Option<EntryBody> {
        let is_new = group.len() <= GROUP_BYTES_MAX && self.joined.insert(group.to_owned());
        is_new.then(|| EntryBody::Join(group.to_owned()))
    }

    /// Returns the entry that leaves a group, if this node has joined it.
    pub fn leave(&mut self, group: &str) -> Option<EntryBody> {
        self.joined.take(group).map(EntryBody::Leave)
    }

    /// Returns the entry for a message to a group.
    pub fn message(&self, group: &str, bytes: Vec<u8>) -> Result<EntryBody, BroadcastError> {
        if !self.joined.contains(group) {
            return Err(BroadcastError::NotJoined);
        }
        if bytes.len() > BROADCAST_BYTES_MAX {
            return Err(BroadcastError::TooLong(bytes.len()));
        }
        if self.pending.len() >= PENDING_MAX {
            return Err(BroadcastError::Full);
        }

        Ok(EntryBody::Message { group: group.to_owned(), bytes })
    }

    /// Queues one of this node's entries. Unless messages flow, it waits for the next quorate view.
    pub fn enqueue(&mut self, out: &mut Outbox, body: EntryBody, is_flowing: bool) {
        let local = self.next_local;
        self.next_local += 1;
        self.pending.push_back((local, body.clone()));

        if is_flowing {
            self.submit(out, local, body);
            self.deliver(out);
        }
    }

    /// Discards the log and the groups. Returns the groups that this node had joined.
    pub fn reset(&mut self) -> BTreeSet<String> {
        self.primary = None;
        self.groups.clear();
        self.pending.clear();

        std::mem::take(&mut self.joined)
    }

    /// On the sequencer: records that `from` has all entries up to `have`.
    pub fn handle_have(&mut self, from: NodeId, have: u64) {
        if let Some(primary) = self.primary.as_mut().filter(|p| p.sequencer == self.me) {
            primary.acknowledge(from, have);
        }
    }

    /// Records that all members have all entries up to `stable`.
    pub fn handle_stable(&mut self, from: NodeId, stable: u64) {
        if let Some(primary) = self.primary.as_mut().filter(|p| p.sequencer == from) {
            primary.stable = stable.min(primary.log_end()).max(primary.stable);
        }
    }

    /// On the sequencer: assigns an entry its position in the log.
    pub fn sequence_entry(&mut self, out: &mut Outbox, from: NodeId, entry: LogEntry) {
        let me = self.me;
        let Some(primary) = self.primary.as_mut().filter(|p| p.sequencer == me) else { return };
        if entry.from != from || !primary.members.iter().any(|m| m.0 == from) {
            return;
        }

        let held_back = match &mut primary.held_back {
            Some(held_back) if !matches!(entry.body, EntryBody::Groups(_)) => {
                held_back.push(entry);
                return;
            }
            held_back => held_back.take(),
        };

        let index = primary.log_end() + 1;
        primary.push(index, entry.clone());

        let view = primary.view;
        let stable = primary.stable;
        out.send_all(
            primary.members.iter().map(|m| m.0),
            &MembershipMessage::Ordered { view, index, entry, stable },
        );
        primary.acknowledge(me, index);

        for entry in held_back.into_iter().flatten() {
            self.sequence_entry(out, entry.from, entry);
        }
    }

    pub fn handle_ordered(&mut self, from: NodeId, index: u64, entry: LogEntry, stable: u64) {
        let Some(primary) = self.primary.as_mut().filter(|p| p.sequencer == from) else { return };
        if primary.push(index, entry) {
            primary.stable = stable.min(index).max(primary.stable);
            primary.is_update_pending = true;
        }
    }

    /// Delivers the entries that all members have.
    pub fn deliver(&mut self, out: &mut Outbox) {
        while let Some(entry) = self.primary.as_mut().and_then(PrimaryView::deliver) {
            if entry.from == self.me && self.pending.front().is_some_and(|p| p.0 == entry.local) {
                self.pending.pop_front();
            }
            self.apply(out, entry);
        }
    }

    pub fn apply(&mut self, out: &mut Outbox, entry: LogEntry) {
        match entry.body {
            EntryBody::Message { group, bytes } => {
                if self.groups.get(&group).is_some_and(|g| g.contains(&self.me)) {
                    let position = self.delivered_position();
                    out.push(MembershipOutput::Deliver { group, from: entry.from, bytes, position });
                }
            }
            EntryBody::Join(group) => {
                let was_member = self.groups.get_mut(&group).is_some_and(|g| g.remove(&entry.from));
                if was_member && entry.from != self.me {
                    // Inherited groups may still list the node's previous incarnation. All members must report the same events.
                    self.notify_group(out, &group, Vec::new(), vec![entry.from]);
                }

                self.groups.entry(group.clone()).or_default().insert(entry.from);
                self.notify_group(out, &group, vec![entry.from], Vec::new());
            }
            EntryBody::Leave(group) => {
                let was_member = self.groups.get_mut(&group).is_some_and(|g| g.remove(&entry.from));
                if was_member {
                    self.notify_group(out, &group, Vec::new(), vec![entry.from]);
                }
            }
            EntryBody::Groups(groups) => {
                if !std::mem::replace(&mut self.has_groups, true) {
                    self.groups = groups;
                }
            }
        }
    }

    /// Returns the position of the last delivered entry.
    pub fn delivered_position(&self) -> u64 {
        self.primary.as_ref().map_or(0, |p| p.delivered)
    }

    /// Removes nodes from all groups.
    pub fn drop_from_groups(&mut self, out: &mut Outbox, departed: &BTreeSet<NodeId>) {
        let names: Vec<String> = self.groups.keys().cloned().collect();
        for name in names {
            let Some(group) = self.groups.get_mut(&name) else { continue };
            let left: Vec<NodeId> = group.intersection(departed).copied().collect();
            group.retain(|n| !departed.contains(n));

            if !left.is_empty() {
                self.notify_group(out, &name, Vec::new(), left);
            }
        }
    }

    fn notify_group(&mut self, out: &mut Outbox, group: &str, joined: Vec<NodeId>, left: Vec<NodeId>) {
        let members: Vec<NodeId> = self.groups.get(group).into_iter().flatten().copied().collect();
        if members.is_empty() {
            self.groups.remove(group);
        }

        let me = self.me;
        if members.contains(&me) || left.contains(&me) {
            let group = group.to_owned();
            let position = self.delivered_position();
            out.push(MembershipOutput::Group { group, members, joined, left, position });
        }
    }

    /// Submits one of this node's entries to the sequencer.
    fn submit(&mut self, out: &mut Outbox, local: u64, body: EntryBody) {
        let me = self.me;
        let Some((view, to)) = self.primary.as_ref().map(|p| (p.view, p.sequencer)) else { return };
        let entry = LogEntry { from: me, local, body };

        if to == me {
            self.sequence_entry(out, me, entry);
        } else {
            out.send(to, &MembershipMessage::Data { view, entry });
        }
    }

    /// Sends one acknowledgement for each batch of entries. A member sends the end of its log to the sequencer, and the sequencer
    /// sends the stable position to the members.
    pub fn send_pending_updates(&mut self, out: &mut Outbox) {
        let me = self.me;
        let Some(primary) = self.primary.as_mut().filter(|p| p.is_update_pending) else {
            return;
        };

        primary.is_update_pending = false;
        let view = primary.view;

        if primary.sequencer == me {
            let stable = primary.stable;
            out.send_all(primary.members.iter().map(|m| m.0), &MembershipMessage::Stable { view, stable });
        } else {
            let to = primary.sequencer;
            let have = primary.log_end();
            out.send(to, &MembershipMessage::Have { view, have });
        }
    }

    /// Returns the groups that this node has joined.
    pub fn joined(&self) -> impl Iterator<Item = &str> {
        self.joined.iter().map(String::as_str)
    }

    /// Returns the number of this node's undelivered entries.
    pub fn waiting(&self) -> usize {
        self.pending.len()
    }

    /// Returns the members of a group that this node is in.
    pub fn group(&self, name: &str) -> Vec<NodeId> {
        self.groups.get(name).into_iter().flatten().copied().collect()
    }

    /// Ends the old quorate view's log and starts the new view's.
    pub fn switch_log(&mut self, out: &mut Outbox, view: &View, cut: u64, continues: bool) {
        if continues && let Some(primary) = &mut self.primary {
            // The cut is never beyond the log of a member that continues.
            let in_log = primary.truncate(cut);
            debug_assert!(in_log, "cut at {cut}, log from {} to {}", primary.delivered, primary.log_end());
            self.deliver(out);
        } else {
            self.groups.clear();
            self.has_groups = false;
        }

        let incarnations = view.members.iter().filter(|m| m.standing != MemberStanding::Stale);
        let members: Vec<MemberIncarnation> = incarnations.map(|m| (m.id, m.incarnation)).collect();
        let continuing = view.members.iter().find(|m| m.standing == MemberStanding::Continuing).map(|m| m.id);
        let sequencer = continuing.or(members.first().map(|m| m.0)).unwrap_or(self.me);

        self.primary = Some(PrimaryView::new(view.id, members, sequencer, cut));
    }

    /// Returns the group members that are no longer in the view, or that have rejoined without state.
    pub fn absent_group_members(&self, view: &View) -> BTreeSet<NodeId> {
        let continues =
            |id: &NodeId| view.member(*id).is_some_and(|m| m.standing == MemberStanding::Continuing);
        self.groups.values().flatten().copied().filter(|id| !continues(id)).collect()
    }

    /// Sends the entries that were waiting for a quorate view. If any member lacks the group memberships, they are sent first.
    pub fn resubmit_pending(&mut self, out: &mut Outbox, groups_sender: Option<NodeId>) {
        let me = self.me;
        if let Some(primary) = self.primary.as_mut().filter(|p| groups_sender.is_some() && p.sequencer == me)
        {
            primary.held_back = Some(Vec::new());
        }

        if groups_sender == Some(me) {
            self.submit(out, 0, EntryBody::Groups(self.groups.clone()));
        }

        // If no member sends the groups, there is nothing to wait for.
        self.has_groups |= groups_sender.is_none();
        for (local, body) in self.pending.clone() {
            self.submit(out, local, body);
        }

        self.deliver(out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_rejoin_by_new_incarnation_reports_leave_then_join() {
        let mut order = TotalOrder::new(NodeId(1));
        let mut out = Outbox::new(NodeId(1));
        order.groups.insert("cpg".into(), [NodeId(1), NodeId(2)].into());
        order.apply(&mut out, LogEntry { from: NodeId(2), local: 0, body: EntryBody::Join("cpg".into()) });

        let changes = std::iter::from_fn(|| out.pop()).filter_map(|output| match output {
            MembershipOutput::Group { members, joined, left, .. } => Some((members.len(), joined, left)),
            _ => None,
        });

        assert_eq!(changes.collect::<Vec<_>>(), [(1, vec![], vec![NodeId(2)]), (2, vec![NodeId(2)], vec![])]);
    }
}
