//! Who reaches whom: this node's links, and the status row that each node publishes about itself.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Incarnation, Mono, NODES_MAX, NodeId, ViewId};

use crate::membership::MembershipConfig;
use crate::membership::outbox::Outbox;
use crate::membership::partitions::{NodeMask, split};
use crate::membership::wire::{MemberIncarnation, MembershipMessage, StatusRow};

/// The links and status rows, from which every node computes the same partitions.
pub(crate) struct Connectivity {
    me: NodeId,
    join_timeout: Duration,
    links: BTreeMap<NodeId, Incarnation>,
    rows: BTreeMap<NodeId, StatusRow>,
    /// This node's partition, cached until a row changes.
    partition: Option<Vec<MemberIncarnation>>,
    /// The peers that failed to take part in a round. Each counts as unreachable until the given time.
    unresponsive: BTreeMap<NodeId, Mono>,
    /// When this node first made contact with a quorate view that it is not part of.
    joining_since: Option<Mono>,
}

impl Connectivity {
    pub fn new(config: &MembershipConfig) -> Connectivity {
        let row = StatusRow {
            node: config.me,
            incarnation: config.incarnation,
            version: 1,
            reaches: Vec::new(),
            state_view: None,
            has_had_view: false,
            is_leaving: false,
            is_waiting: false,
            quorum_request: 0,
            forfeits: None,
            votes: config.votes,
        };

        Connectivity {
            me: config.me,
            join_timeout: config.join,
            links: BTreeMap::new(),
            rows: BTreeMap::from([(config.me, row)]),
            partition: None,
            unresponsive: BTreeMap::new(),
            joining_since: None,
        }
    }

    /// Records a new link, and sends all rows over it.
    pub fn link_up(&mut self, out: &mut Outbox, peer: NodeId, incarnation: Incarnation) {
        self.links.insert(peer, incarnation);

        // The peer is responding now. Its missing reply may have been lost with the previous link.
        self.mark_responsive(peer);
        out.send(peer, &MembershipMessage::Rows(self.rows.values().cloned().collect()));
    }

    /// Returns whether the link was up.
    pub fn link_down(&mut self, peer: NodeId) -> bool {
        self.links.remove(&peer).is_some()
    }

    /// Returns the incarnation of `peer` to which this node has a link.
    pub fn link(&self, peer: NodeId) -> Option<Incarnation> {
        self.links.get(&peer).copied()
    }

    pub fn row(&self, node: NodeId) -> Option<&StatusRow> {
        self.rows.get(&node)
    }

    /// Whether this node has announced that it is leaving.
    pub fn is_leaving(&self) -> bool {
        self.row(self.me).is_some_and(|row| row.is_leaving)
    }

    /// Whether this node is waiting in [`Connectivity::wait_for_view_members`].
    pub fn is_waiting(&self) -> bool {
        self.row(self.me).is_some_and(|row| row.is_waiting)
    }

    /// Returns when that wait ends.
    pub fn join_deadline(&self) -> Mono {
        self.joining_since
            .filter(|_| self.is_waiting())
            .map_or(Mono::NEVER, |since| since + self.join_timeout)
    }

    /// Returns the latest quorate view whose state any node claims to hold.
    pub fn latest_state_view(&self) -> Option<ViewId> {
        self.rows.values().filter_map(|row| row.state_view).max()
    }

    /// Counts the peers among `nodes` as unreachable until `until`.
    pub fn mark_unresponsive(&mut self, nodes: Vec<NodeId>, until: Mono) {
        self.unresponsive.extend(nodes.into_iter().filter(|&node| node != self.me).map(|node| (node, until)));
    }

    pub fn mark_responsive(&mut self, node: NodeId) {
        self.unresponsive.remove(&node);
    }

    /// Returns when the first unresponsive peer gets another chance.
    pub fn retry_deadline(&self) -> Mono {
        self.unresponsive.values().copied().min().unwrap_or(Mono::NEVER)
    }

    /// Gives the peers that are due another chance. Returns whether there were any.
    pub fn retry_unresponsive(&mut self, now: Mono) -> bool {
        let before = self.unresponsive.len();
        self.unresponsive.retain(|_, until| *until > now);

        self.unresponsive.len() != before
    }

    /// Returns the peers that are linked and responsive.
    pub fn reached_peers(&self) -> Vec<MemberIncarnation> {
        let links = self.links.iter().map(|(&node, &incarnation)| (node, incarnation));
        links.filter(|(node, _)| !self.unresponsive.contains_key(node)).collect()
    }

    /// Changes this node's row and sends it to all peers.
    pub fn update_own_row(&mut self, out: &mut Outbox, change: impl FnOnce(&mut StatusRow)) {
        let Some(row) = self.rows.get_mut(&self.me) else { return };
        let before = row.clone();
        change(row);

        if *row != before {
            self.partition = None;
            row.version += 1;

            let message = MembershipMessage::Rows(vec![row.clone()]);
            out.send_all(self.links.keys().copied(), &message);
        }
    }

    /// Merges newer rows, and forwards each row to the peers that do not receive it directly. A node sends its own row directly to
    /// every peer in the row's `reaches`. If a link fails, the node's next row omits that peer.
    pub fn merge_rows(&mut self, out: &mut Outbox, from: NodeId, rows: Vec<StatusRow>) {
        let mut updated = Vec::new();
        for row in rows.into_iter().take(NODES_MAX) {
            let is_current =
                |old: &StatusRow| (old.incarnation, old.version) >= (row.incarnation, row.version);
            let known = self.rows.get(&row.node);
            let has_capacity = known.is_some() || self.rows.len() < NODES_MAX;
            if row.node != self.me && has_capacity && !known.is_some_and(is_current) {
                updated.push(row.clone());
                self.rows.insert(row.node, row);
            }
        }

        if updated.is_empty() {
            return;
        }

        self.partition = None;
        for peer in self.links.iter().map(|(&n, &i)| (n, i)).filter(|l| l.0 != from) {
            let lacks = |row: &&StatusRow| row.node != peer.0 && !row.reaches.contains(&peer);
            let rows: Vec<StatusRow> = updated.iter().filter(lacks).cloned().collect();
            if !rows.is_empty() {
                out.send(peer.0, &MembershipMessage::Rows(rows));
            }
        }
    }

    /// Makes a joining node wait until it has links to all members of the existing view, because links come up one at a time. Until
    /// then, the node is left out when partitions are computed. Otherwise a node with many votes could displace a member to which it
    /// merely has no link yet. Returns true while the node waits.
    pub fn wait_for_view_members(&mut self, out: &mut Outbox, now: Mono) -> bool {
        let me = self.me;
        let linked = |r: &&StatusRow| self.links.get(&r.node) == Some(&r.incarnation);
        let latest = self.rows.values().filter(linked).filter_map(|r| r.state_view).max();
        if self.rows.get(&me).is_some_and(|r| r.state_view >= latest) {
            self.joining_since = None;
        } else {
            self.joining_since.get_or_insert(now);
        }

        let is_unlinked = |r: &&StatusRow| r.node != me && r.state_view == latest && !linked(r);
        let is_reachable = |r: &StatusRow| {
            self.rows.values().filter(linked).any(|peer| peer.reaches.contains(&(r.node, r.incarnation)))
        };
        let is_within_join_wait = self.joining_since.is_some_and(|since| now < since + self.join_timeout);
        let is_waiting = is_within_join_wait && self.rows.values().filter(is_unlinked).any(is_reachable);

        self.update_own_row(out, |row| row.is_waiting = is_waiting);
        is_waiting
    }

    /// Computes this node's partition from the connectivity that all nodes report.
    pub fn compute_partition(&self) -> Vec<MemberIncarnation> {
        let me = self.me;
        let rows: Vec<&StatusRow> =
            self.rows.values().filter(|r| !(r.is_leaving || r.is_waiting) || r.node == me).collect();
        let bit = |member: &MemberIncarnation| rows.iter().position(|r| (r.node, r.incarnation) == *member);
        let reach: Vec<NodeMask> =
            rows.iter().map(|r| r.reaches.iter().filter_map(bit).fold(0, |set, n| set | 1 << n)).collect();

        let weight: Vec<u32> = rows.iter().map(|r| r.votes).collect();
        let latest = rows.iter().filter_map(|r| r.state_view).max();
        let incumbents = (0..rows.len())
            .filter(|&n| rows[n].state_view == latest)
            .fold(0, |set: NodeMask, n| set | 1 << n);
        let index = rows.iter().position(|r| r.node == me).unwrap_or(0);
        let mask = split(&reach, &weight, incumbents).into_iter().find(|p| p & 1 << index != 0).unwrap_or(0);

        (0..rows.len()).filter(|n| mask & 1 << n != 0).map(|n| (rows[n].node, rows[n].incarnation)).collect()
    }

    /// Like [`Connectivity::compute_partition`], but cached.
    pub fn partition(&mut self) -> Vec<MemberIncarnation> {
        let partition = self.partition.take().unwrap_or_else(|| self.compute_partition());
        self.partition.insert(partition).clone()
    }
}

#[cfg(test)]
impl Connectivity {
    pub fn rows_mut(&mut self) -> &mut BTreeMap<NodeId, StatusRow> {
        &mut self.rows
    }

    pub fn set_joining_since(&mut self, since: Mono) {
        self.joining_since = Some(since);
    }
}
