//! The machine: what comes in, and how the parts hear of each other.

mod configure;
mod device;
mod heard;
mod member;
mod seen;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use base::{Incarnation, Mono, NodeId, ViewId};
use ha_conf::ClusterConf;
use ha_fence::{Fence, Refusal, Slower};
use ha_link::{LinkConfig, Links, Peer};
use ha_membership::{BroadcastError, Membership, MembershipConfig};
use ha_quorum::{LastMan, Rules};

use crate::arbiter::Arbiter;
use crate::configuration::Configuration;
use crate::group::Groups;
use crate::hold::Hold;
use crate::start::Start;
use crate::tally::Tally;
use crate::{Cx, Datagram, Event, NodeConfig, Output, Timing, words};
use member::Lease;

/// The group in which fencing is agreed on.
const FENCE: &str = "fence";
/// The one in which cluster.conf is.
const CONFIGURATION: &str = "configuration";
/// How long a node that leaves waits for the others' word, and then for what it sent to arrive.
const LEAVE_LIMIT: Duration = Duration::from_secs(5);

/// Where a node is on its way out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    /// It stays.
    In,
    /// The users of its groups are to give up what they hold, and part.
    Parting,
    /// The others are to agree that its votes do not count any more.
    Resigns(Mono),
    /// The others are to agree that nobody fences it.
    Asked(Mono),
    /// It said that it goes; that has to arrive.
    Going(Mono),
    /// It is out.
    Gone,
}

/// See the crate.
pub struct Node {
    me: NodeId,
    incarnation: Incarnation,
    conf: ClusterConf,
    timing: Timing,
    addresses: BTreeMap<NodeId, Vec<SocketAddr>>,
    links: Links,
    membership: Membership,
    arbiter: Arbiter,
    hold: Hold,
    last_man: LastMan,
    start: Start,
    fence: Fence,
    configuration: Configuration,
    /// The write after which this node may agree to the cluster.conf that is offered.
    keeping: Option<u64>,
    /// Broadcasts of the node's own groups that are not taken yet.
    said: VecDeque<(&'static str, Vec<u8>)>,
    /// Members of the view that was told last.
    before: Vec<(NodeId, Incarnation)>,
    /// Whether this node may go on, and why, as it was told last.
    quorate: Option<(bool, String)>,
    /// It has to give its state up, and takes part in nothing until then.
    evicted: bool,
    /// Whoever drives it has not said yet that it did.
    holds: bool,
    groups: Groups,
    lease: Option<Lease>,
    /// The view in which this node was paused for too long.
    lapsed: Option<ViewId>,
    way: Way,
    /// It had seen no quorate view before this start.
    is_new: bool,
    /// Peers that refuse this incarnation, because they have seen a later one.
    refused_by: BTreeSet<NodeId>,
    tally: Tally,
    outputs: VecDeque<Output>,
}

fn link_cx<'a>(cx: &'a mut Cx<'_>) -> ha_link::Cx<'a> {
    ha_link::Cx { now: cx.now, entropy: &mut *cx.entropy }
}

fn fence_cx(cx: &Cx<'_>) -> ha_fence::Cx {
    ha_fence::Cx { now: cx.now, unix: cx.unix }
}

/// A group of the node itself.
fn is_own(group: &str) -> bool {
    group == FENCE || group == CONFIGURATION
}

/// What cluster.conf says about votes.
fn rules(conf: &ClusterConf) -> Rules {
    let cman = conf.cman;
    Rules {
        votes: conf.nodes.iter().map(|n| (n.id, n.votes)).collect(),
        device: conf.device_votes().unwrap_or(0),
        // Fewer than there are would make two sides quorate; `two_node` comes with 1.
        expected: cman.expected_votes.filter(|&e| e > conf.all_votes()),
        two_node: cman.two_node,
        wait_for_all: cman.wait_for_all.unwrap_or(false),
        auto_tie_breaker: cman.auto_tie_breaker,
        lower: cman.lower_after_fence.unwrap_or(true),
    }
}

/// votequorum(5): 10 s where nothing else is said.
fn last_man(conf: &ClusterConf) -> LastMan {
    let ms = conf.cman.last_man_standing_window.unwrap_or(10_000);
    LastMan::new(conf.cman.last_man_standing.then(|| Duration::from_millis(ms.into())))
}

fn peers(me: NodeId, conf: &ClusterConf, addresses: &BTreeMap<NodeId, Vec<SocketAddr>>) -> Vec<Peer> {
    let others = conf.nodes.iter().filter(|n| n.id != me);
    others.map(|n| Peer { id: n.id, addresses: addresses.get(&n.id).cloned().unwrap_or_default() }).collect()
}

impl Node {
    /// A node that just started. Nothing of its earlier lives runs any more.
    pub fn new(cx: &mut Cx<'_>, config: NodeConfig) -> Self {
        let NodeConfig { me, incarnation, key, conf, addresses, stored, mark, file } = config;
        let timing = Timing::of(&conf);
        let link = LinkConfig {
            cluster: conf.name.clone(),
            me,
            incarnation,
            key,
            peers: peers(me, &conf, &addresses),
            timers: timing.timers,
        };
        let member = MembershipConfig {
            me,
            incarnation,
            weight: conf.node(me).map_or(0, |n| n.votes),
            stored: stored.clone(),
            consensus: timing.consensus,
            storing: timing.storing,
            settle: timing.settle,
            spread: timing.timers.keepalive,
            silence: timing.timers.deadtime,
            join: timing.join,
            nodes: conf.nodes.len(),
        };
        let configuration = Configuration::new(me, &conf, file);
        let mut arbiter = Arbiter::new(me, rules(&conf), &stored.knowledge);
        arbiter.note(&configuration);
        let mut at = ha_membership::Cx { now: cx.now, judge: &mut arbiter };
        let mut membership = Membership::new(&mut at, member);
        membership.join(&mut at, FENCE);
        membership.join(&mut at, CONFIGURATION);
        let mut fence = Fence::new(fence_cx(cx), me, &conf);
        mark.parted.iter().for_each(|node| fence.expect(*node, Slower::Stopped));
        let mut node = Node {
            me,
            incarnation,
            timing,
            links: Links::new(&mut link_cx(cx), link),
            membership,
            arbiter,
            hold: Hold::default(),
            last_man: last_man(&conf),
            start: Start::new(mark),
            fence,
            configuration,
            keeping: None,
            conf,
            addresses,
            said: VecDeque::new(),
            before: Vec::new(),
            quorate: None,
            evicted: false,
            holds: false,
            groups: Groups::new(me),
            lease: None,
            lapsed: None,
            way: Way::In,
            is_new: stored.is_new(),
            refused_by: BTreeSet::new(),
            tally: Tally::default(),
            outputs: VecDeque::new(),
        };
        node.log(timing.budget().to_string());
        if let Some(why) = node.conf.timers.rare() {
            node.log(format!("heartbeat: WARN: {why}"));
        }
        node.go_on(cx);
        node
    }

    /// A datagram came to this node's address `path`. Whatever it holds.
    pub fn handle_datagram(&mut self, cx: &mut Cx<'_>, path: usize, from: SocketAddr, bytes: &[u8]) {
        self.look(cx);
        self.links.handle_datagram(&mut link_cx(cx), path, from, bytes);
        self.go_on(cx);
    }

    /// The machine at `to` refuses what this node sends there from its address `path`: nobody listens.
    pub fn unheard(&mut self, cx: &mut Cx<'_>, path: usize, to: SocketAddr) {
        self.look(cx);
        self.links.refused(&mut link_cx(cx), path, to);
        if let Some((node, _)) = self.addresses.iter().find(|(_, its)| its.get(path) == Some(&to)) {
            self.fence.expect(*node, Slower::Boots);
        }
        self.go_on(cx);
    }

    /// [`Output::Persist`] is done, and will be there after a crash.
    pub fn persisted(&mut self, cx: &mut Cx<'_>, number: u64) {
        self.look(cx);
        let number = self.hold.stored(number);
        self.stored(cx, number);
        self.go_on(cx);
    }

    fn stored(&mut self, cx: &Cx<'_>, number: Option<u64>) {
        if let Some(number) = number {
            self.member(cx, |m, cx| m.persisted(cx, number));
        }
        if self.keeping.take_if(|number| self.hold.has(*number)).is_some() {
            self.configuration.considered(None);
        }
    }

    /// The end of an [`Output::Run`]. `Ok` only where the device said so.
    pub fn device_done(&mut self, cx: &mut Cx<'_>, id: u64, result: Result<(), String>) {
        self.tally.answered(id, result.is_ok());
        self.look(cx);
        self.fence.device_done(fence_cx(cx), id, result);
        self.go_on(cx);
    }

    /// The end of an [`Output::Run`] whose storage server could not be reached, while this node uses no iSCSI disk.
    pub fn unused_storage_unreachable(&mut self, cx: &mut Cx<'_>, id: u64, why: String) {
        self.tally.answered(id, false);
        self.look(cx);
        self.fence.unused_storage_unreachable(fence_cx(cx), id, why);
        self.go_on(cx);
    }

    /// Time has passed.
    pub fn tick(&mut self, cx: &mut Cx<'_>) {
        self.look(cx);
        if self.links.next_deadline() <= cx.now {
            self.links.tick(&mut link_cx(cx));
            // What the links lost comes before what membership makes of the time.
            self.go_on(cx);
        }
        if self.membership.next_deadline() <= cx.now {
            self.member(cx, |m, cx| m.tick(cx));
        }
        if self.fence.next_deadline() <= cx.now {
            self.fence.tick(fence_cx(cx));
        }
        if self.configuration.next_deadline() <= cx.now {
            self.configuration.tick(cx.now);
        }
        if let Some(away) = self.last_man.given_up(cx.now) {
            self.give_up(cx, &away);
        }
        self.go_on(cx);
    }

    /// When [`Node::tick`] is wanted at the latest.
    pub fn next_deadline(&self) -> Mono {
        let way = match self.way {
            Way::Resigns(until) | Way::Asked(until) | Way::Going(until) => until,
            Way::In | Way::Parting | Way::Gone => Mono::NEVER,
        };
        if self.way == Way::Gone {
            return self.links.next_deadline();
        }
        let parts = self.membership.next_deadline().min(self.fence.next_deadline());
        let parts = parts.min(self.configuration.next_deadline()).min(self.last_man.next_deadline());
        let renew = self.lease.map_or(Mono::NEVER, |lease| lease.renew);
        let parts = parts.min(self.hold.end()).min(renew);
        way.min(parts).min(self.links.next_deadline())
    }

    /// The next datagram to send. To be called until there is none, after whatever else was called.
    pub fn poll_datagram(&mut self, cx: &mut Cx<'_>) -> Option<Datagram> {
        self.links.poll_datagram(&mut link_cx(cx))
    }

    /// What to do next. To be called until there is nothing, after whatever else was called.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The storage refuses this node: it was fenced, and may not have heard of it.
    pub fn refused(&mut self, cx: &mut Cx<'_>) {
        self.look(cx);
        self.evict("the storage refuses this node, so that it was fenced: it gives up its state");
        self.go_on(cx);
    }

    /// All state of before [`Event::Evicted`] is given up: this node joins again without it, once the users of its groups say the
    /// same of theirs.
    pub fn gave_up(&mut self, cx: &mut Cx<'_>) {
        self.look(cx);
        if std::mem::take(&mut self.holds) {
            self.rejoin(cx);
        }
        self.go_on(cx);
    }

    /// Leaves the cluster: everything that used it has ended, but for members of groups, which hear [`crate::group::News::Ended`]. Once they
    /// have parted, and so hold nothing, the others learn that nobody has to fence this node. [`Event::Left`] follows.
    pub fn leave(&mut self, cx: &mut Cx<'_>) {
        self.look(cx);
        if !matches!(self.way, Way::In | Way::Resigns(_)) {
            return;
        }
        self.way = Way::Parting;
        self.groups.end("this node leaves the cluster");
        let waits: Vec<&str> = self.groups.used().collect();
        if !waits.is_empty() {
            self.log(format!("[CPG] this node leaves once it has left its groups: {}", waits.join(", ")));
        }
        self.go_on(cx);
    }

    /// Nothing is held here any more.
    fn ask_to_go(&mut self, cx: &mut Cx<'_>) {
        let is_heard = self.membership.is_operational() && !self.evicted;
        self.way = Way::Asked(cx.now + LEAVE_LIMIT);
        if is_heard {
            self.fence.leave(fence_cx(cx));
        } else {
            self.depart(cx);
        }
    }

    /// Leaves it for good: the others do not expect its votes any more. So the last one of many stays quorate.
    pub fn resign(&mut self, cx: &mut Cx<'_>) {
        self.look(cx);
        if self.is_active() && self.arbiter.quorum.resign(self.me) {
            self.way = Way::Resigns(cx.now + LEAVE_LIMIT);
            self.member(cx, |m, cx| m.insist(cx));
            self.go_on(cx);
        } else {
            self.leave(cx);
        }
    }

    /// A view is there: either without this node's votes, or somebody else proposed it who does not know.
    fn go_on_resigning(&mut self, cx: &mut Cx<'_>, quorate: bool) {
        if quorate && self.arbiter.quorum.counts(self.me) {
            self.member(cx, |m, cx| m.insist(cx));
        } else {
            self.leave(cx);
        }
    }

    /// The others are told; nobody waits for this node any more.
    fn depart(&mut self, cx: &mut Cx<'_>) {
        if matches!(self.way, Way::Asked(_)) {
            self.log(format!("[CMAN] {} leaves the cluster", self.name(self.me)));
            self.way = Way::Going(cx.now + LEAVE_LIMIT);
            self.member(cx, |m, cx| m.shut_down(cx));
        }
    }

    /// `cman_tool expected`: by hand, until somebody comes or goes.
    pub fn set_expected(&mut self, cx: &mut Cx<'_>, expected: u32) -> Result<(), String> {
        self.look(cx);
        self.arbiter.quorum.set_expected(expected)?;
        self.member(cx, |m, cx| m.reconsider(cx));
        self.go_on(cx);
        Ok(())
    }

    /// `fence_node`: like [`Node::fence`], but also runs the devices of a node that is not a member.
    pub fn fence_by_operator(&mut self, cx: &mut Cx<'_>, node: NodeId) -> Result<(), Refusal> {
        self.look(cx);
        let result = self.fence.request_by_operator(fence_cx(cx), node);
        self.go_on(cx);
        result
    }

    /// Fences a member now, whatever it does.
    pub fn fence(&mut self, cx: &mut Cx<'_>, node: NodeId) -> Result<(), Refusal> {
        self.look(cx);
        let result = self.fence.request(fence_cx(cx), node);
        self.go_on(cx);
        result
    }

    /// `fence_ack_manual`: a person says that the node is off.
    pub fn acknowledge(&mut self, cx: &mut Cx<'_>, node: NodeId) -> Result<(), Refusal> {
        self.look(cx);
        let result = self.fence.acknowledge(fence_cx(cx), node);
        self.go_on(cx);
        result
    }

    fn member<T>(
        &mut self,
        cx: &Cx<'_>,
        f: impl FnOnce(&mut Membership, &mut ha_membership::Cx<'_>) -> T,
    ) -> T {
        self.arbiter.note(&self.configuration);
        f(&mut self.membership, &mut ha_membership::Cx { now: cx.now, judge: &mut self.arbiter })
    }

    fn name(&self, node: NodeId) -> String {
        self.conf.node(node).map_or_else(|| format!("node {node}"), |n| n.name.clone())
    }

    fn log(&mut self, text: String) {
        self.outputs.push_back(Output::Log(text));
    }

    fn tell(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    /// Lets the parts hear of each other until none has anything to say.
    fn go_on(&mut self, cx: &mut Cx<'_>) {
        while self.way != Way::Gone {
            if let Some(event) = self.links.poll_event() {
                self.linked(cx, event);
            } else if let Some(output) = self.configuration.poll_output() {
                // Before the next view: what it says is about the members of this one.
                self.reconfigured(cx, output);
            } else if self.fence.set_conf_agreed(fence_cx(cx), self.configuration.has_agreed_fencing()) {
                // After the configuration's outputs, which have passed the file to `fence`.
            } else if let Some(output) = self.membership.poll_output() {
                self.agreed(cx, output);
            } else if let Some(output) = self.fence.poll_output() {
                self.fenced(cx, output);
            } else if !self.say(cx) && !self.go_on_with_groups(cx) && !self.step_out(cx) {
                break;
            }
        }
        if self.membership.is_stuck() {
            self.tell_quorum(false, words::STUCK.into());
        }
        self.tell_groups(cx.now);
    }

    fn tell_quorum(&mut self, quorate: bool, why: String) {
        let before = self.quorate.replace((quorate, why.clone())).map(|told| told.0);
        if before != Some(quorate) {
            self.log(words::quorum(quorate, &why));
            self.tell(Event::Quorum { quorate, why });
        }
    }

    /// Ends what a node that leaves waits for. True where something changed.
    fn step_out(&mut self, cx: &mut Cx<'_>) -> bool {
        let is_told = self.groups.is_told() || self.evicted || !self.membership.is_operational();
        match self.way {
            Way::Parting if self.groups.used().next().is_none() && is_told => {
                self.ask_to_go(cx);
                true
            }
            Way::Resigns(until) if until <= cx.now => {
                self.log(
                    "[CMAN] the others do not agree in time: they may go on expecting this node's votes"
                        .into(),
                );
                self.leave(cx);
                true
            }
            Way::Asked(until) if until <= cx.now => {
                self.log("[CMAN] nobody answers: leaves without the others' word".into());
                self.depart(cx);
                true
            }
            Way::Going(until) if until <= cx.now || self.links.is_flushed() => {
                self.links.close(&mut link_cx(cx));
                self.way = Way::Gone;
                let others = self.before.iter().map(|(id, _)| *id).filter(|id| *id != self.me);
                self.outputs.extend(self.start.left(others).map(Output::Mark));
                self.tell(Event::Left);
                true
            }
            _ => false,
        }
    }

    /// Gives the next broadcast to its group; fencing's to this node alone where there is no other.
    fn say(&mut self, cx: &mut Cx<'_>) -> bool {
        let Some((group, bytes)) = self.said.pop_front() else { return false };
        if group == FENCE && self.arbiter.is_in_race() {
            self.fence.said_alone(fence_cx(cx), &bytes);
            return true;
        }
        match self.member(cx, |m, cx| m.broadcast(cx, group, bytes.clone())) {
            Ok(()) => true,
            Err(BroadcastError::Full) => {
                self.said.push_front((group, bytes));
                false
            }
            Err(why) => {
                self.log(format!("{group}: a message is lost: {why}"));
                true
            }
        }
    }

    /// Asks every fence device whether it works; [`Event::Drilled`] follows.
    pub fn drill(&mut self, cx: &mut Cx<'_>) -> Result<(), Refusal> {
        self.look(cx);
        let result = self.fence.drill(fence_cx(cx));
        self.go_on(cx);
        result
    }
}
