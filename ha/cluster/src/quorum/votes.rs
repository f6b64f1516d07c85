//! Vote counting.

use std::collections::{BTreeMap, BTreeSet};

use base::{NodeId, SharedSort};

use crate::codec;
use crate::quorum::{
    ExpectedOverride, QuorumDecision, QuorumInput, QuorumRules, QuorumStatus, VoterHistory, Voters,
};

/// The maximum number of accepted voter sets that are not known to have taken effect. Real clusters stay below this limit. Beyond
/// it, the oldest set is dropped.
const ATTEMPTS_MAX: usize = 64;
/// How far an operator's override advances the generation. It must supersede the views that the missing nodes may have had without
/// this node, or their return would end its quorum.
const FORCED_GENERATIONS: u64 = 1 << 32;

/// The requested number of expected votes is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected votes must be between 1 and {total}, the sum of all configured votes")]
pub struct ExpectedVotesError {
    /// The sum of all configured votes.
    pub total: u32,
}

/// One node's quorum state. `crate::quorum` documentation explains the rules.
#[derive(Clone, Debug)]
pub struct Quorum {
    rules: QuorumRules,
    history: VoterHistory,
    /// Whether the current view has the device's votes.
    device: bool,
    /// The nodes that have been proven fenced since they were last members.
    fenced: BTreeSet<NodeId>,
    /// The nodes that have been absent for so long that they are no longer expected ([`crate::quorum::LastManStanding`]).
    no_longer_expected: BTreeSet<NodeId>,
    /// This node, if it is leaving permanently.
    resigned: Option<NodeId>,
    present: Vec<NodeId>,
    quorate: bool,
    /// Quorum came only from the presence of all nodes, and the device has not voted since.
    awaits_device: bool,
}

/// One partition's votes under one set of voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct VoteCount {
    expected: u32,
    total: u32,
    /// Whether the partition contains the lowest voter.
    has_lowest_voter: bool,
}

impl VoteCount {
    fn of(voters: &Voters, members: &[NodeId], device: bool) -> VoteCount {
        let all_votes = voters.votes.values().fold(voters.device, |sum, &v| sum.saturating_add(v));
        let present = members.iter().filter_map(|m| voters.votes.get(m));
        let device_votes = if device { voters.device } else { 0 };
        let total = present.fold(device_votes, |sum, &v| sum.saturating_add(v));
        let has_lowest_voter =
            voters.votes.iter().find(|v| *v.1 > 0).is_some_and(|(id, _)| members.contains(id));

        VoteCount { expected: voters.expected.unwrap_or(all_votes).max(1), total, has_lowest_voter }
    }

    /// Returns the votes needed, which is more than half of those expected.
    fn quorum(self) -> u32 {
        self.expected / 2 + 1
    }

    fn has_enough_votes(self, tie_breaker: bool) -> bool {
        let tie = tie_breaker && self.expected.is_multiple_of(2) && self.total == self.expected / 2;
        self.total >= self.quorum() || tie && self.has_lowest_voter
    }
}

impl Quorum {
    /// Creates the state from stable storage. `stored` is empty on a node that has never been in a cluster.
    pub fn new(rules: QuorumRules, stored: &[u8]) -> Self {
        let history: VoterHistory = codec::decode(stored).unwrap_or_default();
        let fenced = BTreeSet::new();
        let present = Vec::new();
        let no_longer_expected = BTreeSet::new();

        Quorum {
            rules,
            history,
            device: false,
            fenced,
            no_longer_expected,
            resigned: None,
            present,
            quorate: false,
            awaits_device: false,
        }
    }

    /// Returns this node's encoded state, for a view's proposer and for stable storage.
    pub fn encoded_state(&self) -> Vec<u8> {
        codec::encode(&self.history)
    }

    /// Decides whether a view is quorate. `device` says whether one of its members holds the quorum device.
    pub fn evaluate(&self, input: &QuorumInput<'_>, device: bool) -> QuorumDecision {
        let mut history =
            self.merge(input.reported_states.iter().filter_map(|(_, bytes)| codec::decode(bytes)));
        let has_history = history.installed.generation > 0 || !history.attempts.is_empty();

        // Use only each node's report about itself, because other nodes may have missed the view that readmitted that node.
        let stateless_nodes = |(id, bytes): &(NodeId, Vec<u8>)| {
            let reported: VoterHistory = codec::decode(bytes).unwrap_or_default();
            (reported == VoterHistory::default() || reported.stateless_nodes.contains(id)).then_some(*id)
        };

        history.stateless_nodes =
            input.reported_states.iter().filter_map(stateless_nodes).filter(|_| has_history).collect();

        let voters = self.voters(&history);
        let missing = |id: &&NodeId| !input.members.contains(id);
        let all_present = !self.rules.votes.keys().any(|id| missing(&id));

        // If all members have just started, a missing node may have been the last to write.
        let is_incomplete_start = !input.continues && !all_present;
        let alone = self.rules.two_node && input.members.len() == 1;
        let is_fenced_or_left = |id| self.fenced.contains(id) || input.left_cleanly.contains(id);
        let survives = alone && self.rules.votes.keys().filter(missing).all(is_fenced_or_left);

        // In a two-node cluster, each node may remember a view in which it was quorate alone. A node that starts alone therefore
        // counts its votes only if an operator has overridden the expected votes.
        let needs_everyone = is_incomplete_start && (self.rules.wait_for_all || self.rules.two_node);
        let may_count_votes = !needs_everyone || deciding_override(&history).is_some();
        let enough = survives || may_count_votes && self.has_enough_votes(&history, input.members, device);

        // A device's votes alone do not form a quorate view.
        let quorate = !input.members.is_empty() && enough;
        let outlives_fenced_peers = quorate && is_incomplete_start && survives;
        if !quorate {
            return QuorumDecision {
                quorate,
                may_fence: alone,
                outlives_fenced_peers,
                encoded_state: codec::encode(&history),
            };
        }

        let next = self.next_voters(&history, &voters, input, device);
        history.attempts.push(next);

        let surplus = history.attempts.len().saturating_sub(ATTEMPTS_MAX);
        history.attempts.drain(..surplus);
        QuorumDecision {
            quorate,
            may_fence: true,
            outlives_fenced_peers,
            encoded_state: codec::encode(&history),
        }
    }

    /// Whether `members` have a majority of every voter set that any partition may use. If some members have no stored state, there is
    /// a second condition: those members and the absent voters together must be too few for quorum. Every earlier agreement then
    /// included a member that still has its state.
    fn has_enough_votes(&self, history: &VoterHistory, members: &[NodeId], device: bool) -> bool {
        let silent = |id: &NodeId| !members.contains(id) || history.stateless_nodes.contains(id);
        let manual_override = deciding_override(history);
        let has_stateless_members = !history.stateless_nodes.is_empty() && manual_override.is_none();

        let enough = |v: &Voters| {
            let counted = Voters { expected: manual_override.or(v.expected), ..v.clone() };
            let silent: Vec<NodeId> = v.votes.keys().copied().filter(silent).collect();
            let tie = self.rules.auto_tie_breaker;
            let count = VoteCount::of(&counted, members, device);

            (count.has_enough_votes(tie) || self.lost_only_the_device(&counted, count, members))
                && !(has_stateless_members && VoteCount::of(v, &silent, !device).has_enough_votes(tie))
        };

        enough(&self.voters(history)) && history.attempts.iter().all(enough)
    }

    /// Whether `members` need not wait for the device's votes in `voters`, because no other partition can use those votes, and
    /// either the device has been removed from the configuration or every configured node is present.
    fn lost_only_the_device(&self, voters: &Voters, count: VoteCount, members: &[NodeId]) -> bool {
        let is_present = |id: &NodeId| members.contains(id);
        let has_all_voters = !voters.votes.is_empty() && voters.votes.keys().all(is_present);

        // A node without a vote could be quorate through a device that has a majority.
        let is_unrivalled = voters.device < count.quorum() || voters.excluded.iter().all(is_present);

        let configured = VoteCount::of(&self.configured_voters(), members, false);
        let is_complete = self.rules.votes.keys().all(is_present)
            && configured.has_enough_votes(self.rules.auto_tie_breaker);

        has_all_voters
            && (self.rules.device == 0 && voters.device < count.quorum() || is_complete && is_unrivalled)
    }

    fn configured_voters(&self) -> Voters {
        let QuorumRules { votes, device, expected, .. } = self.rules.clone();
        Voters { votes, device, expected, ..Voters::default() }
    }

    /// Whether the current view's members would be quorate with, or without, the device's votes.
    pub fn would_stay_quorate(&self, device: bool) -> bool {
        self.has_enough_votes(&self.history, &self.present, device)
    }

    /// Adopts the device's stored state. From now on, this node also represents the device in view changes.
    pub fn adopt_device_state(&mut self, state: &[u8]) {
        self.history = self.merge(codec::decode(state).into_iter());
    }

    /// Merges this node's state with `others`.
    fn merge(&self, others: impl Iterator<Item = VoterHistory>) -> VoterHistory {
        let all: Vec<VoterHistory> = others.chain([self.history.clone()]).collect();
        let installed =
            all.iter().map(|h| &h.installed).max_by_key(|v| v.generation).cloned().unwrap_or_default();

        // An override ends with the next quorate view, even if the node that stored it has missed that view.
        let current = all.iter().rev().filter(|h| h.installed.generation == installed.generation);
        let manual_override = current.filter_map(|h| h.manual_override).next();
        let stateless_nodes = self.history.stateless_nodes.clone();
        let mut attempts: Vec<Voters> = all.into_iter().flat_map(|h| h.attempts).collect();

        attempts.retain(|v| v.generation > installed.generation);
        attempts.shared_sort_by(|a, b| (a.generation, &a.votes).cmp(&(b.generation, &b.votes)));
        attempts.dedup();

        VoterHistory { installed, attempts, manual_override, stateless_nodes }
    }

    /// Returns the current voters: the agreed ones or, before any agreement, the configured ones. A node that was fenced after the
    /// agreement still counts until a quorate view has agreed to remove it, because another partition may not know about the fence.
    fn voters(&self, history: &VoterHistory) -> Voters {
        let is_agreed = history.installed.generation > 0;
        let mut voters = if is_agreed { history.installed.clone() } else { self.configured_voters() };

        voters.expected = deciding_override(history).or(voters.expected);
        voters
    }

    /// Returns the voters that apply once this view is installed. The expected votes are never fewer than the sum of the voters'
    /// votes, so at most one partition can have more than half.
    fn next_voters(
        &self,
        history: &VoterHistory,
        voters: &Voters,
        input: &QuorumInput<'_>,
        holds_device: bool,
    ) -> Voters {
        let manual_override = history.manual_override.map(|o| o.expected);
        let lowered = manual_override.is_some_and(|expected| expected < self.all_votes());
        let mut excluded = history.installed.excluded.clone();

        if self.rules.lower_after_fence || self.rules.two_node {
            excluded.extend(self.fenced.iter().chain(input.left_cleanly));
        }

        if lowered {
            excluded.extend(self.rules.votes.keys());
        }

        excluded.extend(&self.no_longer_expected);
        excluded.retain(|id| !input.members.contains(id));
        excluded.extend(self.resigned);

        let mut votes: BTreeMap<_, _> = self
            .rules
            .votes
            .iter()
            .filter(|(id, _)| !excluded.contains(id))
            .map(|(&id, &v)| (id, v))
            .collect();

        votes.extend(self.retained_voter(&votes, voters, &excluded).filter(|_| !lowered));

        // A manual override lasts until a voter joins or leaves, and the device counts as a voter.
        let may_drop_device = lowered || voters.device == 0 && voters.expected.is_some();
        let device = if may_drop_device && !holds_device { 0 } else { self.rules.device };
        let is_unchanged = votes == voters.votes && device == voters.device;
        let total = votes.values().fold(device, |sum, &v| sum.saturating_add(v));
        let expected =
            manual_override.or(voters.expected.filter(|_| is_unchanged)).map(|expected| expected.max(total));

        Voters {
            generation: history.latest_generation().saturating_add(1),
            votes,
            device,
            expected,
            excluded,
        }
    }

    /// Keeps the vote of one departed node if that does not raise the quorum. As a result, any two nodes can restart a three-node
    /// cluster after a full shutdown, not only the two that ran last.
    fn retained_voter(
        &self,
        votes: &BTreeMap<NodeId, u32>,
        previous: &Voters,
        excluded: &BTreeSet<NodeId>,
    ) -> Option<(NodeId, u32)> {
        let rules = &self.rules;
        if rules.device > 0 || rules.two_node || rules.auto_tie_breaker || previous.expected.is_some() {
            return None;
        }

        let is_even = votes.len() > 1 && votes.values().fold(0, |sum: u32, &v| sum.wrapping_add(v)) % 2 == 0;
        let may_retain = |id: &NodeId| {
            excluded.contains(id) && !self.no_longer_expected.contains(id) && self.resigned != Some(*id)
        };
        let has_one_vote = |id: &NodeId| rules.votes.get(id) == Some(&1);

        previous
            .votes
            .keys()
            .copied()
            .find(|id| is_even && may_retain(id) && has_one_vote(id))
            .map(|id| (id, 1))
    }

    /// Adopts `state`, the state of a view that may be installed.
    pub fn adopt_state(&mut self, state: &[u8]) {
        if let Some(history) = codec::decode::<VoterHistory>(state) {
            self.history = history;
        }
    }

    /// Reports that the view has been installed, with or without the device's votes.
    pub fn installed(&mut self, members: &[NodeId], quorate: bool, device: bool) {
        self.fenced.retain(|id| !members.contains(id));
        self.no_longer_expected.retain(|id| quorate && !members.contains(id));
        self.present = members.to_vec();
        self.quorate = quorate;
        self.device = device;

        let tie = self.rules.auto_tie_breaker;
        let needs_device = |voters: &Voters| {
            voters.device > 0 && !VoteCount::of(voters, members, false).has_enough_votes(tie)
        };
        let has_replaced_device =
            self.history.attempts.iter().chain([&self.history.installed]).any(needs_device);
        self.awaits_device =
            quorate && !device && self.rules.device > 0 && (self.awaits_device || has_replaced_device);

        if quorate && let Some(latest) = self.history.attempts.pop() {
            self.history = VoterHistory { installed: latest, ..VoterHistory::default() };
        }
    }

    /// Whether the nodes have quorum only because all of them are present, and the device has yet to vote.
    pub fn awaits_device(&self) -> bool {
        self.awaits_device
    }

    /// Records that `node` is proven fenced, and returns true if quorum must be judged again. If `node` is a current member, the fence
    /// hit an earlier incarnation and proves nothing about the current incarnation.
    pub fn fenced(&mut self, node: NodeId) -> bool {
        !self.present.contains(&node) && self.fenced.insert(node)
    }

    /// Returns the expected nodes that are not in the current view.
    pub fn absent_nodes(&self) -> BTreeSet<NodeId> {
        let voters = self.voters(&self.history).votes.into_iter();
        voters.filter(|(id, votes)| *votes > 0 && !self.present.contains(id)).map(|v| v.0).collect()
    }

    /// Returns the members whose votes were removed when they left or were fenced. The result is empty unless this partition would
    /// lack quorum even with the device's votes.
    pub fn excluded(&self) -> Vec<NodeId> {
        let Some(voters) = self.excluding_voters() else { return Vec::new() };
        self.present.iter().copied().filter(|id| voters.excludes(*id)).collect()
    }

    /// Returns the latest voter set that excludes a member. The search includes `attempts`, because a quorum device stores the latest
    /// set only as an attempt.
    fn excluding_voters(&self) -> Option<&Voters> {
        if self.quorate || self.would_stay_quorate(true) {
            return None;
        }

        let mut all = self.history.attempts.iter().rev().chain([&self.history.installed]);
        all.find(|voters| self.present.iter().any(|id| voters.excludes(*id)))
    }

    /// Stops expecting the nodes in `absent` once a quorate view agrees. Returns true if quorum must be judged again.
    pub fn stop_expecting(&mut self, absent: &BTreeSet<NodeId>) -> bool {
        self.no_longer_expected = absent.iter().copied().filter(|id| !self.present.contains(id)).collect();
        self.quorate && !self.no_longer_expected.is_empty()
    }

    /// Marks this node as leaving permanently, so that the views that it proposes omit its votes. Returns false if no other
    /// member has votes.
    pub fn resign(&mut self, me: NodeId) -> bool {
        let votes = self.voters(&self.history).votes;
        let others = self.present.iter().any(|id| *id != me && votes.get(id).is_some_and(|&v| v > 0));
        if self.quorate && others {
            self.resigned = Some(me);
        }

        self.resigned.is_some()
    }

    /// Whether a node's votes count in the current view.
    pub fn counts(&self, node: NodeId) -> bool {
        self.voters(&self.history).votes.contains_key(&node)
    }

    fn all_votes(&self) -> u32 {
        self.rules.votes.values().fold(self.rules.device, |sum, &v| sum.saturating_add(v))
    }

    /// Implements `cman_tool expected -e`: overrides the expected votes until a node joins or leaves. If `expected` is less than the
    /// votes present, it is raised to that number. Quorum must be judged again after this call. Returns true if the
    /// members have replaced the earlier voters, so that their views must supersede those of the missing nodes.
    pub fn set_expected(&mut self, expected: u32) -> Result<bool, ExpectedVotesError> {
        let all = self.all_votes();
        if expected == 0 || expected > all {
            return Err(ExpectedVotesError { total: all });
        }

        let forced = self.forced_voters(expected);
        let is_forced = forced.is_some();
        if let Some(forced) = forced {
            self.history.installed = forced;
            self.history.attempts.clear();
        }

        let present_votes = VoteCount::of(&self.voters(&self.history), &self.present, self.device).total;
        self.history.manual_override =
            Some(ExpectedOverride { expected: expected.max(present_votes), decides_quorum: !self.quorate });
        Ok(is_forced)
    }

    /// Returns the members as the only voters, if lowering the expected votes to `expected` is to give them quorum. The earlier
    /// voter sets cannot decide that, because they may not list these members.
    fn forced_voters(&self, expected: u32) -> Option<Voters> {
        let (votes, absent): (BTreeMap<_, _>, BTreeMap<_, _>) =
            self.rules.votes.iter().partition(|(id, _)| self.present.contains(id));
        let total = votes.values().fold(0, |sum: u32, &v| sum.saturating_add(v));

        let voters = Voters {
            generation: self.history.latest_generation().saturating_add(FORCED_GENERATIONS),
            votes,
            device: 0,
            expected: Some(expected.max(total)),
            excluded: absent.into_keys().collect(),
        };

        let is_enough = VoteCount::of(&voters, &self.present, false).has_enough_votes(false);
        (!self.quorate && expected < self.all_votes() && is_enough).then_some(voters)
    }

    /// Applies a new configuration. Quorum must then be judged again.
    pub fn set_rules(&mut self, rules: QuorumRules) {
        self.rules = rules;
    }

    /// Returns the status as cman_tool shows it.
    pub fn status(&self) -> QuorumStatus {
        // Without quorum, report the voter set that prevents it.
        let lacks_quorum = |v: &&Voters| {
            !VoteCount::of(v, &self.present, self.device).has_enough_votes(self.rules.auto_tie_breaker)
        };
        let installed = self.voters(&self.history);
        let attempt = self
            .history
            .attempts
            .iter()
            .filter(|_| !self.quorate && !lacks_quorum(&&installed))
            .find(lacks_quorum);

        let voters = self.excluding_voters().or(attempt).cloned().unwrap_or(installed);
        let count = VoteCount::of(&voters, &self.present, self.device);
        let device = (voters.device > 0).then_some(if self.device { voters.device } else { 0 });
        let expected = count.expected;
        let total = count.total;
        let quorum = count.quorum();

        let missing: Vec<String> = voters
            .votes
            .keys()
            .filter(|id| !self.present.contains(id))
            .map(|id| format!("node {id}"))
            .collect();

        let reason = if self.quorate {
            format!("{total} of {expected} votes present, {quorum} needed")
        } else {
            let mut reason = format!("{total} of {expected} votes present, {quorum} needed; missing: ");
            reason.push_str(&if missing.is_empty() { "no nodes".into() } else { missing.join(", ") });

            let excluded = self.excluded();
            if device == Some(0) && excluded.is_empty() {
                reason.push_str(", the quorum device");
            }

            for id in excluded {
                reason.push_str(&format!(
                    "; node {id} has no vote because the cluster continued without it, so its data may be outdated"
                ));
            }

            for id in &self.history.stateless_nodes {
                reason.push_str(&format!(
                    "; node {id} has no stored state, and too few other nodes know the last agreed membership"
                ));
            }

            if self.rules.two_node && self.present.len() == 1 {
                reason.push_str("; this node continues once its peer has joined or been fenced");
            }
            reason
        };

        QuorumStatus { quorate: self.quorate, expected, device, total, quorum, reason }
    }
}

/// Returns the expected votes that an operator set while there was no quorum. By setting them, the operator confirms that the missing
/// nodes are off.
fn deciding_override(history: &VoterHistory) -> Option<u32> {
    history.manual_override.filter(|o| o.decides_quorum).map(|o| o.expected)
}

/// Whether the stored state can be decoded. A node that starts without its state could make two partitions quorate.
#[must_use]
pub fn is_valid_state(stored: &[u8]) -> bool {
    codec::decode::<VoterHistory>(stored).is_some()
}

/// Drops the older half of the attempts, for storage that is too small for all of them. Returns `None` if there is at most one.
pub fn drop_oldest_attempts(state: &[u8]) -> Option<Vec<u8>> {
    let mut history: VoterHistory = codec::decode(state)?;
    let half = history.attempts.len() / 2;
    history.attempts.drain(..half);
    (half > 0).then(|| codec::encode(&history))
}

#[cfg(test)]
mod tests;
