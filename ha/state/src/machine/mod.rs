//! One node's part in the replication.
//!
//! After each input, the driver must do these steps in order: perform [`StateMachine::next_write`] until there is none, enforce
//! [`StateMachine::state`], publish [`StateMachine::standing`], and then call [`StateMachine::advance`] and send the frames.

mod commits;
mod disk;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use base::{Epoch, Incarnation, NodeId};
use commits::Commit;
pub use commits::CommitId;
use disk::Disk;
pub use disk::Write;
use ha_cluster::membership::ViewHistory;
use ha_cluster::node::group::{GroupEvent, GroupMembers};

use crate::election::{self, Consent, Election, Offer, Outcome};
use crate::errors::{CommitError, NotCurrent};
use crate::state::State;
use crate::stored::{Claim, Header, StoredState};
use crate::version::Version;
use crate::wire::{self, HolderReport, Message, Reassembly, Report, Round};

/// The name of the cluster group that carries the state.
pub const GROUP: &str = "state";
/// The maximum length of the header's lists of evidence for a restored disk.
const EVIDENCE_MAX: usize = 16;

/// What the cluster node knows. It must be at least as recent as the last event that is not a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterInfo {
    /// The cluster's name.
    pub cluster: String,
    /// This node.
    pub me: NodeId,
    /// This node's incarnation.
    pub incarnation: Incarnation,
    /// The names of the nodes in cluster.conf.
    pub nodes: BTreeMap<NodeId, String>,
    /// The epoch of the current view.
    pub view_epoch: Epoch,
    /// The members of the current view.
    pub view_members: Vec<NodeId>,
    /// Whether one of them runs a release without the state.
    pub has_old_member: bool,
    /// Whether this node holds the quorum device's vote.
    pub holds_device: bool,
    /// The quorate views that the node knows.
    pub history: ViewHistory,
}

/// Whether a node with a valid lease may admit logins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It has the current state.
    Holder,
    /// No node has activated the state, so consumers use their old data.
    Inactive,
    /// It must refuse logins.
    Waiting(NotCurrent),
}

#[derive(Debug)]
struct Tenure {
    origin: u64,
    era: u64,
}

/// The replication on one node, for one incarnation.
#[derive(Debug)]
pub struct StateMachine {
    info: ClusterInfo,
    /// The origin of the state, if this node is the first to be elected.
    random_origin: u64,
    state: Arc<State>,
    unmerged: Option<Arc<State>>,
    /// The header to store.
    header: Header,
    disk: Disk,
    /// Set while this node is a holder.
    tenure: Option<Tenure>,
    /// The result of the last election, which stays valid while the members report again.
    outcome: Option<Outcome>,
    consent: Consent,
    active_epoch: Option<Epoch>,
    awaiting_fence: BTreeSet<NodeId>,
    round: Option<Round>,
    reports: BTreeMap<NodeId, Report>,
    sent_report: Option<Report>,
    has_sent_state: bool,
    last_proposals: BTreeMap<NodeId, u64>,
    reassembly: Reassembly,
    frames: VecDeque<Vec<u8>>,
    commits: BTreeMap<CommitId, Commit>,
    /// The commit that adds the entries of `unmerged`.
    merge: Option<CommitId>,
    last_number: u64,
    results: Vec<(CommitId, Result<Version, CommitError>)>,
}

/// Adds to a list of evidence. It keeps the earliest items, because those are closest to a restoration.
fn remember<T: Clone + PartialEq>(evidence: &mut Vec<T>, item: &T) {
    if evidence.len() < EVIDENCE_MAX && !evidence.contains(item) {
        evidence.push(item.clone());
    }
}

impl StateMachine {
    /// Creates the state machine of a node that has not joined the group yet.
    pub fn new(stored: StoredState, info: ClusterInfo, random_origin: u64) -> StateMachine {
        let StoredState { header, state, unmerged } = stored;
        let (state, unmerged) = (Arc::new(state), unmerged.map(Arc::new));
        let is_foreign = header.claim.as_ref().is_some_and(|claim| claim.cluster != info.cluster);

        let mut machine = StateMachine {
            info,
            random_origin,
            disk: Disk::new(header.clone(), Arc::clone(&state), unmerged.clone()),
            header: if is_foreign { Header::default() } else { header },
            state,
            unmerged,
            tenure: None,
            outcome: None,
            consent: Consent::None,
            active_epoch: None,
            awaiting_fence: BTreeSet::new(),
            round: None,
            reports: BTreeMap::new(),
            sent_report: None,
            has_sent_state: false,
            last_proposals: BTreeMap::new(),
            reassembly: Reassembly::default(),
            frames: VecDeque::new(),
            commits: BTreeMap::new(),
            merge: None,
            last_number: 0,
            results: Vec::new(),
        };

        machine.update_header();
        machine
    }

    /// This node's latest state.
    pub fn state(&self) -> &Arc<State> {
        &self.state
    }

    /// Whether this node may admit logins while it has a lease.
    pub fn standing(&self) -> Standing {
        match (&self.tenure, &self.round, &self.outcome) {
            (Some(_), ..) => Standing::Holder,
            (None, None, _) => Standing::Waiting(NotCurrent::NoQuorum),
            (None, _, Some(Outcome::Inactive)) => Standing::Inactive,
            (None, _, Some(Outcome::MayBeStale(nodes))) => {
                let names: Vec<String> = nodes.iter().map(|node| self.name_of(*node)).collect();
                Standing::Waiting(NotCurrent::MayBeStale(names.join(", ")))
            }
            (None, _, Some(Outcome::Elected(..)) | None) => Standing::Waiting(NotCurrent::CatchingUp),
        }
    }

    /// Why the last write has failed, until a retry succeeds.
    pub fn storage_error(&self) -> Option<&str> {
        self.disk.error().map(String::as_str)
    }

    /// Reports what the cluster node knows now.
    pub fn set_info(&mut self, info: ClusterInfo) {
        self.info = info;
        self.elect();
        self.update_header();
    }

    /// Records an operator's consent, which lasts until this node is a holder.
    pub fn accept(&mut self, consent: Consent) {
        if self.tenure.is_none() {
            self.consent = consent;
        }
    }

    /// Handles an event of the group. The driver must publish the new standing before it confirms an eviction or leaves the group.
    pub fn handle(&mut self, event: GroupEvent) {
        match event {
            GroupEvent::Members(members) => self.start_round(members),
            GroupEvent::Message { from, bytes } => match self.reassembly.push(from, &bytes) {
                Some((round, message)) if self.round.as_ref() == Some(&round) => {
                    self.handle_message(from, message);
                }
                _ => {}
            },
            GroupEvent::Fenced(incarnation) => drop(self.awaiting_fence.remove(&incarnation.node)),
            GroupEvent::Active { epoch, .. } => self.active_epoch = Some(epoch),
            GroupEvent::Suspended => self.active_epoch = None,
            GroupEvent::Evicted { .. } => self.leave(),
            GroupEvent::Ended { .. } => {
                let has_everything = self.is_active() && self.tenure.is_some() && self.disk.is_prefix;
                if let Some(claim) = self.header.claim.as_mut().filter(|_| has_everything) {
                    claim.left_in = Some(self.info.incarnation);
                }
                self.leave();
            }
        }
        self.update_header();
    }

    /// Returns the next write. Its result must be reported before any other input.
    pub fn next_write(&self) -> Option<Write> {
        self.disk.next_write(self.header.clone(), &self.state, self.unmerged.as_ref())
    }

    /// Reports the result of a write. After a failure, that file is not written until [`StateMachine::retry_writes`].
    pub fn finish_write(&mut self, write: Write, result: Result<(), String>) {
        self.disk.finish(write, result);
        self.update_header();
    }

    /// Lets failed writes be tried again.
    pub fn retry_writes(&mut self) {
        self.disk.retry();
    }

    /// Tells the members what this node has stored and enforces, and advances its commits.
    pub fn advance(&mut self) {
        let report = self.report();
        if self.round.is_some() && self.sent_report.as_ref() != Some(&report) {
            self.send(&Message::Report(report.clone()));
            self.sent_report = Some(report);
        }

        self.send_state();
        self.advance_commits();
    }

    /// The frames to send to the group, in order. The driver removes those that it has sent.
    pub fn frames(&mut self) -> &mut VecDeque<Vec<u8>> {
        &mut self.frames
    }

    /// Whether this node may act in the view that it knows.
    fn is_active(&self) -> bool {
        self.active_epoch == Some(self.info.view_epoch)
    }

    fn members(&self) -> &[NodeId] {
        self.round.as_ref().map_or(&[], |round| &round.members)
    }

    fn name_of(&self, node: NodeId) -> String {
        self.info.nodes.get(&node).cloned().unwrap_or_else(|| format!("node {}", node.0))
    }

    fn holder_reports(&self) -> impl Iterator<Item = (NodeId, &HolderReport)> {
        self.reports.iter().filter_map(|(node, report)| match report {
            Report::Holder(report) => Some((*node, report)),
            Report::Candidate(_) => None,
        })
    }

    fn send(&mut self, message: &Message) {
        self.frames.extend(self.round.iter().flat_map(|round| wire::encode(round, message)));
    }

    fn start_round(&mut self, members: GroupMembers) {
        self.end_round();
        self.requeue_proposals();
        self.awaiting_fence = members.awaiting_fence.iter().map(|incarnation| incarnation.node).collect();
        self.round = Some(Round { position: members.position, members: members.all });
    }

    fn end_round(&mut self) {
        (self.round, self.sent_report, self.has_sent_state) = (None, None, false);
        self.reassembly = Reassembly::default();
        self.reports.clear();
        self.last_proposals.clear();
        self.frames.clear();
    }

    fn leave(&mut self) {
        self.end_round();
        self.abandon_sent_commits();
        (self.tenure, self.outcome, self.active_epoch) = (None, None, None);
    }

    fn handle_message(&mut self, from: NodeId, message: Message) {
        match message {
            Message::Report(report) => {
                self.reports.insert(from, report);
                self.elect();
            }
            Message::State { origin, era, state } if self.tenure.is_none() => {
                let is_same_origin = self.header.claim.as_ref().is_some_and(|claim| claim.origin == origin);
                if !is_same_origin && self.unmerged.is_none() && self.state.version() != Version::default() {
                    self.unmerged = Some(Arc::clone(&self.state));
                }

                self.disk.replace(&state);
                self.state = Arc::new(state);
                self.begin_tenure(Tenure { origin, era });
            }
            Message::State { .. } => {}
            Message::Propose { number, transaction } => self.handle_proposal(from, number, transaction),
        }
    }

    fn begin_tenure(&mut self, tenure: Tenure) {
        (self.tenure, self.outcome, self.consent) = (Some(tenure), None, Consent::None);
    }

    /// Holds an election if all members have reported that they are not holders. The winner is a holder at once. It reports that
    /// in this round or in the next, so there is no second election while it is a member.
    fn elect(&mut self) {
        if self.tenure.is_some() || self.round.is_none() || self.reports.len() < self.members().len() {
            return;
        }

        let offers = self.reports.iter().map(|(node, report)| match report {
            Report::Candidate(offer) => Some((*node, offer.as_ref())),
            Report::Holder(_) => None,
        });
        let nodes = self.info.nodes.keys().copied().collect();
        let election = offers.collect::<Option<_>>().map(|offers| Election {
            offers,
            nodes,
            has_old_member: self.info.has_old_member,
        });

        // Nothing is committed until this node has the new state, so it may go on with its old data.
        let outcome = election.map(|election| election.decide());
        if self.outcome != Some(Outcome::Inactive) || matches!(outcome, Some(Outcome::MayBeStale(_))) {
            self.outcome.clone_from(&outcome);
        }

        if let Some(Outcome::Elected(winner, era)) = outcome
            && winner == self.info.me
        {
            let origin = self.header.claim.as_ref().map_or(self.random_origin, |claim| claim.origin);
            let era = era.max(self.info.view_epoch.0).max(self.state.version().era.saturating_add(1));
            self.begin_tenure(Tenure { origin, era });
        }
    }

    /// Sends the state to the members that lack it, once every holder has stored their names.
    fn send_state(&mut self) {
        let Some(Tenure { origin, era }) = self.tenure else { return };
        let holders: Vec<_> = self.holder_reports().collect();
        let is_due = !self.has_sent_state
            && self.reports.len() == self.members().len()
            && holders.len() < self.reports.len()
            && holders.first().is_some_and(|(node, _)| *node == self.info.me)
            && holders.iter().all(|(_, report)| report.has_stored_members);

        if is_due {
            self.has_sent_state = true;
            self.send(&Message::State { origin, era, state: (*self.state).clone() });
        }
    }

    fn report(&self) -> Report {
        let stored = &self.disk.header;
        let Some(tenure) = &self.tenure else {
            let is_foreign = stored.claim.as_ref().is_some_and(|claim| claim.cluster != self.info.cluster);
            return Report::Candidate(Box::new(Offer {
                incarnation: self.info.incarnation,
                header: Header {
                    // The agreement to activate counts only once it is stored.
                    is_upgraded: stored.is_upgraded && !is_foreign,
                    ..self.header.clone()
                },
                serial: self.state.version().serial,
                history: self.info.history.clone(),
                holds_device: self.info.holds_device,
                consent: self.consent,
            }));
        };

        let claim =
            stored.claim.as_ref().filter(|claim| (claim.origin, claim.era) == (tenure.origin, tenure.era));
        let since = stored.claim.as_ref().map(|claim| claim.epoch).unwrap_or_default();
        Report::Holder(HolderReport {
            stored: self.disk.version().filter(|_| claim.is_some()),
            has_stored_members: self
                .members()
                .iter()
                .all(|node| stored.seen.get(node).is_some_and(|last| *last >= since)),
            storage_error: self.disk.error().cloned(),
        })
    }

    fn update_header(&mut self) {
        let ClusterInfo { cluster, me, incarnation, view_epoch: epoch, history, .. } = &self.info;
        let is_holder_in_view = self.tenure.is_some() && self.is_active();
        let members: Vec<NodeId> = self.members().iter().chain(&self.info.view_members).copied().collect();

        if let Some(Tenure { origin, era }) = self.tenure
            && is_holder_in_view
            && self.disk.is_prefix
        {
            let claim = Claim { cluster: cluster.clone(), origin, era, epoch: *epoch, left_in: None };
            let seen = members.into_iter().map(|node| (node, *epoch)).collect();
            self.header = Header { claim: Some(claim), seen, ..Header::default() };
            return;
        }

        // The membership forgets old views, so whoever was in a later one than the claim's is stored here.
        let since = self.header.claim.as_ref().map(|claim| claim.epoch).unwrap_or_default();
        for view in history.inherited.iter().chain(&history.accepted).filter(|view| view.epoch > since) {
            for (node, _) in &view.members {
                let last = self.header.seen.entry(*node).or_default();
                *last = view.epoch.max(*last);
            }
        }

        for view in history.inherited.iter().filter(|view| view.epoch > since) {
            remember(&mut self.header.inherited, view);
        }

        let skipped = history.first_accepted.map(|first| Epoch(history.promised_at_start.0 + 1)..first);
        if let Some(skipped) = skipped.filter(|skipped| !skipped.is_empty() && skipped.start > since) {
            remember(&mut self.header.skipped, &skipped);
        }

        // After a restart, this node's promises would cover the evidence, so it stores what the others' views show too.
        let offered = self.reports.values().filter_map(|report| match report {
            Report::Candidate(offer) => Some(offer.inherited_views()),
            Report::Holder(_) => None,
        });
        let mut known = offered.flatten().chain([&history.inherited]);
        self.header.is_restored |=
            known.any(|views| election::is_restored((*me, *incarnation), &self.header, history, views));

        self.header.is_upgraded &=
            !self.info.nodes.keys().all(|node| self.round.iter().any(|round| round.members.contains(node)));
    }
}
