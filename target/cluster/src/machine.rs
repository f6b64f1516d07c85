//! One node's state machine: obtains the ledger, persists it and transfers it to new members. [`crate::server`] handles the
//! node's own LUNs.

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

/// Maximum bytes of the ledger in one message.
const PART_BYTES: usize = 96 * 1024;
/// Maximum bytes of a ledger transfer, including the events that arrive during it.
const TRANSFER_BYTES_MAX: usize = 64 << 20;
/// The minimum size that an event counts as toward that limit.
const NEWS_BYTES: usize = 256;

/// Callback that receives the result of an administrator's request.
pub type Told = Box<dyn FnOnce(Result<(), Refusal>) + Send>;

/// Queues an event for [`Machine::handle`]. Can be called from any thread, and never blocks.
pub type Post = Arc<dyn Fn(Event) + Send + Sync>;

/// An input to the state machine.
pub enum Event {
    /// An event from the cluster group.
    News(News),
    /// The state from [`Output::Store`] is durable.
    Stored,
    /// Start serving a LUN as soon as that is allowed.
    Open(Opening),
    /// This node has stopped serving the LUN, and none of its tasks is running. The callback runs once the other nodes know.
    Close(Seat, Told),
    /// A request from a LUN.
    Wish(Seat, Wish),
    /// This node has finished its part of the given round.
    Done(Seat, u64),
    /// [`Output::Cut`] has finished.
    Cut,
    /// Delete the persisted state of the named LUN.
    Forget(String, Told),
    /// Use the latest state file among the current members, without waiting for absent nodes.
    Accept,
    /// This node's target has fenced or unfenced a node. The callback runs once every member has enforced the change.
    Fence(FenceChange, Option<Told>),
    /// This node's target has started, and has these fences in its own file.
    TargetStarted(Vec<Closed>),
    /// [`Output::Enforce`] has finished.
    Enforced,
}

/// An action that the driver must perform. Actions are performed in order.
#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a message to the group.
    Send(Vec<u8>),
    /// Replace the state file, however long that takes, and then report [`Event::Stored`].
    Store(Kept),
    /// Persist the table, make the target refuse the listed nodes and drain their commands, and then report [`Event::Enforced`].
    Enforce(FenceTable),
    /// Abort tasks of a LUN, and report [`Event::Done`] with the given round once they have ended.
    Abort(Seat, Victims, u64),
    /// Drop the sessions that use a LUN without sending any response, and report [`Event::Cut`] once none of its tasks is
    /// running.
    Cut(Seat),
    /// Everything has been released after [`News::Evicted`]: report that to the group.
    Released,
    /// Leave the group; everything has been released. The state machine can be reused for a later membership.
    Part,
}

/// An incoming ledger transfer.
struct Transfer {
    from: NodeId,
    bytes: Vec<u8>,
    /// The events received since the offer.
    since: Vec<News>,
    weight: usize,
}

/// The state of one period of group membership.
#[derive(Default)]
pub(crate) struct Stay {
    pub members: Option<Members>,
    epoch: u64,
    /// Failed nodes that are not fenced yet and may still write.
    pub feared: BTreeSet<NodeId>,
    pub ledger: Option<Ledger>,
    /// What the members without a ledger have reported about their state files since the last membership change.
    files: BTreeMap<NodeId, Have>,
    has_greeted: bool,
    is_accepted: bool,
    transfer: Option<Transfer>,
    is_offering: bool,
    /// The version that was last submitted for persisting.
    written: Option<Stamp>,
}

impl Stay {
    /// Compares the members' state files. `None` unless all members have reported that they have no ledger.
    pub fn finding(&self) -> Option<Finding> {
        let are_all = self.members.as_ref()?.all.iter().all(|id| self.files.contains_key(id));
        Finding::of(&self.files).filter(|_| are_all && self.ledger.is_none())
    }
}

/// One node's state machine for cluster-wide LUN state. The crate documentation describes the protocol.
pub struct Machine {
    pub(crate) me: NodeId,
    configured: BTreeSet<NodeId>,
    file: File,
    is_storing: bool,
    pub(crate) stay: Stay,
    /// Set when the membership has ended: the output to emit once all sessions have been dropped.
    ending: Option<Output>,
    pub(crate) servers: Servers,
    pub(crate) fences: Fences,
}

impl Machine {
    /// Creates a node that is not in the group yet, from the state that it found on disk.
    pub fn new(file: File, fences: FenceTable, post: Post) -> Machine {
        let (configured, stay) = Default::default();
        let me = NodeId(0);
        let (servers, fences) = (Servers::new(post), Fences::new(fences));
        Machine { me, configured, file, is_storing: false, stay, ending: None, servers, fences }
    }

    /// Sets this node's ID and the nodes in its cluster.conf. Call this before a membership's first event, and whenever they
    /// change.
    pub fn configure(&mut self, me: NodeId, nodes: BTreeSet<NodeId>) {
        (self.me, self.servers.me, self.configured) = (me, me, nodes);
    }

    /// Whether this node has the cluster's LUN state.
    pub fn has_ledger(&self) -> bool {
        self.stay.ledger.is_some()
    }

    /// Returns the next action for the driver.
    pub fn poll(&mut self) -> Option<Output> {
        self.servers.outputs.pop_front()
    }

    fn outputs(&mut self) -> &mut VecDeque<Output> {
        &mut self.servers.outputs
    }

    fn send(&mut self, message: &Message) {
        self.outputs().push_back(Output::Send(message.encode()));
    }

    /// Processes an event.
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

    /// Leaves the group, because the driver cannot continue or the ledger cannot be obtained in this membership.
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
            // The transfer was meant for an earlier membership of this node.
            self.stay.ledger = None;
        }
    }

    /// Applies a group event to the ledger.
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
        // Cannot fail: postcard accepts numbers, strings and lists of known length.
        let all =
            self.stay.ledger.as_ref().and_then(|ledger| postcard::to_stdvec(ledger).ok()).unwrap_or_default();
        let mut parts: Vec<&[u8]> = all.chunks(PART_BYTES).collect();
        let last = parts.pop().unwrap_or_default();
        parts.into_iter().for_each(|part| self.send(&Message::Part { bytes: part.to_vec(), last: None }));
        self.send(&Message::Part { bytes: last.to_vec(), last: Some(to) });
    }

    /// Starts whatever work the last event has made possible.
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

    /// Announces the version of this node's state file, once the file is durable.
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
        // An unfenced failed node may still be serving a LUN, and the new ledger would not know.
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
        // Using the cluster's epoch makes this ledger later than any file of a node that was not waited for.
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
