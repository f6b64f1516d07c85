//! The election of the quorum disk's master.

use base::{Mono, NodeId};
use ha_conf::qdisk::ElectionMessage;

use super::peer::{DiskClaim, PeerSlot};
use super::state_machine::{ElectionRole, Qdisk};
use super::{Cx, QdiskOutput};

impl Qdisk {
    pub(super) fn score_max(&self) -> u32 {
        let heuristics = &self.config.settings.heuristics;
        if heuristics.is_empty() {
            1
        } else {
            heuristics.iter().fold(0, |sum, h| sum.saturating_add(h.score))
        }
    }

    pub(super) fn score_needed(&self) -> u32 {
        self.config.settings.score_needed().max(1)
    }

    /// Whether this node's score allows it to be the master.
    pub(super) fn meets_min_score(&self) -> bool {
        self.score >= self.score_needed()
    }

    /// Reports the total score of this node's heuristics.
    pub fn set_heuristic_score(&mut self, cx: Cx, score: u32) {
        let was_eligible = self.meets_min_score();
        self.score = score;

        let is_eligible = self.meets_min_score();
        if is_eligible != was_eligible {
            let max = self.score_max();
            let needed = self.score_needed();
            let (verdict, transition) =
                if is_eligible { ("sufficient", "upgrading") } else { ("insufficient", "downgrading") };
            let text = format!(
                "Score {verdict} for master operation ({score}/{max}; required={needed}); {transition}"
            );

            self.log(text.clone());
            if let (ElectionRole::Master { .. }, false) = (self.role, is_eligible) {
                self.release(text);
            }

            let wait = self.interval * self.config.settings.upgrade_wait;
            self.wait_until = self.wait_until.max(cx.now + wait);
        }

        self.tick(cx);
    }

    /// Whether this node is the master, is bidding, or has not finished releasing the disk.
    pub fn claims(&self) -> bool {
        self.role != ElectionRole::None
    }

    /// Whether another node could be the master.
    pub fn has_candidate(&self) -> bool {
        self.peers.iter().any(PeerSlot::is_candidate)
    }

    /// Returns the master, as far as this node knows.
    pub(super) fn master(&self) -> Option<NodeId> {
        if let ElectionRole::Master { .. } = self.role {
            return Some(self.config.me);
        }
        self.peers.iter().find(|p| p.claims() == Some(DiskClaim::Master)).map(|p| p.node)
    }

    /// Advances the election after each read.
    pub(super) fn advance_election(&mut self, cx: Cx) {
        let claims: Vec<(NodeId, DiskClaim)> =
            self.peers.iter().filter_map(|p| Some((p.node, p.claims()?))).collect();
        let master = claims.iter().find(|c| c.1 == DiskClaim::Master).map(|c| c.0);
        if let Some(slot) = self.peers.iter().find(|p| Some(p.node) == master) {
            self.handover = slot.handover().max(self.config.handover);
        } else if let ElectionRole::Master { .. } = self.role {
            self.handover = self.own_handover();
        } else if let Some(published) = self.peers.iter().filter_map(PeerSlot::last_handover).max() {
            self.handover = published.max(self.config.handover);
        }

        if claims.iter().any(|c| c.1 != DiskClaim::Bid) {
            self.free_since = None;
        } else if self.free_since.is_none() || self.peers.iter().any(|p| p.just_resigned) {
            self.free_since = Some(cx.now);
        }

        match self.role {
            ElectionRole::None => self.run_non_master_cycle(cx, &claims, master),
            ElectionRole::Bidding { since } => self.evaluate_bid(cx, since, &claims, master),
            ElectionRole::Master { since } => {
                // A fenced master sees this node's claim and releases the disk.
                let is_fenced = |node| self.peers.iter().any(|p| p.node == node && p.is_proven_fenced());
                self.run_master_cycle(cx, since, master.filter(|m| !is_fenced(*m)));
            }
            ElectionRole::Leaving => {}
        }
    }

    /// Makes a bid, or votes on the bids of other nodes.
    fn run_non_master_cycle(&mut self, cx: Cx, claims: &[(NodeId, DiskClaim)], master: Option<NodeId>) {
        let has_lower_candidate = self.peers.iter().any(|p| p.node < self.config.me && p.is_candidate());
        let ready = self.meets_min_score() && self.partition.enough && cx.now >= self.wait_until;
        if ready && claims.is_empty() && !has_lower_candidate {
            self.log("Making bid for master".into());
            self.bid_number = self.bid_number.wrapping_add(1);
            self.role = ElectionRole::Bidding { since: cx.now };
            self.run_cycle_now(cx);
            return;
        }

        let lowest = claims.iter().find(|c| c.1 == DiskClaim::Bid).map(|c| c.0);
        let bidder = self.peers.iter().find(|p| Some(p.node) == lowest).and_then(|p| p.last.as_ref());
        let message = if master.is_some() { ElectionMessage::Nack } else { ElectionMessage::Ack };
        let vote = bidder.map(|b| (b.node, b.sequence, message));
        if vote.is_some() && vote != self.vote {
            self.run_cycle_now(cx);
        }

        self.vote = vote;
    }

    /// Evaluates this node's bid after a read that began once its claim was on the disk. If two nodes claim the disk
    /// concurrently, at least one sees the other's claim. See the parent module's documentation.
    fn evaluate_bid(&mut self, cx: Cx, since: Mono, claims: &[(NodeId, DiskClaim)], master: Option<NodeId>) {
        let me = self.config.me;
        let bid = self.bid_number;
        let votes = self.peers.iter().filter(|p| p.up).map(|p| p.vote(me, bid));
        let mut refused = false;
        let mut agreed = true;

        for vote in votes {
            refused |= vote == Some(false);
            agreed &= vote == Some(true);
        }

        let has_lower_bidder = claims.iter().any(|c| c.1 == DiskClaim::Bid && c.0 < me);
        if refused
            || has_lower_bidder
            || master.is_some()
            || !self.meets_min_score()
            || !self.partition.enough
        {
            self.step_down(cx);
            return;
        }

        let has_waited = cx.now >= since + self.interval * self.config.settings.master_wait;
        let has_handover_passed = self.free_since.is_some_and(|free| cx.now >= free + self.handover);
        if self.claim_until.is_some() && claims.is_empty() && (agreed || has_waited) && has_handover_passed {
            self.log("Assuming master role".into());
            self.role = ElectionRole::Master { since: cx.now };
            self.begin_term();
            self.run_cycle_now(cx);
        }
    }

    fn run_master_cycle(&mut self, cx: Cx, since: Mono, other: Option<NodeId>) {
        if let Some(other) = other {
            self.log("Master conflict: abdicating".into());
            let reason = format!(
                "node {other} also claims to be the master; check whether another cluster uses this disk"
            );

            self.release(reason);
            return;
        }

        // The other nodes have had time to publish their current partitions.
        let has_settled = cx.now >= self.partition_changed_at + self.interval;
        if has_settled
            && !self.partition.enough
            && let Some(candidate) = self.peers.iter().find(|p| p.is_candidate()).map(|p| p.node)
        {
            let reason = format!(
                "the disk's votes would give quorum to the partition of node {candidate}, but not to this one"
            );
            self.log(format!("{reason}: abdicating"));
            self.release(reason);
            return;
        }

        let healthy_since = self.healthy_since.unwrap_or(cx.now).max(since);
        let overdue =
            self.peers.iter_mut().filter(|p| p.is_overdue(healthy_since, cx.now, self.claim_timeout));
        let overdue: Vec<(NodeId, Option<u64>)> = overdue.map(PeerSlot::mark_for_eviction).collect();
        for (node, incarnation) in overdue {
            self.pending_evictions.push(node);

            // If the member has restarted, the slot still describes its previous incarnation.
            let member = self.partition.members.get(&node).map(|i| i.0);
            if self.config.settings.allow_kill && member.is_some() && member == incarnation {
                self.log(format!("Telling the cluster to kill node {node}"));
                self.emit(QdiskOutput::Kill(node));
            }
        }
    }

    /// Explains why this node is or is not the master.
    pub(super) fn explain_role(&self, cx: Cx) -> String {
        let needed = self.score_needed();
        match (self.role, self.master()) {
            (ElectionRole::Master { .. }, _) => {
                "this node is the master, so its partition has the disk's votes".into()
            }
            (ElectionRole::Leaving, _) => "this node is releasing the disk".into(),
            (_, Some(node)) => format!("node {node} is the master, so its partition has the disk's votes"),
            _ if !self.meets_min_score() => {
                format!("no master; this node's score is {}, but {needed} is required", self.score)
            }
            _ if !self.partition.enough => {
                "no master; this partition would lack quorum even with the disk's votes".into()
            }
            (ElectionRole::Bidding { .. }, _) => "no master yet; this node is bidding".into(),
            _ if cx.now < self.wait_until => "no master yet; this node is waiting before it bids".into(),
            _ => "no master yet; another node is expected to bid".into(),
        }
    }
}
