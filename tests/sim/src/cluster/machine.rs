//! A machine that a node runs on: its clock, its stable storage, its pauses.

use std::collections::VecDeque;

use base::random::SeededRandom;
use base::{Entropy, Epoch, Incarnation, Life, Mono, NodeId};
use ha_conf::ClusterConf;
use ha_node::{Addresses, ClusterKey, Cx, Datagram, Mark, Node, NodeConfig, Output, Stored, View};
use ha_quorum::disk::{self, Disk, DiskConfig};
use world::{Clock, Datagrams};

use super::configuration::Files;

/// When worlds begin, by the calendar.
const START_UNIX: u64 = 1_234_567_890;

/// The addresses of all nodes of a configuration.
pub(super) fn addresses(conf: &ClusterConf, paths: usize) -> Addresses {
    let of = |id| (0..paths).map(|path| Datagrams::address(id, path)).collect();
    conf.nodes.iter().map(|n| (n.id, of(n.id))).collect()
}

/// See the module.
pub(super) struct Machine {
    pub id: NodeId,
    pub node: Option<Node>,
    /// Its part for the quorum disk, where there is one.
    disk: Option<Disk>,
    /// Which start of the node; on stable storage before it begins.
    pub incarnation: u64,
    /// What would be there after a crash.
    pub stored: Stored,
    /// And what is beside it for its next start.
    pub mark: Mark,
    /// Writes that are on their way to stable storage.
    pub writes: VecDeque<Stored>,
    /// When the last of them will be done.
    pub written: u64,
    /// cluster.conf, and what is beside it.
    pub files: Files,
    /// The view that its node told of last. What it says before the next one is about that.
    pub told: Option<View>,
    /// When it started last, and when it stopped if it does not run.
    pub born: u64,
    pub died: Option<u64>,
    /// It does not start again.
    pub broken: bool,
    /// Its process is gone, and it refuses datagrams in its place.
    pub ended: bool,
    /// It does nothing until then.
    pub paused: u64,
    /// When the life came that uses the storage.
    pub uses: Option<Epoch>,
    /// It ends what uses the storage, and begins no write any more.
    pub stops: bool,
    /// As whom it may act in its group, until the node says otherwise; and who is in it.
    pub acts: Option<Life>,
    pub members: Vec<NodeId>,
    /// What its replicator hears of its node.
    pub post: super::replica::Post,
    /// The same for the threads of its volumes.
    pub threads: super::volumes::Post,
    /// Its clock stood still in this life.
    pub froze: bool,
    /// Its power is on.
    pub powered: bool,
    /// How long a write to its stable storage may take beyond the usual time.
    pub slow: u64,
    /// How long it stays away after it left.
    pub rest: u64,
    /// By how many seconds its calendar is wrong.
    pub calendar: i64,
    clock: Clock,
    random: SeededRandom,
    /// When the node is to be called without input.
    deadline: u64,
    disk_deadline: u64,
}

impl Machine {
    pub fn new(id: NodeId, seed: u64, conf: &ClusterConf) -> Machine {
        let mut random = SeededRandom::new(seed ^ u64::from(id.0) << 40);
        let clock = Clock { origin: (1 << 45) + random.below(1 << 50), rate: 995 + random.below(11) };
        Machine {
            id,
            node: None,
            disk: None,
            incarnation: 0,
            stored: Stored::default(),
            mark: Mark::default(),
            writes: VecDeque::new(),
            written: 0,
            files: Files::new(conf),
            told: None,
            born: 0,
            died: Some(0),
            broken: false,
            ended: false,
            paused: 0,
            uses: None,
            stops: false,
            acts: None,
            members: Vec::new(),
            post: super::replica::Post::default(),
            threads: super::volumes::Post::default(),
            froze: false,
            powered: true,
            slow: 0,
            rest: 0,
            calendar: 0,
            clock,
            random,
            deadline: u64::MAX,
            disk_deadline: u64::MAX,
        }
    }

    pub fn start(&mut self, now: u64, paths: usize) {
        self.incarnation += 1;
        (self.born, self.died, self.written, self.ended) = (now, None, 0, false);
        let conf = self.files.conf();
        let config = NodeConfig {
            me: self.id,
            incarnation: Incarnation(self.incarnation),
            key: ClusterKey([7; 32]),
            addresses: addresses(&conf, paths),
            conf,
            file: self.files.file.clone(),
            stored: self.stored.clone(),
            mark: self.mark.clone(),
        };
        let (now, unix) = (self.local(now), self.unix(now));
        let mut cx = Cx { now, unix, entropy: &mut self.random };
        self.node = Some(Node::new(&mut cx, config));
    }

    /// Its clock, for what else runs on it.
    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// What its clock shows then.
    fn local(&self, now: u64) -> Mono {
        self.clock.local(Mono::from_nanos(now))
    }

    /// What its calendar shows.
    fn unix(&self, now: u64) -> u64 {
        (START_UNIX + now / 1_000_000_000).saturating_add_signed(self.calendar)
    }

    /// It stops here and now. Of what was on its way to stable storage, some has arrived.
    pub fn crash(&mut self, now: u64) {
        self.died.get_or_insert(now);
        let arrived = self.random.below(self.writes.len() as u64 + 1) as usize;
        self.writes.truncate(arrived);
        if let Some(last) = self.writes.pop_back() {
            self.stored = last;
        }
        self.writes.clear();
        (self.disk, self.told) = (None, None);
        self.files.crash(self.random.below(8) as usize);
        (self.node, self.uses, self.paused) = (None, None, 0);
        (self.stops, self.froze, self.acts) = (false, false, None);
        self.members.clear();
    }

    /// Lets the node do something, and takes what it wants then.
    pub fn call<T>(
        &mut self,
        now: u64,
        f: impl FnOnce(&mut Node, &mut Cx<'_>) -> T,
    ) -> Option<(T, Vec<Datagram>, Vec<Output>)> {
        let (now, unix) = (self.local(now), self.unix(now));
        let mut cx = Cx { now, unix, entropy: &mut self.random };
        let node = self.node.as_mut()?;
        let result = f(node, &mut cx);
        let outputs = std::iter::from_fn(|| node.poll_output()).collect();
        let datagrams = std::iter::from_fn(|| node.poll_datagram(&mut cx)).collect();
        self.deadline = self.clock.global(node.next_deadline()).as_nanos();
        Some((result, datagrams, outputs))
    }

    /// Its clock stands still for so long from now on. Nobody looks at it before that is over.
    pub fn stop_clock(&mut self, time: u64) {
        self.clock.origin = self.clock.origin.saturating_sub(time);
        self.froze = true;
    }

    /// The quorum disk is there.
    pub fn open_disk(&mut self, now: u64, config: DiskConfig) {
        let cx = disk::Cx { now: self.local(now), unix: self.unix(now) };
        self.disk = Some(Disk::new(cx, config));
    }

    /// Lets the node's part for the quorum disk do something, and takes what it wants then.
    pub fn call_disk(&mut self, now: u64, f: impl FnOnce(&mut Disk, disk::Cx)) -> Vec<disk::Output> {
        let cx = disk::Cx { now: self.local(now), unix: self.unix(now) };
        let Some(disk) = &mut self.disk else { return Vec::new() };
        f(disk, cx);
        let outputs = std::iter::from_fn(|| disk.poll_output()).collect();
        self.disk_deadline = self.clock.global(disk.next_deadline()).as_nanos();
        outputs
    }

    /// When its clock shows that.
    pub fn when(&self, local: Mono) -> u64 {
        self.clock.global(local).as_nanos()
    }

    /// Who is on the quorum disk, as this node sees it.
    pub fn disk_status(&self, now: u64) -> Option<disk::DiskStatus> {
        let cx = disk::Cx { now: self.local(now), unix: self.unix(now) };
        self.disk.as_ref().map(|d| d.status(cx))
    }

    /// When it is to be called without input.
    pub fn due(&self) -> u64 {
        let disk = if self.disk.is_some() { self.disk_deadline } else { u64::MAX };
        if self.node.is_some() { self.deadline.min(disk).max(self.paused) } else { u64::MAX }
    }

    /// The quorum disk's part wants to be called.
    pub fn is_disk_due(&self, now: u64) -> bool {
        self.disk.is_some() && self.disk_deadline <= now
    }
}
