//! The simulation's clock and event loop. Users, administrators, the network and faults have their own modules.

mod admin;
mod arbiter;
mod corruption;
mod crashes;
mod disk_checks;
mod disk_faults;
mod network;
mod output;
mod races;
mod resizes;
mod scenarios;
mod split_brain;
mod workload;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use replicator_core::peer::epochs::WriteOrdering;
use replicator_core::peer::state_rules::{FencingPolicy, UNCONFIGURED_STATE};
use replicator_core::peer::sync_decision::{ConnectRefusal, SyncVerdict};
use replicator_core::peer::{AdminAction, CongestionPolicy, DisconnectReason, VolumeConfig};
use replicator_formats::wire::{
    ConnectionState as Conn, DataPacket, DiskState, MetaPacket, ReplicaState, Role,
};
use world::trace::Trace;
use world::{BlockRegister, FaultConfig, FaultDevice, RandomExt, Timeline, TimelineStep};

use crate::invariants::Invariant;
use crate::mutation::Mutation;
use crate::sim_node::{CompletionCollector, SimNode, create};

pub const BLOCK: u64 = 4096;
/// More extents than the activity log has slots.
const EXTENTS: u64 = 12;
const EXTENT: u64 = 4 << 20;
/// Few blocks per extent, so that requests overlap.
const BLOCKS_PER_EXTENT: u64 = 4;
/// The space for metadata, in addition to the extents.
const METADATA_BYTES: u64 = 256 << 10;

/// The parameters of one simulation run.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimPlan {
    pub seed: u64,
    pub primaries: usize,
    pub requests: u32,
    /// The number of link cuts.
    pub link_failures: u32,
    /// The number of consecutive connections that break after a random number of packets.
    pub flaps: u32,
    /// How often one direction of the link becomes slow, on both sockets or on only one.
    pub lags: u32,
    /// How often a ping times out although the link is healthy.
    pub timeouts: u32,
    /// How often one node loses power.
    pub crashes: u32,
    /// How often both nodes lose power at once, preferably during a resync.
    pub blackouts: u32,
    /// How often a disk fails.
    pub disk_errors: u32,
    /// The first node's disk fails at any time, even if it is the only up-to-date one.
    pub fails_only_copy: bool,
    /// Both disks have checksums.
    pub checksums: bool,
    /// How often a block is silently corrupted.
    pub corruptions: u32,
    /// The number of administrator actions.
    pub admin_actions: u32,
    /// The number of verify runs.
    pub verifies: u32,
    /// Both disks grow while they are detached.
    pub grows: bool,
    /// How often both disks grow while they are attached.
    pub resizes: u32,
    /// The space that those resizes add is not resynced.
    pub assumes_clean: bool,
    /// Users also issue discards.
    pub discards: bool,
    /// State packets are sometimes duplicated.
    pub duplicates_states: bool,
    /// After a link failure, the node that loses the fencing race is not powered off. It demotes itself, and rejoins when the link
    /// is restored.
    pub self_fences: bool,
    /// Each node treats its peer as the DRBD kernel module.
    pub drbd: bool,
    /// Uses protocol A over a link that congests quickly, so the writer either enters Ahead mode or waits.
    pub ahead: bool,
    /// Both nodes continue alone for a while.
    pub splits: bool,
    /// Epochs are not batched, even with one primary.
    pub unbatched: bool,
    /// Users rarely flush, and the activity log holds all extents, so that batched epochs reach their limits.
    pub long_epochs: bool,
    pub mutation: Option<Mutation>,
}

impl SimPlan {
    pub fn new(seed: u64) -> SimPlan {
        SimPlan { seed, primaries: 1, requests: 250, ..SimPlan::default() }
    }

    /// Whether the plan includes events that may cause an administrator's request to be rejected.
    fn has_faults(&self) -> bool {
        self.link_failures
            + self.crashes
            + self.admin_actions
            + self.blackouts
            + self.disk_errors
            + self.verifies
            > 0
            || self.flaps + self.timeouts > 0
            || self.grows
    }

    /// Whether nothing but resizes disturbs the users.
    fn only_resizes(&self) -> bool {
        self.resizes > 0 && !self.has_faults()
    }
}

#[derive(Debug)]
pub enum SimPacket {
    Data(DataPacket, Vec<u8>),
    Meta(MetaPacket),
}

#[derive(Debug)]
pub enum SimEvent {
    /// The nodes connect.
    Connect,
    /// A node notices that the connection is lost.
    NoticeDisconnect(usize, u32),
    /// The next packet on the given socket arrives.
    Deliver {
        to: usize,
        data: bool,
        connection: u32,
    },
    /// Old data is written to a disk again.
    StaleWrite {
        to: usize,
        at: u64,
        bytes: Vec<u8>,
    },
    SubmitRequest(usize),
    LinkDown,
    LinkUp,
    /// Packets to one node are delayed, on one socket or on both.
    Lag,
    /// All extra delays end.
    EndLag,
    /// A node's ping times out.
    Timeout,
    /// A node reads end-of-file on a connection that its peer has closed.
    PeerClosed(usize, u32),
    Crash,
    Blackout,
    Start(usize),
    /// A node that lost its peer asks to continue alone.
    Fence(usize, u32),
    /// A node is told to demote itself, because its peer continues.
    ForceDemote(usize, u32),
    /// A node learns that its peer has demoted itself.
    PeerDemoted(usize, u32),
    /// A node that has returned becomes primary again.
    Promote(usize),
    AdminAction,
    Verify,
    Corrupt,
    Scrub,
    /// A disk starts to fail.
    DiskError,
    /// A disk is reattached.
    Attach(usize, u32),
    /// A disk grows.
    Grow(usize),
    /// Both disks grow while they are attached.
    EnlargeDisks,
    CheckSize(usize, resizes::SizeCheck),
    /// A resize waits for a device of this size.
    AwaitResize(usize, u64),
    /// A paused resync or suspended I/O resumes.
    Resume(usize, AdminAction),
}

pub struct PairSimulation {
    pub plan: SimPlan,
    pub time: Timeline<SimEvent>,
    pub random: SeededRandom,
    pub nodes: [SimNode; 2],
    /// The active mutation, which is set once both nodes are ready.
    pub mutation: Option<Mutation>,
    /// Resync data, by byte offset.
    pub resync_data: BTreeMap<u64, Vec<u8>>,
    /// The packets in transit to each node, on the meta socket and on the data socket.
    sockets: [[VecDeque<SimPacket>; 2]; 2],
    /// The arrival time of the last packet in each queue of `sockets`.
    arrivals: [[Mono; 2]; 2],
    /// The extra delay of each queue of `sockets`.
    lags: [[Duration; 2]; 2],
    /// The number of the current connection.
    connection_number: u32,
    /// Whether each node considers the connection to be up.
    is_up: [bool; 2],
    /// The number of packets until the connection breaks.
    breaks_in: Option<u64>,
    /// The number of further connections that will break after a random number of packets.
    flaps: u32,
    /// Nodes without power.
    is_powered_off: [bool; 2],
    /// Each node's incarnation number.
    incarnations: [u32; 2],
    /// The nodes that should be primary.
    is_primary: [bool; 2],
    pending_fences: u32,
    /// The node that has claimed the right to continue alone. Cleared once its peer has demoted itself.
    claim: Option<usize>,
    /// The connection is lost, although the nodes may not have noticed yet.
    is_connection_lost: bool,
    is_link_down: bool,
    is_connecting: bool,
    /// Unflushed writes may have been lost, as when both nodes lose power. Users wait until the nodes are back in sync.
    is_blackout: bool,
    /// How many more times a blackout is postponed to wait for a resync.
    postponements: u32,
    /// Whether each node was a resync target at the time of the blackout.
    was_target: [bool; 2],
    /// The disks that will be larger when they are reattached.
    grows: [bool; 2],
    /// The disks that have failed.
    has_failed: [bool; 2],
    /// For each node, the value of `clock` when it last lost a primary peer while its own disk was not up to date.
    primary_lost_at: [u64; 2],
    /// The node whose disk is failing.
    failing_disk_node: Option<usize>,
    /// The offsets of the blocks that were silently corrupted on each disk.
    ever_corrupted: [BTreeSet<u64>; 2],
    registers: BTreeMap<u64, BlockRegister>,
    pending_requests: BTreeMap<u64, (usize, workload::UserRequest)>,
    /// A logical clock for the users' history, which counts all their actions.
    clock: u64,
    requests_left: u32,
    refused: Vec<DisconnectReason>,
    /// The number of blocks that were corrupted on one disk.
    corrupted_blocks: u64,
    /// The number of differing blocks that each verify found.
    verify_results: Vec<u64>,
    /// The connection ended with a graceful disconnect.
    disconnected_gracefully: bool,
    /// Each node's handshake decision, with the number of the connection.
    handshake_decisions: [Option<(u32, Result<SyncVerdict, ConnectRefusal>)>; 2],
    /// The node that connects with discard-my-data.
    discard_my_data: Option<usize>,
    users: Rc<CompletionCollector>,
    config: VolumeConfig,
    trace: Trace,
}

pub fn us(n: u64) -> Duration {
    Duration::from_micros(n)
}

pub fn config() -> VolumeConfig {
    VolumeConfig { log_extents: 7, cached_pages: 1, resync_window_bytes: 1 << 20, ..VolumeConfig::default() }
}

pub fn disk(seed: u64) -> FaultDevice {
    let disk = FaultDevice::new(FaultConfig::harsh(EXTENTS * EXTENT + METADATA_BYTES, 512, seed));
    create(&disk);
    disk.without_redundant_writes()
}

/// Returns the byte offset of a block.
pub fn block_offset(number: u64) -> u64 {
    number / BLOCKS_PER_EXTENT * EXTENT + number % BLOCKS_PER_EXTENT * BLOCK
}

/// All blocks that users access.
fn blocks() -> std::ops::Range<u64> {
    0..EXTENTS * BLOCKS_PER_EXTENT
}

macro_rules! trace_event {
    ($self:ident, $($args:tt)*) => { $self.trace.log($self.time.now(), format_args!($($args)*)) };
}
pub use admin::skip_initial_sync_on_connect;
pub use network::connection_parameters;
pub use split_brain::run_split_brain;
use trace_event;

pub fn run(plan: SimPlan) {
    let mut world = PairSimulation::new(plan);
    world.run_workload();
}

impl PairSimulation {
    pub fn new(plan: SimPlan) -> PairSimulation {
        let mut random = SeededRandom::new(plan.seed);
        let mut config = config();
        config.rules.two_primaries = plan.primaries == 2;
        config.rules.verifies = true;
        config.uses_write_intent = plan.seed % 5 == 4;

        if plan.long_epochs {
            config.log_extents = 3 * EXTENTS as u16;
        }

        if plan.primaries == 2 || plan.admin_actions > 0 && plan.seed.is_multiple_of(3) {
            config.rules.fencing = FencingPolicy::ResourceAndStonith;
        }

        if plan.ahead && plan.seed % 4 == 3 {
            config.unacked_write_bytes_max = 32 << 10;
        } else if plan.ahead {
            config.congestion = Some(CongestionPolicy { bytes: 32 << 10, extents: 6, disconnects: false });
        }

        if plan.mutation == Some(Mutation::MixEpochs) {
            config.ordering = WriteOrdering::None;
        }

        let store = |n| {
            plan.checksums.then(|| {
                FaultDevice::new(FaultConfig::harsh(
                    checksums::store_bytes(EXTENTS * EXTENT),
                    512,
                    !plan.seed ^ n,
                ))
            })
        };

        let mut node = |n: u64| {
            SimNode::start_with_store(
                disk(random.next_u64()),
                store(n),
                config,
                plan.seed * 2 + n,
                Mono::ZERO,
            )
        };

        let nodes = [node(0), node(1)];
        PairSimulation {
            plan,
            time: Timeline::default(),
            random,
            nodes,
            mutation: None,
            resync_data: BTreeMap::new(),
            sockets: Default::default(),
            arrivals: Default::default(),
            lags: Default::default(),
            connection_number: 0,
            is_up: [false; 2],
            breaks_in: None,
            flaps: 0,
            is_powered_off: [false; 2],
            incarnations: [0; 2],
            is_primary: [false; 2],
            pending_fences: 0,
            claim: None,
            is_connection_lost: false,
            is_link_down: false,
            is_connecting: false,
            is_blackout: false,
            postponements: 0,
            was_target: [false; 2],
            grows: [false; 2],
            has_failed: [false; 2],
            primary_lost_at: [0; 2],
            failing_disk_node: None,
            ever_corrupted: Default::default(),
            registers: BTreeMap::new(),
            pending_requests: BTreeMap::new(),
            clock: 0,
            requests_left: plan.requests,
            refused: Vec::new(),
            corrupted_blocks: 0,
            verify_results: Vec::new(),
            disconnected_gracefully: false,
            handshake_decisions: [None; 2],
            discard_my_data: None,
            users: Rc::default(),
            config,
            trace: Trace::from_trace_env(),
        }
    }

    fn run_workload(&mut self) {
        self.connect_and_promote();
        for node in 0..self.plan.primaries {
            self.time.after(us(10), SimEvent::SubmitRequest(node));
        }

        self.schedule_faults();
        self.run_until_idle("all requests have completed");
        Invariant::ValidPackets
            .check(self.refused.is_empty(), || format!("{:?}: {:?}", self.plan, self.refused));

        if self.plan.resizes > 0 {
            self.check_resized();
        }
        self.check_disks_identical();

        if (self.plan.admin_actions > 0 || self.plan.drbd) && !self.plan.checksums {
            self.corrupt_and_verify();
        }
    }

    /// Connects both nodes, and promotes those that the plan makes primary.
    pub fn connect_and_promote(&mut self) {
        self.run_until_idle("both disks are attached");

        // Skip the initial sync as an administrator would, because both disks are new and identical.
        self.run_admin_action(0, AdminAction::SkipInitialSync);
        self.run_until_idle("both are connected");

        for node in 0..self.plan.primaries {
            let now = self.time.now();
            self.nodes[node].call(now, |r, cx| r.promote(cx, 0, false));
            self.run_until_idle("a node is promoted");
            assert_eq!(self.nodes[node].resource.state(0).unwrap().role, Role::Primary);

            self.is_primary[node] = true;
        }
    }

    fn schedule_faults(&mut self) {
        let plan = self.plan;
        let all: [(u32, fn() -> SimEvent); 12] = [
            (plan.link_failures, || SimEvent::LinkDown),
            (plan.crashes, || SimEvent::Crash),
            (plan.admin_actions, || SimEvent::AdminAction),
            (plan.lags, || SimEvent::Lag),
            (plan.timeouts, || SimEvent::Timeout),
            (plan.blackouts, || SimEvent::Blackout),
            (plan.disk_errors, || SimEvent::DiskError),
            (plan.verifies, || SimEvent::Verify),
            (plan.grows.into(), if plan.seed % 4 < 2 { || SimEvent::Grow(0) } else { || SimEvent::Grow(1) }),
            (plan.corruptions, || SimEvent::Corrupt),
            (plan.checksums.into(), || SimEvent::Scrub),
            (plan.resizes, || SimEvent::EnlargeDisks),
        ];

        for (count, event) in all {
            for _ in 0..count {
                let at = self.random.time(us(1000), us(60_000));
                self.time.after(at, event());
            }
        }

        self.flaps = plan.flaps;
        if plan.flaps > 0 {
            self.breaks_in = Some(self.random.below(300));
        }

        self.postponements = if self.random.one_in(3) { 0 } else { 100 };
        self.mutation = plan.mutation;

        for node in 0..2 {
            self.mutate_node(node);
        }
    }

    /// Reconnects the nodes, and runs until they are idle.
    pub fn reconnect(&mut self) {
        self.drop_connection();
        self.run_until_idle("another connection");
    }

    /// Runs until the simulation is idle.
    pub fn run_until_idle(&mut self, goal: &str) {
        self.run_until(goal, PairSimulation::is_quiescent);
    }

    fn run_until(&mut self, goal: &str, mut is_done: impl FnMut(&mut PairSimulation) -> bool) {
        let end = self.time.now() + Duration::from_secs(100);
        loop {
            self.run_nodes();
            if is_done(self) {
                return;
            }

            let powered_on = self.nodes.iter().zip(self.is_powered_off).filter(|(_, off)| !off);
            let due = powered_on.filter_map(|(n, _)| n.next_deadline()).min().unwrap_or(Mono::NEVER);
            match self.time.next(due, end) {
                TimelineStep::Event(event) => self.handle_sim_event(event),
                TimelineStep::Deadline => {}
                TimelineStep::Finished => break,
            }
        }

        let states = self.nodes.each_mut().map(|n| (n.resource.state(0), n.resource.out_of_sync(0)));
        Invariant::Quiescence.check(is_done(self), || {
            let SimPlan { seed, .. } = self.plan;
            format!(
                "{seed}: {goal}: timed out after 100 s: {states:?}, {:?}, {:?}, next: {:?}",
                self.refused,
                self.pending_requests,
                self.time.planned().next()
            )
        });
    }

    fn is_quiescent(&mut self) -> bool {
        self.time.planned().next().is_none()
            && !self.is_blackout
            && self.pending_requests.is_empty()
            && self.are_idle()
    }

    /// Returns a node's state, or `UNCONFIGURED_STATE` while it is off.
    fn state(&self, node: usize) -> ReplicaState {
        self.nodes[node].resource.state(0).unwrap_or(UNCONFIGURED_STATE)
    }

    /// Whether both nodes are connected and idle.
    fn are_idle(&self) -> bool {
        let connected = |n: &SimNode| n.resource.state(0).is_some_and(|s| s.connection == Conn::Connected);
        self.nodes.iter().all(|n| connected(n) && n.resource.is_idle() && n.disk.next_due().is_none())
            && self
                .nodes
                .iter()
                .flat_map(|node| &node.checksums)
                .all(|checksums| checksums.store.next_due().is_none())
    }

    /// Whether both nodes are connected and up to date.
    fn is_in_sync(&self) -> bool {
        let is_up_to_date = |n: &SimNode| {
            n.resource.state(0).is_some_and(|s| {
                (s.disk, s.peer_disk) == (DiskState::UpToDate, DiskState::UpToDate)
                    && s.connection == Conn::Connected
            })
        };
        !self.is_connection_lost && self.is_up == [true; 2] && self.nodes.iter().all(is_up_to_date)
    }

    /// Runs both nodes until neither can make progress at the current time.
    fn run_nodes(&mut self) {
        loop {
            let now = self.time.now();
            let mut moved = false;

            for node in (0..2).filter(|&node| !self.is_powered_off[node]).collect::<Vec<_>>() {
                moved |= self.nodes[node].process_completions(now);
                for output in self.nodes[node].drain() {
                    moved = true;
                    self.execute_action(node, output);
                }
            }

            if !moved {
                break;
            }
        }

        if self.is_blackout && self.is_in_sync() && self.are_idle() {
            self.end_blackout();
        }

        self.schedule_connect();
    }

    fn handle_sim_event(&mut self, event: SimEvent) {
        let now = self.time.now();
        match event {
            SimEvent::LinkDown | SimEvent::Crash if self.depends_on_peer() => {
                self.time.after(us(5000), event);
            }
            SimEvent::Corrupt => self.corrupt(),
            SimEvent::Scrub => self.scrub(),
            SimEvent::Connect => self.connect(),
            SimEvent::NoticeDisconnect(node, connection) => self.notice_disconnect(node, connection),
            SimEvent::Deliver { to, data, connection } => self.deliver(to, data, connection),
            SimEvent::StaleWrite { to, at, bytes } => self.nodes[to].overwrite(at, &bytes),
            SimEvent::SubmitRequest(node) => self.submit_random_request(node),
            SimEvent::LinkDown => self.fail_link(),
            SimEvent::LinkUp => self.is_link_down = false,
            SimEvent::Lag => self.lag(),
            SimEvent::EndLag => self.lags = Default::default(),
            SimEvent::Timeout => self.time_out(),
            SimEvent::PeerClosed(node, connection) => self.handle_peer_close(node, connection),
            SimEvent::Crash => self.crash_random_node(),
            SimEvent::Blackout => self.black_out(),
            SimEvent::Start(node) => self.start(node),
            SimEvent::Fence(node, incarnation) => self.fence(node, incarnation),
            SimEvent::ForceDemote(node, incarnation) => self.force_demote(node, incarnation),
            SimEvent::PeerDemoted(node, incarnation) => self.handle_peer_demoted(node, incarnation),
            SimEvent::Promote(node) => self.promote(node),
            SimEvent::DiskError => self.inject_disk_error(),
            SimEvent::Attach(node, incarnation)
                if self.incarnations[node] == incarnation && !self.is_powered_off[node] =>
            {
                trace_event!(self, "{node} reattaches its disk");
                self.nodes[node].attach(now);
            }
            SimEvent::Attach(..) => {}
            SimEvent::Grow(node) => self.grow(node),
            SimEvent::EnlargeDisks => self.enlarge_disks(),
            SimEvent::CheckSize(node, check) => self.check_size(node, check),
            SimEvent::AwaitResize(node, bytes) => self.await_resize(node, bytes),
            SimEvent::AdminAction => self.random_admin_action(),
            SimEvent::Verify => self.verify_when_in_sync(),
            SimEvent::Resume(node, action) => self.resume(node, action),
        }
    }
}
