//! The state machine for configuration changes: views, offers, votes and local requests.

mod fetch;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::{Epoch, Mono, NodeId};
use fetch::Fetch;
use ha_conf::{ClusterConf, UpdateError};

use super::decide::decide;
use super::wire::{ConfBroadcast, TextAssembler, TextChunk, VersionReport};
use super::{
    Addresses, Ballot, ConfChange, ConfJobKind, ConfRecord, ConfRejection, ConfVersion, ConfigurationJob,
    HighestVersion, PreparedConf, StoredConf,
};

/// How long a request waits for quorum and for all members' votes.
const VOTE_TIMEOUT: Duration = Duration::from_secs(20);
/// The retry delay after a disk or resolver error.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// How often a node offers its file, while that is newer than the cluster's.
const OWN_OFFER_INTERVAL: Duration = Duration::from_secs(30);

/// A quorate view that this node takes part in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct QuorateView {
    pub epoch: Epoch,
    /// The active members.
    pub members: Vec<NodeId>,
    /// The members that were also in the previous quorate view.
    pub continuing: Vec<NodeId>,
}

/// An action for the node to perform. Actions must be performed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConfOutput {
    /// Broadcast to the group, in total order.
    Broadcast(Vec<u8>),
    /// Send over a link. The message may be lost.
    Send { to: NodeId, bytes: Vec<u8> },
    /// Check the offered configuration for objections. [`Configuration::conf_offer_checked`] follows immediately.
    CheckOffer(Box<ClusterConf>),
    /// Pass the job to the driver.
    Job(ConfigurationJob),
    /// Use this configuration from now on.
    Apply { conf: Box<ClusterConf>, addresses: Addresses },
    /// Reply to the request with this ticket.
    Reply { ticket: u64, result: Result<ConfChange, ConfRejection> },
    /// A log line.
    Log(String),
}

/// A parsed cluster.conf with its text and version.
#[derive(Clone, Debug, PartialEq, Eq)]
struct VersionedConf {
    pub version: ConfVersion,
    pub text: String,
    pub conf: Box<ClusterConf>,
}

impl VersionedConf {
    pub fn parse(text: String) -> Result<VersionedConf, UpdateError> {
        let conf = Box::new(ha_conf::parse(&text).map_err(UpdateError::Problems)?);
        Ok(VersionedConf { version: ConfVersion::of(conf.version, &text), text, conf })
    }
}

#[derive(Clone, Debug)]
enum JobPurpose {
    /// Prepare this node's vote on an offer.
    Vote(Ballot),
    /// Catch up with a configuration that the cluster already uses.
    CatchUp(VersionedConf),
    Install(VersionedConf, Addresses),
    PersistRecord,
}

/// A round in which all members vote on one text.
#[derive(Debug)]
struct VoteRound {
    ballot: Ballot,
    proposer: NodeId,
    /// Whether the text is being offered again after all nodes have just started. It may have been committed before, so no member
    /// refuses it.
    is_reoffer: bool,
    new: VersionedConf,
    members: Vec<NodeId>,
    yes_votes: BTreeSet<NodeId>,
    /// The addresses that this node resolved while preparing its vote. `None` if no preparation was needed.
    addresses: Option<Addresses>,
}

/// The progress of this node's own request.
#[derive(Debug, PartialEq, Eq)]
enum RequestStage {
    Waiting,
    /// The text has been offered to these members.
    Offered(Vec<NodeId>),
    /// The request has timed out, and this node's own rejection is in flight.
    Withdrawn,
    /// All members have agreed, and are writing the file.
    Committed(ConfChange),
}

#[derive(Debug)]
struct LocalRequest {
    /// `None` if the node made the request itself, because its file is newer than the cluster's.
    ticket: Option<u64>,
    new: VersionedConf,
    until: Mono,
    stage: RequestStage,
}

/// One node's state machine for keeping cluster.conf the same on all nodes.
pub(crate) struct Configuration {
    me: NodeId,
    conf: ClusterConf,
    text: String,
    /// The version of this node's cluster.conf, which it also uses.
    file: ConfVersion,
    pub(super) record: ConfRecord,
    view: Option<QuorateView>,
    group: BTreeSet<NodeId>,
    is_report_sent: bool,
    reports: BTreeMap<NodeId, VersionReport>,
    /// The version that the cluster uses. `None` until this node learns it, and again after losing contact with the other members.
    current: Option<ConfVersion>,
    /// The highest version that had been issued when the current view began.
    pub highest_version: HighestVersion,
    /// Whether all members of the current view know the cluster's version.
    is_version_agreed: bool,
    /// The version that must be agreed on first, after all nodes have just started.
    in_doubt_version: Option<ConfVersion>,
    /// The version of each member's file.
    member_versions: BTreeMap<NodeId, ConfVersion>,
    offers: BTreeMap<NodeId, TextAssembler>,
    round: Option<VoteRound>,
    rounds: u64,
    request: Option<LocalRequest>,
    /// When this node offers its newer file again. The last rejection may have had a passing cause, such as a full disk.
    own_offer_at: Option<Mono>,
    last_ticket: u64,
    fetch: Fetch,
    jobs: BTreeMap<u64, JobPurpose>,
    last_job: u64,
    retries: Vec<(Mono, JobPurpose)>,
    outputs: VecDeque<ConfOutput>,
}

impl Configuration {
    /// Creates the state machine for a node that has just started. `conf` is the parsed content of `file`.
    pub fn new(me: NodeId, conf: &ClusterConf, file: StoredConf) -> Self {
        let StoredConf { text, record } = file;
        Configuration {
            me,
            file: ConfVersion::of(conf.version, &text),
            conf: conf.clone(),
            text,
            record,
            view: None,
            group: BTreeSet::new(),
            is_report_sent: false,
            reports: BTreeMap::new(),
            current: None,
            highest_version: HighestVersion::default(),
            is_version_agreed: false,
            in_doubt_version: None,
            member_versions: BTreeMap::new(),
            offers: BTreeMap::new(),
            round: None,
            rounds: 0,
            request: None,
            own_offer_at: None,
            last_ticket: 0,
            fetch: Fetch::default(),
            jobs: BTreeMap::new(),
            last_job: 0,
            retries: Vec::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Returns the text that this node uses.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether the member's cluster.conf contradicts the cluster's. Such a member is not usable until the conflict is resolved.
    pub fn has_conflicting_conf(&self, node: NodeId) -> bool {
        let contradicts = |&(a, b): &(ConfVersion, ConfVersion)| a != b && a.number >= b.number;
        self.member_versions.get(&node).copied().zip(self.current).as_ref().is_some_and(contradicts)
    }

    /// Whether this node's fence methods are known to be the cluster's, even if it has not been able to write the latest file.
    pub fn has_agreed_fencing(&self) -> bool {
        self.current == Some(self.file)
            || self.incoming().is_some_and(|next| self.conf.has_same_fencing(next))
    }

    /// Returns the cluster's configuration while this node is still writing it.
    pub fn incoming(&self) -> Option<&ClusterConf> {
        self.conf_being_written(self.current?)
    }

    /// Returns the higher of this node's version and the cluster's.
    pub fn highest_used(&self) -> HighestVersion {
        self.current.into_iter().fold(self.file.into(), |highest: HighestVersion, v| highest.merge(v.into()))
    }

    /// Returns the highest version that is being voted on, or that this node has prepared without learning the outcome.
    pub fn highest_pending(&self) -> HighestVersion {
        let prepared = self.record.prepared.as_ref().map(|p| p.version);
        let all = self.round.iter().map(|r| r.new.version).chain(prepared);
        all.fold(HighestVersion::default(), |highest, v| highest.merge(v.into()))
    }

    /// Whether `from` may offer `version`. A new text needs a version number that has not been issued yet. However, a node may offer
    /// the file that it already has.
    fn may_offer(&self, from: NodeId, version: ConfVersion) -> bool {
        self.highest_version.allows(version) || self.member_versions.get(&from) == Some(&version)
    }

    fn not_newer(&self, version: ConfVersion) -> UpdateError {
        UpdateError::NotNewer { current: self.highest_version.number(), proposed: version.number }
    }

    /// Requests that all members switch to a new cluster.conf. A [`ConfOutput::Reply`] with the returned ticket follows.
    pub fn propose(&mut self, now: Mono, text: String) -> u64 {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let checked = ha_conf::update(&self.conf, &text).map_err(ConfRejection::Text);
        let busy = self.round.as_ref().map(|r| r.proposer).or(self.request.as_ref().map(|_| self.me));
        let new = checked.and_then(|_| match busy {
            Some(proposer) => Err(self.busy(proposer)),
            None => Ok(VersionedConf::parse(text)?),
        });

        let new = new.and_then(|new| match self.may_offer(self.me, new.version) {
            true => Ok(new),
            false => Err(self.not_newer(new.version).into()),
        });
        match new {
            Ok(new) => {
                self.request = Some(LocalRequest {
                    ticket: Some(ticket),
                    new,
                    until: now + VOTE_TIMEOUT,
                    stage: RequestStage::Waiting,
                });
                self.offer_requested_conf();
            }
            Err(reason) => self.outputs.push_back(ConfOutput::Reply { ticket, result: Err(reason) }),
        }

        ticket
    }

    fn busy(&self, proposer: NodeId) -> ConfRejection {
        ConfRejection::Busy(format!(
            "the members are voting on a cluster.conf from {}",
            self.conf.node_name(proposer)
        ))
    }

    fn send_reply(&mut self, result: Result<ConfChange, ConfRejection>) {
        let Some(request) = self.request.take() else { return };
        match (request.ticket, result) {
            (Some(ticket), result) => self.outputs.push_back(ConfOutput::Reply { ticket, result }),
            (None, Ok(_)) => {}
            (None, Err(reason)) => self.log(format!(
                "this node has cluster.conf version {}, but the cluster uses version {} and rejected this node's file; this node is \
                 not used until a later attempt succeeds, or you distribute an even higher version with `ccs_tool update`: {reason}",
                request.new.version.number,
                self.current.unwrap_or_default().number
            )),
        }
    }

    fn reject_request(&mut self, reason: String) {
        self.send_reply(Err(ConfRejection::Refused(reason)));
    }

    /// Reports a new view. `view` is `None` if the view is inquorate or this node is not active in it.
    pub fn handle_view(&mut self, now: Mono, view: Option<QuorateView>) {
        self.is_version_agreed = false;
        self.is_report_sent = false;
        self.in_doubt_version = None;
        self.reports.clear();
        self.offers.clear();

        match &view {
            Some(view) if view.continuing.contains(&self.me) => self.carry_over_to_view(view),
            Some(_) => self.discard_cluster_state(),
            // Messages from the previous quorate view may still be delivered.
            None => {}
        }

        if let Some(view) = &view {
            self.group.retain(|id| view.continuing.contains(id));
            self.member_versions.retain(|id, _| view.members.contains(id));
            self.rounds = 0;
        }

        self.view = view;
        self.announce();
        self.send_version_report();
        self.fetch_missing_conf(now);
    }

    /// Continues from one quorate view to the next. All continuing members have received all messages of the old view.
    fn carry_over_to_view(&mut self, view: &QuorateView) {
        if self.round.take().is_some_and(|round| !round.is_reoffer) {
            self.drop_prepared();
        }

        let Some(request) = &mut self.request else { return };
        let lost: Vec<NodeId> = match &request.stage {
            RequestStage::Offered(members) => {
                members.iter().copied().filter(|m| !view.members.contains(m)).collect()
            }
            RequestStage::Withdrawn => {
                return self.reject_request("not all members agreed in time; nothing was changed".into());
            }
            RequestStage::Waiting | RequestStage::Committed(_) => return,
        };

        if lost.is_empty() {
            request.stage = RequestStage::Waiting;
        } else {
            let names = self.names(lost);
            self.reject_request(format!("{names} left before all members had agreed; nothing was changed"));
        }
    }

    /// Forgets the cluster's state, because the other nodes continued without this node or this node was evicted. If this node has
    /// prepared a text, it no longer knows whether that text was committed.
    pub fn discard_cluster_state(&mut self) {
        self.current = None;
        self.round = None;
        self.is_version_agreed = false;
        self.member_versions.clear();

        match self.request.as_ref().map(|r| &r.stage) {
            Some(RequestStage::Committed(_)) => {
                self.reply_with_caveat(
                    "this node lost contact with the cluster before all members had written the file".into(),
                );
            }
            Some(RequestStage::Offered(_) | RequestStage::Withdrawn) => {
                let reason = "this node lost contact with the cluster before the outcome was known; check `cman_tool version` after it has \
                         rejoined";
                self.send_reply(Err(ConfRejection::OutcomeUnknown(reason.into())));
            }
            Some(RequestStage::Waiting) | None => {}
        }
    }

    fn drop_prepared(&mut self) {
        if self.record.prepared.take().is_some() {
            self.start_job(JobPurpose::PersistRecord);
        }
    }

    /// Reports a change in the group's members.
    pub fn set_group_members(&mut self, members: &[NodeId]) {
        self.group = members.iter().copied().collect();
        self.send_version_report();
    }

    /// Broadcasts this node's versions once all members can receive them.
    fn send_version_report(&mut self) {
        let Some(view) = self.view.as_ref().filter(|_| !self.is_report_sent) else { return };
        if view.members.iter().all(|m| self.group.contains(m)) {
            let have = VersionReport {
                file: self.file,
                prepared: self.record.prepared.as_ref().map(|p| (p.ballot, p.version)),
                last_used_epoch: self.record.last_used_epoch,
                current: self.current,
            };

            let broadcast = ConfBroadcast::Have { epoch: view.epoch, have };
            self.is_report_sent = true;
            self.send_broadcast(&broadcast);
        }
    }

    fn send_broadcast(&mut self, broadcast: &ConfBroadcast) {
        self.outputs.push_back(ConfOutput::Broadcast(broadcast.encode()));
    }

    /// Delivers a broadcast of the group, in total order.
    pub fn delivered(&mut self, now: Mono, from: NodeId, bytes: &[u8]) {
        let Some(broadcast) = ConfBroadcast::decode(bytes) else {
            self.log(format!(
                "cannot decode a message from {}; it may be running a different version",
                self.conf.node_name(from)
            ));
            return;
        };

        let current = self.view.as_ref().map(|v| v.epoch);
        match broadcast {
            ConfBroadcast::Have { epoch, have } if Some(epoch) == current && !self.is_version_agreed => {
                self.member_versions.insert(from, have.file);
                self.reports.insert(from, have);
                self.determine_version(now);
            }
            ConfBroadcast::Offer { epoch, version, chunk } if Some(epoch) == current => {
                if let Some(text) = self.offers.entry(from).or_default().push_chunk(&chunk) {
                    self.handle_offer(from, version, text);
                }
            }
            ConfBroadcast::Yes(ballot) => {
                let Some(round) = self.round.as_mut().filter(|r| r.ballot == ballot) else { return };
                round.yes_votes.insert(from);

                if round.members.iter().all(|m| round.yes_votes.contains(m)) {
                    self.commit_round(now);
                }
            }
            ConfBroadcast::No(ballot, reason) if self.round.as_ref().is_some_and(|r| r.ballot == ballot) => {
                self.handle_rejection(from, &reason);
            }
            ConfBroadcast::Has(version) => {
                self.member_versions.insert(from, version);
                self.reply_if_complete();
            }
            ConfBroadcast::Have { .. } | ConfBroadcast::Offer { .. } | ConfBroadcast::No(..) => {}
        }
    }

    /// Determines the cluster's version once all members have reported. Every member reaches the same result.
    fn determine_version(&mut self, now: Mono) {
        let all_reported = self.view.iter().flat_map(|v| &v.members).all(|m| self.reports.contains_key(m));
        if !all_reported {
            return;
        }

        if let Some(current) = self.reports.values().filter_map(|r| r.current).max() {
            self.mark_version_agreed(now, current);
            return;
        }

        let Some((version, holder)) = decide(&self.reports) else { return };
        if self.reports.values().all(|r| r.file == version) {
            self.mark_version_agreed(now, version);
            return;
        }

        self.log(format!(
            "cluster.conf differs between nodes; proposing version {} from {} to all members",
            version.number,
            self.conf.node_name(holder)
        ));

        self.in_doubt_version = Some(version);
        let prepared = self.record.prepared.as_ref().filter(|p| p.version == version);

        if holder == self.me {
            let text = prepared.filter(|_| self.file != version).map_or(&self.text, |p| &p.text).clone();
            self.offer(version, &text);
        }
    }

    /// Records that all members know the cluster's version.
    fn mark_version_agreed(&mut self, now: Mono, current: ConfVersion) {
        let Some(epoch) = self.view.as_ref().map(|v| v.epoch) else { return };
        let has_joined = self.current.replace(current).is_none();
        self.is_version_agreed = true;
        self.in_doubt_version = None;

        let record = self.record.clone();
        if self.file == current {
            self.record = ConfRecord { last_used_epoch: epoch, prepared: None };
        } else if record.prepared.as_ref().is_some_and(|p| p.version != current) {
            self.record.prepared = None;
        }

        if self.record != record {
            self.start_job(JobPurpose::PersistRecord);
        }

        self.log_conflicting_confs(current);
        if let Some(warning) = self.used_version_warning().filter(|_| has_joined) {
            self.log(warning);
        }

        if has_joined {
            self.request_own_file(now);
        }

        self.announce();
        self.fetch_missing_conf(now);
        self.reply_if_complete();
        self.offer_requested_conf();
    }

    /// Requests that the cluster adopts this node's file, if that is newer.
    fn request_own_file(&mut self, now: Mono) {
        let is_newer = self.current.is_some_and(|current| self.file.number > current.number);
        self.own_offer_at = is_newer.then(|| now + OWN_OFFER_INTERVAL);

        if is_newer && self.is_version_agreed && self.request.is_none() {
            let new = VersionedConf {
                version: self.file,
                text: self.text.clone(),
                conf: Box::new(self.conf.clone()),
            };
            self.request = Some(LocalRequest {
                ticket: None,
                new,
                until: now + VOTE_TIMEOUT,
                stage: RequestStage::Waiting,
            });
        }
    }

    /// Returns a warning if absent nodes may have a later cluster.conf than the one that the cluster uses.
    pub fn used_version_warning(&self) -> Option<String> {
        let current = self.current?.number;
        let highest = self.highest_version.number();
        (highest > current).then(|| {
            format!(
                "the cluster uses cluster.conf version {current}, but absent nodes may have versions up to {highest}; the next version \
                 must be higher than that"
            )
        })
    }

    /// Logs an error if members have different texts with the same version number, which is an administrator's mistake.
    fn log_conflicting_confs(&mut self, current: ConfVersion) {
        let conflicts = |v: &ConfVersion| v.number == current.number && *v != current;
        let conflicting: Vec<NodeId> =
            self.member_versions.iter().filter(|(_, v)| conflicts(v)).map(|(&id, _)| id).collect();
        if !conflicting.is_empty() {
            self.log(format!(
                "ERROR: cluster.conf on {} has the cluster's version {} but different content; it is replaced by the cluster's file \
                 and saved as cluster.conf.old; every change needs a higher config_version",
                self.names(conflicting),
                current.number
            ));
        }
    }

    fn offer(&mut self, version: ConfVersion, text: &str) {
        let Some(epoch) = self.view.as_ref().map(|v| v.epoch) else { return };
        for chunk in TextChunk::split(text) {
            self.send_broadcast(&ConfBroadcast::Offer { epoch, version, chunk });
        }
    }

    /// Offers the requested text once the cluster's version is known.
    fn offer_requested_conf(&mut self) {
        let Some(view) = self.view.as_ref().filter(|_| self.is_version_agreed) else { return };
        let Some(request) = self.request.as_mut().filter(|r| r.stage == RequestStage::Waiting) else {
            return;
        };

        request.stage = RequestStage::Offered(view.members.clone());
        let version = request.new.version;
        let text = request.new.text.clone();
        self.offer(version, &text);
    }

    /// Handles an offer. The first one starts a round, and concurrent offers are refused.
    fn handle_offer(&mut self, from: NodeId, version: ConfVersion, text: String) {
        let Some(view) = &self.view else { return };
        let is_reoffer = !self.is_version_agreed;
        let objection = match (&self.round, self.current) {
            (Some(round), _) => Some(self.busy(round.proposer)),
            (None, Some(current)) if !is_reoffer && version.number <= current.number => {
                let current = current.number;
                let proposed = version.number;
                Some(UpdateError::NotNewer { current, proposed }.into())
            }
            _ => None,
        };

        if is_reoffer && self.in_doubt_version != Some(version) {
            return;
        }

        if let Some(reason) = objection {
            if from == self.me && !is_reoffer {
                self.send_reply(Err(reason));
            }
            return;
        }

        self.rounds += 1;
        let ballot = Ballot { epoch: view.epoch, number: self.rounds };
        let members = view.members.clone();
        let unparsed = VersionedConf { version, text: text.clone(), conf: Box::default() };

        let (new, problem) = match VersionedConf::parse(text) {
            Ok(new) if new.version == version => {
                let is_allowed = is_reoffer || self.may_offer(from, version);
                (new, (!is_allowed).then(|| self.not_newer(version).to_string()))
            }
            Ok(_) => (unparsed, Some("the file was corrupted in transit".to_owned())),
            Err(reason) => (unparsed, Some(reason.to_string())),
        };

        let conf = new.conf.clone();
        let yes_votes = BTreeSet::new();
        self.round =
            Some(VoteRound { ballot, proposer: from, is_reoffer, new, members, yes_votes, addresses: None });

        if let Some(reason) = problem {
            self.reject(ballot, reason);
        } else if is_reoffer && self.file == version {
            self.send_broadcast(&ConfBroadcast::Yes(ballot));
        } else if is_reoffer {
            self.start_job(JobPurpose::Vote(ballot));
        } else {
            self.outputs.push_back(ConfOutput::CheckOffer(conf));
        }
    }

    /// Reports this node's objection to the offered text, if it has one.
    pub fn conf_offer_checked(&mut self, objection: Option<String>) {
        let Some(ballot) = self.round.as_ref().map(|r| r.ballot) else { return };
        match objection {
            None => self.start_job(JobPurpose::Vote(ballot)),
            Some(reason) => self.reject(ballot, reason),
        }
    }

    fn reject(&mut self, ballot: Ballot, reason: String) {
        self.send_broadcast(&ConfBroadcast::No(ballot, reason));
    }

    /// Commits the text, which all members have voted for.
    fn commit_round(&mut self, now: Mono) {
        let Some(round) = self.round.take() else { return };
        let VoteRound { new, addresses, proposer, is_reoffer, .. } = round;
        let version = new.version;
        let from = self.current.unwrap_or(self.file).number;

        if let Some(request) = self.request.as_mut().filter(|_| proposer == self.me && !is_reoffer) {
            let deferred = super::deferred_changes(&self.conf, &new.conf);
            request.stage = RequestStage::Committed(ConfChange { from, to: version.number, deferred });
        }

        self.log(format!(
            "all members agreed to cluster.conf version {} (previously {from})",
            version.number
        ));

        self.current = Some(version);
        if let Some(addresses) = addresses {
            self.start_job(JobPurpose::Install(new, addresses));
        }

        if is_reoffer {
            self.mark_version_agreed(now, version);
        }

        self.reply_if_complete();
    }

    fn handle_rejection(&mut self, from: NodeId, reason: &str) {
        let Some(round) = self.round.take() else { return };
        let reason = format!("{}: {reason}", self.conf.node_name(from));
        self.log(format!("cluster.conf version {} was rejected: {reason}", round.new.version.number));

        if round.is_reoffer {
            return;
        }

        self.drop_prepared();
        if round.proposer == self.me {
            self.reject_request(reason);
        }

        self.offer_requested_conf();
    }

    /// Replies to the request once all members have written the file.
    fn reply_if_complete(&mut self) {
        let Some(LocalRequest { stage: RequestStage::Committed(change), .. }) = &self.request else {
            return;
        };

        let has_written = |m: &NodeId| self.member_versions.get(m).is_some_and(|v| v.number >= change.to);
        if self.is_version_agreed && self.view.iter().flat_map(|s| &s.members).all(has_written) {
            let change = change.clone();
            self.send_reply(Ok(change));
            self.offer_requested_conf();
        }
    }

    /// Starts the job for `purpose`, unless the job is no longer needed.
    fn start_job(&mut self, purpose: JobPurpose) {
        let kind = match &purpose {
            JobPurpose::Vote(ballot) => {
                let Some(round) = self.round.as_ref().filter(|r| r.ballot == *ballot) else { return };
                let VersionedConf { version, text, conf } = round.new.clone();
                let is_new = !round.is_reoffer;
                self.record.prepared = Some(PreparedConf { ballot: *ballot, version, text });

                ConfJobKind::Prepare { conf, record: Some(self.record.clone()), is_new }
            }
            JobPurpose::CatchUp(new) | JobPurpose::Install(new, _) if self.is_superseded(new.version) => {
                return;
            }
            JobPurpose::CatchUp(new) => {
                ConfJobKind::Prepare { conf: new.conf.clone(), record: None, is_new: false }
            }
            JobPurpose::Install(new, _) => {
                let newer = |p: &PreparedConf| p.version.number > new.version.number;
                self.record.prepared = self.record.prepared.take().filter(newer);

                if let Some(view) = self.view.as_ref().filter(|_| self.current == Some(new.version)) {
                    self.record.last_used_epoch = view.epoch;
                }

                ConfJobKind::Install { text: new.text.clone(), record: self.record.clone() }
            }
            JobPurpose::PersistRecord => ConfJobKind::PersistRecord(self.record.clone()),
        };

        self.last_job += 1;
        self.jobs.insert(self.last_job, purpose);
        self.outputs.push_back(ConfOutput::Job(ConfigurationJob { number: self.last_job, kind }));
    }

    /// Whether this node has, or is writing, a later file. Jobs run in order, so `version` would then overwrite it.
    fn is_superseded(&self, version: ConfVersion) -> bool {
        let is_later_install = |purpose: &JobPurpose| matches!(purpose, JobPurpose::Install(new, _) if new.version.number > version.number);

        version.number < self.file.number || self.jobs.values().any(is_later_install)
    }

    /// Returns the configuration with this version, if it is being written.
    fn conf_being_written(&self, version: ConfVersion) -> Option<&ClusterConf> {
        let delayed = self.retries.iter().map(|(_, purpose)| purpose);
        self.jobs.values().chain(delayed).find_map(|purpose| match purpose {
            JobPurpose::CatchUp(new) | JobPurpose::Install(new, _) if new.version == version => {
                Some(&*new.conf)
            }
            _ => None,
        })
    }

    /// Reports the result of a job. Only a preparation returns addresses.
    pub fn job_done(&mut self, now: Mono, number: u64, result: Result<Addresses, String>) {
        let Some(purpose) = self.jobs.remove(&number) else { return };
        match (purpose, result) {
            (JobPurpose::Vote(ballot), result) => self.cast_vote(now, ballot, result),
            (JobPurpose::CatchUp(new), Ok(addresses)) => self.start_job(JobPurpose::Install(new, addresses)),
            (JobPurpose::Install(new, addresses), Ok(_)) => self.handle_installed(now, new, addresses),
            (JobPurpose::PersistRecord, Ok(_)) => {}
            (purpose, Err(reason)) => self.retry_job_later(now, purpose, &reason),
        }
    }

    fn retry_job_later(&mut self, now: Mono, purpose: JobPurpose, reason: &str) {
        self.log(format!("ERROR: cannot store cluster.conf: {reason}; retrying"));
        self.retries.push((now + RETRY_DELAY, purpose));
    }

    fn cast_vote(&mut self, now: Mono, ballot: Ballot, result: Result<Addresses, String>) {
        let Some(round) = self.round.as_mut().filter(|r| r.ballot == ballot) else { return };
        match result {
            Ok(addresses) => {
                round.addresses = Some(addresses);
                self.send_broadcast(&ConfBroadcast::Yes(ballot));
            }
            Err(reason) if round.is_reoffer => self.retry_job_later(now, JobPurpose::Vote(ballot), &reason),
            Err(reason) => self.reject(ballot, reason),
        }
    }

    fn handle_installed(&mut self, now: Mono, new: VersionedConf, addresses: Addresses) {
        let VersionedConf { version, text, conf } = new;
        self.log(format!("cluster.conf version {} -> {}", self.file.number, version.number));
        self.file = version;
        self.text = text;
        self.conf = (*conf).clone();
        self.outputs.push_back(ConfOutput::Apply { conf, addresses });

        if self.view.is_some() {
            self.send_broadcast(&ConfBroadcast::Has(version));
        }

        self.announce();
        self.fetch_missing_conf(now);
    }

    /// Returns the latest time at which [`Configuration::tick`] must be called.
    pub fn next_deadline(&self) -> Mono {
        let retries = self.retries.iter().map(|(at, _)| *at);
        let request = self.request.as_ref().map(|r| r.until);
        retries
            .chain(request)
            .chain(self.own_offer_at)
            .chain(self.fetch.deadline())
            .min()
            .unwrap_or(Mono::NEVER)
    }

    /// Handles expired timers.
    pub fn tick(&mut self, now: Mono) {
        let (due, rest) = std::mem::take(&mut self.retries).into_iter().partition(|(at, _)| *at <= now);
        self.retries = rest;

        let due: Vec<(Mono, JobPurpose)> = due;
        for (_, purpose) in due {
            self.start_job(purpose);
        }

        self.abandon_stalled_request(now);
        if self.own_offer_at.is_some_and(|at| at <= now) {
            self.request_own_file(now);
            self.offer_requested_conf();
        }

        self.fetch_missing_conf(now);
    }

    fn abandon_stalled_request(&mut self, now: Mono) {
        let Some(request) = self.request.as_mut().filter(|req| req.until <= now) else { return };
        match &request.stage {
            RequestStage::Waiting => {
                let cause = match (&self.view, &self.in_doubt_version) {
                    (None, _) => "there is no quorum",
                    (_, Some(_)) => {
                        "the members are still agreeing on the cluster.conf that they started with"
                    }
                    _ => "the members are not responding",
                };
                self.reject_request(format!("{cause}; nothing was changed"));
            }
            RequestStage::Offered(_) => {
                request.stage = RequestStage::Withdrawn;
                request.until = now + VOTE_TIMEOUT;

                let own_round = self.round.as_ref().filter(|r| r.proposer == self.me);
                let silent = own_round.map(|r| {
                    let all = r.members.iter().copied().filter(|m| !r.yes_votes.contains(m));
                    (r.ballot, all.collect())
                });

                if let Some((ballot, silent)) = silent {
                    let reason =
                        format!("{} did not answer within {} s", self.names(silent), VOTE_TIMEOUT.as_secs());
                    self.reject(ballot, reason);
                }
            }
            RequestStage::Withdrawn => {
                let reason =
                    "the members are not responding; check which version is in use with `cman_tool version`";
                self.send_reply(Err(ConfRejection::OutcomeUnknown(reason.into())));
            }
            RequestStage::Committed(change) => {
                let version = change.to;
                let slow = |m: &NodeId| self.member_versions.get(m).is_none_or(|v| v.number < version);
                let slow = self.view.iter().flat_map(|s| s.members.iter().copied()).filter(slow).collect();
                let names = self.names(slow);

                self.reply_with_caveat(format!("{names} could not write the file yet and will retry"));
            }
        }
    }

    /// Replies with a caveat, because all members have agreed but not all have written the file.
    fn reply_with_caveat(&mut self, caveat: String) {
        if let Some(LocalRequest { stage: RequestStage::Committed(change), .. }) = &self.request {
            let mut change = change.clone();
            change.deferred.push(caveat);
            self.send_reply(Ok(change));
        }
    }

    /// Returns the next action for the node to perform.
    pub fn poll_output(&mut self) -> Option<ConfOutput> {
        self.outputs.pop_front()
    }

    fn log(&mut self, text: String) {
        self.outputs.push_back(ConfOutput::Log(text));
    }

    fn names(&self, nodes: Vec<NodeId>) -> String {
        nodes.into_iter().map(|n| self.conf.node_name(n)).collect::<Vec<_>>().join(", ")
    }
}
