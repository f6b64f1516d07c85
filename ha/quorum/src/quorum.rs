//! Counting.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;

use crate::{ByHand, Case, Known, Rules, Ruling, Status, Voters};

/// Accepted voters that nobody is known to have gone by; more are not accepted in a row in practice, and the oldest is
/// forgotten beyond.
const ATTEMPTS_MAX: usize = 64;

/// See the crate.
#[derive(Clone, Debug)]
pub struct Quorum {
    rules: Rules,
    known: Known,
    /// The present view has the device's votes.
    device: bool,
    /// Proven to do nothing any more, since it was last a member.
    fenced: BTreeSet<NodeId>,
    /// Away for so long that nobody expects them ([`crate::LastMan`]).
    given_up: BTreeSet<NodeId>,
    /// This node, where it leaves for good.
    resigned: Option<NodeId>,
    present: Vec<NodeId>,
    quorate: bool,
}

/// The votes of one side by one set of voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Count {
    expected: u32,
    total: u32,
    /// The side has the lowest voter.
    lowest: bool,
}

impl Count {
    fn of(voters: &Voters, members: &[NodeId], device: bool) -> Count {
        let all = voters.votes.values().fold(voters.device, |sum, &v| sum.saturating_add(v));
        let present = members.iter().filter_map(|m| voters.votes.get(m));
        let start = if device { voters.device } else { 0 };
        let total = present.fold(start, |sum, &v| sum.saturating_add(v));
        let lowest = voters.votes.iter().find(|v| *v.1 > 0).is_some_and(|(id, _)| members.contains(id));
        Count { expected: voters.expected.unwrap_or(all).max(1), total, lowest }
    }

    /// More than half.
    fn quorum(self) -> u32 {
        self.expected / 2 + 1
    }

    fn is_enough(self, tie_breaker: bool) -> bool {
        let tie = tie_breaker && self.expected.is_multiple_of(2) && self.total == self.expected / 2;
        self.total >= self.quorum() || tie && self.lowest
    }
}

impl Quorum {
    /// With what is on stable storage; nothing on a node that never was in a cluster.
    pub fn new(rules: Rules, stored: &[u8]) -> Self {
        let known = decode(stored).unwrap_or_default();
        let (fenced, present) = (BTreeSet::new(), Vec::new());
        let given_up = BTreeSet::new();
        Quorum { rules, known, device: false, fenced, given_up, resigned: None, present, quorate: false }
    }

    /// What this node knows, for the proposer of a view and for stable storage.
    pub fn knowledge(&self) -> Vec<u8> {
        encode(&self.known)
    }

    /// Whether a view may go on; `device`: somebody in it holds the quorum device.
    pub fn judge(&self, case: &Case<'_>, device: bool) -> Ruling {
        let mut known = self.merge(case.known.iter().filter_map(|(_, bytes)| decode(bytes)));
        let somebody = known.settled.generation > 0 || !known.attempts.is_empty();
        // Of each only its own word counts: another one may have missed the view that it was counted in.
        let forgot = |(id, bytes): &(NodeId, Vec<u8>)| {
            let own = decode(bytes).unwrap_or_default();
            (own == Known::default() || own.forgot.contains(id)).then_some(*id)
        };
        known.forgot = case.known.iter().filter_map(forgot).filter(|_| somebody).collect();
        let voters = self.voters(&known);
        let missing = |id: &&NodeId| !case.members.contains(id);
        let complete = !self.rules.votes.keys().any(|id| missing(&id));
        // All of them have just started: one that is missing may have been the last to write.
        let begins = !case.continues && !complete;
        let alone = self.rules.two_node && case.members.len() == 1;
        let harmless = |id| self.fenced.contains(id) || case.left_cleanly.contains(id);
        let survives = alone && self.rules.votes.keys().filter(missing).all(harmless);
        // Of two nodes, each may know of a view in which it was enough by itself. A person's word is worth more.
        let counts =
            !(begins && (self.rules.wait_for_all || self.rules.two_node && decision(&known).is_none()));
        let enough = survives || counts && self.is_enough(&known, case.members, device);
        // The votes of a device do not go on by themselves.
        let quorate = !case.members.is_empty() && enough;
        let outlives = quorate && begins && survives;
        if !quorate {
            return Ruling { quorate, may_fence: alone, outlives, knowledge: encode(&known) };
        }
        let next = self.next(&known, &voters, case, device);
        known.attempts.push(next);
        let surplus = known.attempts.len().saturating_sub(ATTEMPTS_MAX);
        known.attempts.drain(..surplus);
        Ruling { quorate, may_fence: true, outlives, knowledge: encode(&known) }
    }

    /// The majority of all voters that some side may go by. Where some know nothing, the others have to be so many that nobody
    /// could have agreed on anything without one of them.
    fn is_enough(&self, known: &Known, members: &[NodeId], device: bool) -> bool {
        let silent = |id: &NodeId| !members.contains(id) || known.forgot.contains(id);
        let by_hand = decision(known);
        let asks = !known.forgot.is_empty() && by_hand.is_none();
        let enough = |v: &Voters| {
            let counted = Voters { expected: by_hand.or(v.expected), ..v.clone() };
            let silent: Vec<NodeId> = v.votes.keys().copied().filter(silent).collect();
            let tie = self.rules.auto_tie_breaker;
            let count = Count::of(&counted, members, device);
            (count.is_enough(tie) || self.lost_only_the_device(&counted, count, members))
                && !(asks && Count::of(v, &silent, !device).is_enough(tie))
        };
        enough(&self.voters(known)) && known.attempts.iter().all(enough)
    }

    /// The configuration has no quorum device any more, and everybody else who votes is here: with the votes of the device alone,
    /// nobody can be a side.
    fn lost_only_the_device(&self, voters: &Voters, count: Count, members: &[NodeId]) -> bool {
        let complete = !voters.votes.is_empty() && voters.votes.keys().all(|id| members.contains(id));
        self.rules.device == 0 && complete && voters.device < count.quorum()
    }

    /// Whether the members of the present view could go on if that were, or were not, with the device's votes.
    pub fn would_go_on(&self, device: bool) -> bool {
        self.is_enough(&self.known, &self.present, device)
    }

    /// Takes over what the device remembers: from now on this node speaks for it, too.
    pub fn recall(&mut self, knowledge: &[u8]) {
        self.known = self.merge(decode(knowledge).into_iter());
    }

    /// What is known by any of them.
    fn merge(&self, others: impl Iterator<Item = Known>) -> Known {
        let all: Vec<Known> = others.chain([self.known.clone()]).collect();
        let settled =
            all.iter().map(|k| &k.settled).max_by_key(|v| v.generation).cloned().unwrap_or_default();
        let by_hand = self.known.by_hand.or(all.iter().find_map(|k| k.by_hand));
        let forgot = self.known.forgot.clone();
        let mut attempts: Vec<Voters> = all.into_iter().flat_map(|k| k.attempts).collect();
        attempts.retain(|v| v.generation > settled.generation);
        attempts.sort_by(|a, b| (a.generation, &a.votes).cmp(&(b.generation, &b.votes)));
        attempts.dedup();
        Known { settled, attempts, by_hand, forgot }
    }

    /// Voters that count now: those that were agreed; before anything was, those of the configuration. Nodes that were
    /// fenced since count until a quorate view agreed on that: another side may not know of it.
    fn voters(&self, known: &Known) -> Voters {
        let mut voters = known.settled.clone();
        if voters.generation == 0 {
            (voters.votes, voters.device) = (self.rules.votes.clone(), self.rules.device);
            voters.expected = self.rules.expected;
        }
        voters.expected = decision(known).or(voters.expected);
        voters
    }

    /// Who votes once this view is there. Never are less votes expected than there may be, so that of two sides one at most has
    /// more than half.
    fn next(&self, known: &Known, voters: &Voters, case: &Case<'_>, holds: bool) -> Voters {
        let generations = known.attempts.iter().map(|v| v.generation);
        let latest = generations.fold(known.settled.generation, u64::max);
        let by_hand = known.by_hand.map(|h| h.expected);
        let lowered = by_hand.is_some_and(|expected| expected < self.all_votes());
        let mut out = known.settled.out.clone();
        if self.rules.lower || self.rules.two_node {
            out.extend(self.fenced.iter().chain(case.left_cleanly));
        }
        if lowered {
            out.extend(self.rules.votes.keys());
        }
        out.extend(&self.given_up);
        out.retain(|id| !case.members.contains(id));
        out.extend(self.resigned);
        let mut votes: BTreeMap<_, _> =
            self.rules.votes.iter().filter(|(id, _)| !out.contains(id)).map(|(&id, &v)| (id, v)).collect();
        votes.extend(self.spare(&votes, voters, &out).filter(|_| !lowered));
        // A count that was set by hand holds until somebody comes or goes, and the device is somebody.
        let gone = lowered || voters.device == 0 && voters.expected.is_some();
        let device = if gone && !holds { 0 } else { self.rules.device };
        let same = votes == voters.votes && device == voters.device;
        let all = votes.values().fold(device, |sum, &v| sum.saturating_add(v));
        let expected = by_hand.or(voters.expected.filter(|_| same)).map(|expected| expected.max(all));
        Voters { generation: latest + 1, votes, device, expected, out }
    }

    /// One of those that are gone counts on where that asks no more of the others: of three nodes, any two can then start the cluster
    /// after all were off, and not only the last two.
    fn spare(
        &self,
        votes: &BTreeMap<NodeId, u32>,
        before: &Voters,
        out: &BTreeSet<NodeId>,
    ) -> Option<(NodeId, u32)> {
        let rules = &self.rules;
        if rules.device > 0 || rules.two_node || rules.auto_tie_breaker || before.expected.is_some() {
            return None;
        }
        let is_even = votes.len() > 1 && votes.values().fold(0, |sum: u32, &v| sum.wrapping_add(v)) % 2 == 0;
        let stays =
            |id: &NodeId| out.contains(id) && !self.given_up.contains(id) && self.resigned != Some(*id);
        let light = |id: &NodeId| rules.votes.get(id) == Some(&1);
        before.votes.keys().copied().find(|id| is_even && stays(id) && light(id)).map(|id| (id, 1))
    }

    /// A view may come to be whose members know `knowledge`.
    pub fn learn(&mut self, knowledge: &[u8]) {
        if let Some(known) = decode(knowledge) {
            self.known = known;
        }
    }

    /// The view is there, with the device's votes or without.
    pub fn installed(&mut self, members: &[NodeId], quorate: bool, device: bool) {
        self.fenced.retain(|id| !members.contains(id));
        self.given_up.retain(|id| quorate && !members.contains(id));
        (self.present, self.quorate, self.device) = (members.to_vec(), quorate, device);
        if quorate && let Some(latest) = self.known.attempts.pop() {
            self.known = Known { settled: latest, ..Known::default() };
        }
    }

    /// The node is proven to do nothing any more. True where quorum is to be judged again. Of a member it was an earlier life:
    /// that says nothing about the present one.
    pub fn fenced(&mut self, node: NodeId) -> bool {
        !self.present.contains(&node) && self.fenced.insert(node)
    }

    /// Who is expected, and not in the present view.
    pub fn away(&self) -> BTreeSet<NodeId> {
        let voters = self.voters(&self.known).votes.into_iter();
        voters.filter(|(id, votes)| *votes > 0 && !self.present.contains(id)).map(|v| v.0).collect()
    }

    /// Members whose votes were taken out when they left or were fenced, if this side lacks quorum even with the device's votes.
    pub fn excluded(&self) -> Vec<NodeId> {
        let Some(voters) = self.excluding_voters() else { return Vec::new() };
        self.present.iter().copied().filter(|id| voters.excludes(*id)).collect()
    }

    /// The latest voters that exclude a member. A quorum device remembers the last ones only as an attempt.
    fn excluding_voters(&self) -> Option<&Voters> {
        if self.quorate || self.would_go_on(true) {
            return None;
        }
        let mut all = self.known.attempts.iter().rev().chain([&self.known.settled]);
        all.find(|voters| self.present.iter().any(|id| voters.excludes(*id)))
    }

    /// They are not expected any more once a quorate view agrees to that. True where quorum is to be judged again.
    pub fn give_up(&mut self, away: &BTreeSet<NodeId>) -> bool {
        self.given_up = away.iter().copied().filter(|id| !self.present.contains(id)).collect();
        self.quorate && !self.given_up.is_empty()
    }

    /// This node leaves for good: views that it proposes from now on do not count its votes. False where nobody else here has any.
    pub fn resign(&mut self, me: NodeId) -> bool {
        let votes = self.voters(&self.known).votes;
        let others = self.present.iter().any(|id| *id != me && votes.get(id).is_some_and(|&v| v > 0));
        if self.quorate && others {
            self.resigned = Some(me);
        }
        self.resigned.is_some()
    }

    /// Whether a node's votes count in the present view.
    pub fn counts(&self, node: NodeId) -> bool {
        self.voters(&self.known).votes.contains_key(&node)
    }

    fn all_votes(&self) -> u32 {
        self.rules.votes.values().fold(self.rules.device, |sum, &v| sum.saturating_add(v))
    }

    /// `cman_tool expected -e`: by hand, until somebody comes or goes. The votes that are here are always expected, whatever is
    /// said. Quorum is to be judged again.
    pub fn set_expected(&mut self, expected: u32) -> Result<(), String> {
        let all = self.all_votes();
        if expected == 0 || expected > all {
            return Err(format!("expected votes must be 1 to {all}, the sum of all that there are"));
        }
        let here = Count::of(&self.voters(&self.known), &self.present, self.device).total;
        self.known.by_hand = Some(ByHand { expected: expected.max(here), decides: !self.quorate });
        Ok(())
    }

    /// Another configuration. Quorum is to be judged again.
    pub fn set_rules(&mut self, rules: Rules) {
        self.rules = rules;
    }

    /// As cman_tool shows it.
    pub fn status(&self) -> Status {
        // Where there is no quorum, it is of the voters that keep it from being there.
        let lacks =
            |v: &&Voters| !Count::of(v, &self.present, self.device).is_enough(self.rules.auto_tie_breaker);
        let settled = self.voters(&self.known);
        let tried = self.known.attempts.iter().filter(|_| !self.quorate && !lacks(&&settled)).find(lacks);
        let voters = self.excluding_voters().or(tried).cloned().unwrap_or(settled);
        let count = Count::of(&voters, &self.present, self.device);
        let device = (voters.device > 0).then_some(if self.device { voters.device } else { 0 });
        let (expected, total, quorum) = (count.expected, count.total, count.quorum());
        let missing: Vec<String> = voters
            .votes
            .keys()
            .filter(|id| !self.present.contains(id))
            .map(|id| format!("node {id}"))
            .collect();
        let why = if self.quorate {
            format!("{total} of {expected} votes are here, {quorum} are needed")
        } else {
            let mut why = format!("{total} of {expected} votes are here, {quorum} are needed; missing: ");
            why.push_str(&if missing.is_empty() { "nobody".into() } else { missing.join(", ") });
            let excluded = self.excluded();
            if device == Some(0) && excluded.is_empty() {
                why.push_str(", the quorum device");
            }
            for id in excluded {
                why.push_str(&format!(
                    "; node {id} has no vote because the cluster went on without it, so its data may be outdated"
                ));
            }
            for id in &self.known.forgot {
                why.push_str(&format!("; node {id} is new, and too few others know what was agreed on"));
            }
            if self.rules.two_node && self.present.len() == 1 {
                why.push_str("; this node goes on once the other one is here, or fenced");
            }
            why
        };
        Status { quorate: self.quorate, expected, device, total, quorum, why }
    }
}

/// Expected votes by the word of somebody who knows that the other nodes are off.
fn decision(known: &Known) -> Option<u32> {
    known.by_hand.filter(|h| h.decides).map(|h| h.expected)
}

/// Whether stored knowledge can be read: who starts without what it knew could make two sides quorate.
#[must_use]
pub fn is_whole(stored: &[u8]) -> bool {
    decode(stored).is_some()
}

/// Knowledge without the older half of its attempts, for a place that is too small for all; none where there is one at most.
pub fn shorter(knowledge: &[u8]) -> Option<Vec<u8>> {
    let mut known = decode(knowledge)?;
    let half = known.attempts.len() / 2;
    known.attempts.drain(..half);
    (half > 0).then(|| encode(&known))
}

pub(crate) fn encode(known: &Known) -> Vec<u8> {
    // Serializing owned data into a vector has nothing that could fail.
    postcard::to_stdvec(known).unwrap_or_default()
}

pub(crate) fn decode(bytes: &[u8]) -> Option<Known> {
    match postcard::take_from_bytes(bytes) {
        Ok((known, [])) => Some(known),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
