//! Judges views by quorum, and arbitrates the fence races of two-node clusters.
//!
//! In a two-node cluster, neither node is a majority. When the nodes lose contact, each may try to fence the other, and the node that
//! succeeds is quorate. If they reconnect before a fence device has been run, both continue as before. Once a device has been run, one
//! of the nodes may be powered off at any time. The judges' state therefore records which nodes were in a *fence race*, so that both
//! nodes agree on the loser, which discards its state. A node that is proven fenced loses. Otherwise, if fencing was started against
//! only one node, that node loses. Otherwise the node with the higher ID loses.
//!
//! A node that *starts* alone also enters a fence race ([`crate::node::startup`]), because its peer may be running and quorate.
//!
//! *The quorum device* votes in the view that its holder takes part in. Each participant reports whether it holds the device at
//! the moment when it promises. At most one node holds the device at a time, through a lease ([`crate::node::Node::set_device`]). A
//! view that is quorate only through the device ends before another partition can get the device:
//!
//! 1. The holder releases the device, or its lease expires on its own clock, before it does anything else. It immediately stops
//!    acting in the view, and leaves any round that relies on its promise ([`crate::membership::Membership::revoke_view_quorum`]).
//!    Nothing more is agreed in that view, because every message needs all members.
//! 2. The other members stop as soon as the holder tells them, or when they lose their links to it, which also covers a failed holder.
//!    If a view is being agreed on at that moment, it ends as soon as it is installed. [`crate::node::Timing::handover`] bounds the time
//!    until all members have stopped, regardless of which node starts the next round, and when.
//! 3. The next holder waits until the lease has expired on every clock, and then for the handover time, before it claims the
//!    device (`crate::quorum::disk`).
//!
//! The device is a voter like the nodes. If a view needs the device, the device must persist the holder's state for that view
//! before the holder replies ([`crate::node::NodeOutput::StoreRecord`]), and each new holder starts from that state
//! ([`crate::node::Node::adopt_device_record`]). The next partition therefore knows the last epoch and the set of voters, and can tell
//! that its own state is stale.
//!
//! *The versions of cluster.conf* that have been issued are propagated in the same way ([`HighestVersion`]). A partition that never
//! received the latest text may continue, and must not reuse its version number.

use base::NodeId;
use ha_conf::ClusterConf;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::membership::{Member, MemberStanding, QuorumInput, QuorumPolicy, QuorumVerdict, View};
use crate::node::configuration::{Configuration, HighestVersion, QuorateView};
use crate::quorum::{Quorum, QuorumRules};

/// The format version of a judge's encoded state. Nodes exchange that state, so all of them must agree before a new format is
/// used.
pub const ARBITER_STATE_FORMAT: u32 = 1;

/// A fence race: one of two nodes has continued alone to fence the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FenceRace {
    by: NodeId,
    has_run_device: bool,
    /// Whether the peer has been fenced.
    won: bool,
}

/// The state of a judge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ArbiterState {
    quorum: Vec<u8>,
    races: Vec<FenceRace>,
    /// The holder of the quorum device. In a participant's report, this can only be the participant itself. In a view's state, it
    /// is whichever participant reported that it holds the device.
    device: Option<NodeId>,
    /// Whether the view would not be quorate without the device.
    needs_device: bool,
    highest_version: HighestVersion,
}

fn decode(bytes: &[u8]) -> ArbiterState {
    codec::decode(bytes).unwrap_or_default()
}

/// Whether `stored` is an intact encoded judge state, or is empty.
pub fn is_valid_arbiter_state(stored: &[u8]) -> bool {
    let is_valid = |s: &ArbiterState| s.quorum.is_empty() || crate::quorum::is_valid_state(&s.quorum);
    stored.is_empty() || codec::decode(stored).is_some_and(|state| is_valid(&state))
}

/// Returns the judge's state without the older half of its unconfirmed history, or `None` if there is nothing to drop.
pub(crate) fn drop_oldest_attempts(encoded: &[u8]) -> Option<Vec<u8>> {
    let state = decode(encoded);
    let quorum = crate::quorum::drop_oldest_attempts(&state.quorum)?;
    Some(codec::encode(&ArbiterState { quorum, ..state }))
}

/// The judge that combines quorum, fence races and the quorum device.
#[derive(Debug)]
pub(crate) struct Arbiter {
    me: NodeId,
    pub quorum: Quorum,
    /// This node's own fence race. The race ends with the next quorate view, unless a member of that view lost the race and still has
    /// to discard its state.
    race: Option<FenceRace>,
    /// Whether the current view has no other member.
    is_alone: bool,
    /// Whether the last judged view may fence but do nothing else.
    may_fence: bool,
    /// Whether this node has not been in a quorate view since it started or discarded its state.
    is_starting: bool,
    /// Whether the last verdict relies on all other nodes being fenced.
    outlives_fenced_peers: bool,
    /// The fence races of all participants in the pending view.
    offered_races: Vec<FenceRace>,
    /// The member that must discard its state in the current view.
    loser: Option<NodeId>,
    /// Whether this node holds the quorum device.
    pub holds_device: bool,
    /// The quorum device's holder in the pending view (`.0`) and in the current view (`.1`).
    device: (Option<NodeId>, Option<NodeId>),
    /// Whether the pending view needs the device.
    needs_device: bool,
    /// The highest cluster.conf version that this node uses or that any judge has reported in a view change.
    pub highest_version: HighestVersion,
    /// The highest cluster.conf version that this node may vote for, or has voted for without knowing the outcome.
    highest_pending_version: HighestVersion,
}

/// Extracts the quorum rules from cluster.conf.
pub(crate) fn quorum_rules(conf: &ClusterConf) -> QuorumRules {
    let cman = conf.cman;
    QuorumRules {
        votes: conf.nodes.iter().map(|n| (n.id, n.votes)).collect(),
        device: conf.device_votes().unwrap_or(0),
        // Ignore `expected_votes` unless it exceeds the sum of all votes, because a lower value could make two partitions quorate.
        // `two_node` configurations set `expected_votes` to 1.
        expected: cman.expected_votes.filter(|&e| e > conf.all_votes()),
        two_node: cman.two_node,
        wait_for_all: cman.wait_for_all.unwrap_or(false),
        auto_tie_breaker: cman.auto_tie_breaker,
        lower_after_fence: cman.lower_after_fence.unwrap_or(true),
    }
}

impl Arbiter {
    pub fn new(me: NodeId, rules: QuorumRules, stored: &[u8]) -> Self {
        let ArbiterState { quorum, highest_version, .. } = decode(stored);
        let quorum = Quorum::new(rules, &quorum);
        Arbiter {
            me,
            quorum,
            race: None,
            is_alone: false,
            may_fence: false,
            is_starting: true,
            outlives_fenced_peers: false,
            offered_races: Vec::new(),
            loser: None,
            holds_device: false,
            device: (None, None),
            needs_device: false,
            highest_version,
            highest_pending_version: HighestVersion::default(),
        }
    }

    /// Records the cluster.conf versions that this node currently knows of.
    pub fn record_versions(&mut self, configuration: &Configuration) {
        self.highest_version = self.highest_version.merge(configuration.highest_used());
        self.highest_pending_version = configuration.highest_pending();
    }

    /// Adopts the state that the quorum device has stored.
    pub fn adopt_device_state(&mut self, encoded: &[u8]) {
        let ArbiterState { quorum, highest_version, .. } = decode(encoded);
        self.quorum.adopt_device_state(&quorum);
        self.highest_version = self.highest_version.merge(highest_version);
    }

    /// Whether the pending view relies on this node holding the quorum device.
    pub fn view_relies_on_device(&self) -> bool {
        self.needs_device && self.device.0 == Some(self.me)
    }

    /// Returns the holder of the quorum device, if the current view has the device's votes.
    pub fn holder(&self) -> Option<NodeId> {
        self.device.1
    }

    /// Whether this node is alone and inquorate, and is fencing its peer to gain quorum.
    pub fn is_in_race(&self) -> bool {
        self.is_alone && self.race.is_some()
    }

    /// Whether this node is starting afresh, without any state that it shared with its peer.
    pub fn is_starting(&self) -> bool {
        self.is_starting
    }

    /// Returns the member of the current view that lost a fence race. The membership layer admits that member, but the member stays
    /// inactive until it has discarded its state.
    pub fn loser(&self) -> Option<NodeId> {
        self.loser
    }

    /// Converts a view for the fencing layer, which runs in quorate views and in a fence race.
    pub fn view_for_fencing(&self, view: &View) -> View {
        let mut fence_view = view.clone();
        fence_view.quorate |= self.is_in_race();

        let loser = fence_view.members.iter_mut().find(|m| Some(m.id) == self.loser());
        if let Some(loser) = loser {
            loser.standing = MemberStanding::Stale;
        }
        fence_view
    }

    /// Converts a quorate view for the agreement on cluster.conf.
    pub fn to_quorate_view(&self, view: &View) -> QuorateView {
        let loser = self.loser();
        let members = view.active().filter(|&id| Some(id) != loser);
        let continues = |m: &&Member| m.standing == MemberStanding::Continuing && Some(m.id) != loser;
        QuorateView {
            epoch: view.id.epoch,
            members: members.collect(),
            continuing: view.members.iter().filter(continues).map(|m| m.id).collect(),
        }
    }

    /// Records that a fence device is being told to turn off `node`.
    pub fn record_fence_request(&mut self, node: NodeId) {
        if let Some(race) = self.race.as_mut().filter(|_| node != self.me) {
            race.has_run_device = true;
        }
    }

    /// Records that `node` is proven fenced. Returns true if quorum must be judged again.
    pub fn fenced(&mut self, node: NodeId) -> bool {
        if let Some(race) = self.race.as_mut().filter(|_| node != self.me) {
            race.won = true;
        }
        self.quorum.fenced(node)
    }

    /// Picks the member that must discard its state, from the fence races that participants brought into the view.
    fn pick_loser(&self, view: &View) -> Option<NodeId> {
        let started = self.offered_races.iter().filter(|race| race.has_run_device || race.won);
        let winner = started.max_by_key(|race| (race.won, std::cmp::Reverse(race.by)))?;
        let continuing =
            |id: NodeId| view.member(id).is_some_and(|m| m.standing == MemberStanding::Continuing);
        let loser = view.members.iter().map(|m| m.id).find(|&id| id != winner.by && continuing(id));

        loser.filter(|_| view.quorate && continuing(winner.by))
    }
}

impl QuorumPolicy for Arbiter {
    fn encoded_state(&self) -> Vec<u8> {
        let device = self.holds_device.then_some(self.me);
        let quorum = self.quorum.encoded_state();
        let races = self.race.into_iter().collect();
        codec::encode(&ArbiterState {
            quorum,
            races,
            device,
            needs_device: false,
            highest_version: self.highest_version.merge(self.highest_pending_version),
        })
    }

    fn evaluate(&mut self, input: &QuorumInput<'_>) -> QuorumVerdict {
        let states: Vec<(NodeId, ArbiterState)> =
            input.reported_states.iter().map(|(id, b)| (*id, decode(b))).collect();
        let quorum_states: Vec<(NodeId, Vec<u8>)> =
            states.iter().map(|(id, s)| (*id, s.quorum.clone())).collect();
        let device = states.iter().find(|(id, s)| s.device == Some(*id)).map(|(id, _)| *id);
        let judged =
            |device| self.quorum.evaluate(&QuorumInput { reported_states: &quorum_states, ..*input }, device);
        let decision = judged(device.is_some());
        let needs_device = decision.quorate && device.is_some() && !judged(false).quorate;

        self.may_fence = decision.may_fence && !decision.quorate;
        self.is_starting = !input.continues;
        self.outlives_fenced_peers = decision.outlives_fenced_peers;

        // Count only each participant's report of its own race, so a restarted node's race does not count.
        let own_race = |(id, s): &(NodeId, ArbiterState)| s.races.iter().copied().find(|f| f.by == *id);
        let races = states.iter().filter_map(own_race).collect();
        let highest_version = states.iter().fold(HighestVersion::default(), |highest_version, (_, s)| {
            highest_version.merge(s.highest_version)
        });

        let encoded_state = codec::encode(&ArbiterState {
            quorum: decision.encoded_state,
            races,
            device,
            needs_device,
            highest_version,
        });

        QuorumVerdict { quorate: decision.quorate, encoded_state }
    }

    fn adopt_state(&mut self, state: &[u8]) {
        let state = decode(state);
        self.quorum.adopt_state(&state.quorum);
        self.highest_version = self.highest_version.merge(state.highest_version);
        self.offered_races = state.races;
        self.device.0 = state.device;
        self.needs_device = state.needs_device;
    }

    fn installed(&mut self, view: &View) {
        let members: Vec<NodeId> = view.active().collect();
        self.device.1 = self.device.0.take();
        self.quorum.installed(&members, view.quorate, self.device.1.is_some());
        self.loser = self.pick_loser(view);
        self.offered_races.clear();
        self.is_alone = view.id.proposer == self.me.0 && members == [self.me];

        if view.quorate {
            // The loser may never have installed this view, so it remains the loser until it has rejoined without state.
            self.race = self.race.filter(|_| self.loser.is_some_and(|loser| loser != self.me));
        } else if self.is_alone && self.may_fence && self.race.is_none() {
            self.race = Some(FenceRace { by: self.me, has_run_device: false, won: false });
        }
    }

    fn outlives_fenced_peers(&self) -> bool {
        self.outlives_fenced_peers
    }
}

#[cfg(test)]
mod tests {
    use base::{Epoch, Incarnation, ViewId};

    use super::*;
    use crate::membership::Member;
    use crate::node::StoredConf;
    use crate::node::configuration::ConfVersion;

    fn arbiter(id: u32, version: u64) -> Arbiter {
        let conf = ha_conf::ClusterConf { version, ..Default::default() };
        let mut arbiter = Arbiter::new(NodeId(id), QuorumRules::default(), &[]);
        arbiter.record_versions(&Configuration::new(NodeId(id), &conf, StoredConf::of(&conf)));
        arbiter
    }

    #[test]
    fn view_propagates_the_highest_used_config_version() {
        let newer = arbiter(1, 3);
        let mut older = arbiter(2, 1);
        let other = ConfVersion::of(3, "another text");
        assert!(older.highest_version.allows(other));

        let states = [(NodeId(1), newer.encoded_state()), (NodeId(2), older.encoded_state())];
        let members = [NodeId(1), NodeId(2)];
        let verdict = older.evaluate(&QuorumInput {
            members: &members,
            left_cleanly: &[],
            reported_states: &states,
            continues: true,
        });

        older.adopt_state(&verdict.encoded_state);
        assert!(!older.highest_version.allows(other) && older.highest_version == newer.highest_version);

        // The version is stored before the node replies, so it survives a restart. The quorum device stores it too.
        let stored = older.encoded_state();
        assert_eq!(
            Arbiter::new(NodeId(2), QuorumRules::default(), &stored).highest_version,
            newer.highest_version
        );

        let mut next = arbiter(3, 1);
        next.adopt_device_state(&stored);
        assert_eq!(next.highest_version, newer.highest_version);
    }

    /// The state that release 0.1 stored after two of three nodes with a quorum disk had continued without the third.
    const STORED: &[u8] = &[
        24, 3, 3, 1, 1, 2, 1, 3, 1, 2, 0, 0, 1, 4, 2, 1, 1, 2, 1, 2, 0, 1, 3, 0, 0, 0, 1, 1, 0, 4, 235, 203,
        91, 80, 144, 40, 38, 164, 218, 90, 5, 60, 91, 205, 190, 63,
    ];

    #[test]
    fn state_persisted_by_an_earlier_release_is_readable() {
        assert!(is_valid_arbiter_state(STORED) && !is_valid_arbiter_state(&STORED[1..]));
        let mut quorum = Arbiter::new(NodeId(1), QuorumRules::default(), STORED).quorum;
        quorum.installed(&[NodeId(1), NodeId(2)], true, false);
        assert_eq!((quorum.status().expected, quorum.absent_nodes().len()), (4, 0));
    }

    #[test]
    fn fence_race_loser_is_evicted_even_if_it_missed_the_first_view() {
        let mut one = arbiter(1, 1);
        one.race = Some(FenceRace { by: NodeId(1), has_run_device: true, won: false });

        let mut install_view = |epoch, standing| {
            let member = |(id, standing)| Member { id: NodeId(id), incarnation: Incarnation(1), standing };
            let members = [(1, MemberStanding::Continuing), (2, standing)].map(member).to_vec();
            let id = ViewId { epoch: Epoch(epoch), proposer: 1 };
            let view = View { id, quorate: true, members, left: Vec::new(), left_cleanly: Vec::new() };

            one.adopt_state(&one.encoded_state());
            one.installed(&view);
            one.loser()
        };

        assert_eq!(install_view(5, MemberStanding::Continuing), Some(NodeId(2)));
        assert_eq!(install_view(6, MemberStanding::Continuing), Some(NodeId(2)));
        assert_eq!(install_view(7, MemberStanding::Fresh), None);
        assert_eq!(install_view(8, MemberStanding::Continuing), None);
    }
}
