//! The simulated host of a node, with its own clock, stable storage and pauses.

use std::collections::VecDeque;

use base::random::SeededRandom;
use base::{Entropy, Epoch, Incarnation, Mono, NodeId, NodeIncarnation};
use ha_cluster::node::{
    Addresses, ClusterKey, Cx, Datagram, Node, NodeConfig, NodeOutput, PersistedMembership, StartupRecord,
    View,
};
use ha_cluster::quorum::disk::{self, DiskConfig, Qdisk};
use ha_conf::ClusterConf;
use world::{DatagramNetwork, SkewedClock};

use super::configuration::ConfigFile;

/// The Unix time at which simulations start.
const START_UNIX: u64 = 1_234_567_890;

/// The addresses of all nodes of a configuration.
pub(super) fn addresses(conf: &ClusterConf, paths: usize) -> Addresses {
    let of = |id| (0..paths).map(|path| DatagramNetwork::address(id, path)).collect();
    conf.nodes.iter().map(|n| (n.id, of(n.id))).collect()
}

/// A host and the node that runs on it.
pub(super) struct SimHost {
    pub id: NodeId,
    pub node: Option<Node>,
    /// The quorum disk state machine, if a quorum disk is configured.
    disk: Option<Qdisk>,
    /// The node's incarnation, which is persisted before the node starts.
    pub incarnation: u64,
    /// The state that would survive a crash.
    pub stored: PersistedMembership,
    /// The record that the node reads at its next start. It is stored alongside `stored`.
    pub mark: StartupRecord,
    /// Writes in flight to stable storage.
    pub writes: VecDeque<PersistedMembership>,
    /// The time at which the last of these writes completes.
    pub writes_done_at: u64,
    /// cluster.conf and its associated record.
    pub files: ConfigFile,
    /// The last view that the node reported. Its outputs refer to this view until it reports the next.
    pub reported_view: Option<View>,
    /// When the node last started.
    pub started_at: u64,
    /// When the node stopped, if it is down.
    pub stopped_at: Option<u64>,
    /// The host does not boot again until all faults have ended.
    pub stays_down: bool,
    /// The process has exited, and the host refuses datagrams sent to it.
    pub ended: bool,
    /// The host is paused until this time.
    pub paused_until: u64,
    /// While the node uses the storage, the epoch in which its incarnation joined.
    pub uses: Option<Epoch>,
    /// The node is stopping its storage clients and issues no more writes.
    pub is_stopping: bool,
    /// The incarnation under which the group client may act, until the node suspends or evicts the group.
    pub active_as: Option<NodeIncarnation>,
    /// The members of the client's group.
    pub members: Vec<NodeId>,
    /// The events passed from the node to its replicator.
    pub replica_state: super::replica::ReplicaSharedState,
    /// The events passed from the node to its volume threads.
    pub threads: super::volumes::VolumeSharedState,
    /// The clock was stopped during this incarnation.
    pub froze: bool,
    /// The host is powered on.
    pub powered: bool,
    /// The extra time that a write to stable storage may take.
    pub slow: u64,
    /// How long the node stays down after leaving.
    pub downtime: u64,
    /// The error of the wall clock, in seconds.
    pub calendar: i64,
    clock: SkewedClock,
    random: SeededRandom,
    /// When the node's next timer expires.
    deadline: u64,
    disk_deadline: u64,
}

impl SimHost {
    pub fn new(id: NodeId, seed: u64, conf: &ClusterConf) -> SimHost {
        let mut random = SeededRandom::new(seed ^ u64::from(id.0) << 40);
        let clock = SkewedClock { origin: (1 << 45) + random.below(1 << 50), rate: 995 + random.below(11) };
        SimHost {
            id,
            node: None,
            disk: None,
            incarnation: 0,
            stored: PersistedMembership::default(),
            mark: StartupRecord::default(),
            writes: VecDeque::new(),
            writes_done_at: 0,
            files: ConfigFile::new(conf),
            reported_view: None,
            started_at: 0,
            stopped_at: Some(0),
            stays_down: false,
            ended: false,
            paused_until: 0,
            uses: None,
            is_stopping: false,
            active_as: None,
            members: Vec::new(),
            replica_state: super::replica::ReplicaSharedState::default(),
            threads: super::volumes::VolumeSharedState::default(),
            froze: false,
            powered: true,
            slow: 0,
            downtime: 0,
            calendar: 0,
            clock,
            random,
            deadline: u64::MAX,
            disk_deadline: u64::MAX,
        }
    }

    pub fn start(&mut self, now: u64, paths: usize) {
        self.incarnation += 1;
        self.started_at = now;
        self.stopped_at = None;
        self.writes_done_at = 0;
        self.ended = false;

        let conf = self.files.conf();
        let config = NodeConfig {
            me: self.id,
            incarnation: Incarnation(self.incarnation),
            key: ClusterKey::new([7; 32]),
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

    /// Returns the host's clock, for the other components that run on it.
    pub fn clock(&self) -> SkewedClock {
        self.clock
    }

    /// Converts simulation time to the host's monotonic time.
    fn local(&self, now: u64) -> Mono {
        self.clock.local(Mono::from_nanos(now))
    }

    /// Converts simulation time to the host's wall-clock time.
    fn unix(&self, now: u64) -> u64 {
        (START_UNIX + now / 1_000_000_000).saturating_add_signed(self.calendar)
    }

    /// Crashes the host. Some of the writes in flight are persisted.
    pub fn crash(&mut self, now: u64) {
        self.stopped_at.get_or_insert(now);
        let arrived = self.random.below(self.writes.len() as u64 + 1) as usize;
        self.writes.truncate(arrived);

        if let Some(last) = self.writes.pop_back() {
            self.stored = last;
        }

        self.writes.clear();
        self.disk = None;
        self.reported_view = None;
        self.files.crash(self.random.below(8) as usize);
        self.node = None;
        self.uses = None;
        self.paused_until = 0;
        self.is_stopping = false;
        self.froze = false;
        self.active_as = None;
        self.members.clear();
    }

    /// Calls the node and collects its datagrams and outputs.
    pub fn call<T>(
        &mut self,
        now: u64,
        f: impl FnOnce(&mut Node, &mut Cx<'_>) -> T,
    ) -> Option<(T, Vec<Datagram>, Vec<NodeOutput>)> {
        let (now, unix) = (self.local(now), self.unix(now));
        let mut cx = Cx { now, unix, entropy: &mut self.random };
        let node = self.node.as_mut()?;
        let result = f(node, &mut cx);
        let outputs = std::iter::from_fn(|| node.poll_output()).collect();
        let datagrams = std::iter::from_fn(|| node.poll_datagram(&mut cx)).collect();

        self.deadline = self.clock.global(node.next_deadline()).as_nanos();
        Some((result, datagrams, outputs))
    }

    /// Stops the host's clock for `time` from now. Nothing may read the clock before that time has passed.
    pub fn stop_clock(&mut self, time: u64) {
        self.clock.origin = self.clock.origin.saturating_sub(time);
        self.froze = true;
    }

    /// Starts the quorum disk state machine.
    pub fn open_disk(&mut self, now: u64, config: DiskConfig) {
        let cx = disk::Cx { now: self.local(now), unix: self.unix(now) };
        self.disk = Some(Qdisk::new(cx, config));
    }

    /// Calls the quorum disk state machine and collects its outputs.
    pub fn call_disk(&mut self, now: u64, f: impl FnOnce(&mut Qdisk, disk::Cx)) -> Vec<disk::QdiskOutput> {
        let cx = disk::Cx { now: self.local(now), unix: self.unix(now) };
        let Some(disk) = &mut self.disk else { return Vec::new() };
        f(disk, cx);

        let outputs = std::iter::from_fn(|| disk.poll_output()).collect();
        self.disk_deadline = self.clock.global(disk.next_deadline()).as_nanos();
        outputs
    }

    /// Converts the host's monotonic time to simulation time.
    pub fn when(&self, local: Mono) -> u64 {
        self.clock.global(local).as_nanos()
    }

    /// Returns the quorum disk's status as this node sees it.
    pub fn disk_status(&self, now: u64) -> Option<disk::DiskStatus> {
        let cx = disk::Cx { now: self.local(now), unix: self.unix(now) };
        self.disk.as_ref().map(|d| d.status(cx))
    }

    /// Returns when the host's next timer expires.
    pub fn next_deadline(&self) -> u64 {
        let disk = if self.disk.is_some() { self.disk_deadline } else { u64::MAX };
        if self.node.is_some() { self.deadline.min(disk).max(self.paused_until) } else { u64::MAX }
    }

    /// Whether a timer of the quorum disk state machine has expired.
    pub fn is_disk_due(&self, now: u64) -> bool {
        self.disk.is_some() && self.disk_deadline <= now
    }
}
