//! One node's part: how it comes to the ledger, stores it and hands it on. What it does for its own units is in [`crate::server`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use base::NodeId;
use ha_node::group::{Members, News};
use scsi::Victims;
use scsi::cluster::Wish;
use target_control::admission::Closed;

use crate::fences::{FenceChange, FenceTable, Fences, is_fence_message};
use crate::ledger::{Ledger, Refusal};
use crate::resume::Finding;
use crate::server::{Opening, Seat, Servers};
use crate::wire::{File, Have, Kept, Message, Newcomers, Op, Stamp};

/// Bytes of the ledger in one message.
const PART_BYTES: usize = 96 * 1024;
/// Bytes of all of it, and of the news that come while it is on its way.
const TRANSFER_BYTES_MAX: usize = 64 << 20;
/// What a piece of news counts for at least.
const NEWS_BYTES: usize = 256;

/// Is told how something ended that an administrator asked for.
pub type Told = Box<dyn FnOnce(Result<(), Refusal>) + Send>;

/// Has [`Machine::handle`] called later. From any thread; it waits for nothing.
pub type Post = Arc<dyn Fn(Event) + Send + Sync>;

/// What happens to a machine.
pub enum Event {
    /// The group has news.
    News(News),
    /// [`Output::Store`] is durable.
    Stored,
    /// This node is to serve a unit, as soon as it may.
    Open(Opening),
    /// It serves it no more, and nothing of its tasks runs. Told when the others know.
    Close(Seat, Told),
    /// A unit asks for something.
    Wish(Seat, Wish),
    /// This node's part of that round is done.
    Done(Seat, u64),
    /// [`Output::Cut`] is done.
    Cut,
    /// Nothing is to be remembered of the unit of that name.
    Forget(String, Told),
    /// The latest file of those who are there is to count, whoever is missing.
    Accept,
    /// This node's target has fenced a node or admitted it again. Told once every member has enforced that.
    Fence(FenceChange, Option<Told>),
    /// This node's target has started, and has these fences in its own file.
    TargetStarted(Vec<Closed>),
    /// [`Output::Enforce`] is done.
    Enforced,
}

/// What a machine wants done, in this order.
#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// To the group.
    Send(Vec<u8>),
    /// Replace the file, however long that takes; then [`Event::Stored`].
    Store(Kept),
    /// Store the table, and have the target refuse its nodes and finish their commands; then [`Event::Enforced`].
    Enforce(FenceTable),
    /// Abort tasks of a unit; [`Event::Done`] with that round once they are gone.
    Abort(Seat, Victims, u64),
    /// End the sessions that have a unit, without a word; [`Event::Cut`] once none of its tasks runs.
    Cut(Seat),
    /// All is given up after [`News::Evicted`]: the group is to hear that.
    Released,
    /// All is given up, and the group is to be left. The machine may be given the news of another stay.
    Part,
}

/// The ledger on its way here.
struct Transfer {
    from: NodeId,
    bytes: Vec<u8>,
    /// What was heard since it was offered.
    since: Vec<News>,
    weight: usize,
}

/// One stay in the group.
#[derive(Default)]
pub(crate) struct Stay {
    pub members: Option<Members>,
    epoch: u64,
    /// Nodes that were lost, and may still write.
    pub feared: BTreeSet<NodeId>,
    pub ledger: Option<Ledger>,
    /// What members without a ledger have said at the present place.
    files: BTreeMap<NodeId, Have>,
    has_greeted: bool,
    is_accepted: bool,
    transfer: Option<Transfer>,
    is_offering: bool,
    /// What was last given to be stored.
    written: Option<Stamp>,
}

impl Stay {
    /// None unless all members have said that they have no ledger.
    pub fn finding(&self) -> Option<Finding> {
        let are_all = self.members.as_ref()?.all.iter().all(|id| self.files.contains_key(id));
        Finding::of(&self.files).filter(|_| are_all && self.ledger.is_none())
    }
}

/// See the crate.
pub struct Machine {
    pub(crate) me: NodeId,
    configured: BTreeSet<NodeId>,
    file: File,
    is_storing: bool,
    pub(crate) stay: Stay,
    /// The stay is over, and this is said once all sessions are cut.
    ending: Option<Output>,
    pub(crate) servers: Servers,
    pub(crate) fences: Fences,
}

impl Machine {
    /// A node that is in no group yet, and has found these files.
    pub fn new(file: File, fences: FenceTable, post: Post) -> Machine {
        let (configured, stay) = Default::default();
        let me = NodeId(0);
        let (servers, fences) = (Servers::new(post), Fences::new(fences));
        Machine { me, configured, file, is_storing: false, stay, ending: None, servers, fences }
    }

    /// Who this node is, and which nodes its cluster.conf has: before the first news of a stay, and whenever that changes.
    pub fn configure(&mut self, me: NodeId, nodes: BTreeSet<NodeId>) {
        (self.me, self.servers.me, self.configured) = (me, me, nodes);
    }

    /// Whether it knows what the cluster remembers.
    pub fn has_ledger(&self) -> bool {
        self.stay.ledger.is_some()
    }

    /// The next thing to do.
    pub fn poll(&mut self) -> Option<Output> {
        self.servers.outputs.pop_front()
    }

    fn outputs(&mut self) -> &mut VecDeque<Output> {
        &mut self.servers.outputs
    }

    fn send(&mut self, message: &Message) {
        self.outputs().push_back(Output::Send(message.encode()));
    }

    /// Takes an event.
    pub fn handle(&mut self, event: Event) {
        self.servers.awaits_fences = !self.fences.is_enforced();
        let ledger = self.stay.ledger.as_ref();
        match event {
            Event::Fence(change, told) => self.fences.change(&change, told, &mut self.servers.outputs),
            Event::TargetStarted(own) => self.fences.target_started(own, &mut self.servers.outputs),
            Event::Enforced => {
                self.fences.enforced();
                self.servers.awaits_fences = !self.fences.is_enforced();
                self.stay.ledger.iter_mut().for_each(|ledger| self.servers.follow_all(ledger));
            }
            Event::News(news) => self.hear(news),
            Event::Stored => {
                self.is_storing = false;
                if let Some(stamp) = self.stay.written {
                    self.send(&Message::Stored(stamp));
                }
            }
            Event::Open(opening) => self.servers.open(opening, ledger),
            Event::Close(seat, told) => self.servers.close(seat, told),
            Event::Wish(seat, wish) => self.servers.wish(seat, wish, ledger),
            Event::Done(seat, round) => self.servers.done(seat, round),
            Event::Cut => self.servers.cuts = self.servers.cuts.saturating_sub(1),
            Event::Forget(name, told) if ledger.is_some() => self.servers.forget(&name, told),
            Event::Forget(_, told) => told(Err(Refusal::Again)),
            Event::Accept => {
                if let (Some(members), Some(_)) = (&self.stay.members, self.stay.finding()) {
                    self.send(&Message::Accept { place: members.place });
                }
            }
        }
        self.tend();
    }

    /// Ends the stay: the driver cannot go on with it, or the ledger cannot be had in it.
    pub fn leave(&mut self) {
        self.give_up(Output::Part);
        self.tend();
    }

    fn give_up(&mut self, then: Output) {
        self.stay = Stay::default();
        self.fences.left();
        self.outputs().retain(|output| !matches!(output, Output::Send(_)));
        self.servers.cut_all();
        if self.ending != Some(Output::Part) {
            self.ending = Some(then);
        }
    }

    fn hear(&mut self, news: News) {
        if self.ending.is_none() {
            self.fences.hear(self.me, &news, &mut self.servers.outputs);
        }
        match &news {
            News::Evicted { .. } => return self.give_up(Output::Released),
            News::Ended { .. } => return self.give_up(Output::Part),
            _ if self.ending.is_some() => return,
            News::Active { epoch, .. } => return self.stay.epoch = epoch.0,
            News::Suspended => return,
            News::Members(members) => {
                let stay = &mut self.stay;
                stay.feared = members.feared.iter().map(|life| life.node).collect();
                (stay.files, stay.has_greeted, stay.is_accepted) = Default::default();
                stay.transfer.take_if(|transfer| members.left.contains(&transfer.from));
                stay.members = Some(members.clone());
            }
            News::Harmless(life) => drop(self.stay.feared.remove(&life.node)),
            News::Message { bytes, .. } if is_fence_message(bytes) => return,
            News::Message { .. } => {}
        }
        if self.stay.ledger.is_some() { self.enter(&news) } else { self.hear_without_ledger(news) }
    }

    fn hear_without_ledger(&mut self, news: News) {
        let (me, stay) = (self.me, &mut self.stay);
        let now = stay.members.as_ref().map(|members| members.place);
        let mut weight = NEWS_BYTES;
        if let News::Message { from, bytes } = &news {
            weight += bytes.len();
            match decode(*from, bytes) {
                Some(Message::Hello { place, have }) if now == Some(place) => {
                    drop(stay.files.insert(*from, have));
                }
                Some(Message::Accept { place }) if now == Some(place) => stay.is_accepted = true,
                Some(Message::Offer(to)) => {
                    let transfer = Transfer { from: *from, bytes: Vec::new(), since: Vec::new(), weight: 0 };
                    return stay.transfer = to.iter().any(|&(id, _)| id == me).then_some(transfer);
                }
                Some(Message::Part { bytes, last }) => return self.take_part(*from, &bytes, last),
                _ => {}
            }
        }
        if let Some(transfer) = &mut stay.transfer {
            transfer.since.push(news);
            transfer.weight += weight;
        }
    }

    fn take_part(&mut self, from: NodeId, bytes: &[u8], last: Option<Newcomers>) {
        let Some(transfer) = self.stay.transfer.as_mut().filter(|transfer| transfer.from == from) else {
            return;
        };
        transfer.bytes.extend_from_slice(bytes);
        transfer.weight += bytes.len();
        let Some(newcomers) = last else { return };
        let Some(transfer) = self.stay.transfer.take() else { return };
        let Some(ledger) = Ledger::decode(&transfer.bytes) else {
            tracing::error!("what node {from} remembers of the cluster's units makes no sense");
            return self.give_up(Output::Part);
        };
        self.stay.ledger = Some(ledger);
        self.servers.is_catching_up = true;
        transfer.since.iter().for_each(|news| self.enter(news));
        self.servers.is_catching_up = false;
        let Some(ledger) = &mut self.stay.ledger else { return };
        ledger.informed(&newcomers);
        if ledger.keepers.contains_key(&self.me) {
            self.servers.follow_all(ledger);
        } else {
            // It was meant for an earlier stay of this node.
            self.stay.ledger = None;
        }
    }

    /// News go into the ledger.
    fn enter(&mut self, news: &News) {
        let Some(ledger) = &mut self.stay.ledger else { return };
        match news {
            News::Members(members) => ledger.regroup(members),
            News::Harmless(life) => ledger.harmless(life.node),
            News::Message { from, bytes } => match decode(*from, bytes) {
                Some(Message::Unit { name, id, op }) => return self.enter_op(*from, &name, id, &op),
                Some(Message::Stored(stamp)) => ledger.stored(*from, stamp),
                Some(Message::Offer(to)) if *from == self.me && self.stay.is_offering => {
                    return self.hand_on(to);
                }
                Some(Message::Part { last: Some(to), .. }) => {
                    self.stay.is_offering &= *from != self.me;
                    ledger.informed(&to);
                }
                _ => return,
            },
            _ => return,
        }
        self.servers.follow_all(ledger);
    }

    fn enter_op(&mut self, from: NodeId, name: &str, id: u64, op: &Op) {
        let Some(ledger) = &mut self.stay.ledger else { return };
        let applied = ledger.apply(from, name, op);
        self.servers.applied(ledger, (from, id), (name, op), applied);
        self.servers.follow(ledger, name);
    }

    fn hand_on(&mut self, to: Newcomers) {
        // Numbers, texts and lists of known length: nothing that postcard refuses.
        let all =
            self.stay.ledger.as_ref().and_then(|ledger| postcard::to_stdvec(ledger).ok()).unwrap_or_default();
        let mut parts: Vec<&[u8]> = all.chunks(PART_BYTES).collect();
        let last = parts.pop().unwrap_or_default();
        parts.into_iter().for_each(|part| self.send(&Message::Part { bytes: part.to_vec(), last: None }));
        self.send(&Message::Part { bytes: last.to_vec(), last: Some(to) });
    }

    /// Does what is due.
    fn tend(&mut self) {
        if self.stay.transfer.as_ref().is_some_and(|transfer| transfer.weight > TRANSFER_BYTES_MAX) {
            tracing::error!("too much happens to the cluster's units while this node is told of them");
            self.give_up(Output::Part);
        }
        if self.servers.cuts == 0
            && let Some(ending) = self.ending.take()
        {
            self.servers.give_up();
            self.outputs().push_back(ending);
        }
        if self.stay.ledger.is_none() {
            self.greet();
            self.resume();
        }
        self.fences.tend(self.stay.ledger.as_ref(), &mut self.servers.outputs);
        let Some(ledger) = &self.stay.ledger else { return };
        let offers = !self.stay.is_offering && ledger.keepers.keys().next() == Some(&self.me);
        let newcomers = if offers { ledger.newcomers() } else { Vec::new() };
        let may_store = self.stay.written.is_some() || self.fences.is_enforced();
        if may_store && !self.is_storing && self.stay.written != Some(ledger.stamp) {
            let kept = ledger.kept();
            (self.is_storing, self.stay.written, self.file) =
                (true, Some(kept.stamp), File::Whole(kept.clone()));
            self.outputs().push_back(Output::Store(kept));
        }
        if !newcomers.is_empty() {
            self.stay.is_offering = true;
            self.send(&Message::Offer(newcomers));
        }
    }

    /// Says what its file has, once that is durable.
    fn greet(&mut self) {
        let Some(members) = self.stay.members.as_ref().filter(|_| !self.stay.has_greeted && !self.is_storing)
        else {
            return;
        };
        let have = match &self.file {
            File::Missing => Have::Missing(self.configured.clone()),
            File::Damaged => Have::Damaged,
            File::Whole(kept) => Have::Whole(kept.stamp, kept.keepers.clone()),
        };
        self.send(&Message::Hello { place: members.place, have });
        self.stay.has_greeted = true;
    }

    fn resume(&mut self) {
        let stay = &mut self.stay;
        let (Some(finding), Some(members)) = (stay.finding(), &stay.members) else { return };
        // One that is feared may still serve, and no ledger would know.
        if finding.latest != self.me || !stay.feared.is_empty() || !(finding.is_certain() || stay.is_accepted)
        {
            return;
        }
        if !finding.is_certain() {
            tracing::warn!(
                "reservations of the cluster's units are as this node stored them last, by an administrator's word"
            );
        }
        let kept = if let File::Whole(kept) = &self.file { kept.clone() } else { Kept::default() };
        // By the cluster's epoch it is later than what a node has stored that was not waited for.
        let ledger = stay.ledger.insert(Ledger::resume(kept, stay.epoch, self.me, members));
        stay.transfer = None;
        self.servers.follow_all(ledger);
    }
}

fn decode(from: NodeId, bytes: &[u8]) -> Option<Message> {
    let message = Message::decode(bytes);
    if message.is_none() {
        tracing::warn!("node {from} says something of the cluster's units that this release does not know");
    }
    message
}
