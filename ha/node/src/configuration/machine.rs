//! The machine: views, offers, votes, and who asked.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::{Epoch, Mono, NodeId};
use ha_conf::{ClusterConf, UpdateError};

use super::decide::decide;
use super::fetch::Fetch;
use super::wire::{Gathered, Have, Piece, Word};
use super::{
    Addresses, Ballot, Change, ConfigurationJob, File, Objection, Prepared, Record, Taken, Version, Work,
};

/// How long who asked waits for quorum and for all members' word.
const PATIENCE: Duration = Duration::from_secs(20);
/// Before something is tried again that a disk or a name server refused.
const PAUSE: Duration = Duration::from_secs(10);

/// A quorate view that this node takes part in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seen {
    pub epoch: Epoch,
    /// Who takes part.
    pub members: Vec<NodeId>,
    /// Who of them was in the last quorate view.
    pub continuing: Vec<NodeId>,
}

/// What the node does next, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// To the group, in the total order.
    Broadcast(Vec<u8>),
    /// Over a link; it may be lost.
    Send { to: NodeId, bytes: Vec<u8> },
    /// Whether something speaks against it: [`Configuration::considered`] follows at once.
    Consider(Box<ClusterConf>),
    /// For the driver.
    Job(ConfigurationJob),
    /// This node goes by it from here on.
    Apply { conf: Box<ClusterConf>, addresses: Addresses },
    /// To who asked.
    Answer { ticket: u64, result: Result<Change, Objection> },
    /// A line for the log.
    Log(String),
}

/// A cluster.conf to go by.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct New {
    pub version: Version,
    pub text: String,
    pub conf: Box<ClusterConf>,
}

impl New {
    pub fn read(text: String) -> Result<New, UpdateError> {
        let conf = Box::new(ha_conf::parse(&text).map_err(UpdateError::Problems)?);
        Ok(New { version: Version::of(conf.version, &text), text, conf })
    }
}

/// What a job is for.
#[derive(Clone, Debug)]
pub(super) enum Purpose {
    /// This node's word on what is offered.
    Vote(Ballot),
    /// The cluster goes by it already.
    Follow(New),
    Install(New, Addresses),
    Keep,
}

/// A text that all members are to agree to.
#[derive(Debug)]
struct Round {
    ballot: Ballot,
    by: NodeId,
    /// It may have been valid before, and is offered again after all have just started: nobody refuses it.
    again: bool,
    new: New,
    members: Vec<NodeId>,
    yes: BTreeSet<NodeId>,
    /// Of this node's preparation, where it needed one.
    addresses: Option<Addresses>,
}

/// How far a wish of this node is.
#[derive(Debug, PartialEq, Eq)]
enum Stage {
    Waits,
    /// To these members.
    Offered(Vec<NodeId>),
    /// It took too long: this node's own no is on its way.
    Withdrawn,
    /// All agreed; they write it.
    Valid(Change),
}

#[derive(Debug)]
struct Wish {
    /// None where it is the node's own: its file is newer than the cluster's.
    ticket: Option<u64>,
    new: New,
    until: Mono,
    stage: Stage,
}

/// See the module.
pub(crate) struct Configuration {
    pub(super) me: NodeId,
    pub(super) conf: ClusterConf,
    pub(super) text: String,
    /// What this node goes by, and what is its cluster.conf.
    pub(super) file: Version,
    pub(super) record: Record,
    seen: Option<Seen>,
    group: BTreeSet<NodeId>,
    said: bool,
    heard: BTreeMap<NodeId, Have>,
    /// What the cluster goes by; none before this node knows, and after it lost the others.
    pub(super) current: Option<Version>,
    /// What was given out when the present view began.
    pub taken: Taken,
    /// All members of the present view know that.
    pub(super) settled: bool,
    /// All have just started, and this is to be agreed on first.
    doubt: Option<Version>,
    /// The members' files.
    has: BTreeMap<NodeId, Version>,
    offers: BTreeMap<NodeId, Gathered>,
    round: Option<Round>,
    rounds: u64,
    wish: Option<Wish>,
    last_ticket: u64,
    pub(super) fetch: Fetch,
    jobs: BTreeMap<u64, Purpose>,
    last_job: u64,
    again: Vec<(Mono, Purpose)>,
    pub(super) outputs: VecDeque<Output>,
}

impl Configuration {
    /// A node that just started with `conf`, which is what `file` says.
    pub fn new(me: NodeId, conf: &ClusterConf, file: File) -> Self {
        let File { text, record } = file;
        Configuration {
            me,
            file: Version::of(conf.version, &text),
            conf: conf.clone(),
            text,
            record,
            seen: None,
            group: BTreeSet::new(),
            said: false,
            heard: BTreeMap::new(),
            current: None,
            taken: Taken::default(),
            settled: false,
            doubt: None,
            has: BTreeMap::new(),
            offers: BTreeMap::new(),
            round: None,
            rounds: 0,
            wish: None,
            last_ticket: 0,
            fetch: Fetch::default(),
            jobs: BTreeMap::new(),
            last_job: 0,
            again: Vec::new(),
            outputs: VecDeque::new(),
        }
    }

    /// The text that this node goes by.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The member has a cluster.conf that contradicts the cluster's, and is not used until that is settled.
    pub fn is_odd(&self, node: NodeId) -> bool {
        let contradicts = |&(has, now): &(Version, Version)| has != now && has.number >= now.number;
        self.has.get(&node).copied().zip(self.current).as_ref().is_some_and(contradicts)
    }

    /// Whether this node's fence methods are known to be the cluster's, even if it has not been able to write the latest file.
    pub fn has_agreed_fencing(&self) -> bool {
        self.current == Some(self.file) || self.incoming().is_some_and(|next| self.conf.fences_like(next))
    }

    /// The cluster's configuration, while this node is writing it.
    pub fn incoming(&self) -> Option<&ClusterConf> {
        self.being_written(self.current?)
    }

    /// What this node goes by, and what its cluster does.
    pub fn valid(&self) -> Taken {
        self.current.into_iter().fold(self.file.into(), |taken: Taken, v| taken.and(v.into()))
    }

    /// What may become valid, or is already, for all that this node knows.
    pub fn open(&self) -> Taken {
        let prepared = self.record.prepared.as_ref().map(|p| p.version);
        let all = self.round.iter().map(|r| r.new.version).chain(prepared);
        all.fold(Taken::default(), |taken, v| taken.and(v.into()))
    }

    /// A new text needs a number that nobody gave out. What is some node's file already may come back.
    fn is_free(&self, from: NodeId, version: Version) -> bool {
        self.taken.allows(version) || self.has.get(&from) == Some(&version)
    }

    fn not_newer(&self, version: Version) -> UpdateError {
        UpdateError::NotNewer { current: self.taken.number(), proposed: version.number }
    }

    /// Makes all members go by another cluster.conf; [`Output::Answer`] with the ticket follows.
    pub fn ask(&mut self, now: Mono, text: String) -> u64 {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let checked = ha_conf::update(&self.conf, &text).map_err(Objection::Text);
        let busy = self.round.as_ref().map(|r| r.by).or(self.wish.as_ref().map(|_| self.me));
        let new = checked.and_then(|_| match busy {
            Some(by) => Err(self.busy(by)),
            None => Ok(New::read(text)?),
        });
        let new = new.and_then(|new| match self.is_free(self.me, new.version) {
            true => Ok(new),
            false => Err(self.not_newer(new.version).into()),
        });
        match new {
            Ok(new) => {
                self.wish =
                    Some(Wish { ticket: Some(ticket), new, until: now + PATIENCE, stage: Stage::Waits });
                self.offer_wish();
            }
            Err(why) => self.outputs.push_back(Output::Answer { ticket, result: Err(why) }),
        }
        ticket
    }

    fn busy(&self, by: NodeId) -> Objection {
        Objection::Busy(format!("the members are agreeing to a cluster.conf of {}", self.name(by)))
    }

    fn answer(&mut self, result: Result<Change, Objection>) {
        let Some(wish) = self.wish.take() else { return };
        match (wish.ticket, result) {
            (Some(ticket), result) => self.outputs.push_back(Output::Answer { ticket, result }),
            (None, Ok(_)) => {}
            (None, Err(why)) => self.log(format!(
                "this node's cluster.conf has version {}, and the cluster goes by {}: it was offered to all, and refused; \
                 this node is not used until `ccs_tool update` has given all a still greater version: {why}",
                wish.new.version.number,
                self.current.unwrap_or_default().number
            )),
        }
    }

    fn refuse(&mut self, why: String) {
        self.answer(Err(Objection::Refused(why)));
    }

    /// There is another view; none where it is not quorate or this node takes no part in it.
    pub fn view(&mut self, now: Mono, seen: Option<Seen>) {
        (self.settled, self.said, self.doubt) = (false, false, None);
        self.heard.clear();
        self.offers.clear();
        match &seen {
            Some(seen) if seen.continuing.contains(&self.me) => self.go_over(seen),
            Some(_) => self.forget(),
            // What was said in the quorate view before may still come.
            None => {}
        }
        if let Some(seen) = &seen {
            self.group.retain(|id| seen.continuing.contains(id));
            self.has.retain(|id, _| seen.members.contains(id));
            self.rounds = 0;
        }
        self.seen = seen;
        self.announce();
        self.greet();
        self.seek(now);
    }

    /// Goes on from one quorate view to the next: everything of the old one was heard, by all who go on.
    fn go_over(&mut self, seen: &Seen) {
        if self.round.take().is_some_and(|round| !round.again) {
            self.drop_prepared();
        }
        let Some(wish) = &mut self.wish else { return };
        let lost: Vec<NodeId> = match &wish.stage {
            Stage::Offered(members) => {
                members.iter().copied().filter(|m| !seen.members.contains(m)).collect()
            }
            Stage::Withdrawn => return self.refuse("not all agreed in time: nothing has changed".into()),
            Stage::Waits | Stage::Valid(_) => return,
        };
        if lost.is_empty() {
            wish.stage = Stage::Waits;
        } else {
            let names = self.names(lost);
            self.refuse(format!("{names} went before all had agreed: nothing has changed"));
        }
    }

    /// Others went on without this node, or it gave its state up: what it prepared may be valid or not.
    pub fn forget(&mut self) {
        (self.current, self.round, self.settled) = (None, None, false);
        self.has.clear();
        match self.wish.as_ref().map(|w| &w.stage) {
            Some(Stage::Valid(_)) => self.close("this node lost the others before all had written it".into()),
            Some(Stage::Offered(_) | Stage::Withdrawn) => {
                let why = "this node lost the others before it heard whether all agreed; `cman_tool version` shows it once \
                           it is back";
                self.answer(Err(Objection::Unclear(why.into())));
            }
            Some(Stage::Waits) | None => {}
        }
    }

    fn drop_prepared(&mut self) {
        if self.record.prepared.take().is_some() {
            self.run(Purpose::Keep);
        }
    }

    /// The members of the group are others.
    pub fn group(&mut self, members: &[NodeId]) {
        self.group = members.iter().copied().collect();
        self.greet();
    }

    /// Says what this node has, once all can hear it.
    fn greet(&mut self) {
        let Some(seen) = self.seen.as_ref().filter(|_| !self.said) else { return };
        if seen.members.iter().all(|m| self.group.contains(m)) {
            let have = Have {
                file: self.file,
                prepared: self.record.prepared.as_ref().map(|p| (p.ballot, p.version)),
                settled: self.record.settled,
                current: self.current,
            };
            let word = Word::Have { epoch: seen.epoch, have };
            self.said = true;
            self.say(&word);
        }
    }

    fn say(&mut self, word: &Word) {
        self.outputs.push_back(Output::Broadcast(word.encode()));
    }

    /// A broadcast of the group, in the total order.
    pub fn delivered(&mut self, now: Mono, from: NodeId, bytes: &[u8]) {
        let Some(word) = Word::decode(bytes) else {
            self.log(format!("a message of {} is not understood: another version?", self.name(from)));
            return;
        };
        let present = self.seen.as_ref().map(|s| s.epoch);
        match word {
            Word::Have { epoch, have } if Some(epoch) == present && !self.settled => {
                self.has.insert(from, have.file);
                self.heard.insert(from, have);
                self.conclude(now);
            }
            Word::Offer { epoch, version, piece } if Some(epoch) == present => {
                if let Some(text) = self.offers.entry(from).or_default().take(&piece) {
                    self.offered(from, version, text);
                }
            }
            Word::Yes(ballot) => {
                let Some(round) = self.round.as_mut().filter(|r| r.ballot == ballot) else { return };
                round.yes.insert(from);
                if round.members.iter().all(|m| round.yes.contains(m)) {
                    self.agreed(now);
                }
            }
            Word::No(ballot, why) if self.round.as_ref().is_some_and(|r| r.ballot == ballot) => {
                self.rejected(from, &why);
            }
            Word::Has(version) => {
                self.has.insert(from, version);
                self.finish();
            }
            Word::Have { .. } | Word::Offer { .. } | Word::No(..) => {}
        }
    }

    /// Everybody's word leads everybody to the same.
    fn conclude(&mut self, now: Mono) {
        let all = self.seen.iter().flat_map(|s| &s.members).all(|m| self.heard.contains_key(m));
        if !all {
            return;
        }
        if let Some(current) = self.heard.values().filter_map(|h| h.current).max() {
            self.settle(now, current);
            return;
        }
        let Some((version, holder)) = decide(&self.heard) else { return };
        if self.heard.values().all(|h| h.file == version) {
            self.settle(now, version);
            return;
        }
        self.log(format!(
            "not all nodes have the same cluster.conf: version {} of {} is offered to all",
            version.number,
            self.name(holder)
        ));
        self.doubt = Some(version);
        let prepared = self.record.prepared.as_ref().filter(|p| p.version == version);
        if holder == self.me {
            let text = prepared.filter(|_| self.file != version).map_or(&self.text, |p| &p.text).clone();
            self.offer(version, &text);
        }
    }

    /// All members know what the cluster goes by.
    fn settle(&mut self, now: Mono, current: Version) {
        let Some(epoch) = self.seen.as_ref().map(|s| s.epoch) else { return };
        let came = self.current.replace(current).is_none();
        (self.settled, self.doubt) = (true, None);
        let record = self.record.clone();
        if self.file == current {
            self.record = Record { settled: epoch, prepared: None };
        } else if record.prepared.as_ref().is_some_and(|p| p.version != current) {
            self.record.prepared = None;
        }
        if self.record != record {
            self.run(Purpose::Keep);
        }
        self.complain(current);
        if let Some(said) = self.given_out().filter(|_| came) {
            self.log(said);
        }
        if came && self.file.number > current.number && self.wish.is_none() {
            let new = New { version: self.file, text: self.text.clone(), conf: Box::new(self.conf.clone()) };
            self.wish = Some(Wish { ticket: None, new, until: now + PATIENCE, stage: Stage::Waits });
        }
        self.announce();
        self.seek(now);
        self.finish();
        self.offer_wish();
    }

    /// That nodes that are away may have a later cluster.conf than the cluster.
    pub fn given_out(&self) -> Option<String> {
        let (current, taken) = (self.current?.number, self.taken.number());
        (taken > current).then(|| {
            format!(
                "the cluster goes by cluster.conf version {current}; up to {taken} may have been given out on nodes that are away: \
                 the next one has to be greater"
            )
        })
    }

    /// Two texts with the same number are somebody's mistake.
    fn complain(&mut self, current: Version) {
        let other = |v: &Version| v.number == current.number && *v != current;
        let odd: Vec<NodeId> = self.has.iter().filter(|(_, v)| other(v)).map(|(&id, _)| id).collect();
        if !odd.is_empty() {
            self.log(format!(
                "ERROR: the cluster.conf of {} has version {} like the cluster's, and another text: the cluster's holds there \
                 too, the other one stays as cluster.conf.old; a change needs a greater config_version",
                self.names(odd),
                current.number
            ));
        }
    }

    fn offer(&mut self, version: Version, text: &str) {
        let Some(epoch) = self.seen.as_ref().map(|s| s.epoch) else { return };
        for piece in Piece::all(text) {
            self.say(&Word::Offer { epoch, version, piece });
        }
    }

    /// Offers what was asked for, once it is known what the cluster goes by.
    fn offer_wish(&mut self) {
        let Some(seen) = self.seen.as_ref().filter(|_| self.settled) else { return };
        let Some(wish) = self.wish.as_mut().filter(|w| w.stage == Stage::Waits) else { return };
        wish.stage = Stage::Offered(seen.members.clone());
        let (version, text) = (wish.new.version, wish.new.text.clone());
        self.offer(version, &text);
    }

    /// The first to be offered is looked at, whoever else offers something meanwhile.
    fn offered(&mut self, from: NodeId, version: Version, text: String) {
        let Some(seen) = &self.seen else { return };
        let again = !self.settled;
        let objection = match (&self.round, self.current) {
            (Some(round), _) => Some(self.busy(round.by)),
            (None, Some(current)) if !again && version.number <= current.number => {
                let (current, proposed) = (current.number, version.number);
                Some(UpdateError::NotNewer { current, proposed }.into())
            }
            _ => None,
        };
        if again && self.doubt != Some(version) {
            return;
        }
        if let Some(why) = objection {
            if from == self.me && !again {
                self.answer(Err(why));
            }
            return;
        }
        self.rounds += 1;
        let ballot = Ballot { epoch: seen.epoch, number: self.rounds };
        let members = seen.members.clone();
        let unread = New { version, text: text.clone(), conf: Box::default() };
        let (new, problem) = match New::read(text) {
            Ok(new) if new.version == version => {
                let free = again || self.is_free(from, version);
                (new, (!free).then(|| self.not_newer(version).to_string()))
            }
            Ok(_) => (unread, Some("the text does not arrive as it was sent".to_owned())),
            Err(why) => (unread, Some(why.to_string())),
        };
        let conf = new.conf.clone();
        let yes = BTreeSet::new();
        self.round = Some(Round { ballot, by: from, again, new, members, yes, addresses: None });
        if let Some(why) = problem {
            self.reject(ballot, why);
        } else if again && self.file == version {
            self.say(&Word::Yes(ballot));
        } else if again {
            self.run(Purpose::Vote(ballot));
        } else {
            self.outputs.push_back(Output::Consider(conf));
        }
    }

    /// What speaks against the text that is offered, on this node.
    pub fn considered(&mut self, objection: Option<String>) {
        let Some(ballot) = self.round.as_ref().map(|r| r.ballot) else { return };
        match objection {
            None => self.run(Purpose::Vote(ballot)),
            Some(why) => self.reject(ballot, why),
        }
    }

    fn reject(&mut self, ballot: Ballot, why: String) {
        self.say(&Word::No(ballot, why));
    }

    /// All members said yes: from here on it is valid for all.
    fn agreed(&mut self, now: Mono) {
        let Some(round) = self.round.take() else { return };
        let Round { new, addresses, by, again, .. } = round;
        let version = new.version;
        let from = self.current.unwrap_or(self.file).number;
        if let Some(wish) = self.wish.as_mut().filter(|_| by == self.me && !again) {
            let later = super::later(&self.conf, &new.conf);
            wish.stage = Stage::Valid(Change { from, to: version.number, later });
        }
        self.log(format!("all members agreed to cluster.conf version {} (before: {from})", version.number));
        self.current = Some(version);
        if let Some(addresses) = addresses {
            self.run(Purpose::Install(new, addresses));
        }
        if again {
            self.settle(now, version);
        }
        self.finish();
    }

    fn rejected(&mut self, from: NodeId, why: &str) {
        let Some(round) = self.round.take() else { return };
        let why = format!("{}: {why}", self.name(from));
        self.log(format!("cluster.conf version {} is refused: {why}", round.new.version.number));
        if round.again {
            return;
        }
        self.drop_prepared();
        if round.by == self.me {
            self.refuse(why);
        }
        self.offer_wish();
    }

    /// Tells who asked, once all members have it.
    fn finish(&mut self) {
        let Some(Wish { stage: Stage::Valid(change), .. }) = &self.wish else { return };
        let has = |m: &NodeId| self.has.get(m).is_some_and(|v| v.number >= change.to);
        if self.settled && self.seen.iter().flat_map(|s| &s.members).all(has) {
            let change = change.clone();
            self.answer(Ok(change));
            self.offer_wish();
        }
    }

    /// Starts the job for something, unless that is over.
    pub(super) fn run(&mut self, purpose: Purpose) {
        let work = match &purpose {
            Purpose::Vote(ballot) => {
                let Some(round) = self.round.as_ref().filter(|r| r.ballot == *ballot) else { return };
                let New { version, text, conf } = round.new.clone();
                let is_new = !round.again;
                self.record.prepared = Some(Prepared { ballot: *ballot, version, text });
                Work::Prepare { conf, record: Some(self.record.clone()), is_new }
            }
            Purpose::Follow(new) | Purpose::Install(new, _) if new.version.number < self.file.number => {
                return;
            }
            Purpose::Follow(new) => Work::Prepare { conf: new.conf.clone(), record: None, is_new: false },
            Purpose::Install(new, _) => {
                let newer = |p: &Prepared| p.version.number > new.version.number;
                self.record.prepared = self.record.prepared.take().filter(newer);
                if let Some(seen) = self.seen.as_ref().filter(|_| self.current == Some(new.version)) {
                    self.record.settled = seen.epoch;
                }
                Work::Install { text: new.text.clone(), record: self.record.clone() }
            }
            Purpose::Keep => Work::Keep(self.record.clone()),
        };
        self.last_job += 1;
        self.jobs.insert(self.last_job, purpose);
        self.outputs.push_back(Output::Job(ConfigurationJob { number: self.last_job, work }));
    }

    /// The configuration of this version, if it is being written.
    pub(super) fn being_written(&self, version: Version) -> Option<&ClusterConf> {
        let delayed = self.again.iter().map(|(_, purpose)| purpose);
        self.jobs.values().chain(delayed).find_map(|purpose| match purpose {
            Purpose::Follow(new) | Purpose::Install(new, _) if new.version == version => Some(&*new.conf),
            _ => None,
        })
    }

    /// The end of a job. Only a preparation has addresses.
    pub fn done(&mut self, now: Mono, number: u64, result: Result<Addresses, String>) {
        let Some(purpose) = self.jobs.remove(&number) else { return };
        match (purpose, result) {
            (Purpose::Vote(ballot), result) => self.vote(now, ballot, result),
            (Purpose::Follow(new), Ok(addresses)) => self.run(Purpose::Install(new, addresses)),
            (Purpose::Install(new, addresses), Ok(_)) => self.installed(now, new, addresses),
            (Purpose::Keep, Ok(_)) => {}
            (purpose, Err(why)) => self.put_off(now, purpose, &why),
        }
    }

    fn put_off(&mut self, now: Mono, purpose: Purpose, why: &str) {
        self.log(format!("ERROR: cluster.conf cannot be kept: {why}; tries again"));
        self.again.push((now + PAUSE, purpose));
    }

    fn vote(&mut self, now: Mono, ballot: Ballot, result: Result<Addresses, String>) {
        let Some(round) = self.round.as_mut().filter(|r| r.ballot == ballot) else { return };
        match result {
            Ok(addresses) => {
                round.addresses = Some(addresses);
                self.say(&Word::Yes(ballot));
            }
            Err(why) if round.again => self.put_off(now, Purpose::Vote(ballot), &why),
            Err(why) => self.reject(ballot, why),
        }
    }

    fn installed(&mut self, now: Mono, new: New, addresses: Addresses) {
        let New { version, text, conf } = new;
        self.log(format!("cluster.conf version {} -> {}", self.file.number, version.number));
        (self.file, self.text, self.conf) = (version, text, (*conf).clone());
        self.outputs.push_back(Output::Apply { conf, addresses });
        if self.seen.is_some() {
            self.say(&Word::Has(version));
        }
        self.announce();
        self.seek(now);
    }

    /// When [`Configuration::tick`] is wanted at the latest.
    pub fn next_deadline(&self) -> Mono {
        let again = self.again.iter().map(|(at, _)| *at);
        let wish = self.wish.as_ref().map(|w| w.until);
        again.chain(wish).chain(self.fetch.until()).min().unwrap_or(Mono::NEVER)
    }

    /// Time has passed.
    pub fn tick(&mut self, now: Mono) {
        let (due, rest) = std::mem::take(&mut self.again).into_iter().partition(|(at, _)| *at <= now);
        self.again = rest;
        let due: Vec<(Mono, Purpose)> = due;
        due.into_iter().for_each(|(_, purpose)| self.run(purpose));
        self.lose_patience(now);
        self.seek(now);
    }

    fn lose_patience(&mut self, now: Mono) {
        let Some(wish) = self.wish.as_mut().filter(|w| w.until <= now) else { return };
        match &wish.stage {
            Stage::Waits => {
                let missing = match (&self.seen, &self.doubt) {
                    (None, _) => "there is no quorum",
                    (_, Some(_)) => {
                        "the members are still agreeing on the cluster.conf that they started with"
                    }
                    _ => "the members do not answer",
                };
                self.refuse(format!("{missing}: nothing has changed"));
            }
            Stage::Offered(_) => {
                wish.stage = Stage::Withdrawn;
                wish.until = now + PATIENCE;
                let own = self.round.as_ref().filter(|r| r.by == self.me);
                let silent = own.map(|r| {
                    let all = r.members.iter().copied().filter(|m| !r.yes.contains(m));
                    (r.ballot, all.collect())
                });
                if let Some((ballot, silent)) = silent {
                    let why = format!("{} did not answer in {} s", self.names(silent), PATIENCE.as_secs());
                    self.reject(ballot, why);
                }
            }
            Stage::Withdrawn => {
                let why = "the members do not answer; `cman_tool version` shows what holds";
                self.answer(Err(Objection::Unclear(why.into())));
            }
            Stage::Valid(change) => {
                let version = change.to;
                let slow = |m: &NodeId| self.has.get(m).is_none_or(|v| v.number < version);
                let slow = self.seen.iter().flat_map(|s| s.members.iter().copied()).filter(slow).collect();
                self.close(format!("{} could not write it yet, and tries again", self.names(slow)));
            }
        }
    }

    /// All members agreed, and not all have written it.
    fn close(&mut self, but: String) {
        if let Some(Wish { stage: Stage::Valid(change), .. }) = &self.wish {
            let mut change = change.clone();
            change.later.push(but);
            self.answer(Ok(change));
        }
    }

    /// What to do next.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(super) fn log(&mut self, text: String) {
        self.outputs.push_back(Output::Log(text));
    }

    pub(super) fn name(&self, node: NodeId) -> String {
        self.conf.node(node).map_or_else(|| format!("node {node}"), |n| n.name.clone())
    }

    fn names(&self, nodes: Vec<NodeId>) -> String {
        nodes.into_iter().map(|n| self.name(n)).collect::<Vec<_>>().join(", ")
    }
}
