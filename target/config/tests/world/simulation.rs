//! Simulates nodes with real state machines, logical units and tasks on one disk. The group is modeled as per-node message
//! queues. Any set of nodes counts as quorate, so nothing here relies on majorities.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Epoch, Incarnation, Mono, NodeId, NodeIncarnation};
use block::{Buf, Bufs, Features, Geometry, Pool};
use ha_cluster::node::group::{GroupEvent, GroupMembers, MESSAGE_BYTES_MAX};
use target_config::cluster::{
    FenceRequestId, FenceTable, LedgerAction, LedgerError, LedgerEvent, LedgerFile, LedgerMachine,
    LocalLunId, OpenLunRequest, PersistedLedger,
};
use target_core::scsi::cluster::{ClusterRequest, ClusterVerdict};
use target_core::scsi::*;
use world::RandomExt;

pub const BLOCK: usize = 512;

/// A bug that is injected into the state machine's environment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    StoredBeforeDurable,
    FileListsNoOtherHolders,
    AcceptedWithoutAdmin,
    FenceReportedEarly,
    ActsWithoutLease,
    AbortedWithoutWaiting,
    LockedOnOneNode,
    FencesLostAtRestart,
    FencesStayOnOneNode,
}

type EventQueue = Arc<Mutex<VecDeque<LedgerEvent>>>;

struct SimulatedLink {
    lun_id: LocalLunId,
    events: EventQueue,
    is_served: Arc<AtomicBool>,
    has_lease: Arc<AtomicBool>,
    clock: Arc<AtomicU64>,
    mutation: Option<Mutation>,
}

impl std::fmt::Debug for SimulatedLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.lun_id.fmt(f)
    }
}

impl cluster::LunCluster for SimulatedLink {
    fn serves(&self) -> bool {
        self.is_served.load(Ordering::Relaxed)
            && (self.has_lease.load(Ordering::Relaxed) || self.mutation == Some(Mutation::ActsWithoutLease))
    }

    fn now(&self) -> Mono {
        Mono::from_nanos(self.clock.load(Ordering::Relaxed))
    }

    fn submit(&self, request: ClusterRequest) {
        match request {
            ClusterRequest::Lock(_, _, callback) if self.mutation == Some(Mutation::LockedOnOneNode) => {
                callback(ClusterVerdict::Committed);
            }
            request => self.events.lock().unwrap().push_back(LedgerEvent::LunRequest(self.lun_id, request)),
        }
    }
}

struct EmptyInventory;

impl LunInventory for EmptyInventory {
    fn luns(&self) -> Vec<u64> {
        Vec::new()
    }

    fn unit_by_designator(&self, _: &dyn Fn(&LogicalUnit) -> bool) -> Option<Arc<LogicalUnit>> {
        None
    }
}

struct RunningTask {
    id: u64,
    nexus: NexusId,
    task: Task,
    is_woken: Arc<AtomicBool>,
    io: Option<IoOp>,
    next: Option<TaskInput>,
    is_aborted: bool,
}

pub struct SimulatedLun {
    lun_id: LocalLunId,
    pub unit: Arc<LogicalUnit>,
    is_served: Arc<AtomicBool>,
    pub open_result: Arc<Mutex<Option<Result<(), LedgerError>>>>,
    /// The sessions, by initiator.
    sessions: BTreeMap<u8, ItNexusLun>,
    tasks: Vec<RunningTask>,
    /// Actions that run once no aborted task remains.
    deferred: Vec<DeferredAction>,
}

enum DeferredAction {
    Event(LedgerEvent),
    Detach(NexusId),
    Close,
}

pub struct SimulatedDaemon {
    pub machine: LedgerMachine,
    events: EventQueue,
    has_lease: Arc<AtomicBool>,
    inbox: VecDeque<GroupEvent>,
    outbox: VecDeque<Vec<u8>>,
    storing: Option<PersistedLedger>,
    enforcing: Option<FenceTable>,
    /// If set, a pool hangs, and these fences wait for it.
    pub hung_pool: Option<Vec<FenceRequestId>>,
    /// The daemon is in the group, or believes that it is.
    has_joined: bool,
    /// The daemon was evicted, and has not been notified yet.
    has_pending_eviction: bool,
    pub lun: Option<SimulatedLun>,
}

#[derive(Default)]
pub struct SimulatedNode {
    pub daemon: Option<SimulatedDaemon>,
    pub file: Option<Vec<u8>>,
    /// The target's persisted fence table.
    pub fences: Option<FenceTable>,
    /// The node's file writes never complete.
    pub is_stuck: bool,
    /// No thread of the daemon runs, but it stays a member.
    pub is_paused: bool,
}

/// An event that an initiator or the disk observes.
pub enum Observation {
    Reply {
        id: u64,
        node: usize,
        status: Status,
        sense: Vec<u8>,
        data: Vec<u8>,
    },
    /// The command ended without a reply.
    Dropped(u64),
    /// The command's write replaces a block that began with the number `overwritten`.
    Write {
        id: u64,
        overwritten: u64,
    },
}

pub struct Simulation {
    pub random: SeededRandom,
    pub nodes: Vec<SimulatedNode>,
    pub mutation: Option<Mutation>,
    pub members: BTreeSet<usize>,
    pub awaiting_fence: BTreeSet<usize>,
    pub observations: VecDeque<Observation>,
    disk: Vec<u8>,
    /// How much slower file writes are than messages.
    slowness: u64,
    /// A counter for message positions, LUN IDs, nexus IDs and command IDs.
    count: u64,
    /// The time in nanoseconds.
    clock: Arc<AtomicU64>,
    pool: Pool,
}

fn id(node: usize) -> NodeId {
    NodeId(node as u32 + 1)
}

fn incarnation(node: usize) -> NodeIncarnation {
    NodeIncarnation { cluster: "c".into(), node: id(node), incarnation: Incarnation(1), epoch: Epoch(1) }
}

pub fn number(block: &[u8]) -> u64 {
    u64::from_be_bytes(block[..8].try_into().unwrap())
}

impl Simulation {
    pub fn new(seed: u64, nodes: usize, mutation: Option<Mutation>) -> Simulation {
        let (members, awaiting_fence, observations, pool) = Default::default();
        let random = SeededRandom::new(seed);
        let nodes = (0..nodes).map(|_| SimulatedNode::default()).collect();
        Simulation {
            random,
            nodes,
            mutation,
            members,
            awaiting_fence,
            observations,
            disk: vec![0; 8 * BLOCK],
            slowness: [2, 4, 8, 30][seed as usize / 2 % 4],
            count: 0,
            clock: Arc::default(),
            pool,
        }
    }

    fn next(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    /// Advances the clock, and returns the new time.
    pub fn elapse(&self, time: Duration) -> Mono {
        Mono::from_nanos(self.clock.fetch_add(time.as_nanos() as u64, Ordering::Relaxed)) + time
    }

    pub fn daemon(&mut self, node: usize) -> &mut SimulatedDaemon {
        self.nodes[node].daemon.as_mut().unwrap()
    }

    pub fn lun(&mut self, node: usize) -> Option<&mut SimulatedLun> {
        self.nodes[node].daemon.as_mut()?.lun.as_mut()
    }

    pub fn post(&mut self, node: usize, event: LedgerEvent) {
        self.daemon(node).events.lock().unwrap().push_back(event);
    }

    /// Whether the node really serves the LUN and holds a valid lease, regardless of what it believes.
    pub fn serves(&self, node: usize) -> bool {
        let Some(SimulatedDaemon { lun: Some(lun), has_lease, .. }) = &self.nodes[node].daemon else {
            return false;
        };
        lun.is_served.load(Ordering::Relaxed) && has_lease.load(Ordering::Relaxed)
    }

    pub fn has_session(&mut self, (node, initiator): (usize, u8)) -> bool {
        self.lun(node).is_some_and(|lun| lun.sessions.contains_key(&initiator))
    }

    pub fn first_block(&self) -> u64 {
        number(&self.disk)
    }

    fn publish(&mut self, event: &GroupEvent) {
        for node in self.members.clone() {
            self.daemon(node).inbox.push_back(event.clone());
        }
    }

    fn apply_membership(&mut self, joined: Option<usize>, left: Option<usize>) {
        let members = GroupMembers {
            position: self.next(),
            all: self.members.iter().copied().map(id).collect(),
            joined: joined.map(incarnation).into_iter().collect(),
            left: left.map(id).into_iter().collect(),
            awaiting_fence: self.awaiting_fence.iter().copied().map(incarnation).collect(),
        };
        self.publish(&GroupEvent::Members(members));
    }

    pub fn start(&mut self, node: usize) {
        if self.nodes[node].daemon.is_some() {
            return;
        }

        let file = match self.nodes[node].file.as_deref().map(base::stored::from_bytes::<PersistedLedger>) {
            None => LedgerFile::Missing,
            Some(Err(_)) => LedgerFile::Corrupt,
            Some(Ok(mut ledger)) => {
                ledger.check().unwrap();
                if self.mutation == Some(Mutation::FileListsNoOtherHolders) {
                    ledger.ledger_holders = [id(node)].into();
                }

                LedgerFile::Valid(ledger)
            }
        };

        let (events, has_lease, inbox, outbox) = <(EventQueue, _, _, _)>::default();
        let to = Arc::clone(&events);

        if self.mutation == Some(Mutation::FencesLostAtRestart) {
            self.nodes[node].fences = None;
        }

        let fences = self.nodes[node].fences.clone().unwrap_or_else(|| FenceTable::new(self.next()));
        let mut machine =
            LedgerMachine::new(file, fences, Arc::new(move |event| to.lock().unwrap().push_back(event)));
        machine.configure(id(node), (0..self.nodes.len()).map(id).collect());

        let (storing, enforcing, has_joined, has_pending_eviction, lun) = Default::default();
        self.nodes[node].daemon = Some(SimulatedDaemon {
            machine,
            events,
            has_lease,
            inbox,
            outbox,
            storing,
            enforcing,
            hung_pool: None,
            has_joined,
            has_pending_eviction,
            lun,
        });
    }

    /// Removes a node from the group. The node keeps running until its lease expires.
    pub fn evict(&mut self, node: usize) {
        if self.members.remove(&node) {
            self.daemon(node).has_pending_eviction = true;
            self.awaiting_fence.insert(node);
            self.apply_membership(None, Some(node));

            if self.mutation == Some(Mutation::FenceReportedEarly) {
                self.publish(&GroupEvent::Fenced(incarnation(node)));
            }
        }
    }

    /// Expires a node's lease. If the node is still a member, it renews the lease later.
    pub fn suspend(&mut self, node: usize) {
        for daemon in self.nodes[node].daemon.iter() {
            daemon.has_lease.store(false, Ordering::Relaxed);
        }
    }

    pub fn fence(&mut self, node: usize) {
        if self.awaiting_fence.remove(&node) {
            self.suspend(node);
            let tasks = self.lun(node).into_iter().flat_map(|lun| &mut lun.tasks);
            for task in tasks.filter(|task| task.io.is_some()) {
                let result = Err(block::IoErrorKind::Fenced.into());
                task.io = None;
                task.next = Some(TaskInput::Io { result, bufs: Bufs::new(), extents: Vec::new() });
            }

            self.publish(&GroupEvent::Fenced(incarnation(node)));
        }
    }

    pub fn crash(&mut self, node: usize) {
        self.evict(node);
        let Some(daemon) = self.nodes[node].daemon.take() else { return };
        if let Some(ledger) = daemon.storing.filter(|_| self.random.one_in(2)) {
            self.nodes[node].file = Some(base::stored::to_bytes(&ledger).unwrap());
        }

        self.observations
            .extend(daemon.lun.iter().flat_map(|lun| &lun.tasks).map(|task| Observation::Dropped(task.id)));
    }

    /// Crashes all nodes at once, so that none learns of another's failure.
    pub fn power_cut(&mut self) {
        self.members.clear();
        for node in 0..self.nodes.len() {
            self.crash(node);
        }
    }

    /// Makes a node leave the group voluntarily.
    pub fn leave(&mut self, node: usize) {
        if self.members.contains(&node) {
            self.daemon(node).inbox.push_back(GroupEvent::Ended { reason: String::new() });
        }
    }

    pub fn open(&mut self, node: usize, name: &str, is_shared: bool) {
        let lun_id = LocalLunId(self.next());
        let mutation = self.mutation;
        let Some(daemon) = self.nodes[node].daemon.as_mut().filter(|daemon| daemon.lun.is_none()) else {
            return;
        };

        let geometry = Geometry {
            size_bytes: self.disk.len() as u64,
            logical_block_bytes: BLOCK as u32,
            physical_block_bytes: BLOCK as u32,
            optimal_io_bytes: 0,
            discard_granularity_bytes: 0,
        };

        let unit = LogicalUnit::new(LuConfig::default(), geometry, Features::default());
        let (is_served, open_result, sessions, tasks, deferred) =
            <(Arc<AtomicBool>, Arc<Mutex<_>>, _, _, _)>::default();
        let events = Arc::clone(&daemon.events);
        let has_lease = Arc::clone(&daemon.has_lease);
        let clock = Arc::clone(&self.clock);

        unit.attach_to_cluster(
            Box::new(SimulatedLink {
                lun_id,
                events,
                is_served: Arc::clone(&is_served),
                has_lease,
                clock,
                mutation,
            }),
            is_shared,
        );

        unit.set_port_groups(&[1]);
        let lun = daemon.lun.insert(SimulatedLun {
            lun_id,
            unit,
            is_served,
            open_result,
            sessions,
            tasks,
            deferred,
        });

        let unit = Arc::clone(&lun.unit);
        let is_served = Arc::clone(&lun.is_served);
        let to = Arc::clone(&lun.open_result);
        let on_result = Box::new(move |result| *to.lock().unwrap() = Some(result));

        self.post(
            node,
            LedgerEvent::Open(OpenLunRequest {
                lun_id,
                name: name.into(),
                is_shared,
                unit,
                is_served,
                on_result,
            }),
        );
    }

    pub fn close(&mut self, node: usize) {
        if let Some(lun) = self.lun(node) {
            lun.drop_sessions();
            lun.deferred.push(DeferredAction::Close);
        }
    }

    /// Starts a command, and returns its ID. The initiator logs in first if it has no session.
    pub fn command(
        &mut self,
        (node, initiator): (usize, u8),
        cdb: &[u8],
        data_out_bytes: &[u8],
    ) -> Option<u64> {
        let id = self.next();
        let lun = self
            .lun(node)
            .filter(|lun| !lun.deferred.iter().any(|action| matches!(action, DeferredAction::Close)))?;
        let session = lun.sessions.entry(initiator).or_insert_with(|| {
            lun.unit.attach(&Nexus {
                id: NexusId(id),
                initiator: Arc::new(InitiatorPort {
                    name: format!("iqn.2026-01.test:{initiator}"),
                    isid: [1; 6],
                }),
                target: Arc::new(TargetPort { name: format!("iqn.2026-01.test:t{node}"), portal_group: 1 }),
            })
        });

        let data_out =
            (!data_out_bytes.is_empty()).then(|| Buf::copy_of(data_out_bytes)).into_iter().collect();
        let expected_in = if data_out_bytes.is_empty() { 0xffff } else { 0 };
        let expected_out = data_out_bytes.len() as u32;
        let command = Command { cdb: cdb.into(), expected_in, expected_out, data_out, ..Command::default() };
        let nexus = session.nexus().id;

        let task = Task::new(session, command, &EmptyInventory);
        let is_woken = Arc::default();
        let next = Some(TaskInput::Start);
        lun.tasks.push(RunningTask { id, nexus, task, is_woken, io: None, next, is_aborted: false });
        Some(id)
    }

    /// Runs one event of the given kind on a node. Returns false if there was none.
    fn step_node(&mut self, node: usize, kind: u64) -> bool {
        if self.nodes[node].is_paused {
            return false;
        }

        let is_member = self.members.contains(&node);
        let is_stuck = self.nodes[node].is_stuck;
        let Some(daemon) = &mut self.nodes[node].daemon else { return false };

        let event = match kind {
            0 => daemon.events.lock().unwrap().pop_front(),
            1 => daemon.inbox.pop_front().map(LedgerEvent::Group),
            2 if is_member => {
                let Some(bytes) = daemon.outbox.pop_front() else { return false };
                self.publish(&GroupEvent::Message { from: id(node), bytes: bytes.into() });
                return true;
            }
            3 if !is_stuck
                && daemon.enforcing.is_some()
                && (daemon.storing.is_none() || self.random.one_in(2)) =>
            {
                self.nodes[node].fences = daemon.enforcing.take();
                Some(LedgerEvent::Enforced)
            }
            3 if !is_stuck => {
                let Some(ledger) = daemon.storing.take() else { return false };
                self.nodes[node].file = Some(base::stored::to_bytes(&ledger).unwrap());

                if self.mutation == Some(Mutation::StoredBeforeDurable) {
                    return true;
                }

                Some(LedgerEvent::Stored)
            }
            4 if !self.awaiting_fence.contains(&node) => return self.join(node),
            5 => return self.step(node),
            6 => return self.reap(node),
            _ => None,
        };

        let event = match event {
            None => return false,
            Some(LedgerEvent::Fence(change, Some(on_result)))
                if self.mutation == Some(Mutation::FencesStayOnOneNode) =>
            {
                on_result(Ok(()));
                LedgerEvent::Fence(change, None)
            }
            Some(event) => event,
        };

        self.daemon(node).machine.handle(event);
        while let Some(output) = self.daemon(node).machine.poll() {
            self.run_action(node, output);
        }
        true
    }

    /// Lets a node join, learn that it was evicted, or renew its lease.
    pub fn join(&mut self, node: usize) -> bool {
        let is_member = self.members.contains(&node);
        let epoch = Epoch(self.count);
        let daemon = self.daemon(node);
        if std::mem::take(&mut daemon.has_pending_eviction) {
            daemon.inbox.push_back(GroupEvent::Evicted { reason: String::new() });
        } else if !std::mem::replace(&mut daemon.has_joined, true) {
            self.members.insert(node);
            self.apply_membership(Some(node), None);
            self.daemon(node).inbox.push_back(GroupEvent::Active { incarnation: incarnation(node), epoch });
        } else {
            return is_member && !daemon.has_lease.swap(true, Ordering::Relaxed);
        }

        true
    }

    fn run_action(&mut self, node: usize, output: LedgerAction) {
        let mutation = self.mutation;
        let daemon = self.daemon(node);
        let (lun_id, completion) = match output {
            LedgerAction::Send(bytes) => {
                assert!(bytes.len() <= MESSAGE_BYTES_MAX);
                return daemon.outbox.push_back(bytes);
            }
            LedgerAction::Store(ledger) => {
                daemon.storing = Some(ledger);
                if mutation == Some(Mutation::StoredBeforeDurable) {
                    self.post(node, LedgerEvent::Stored);
                }

                return;
            }
            LedgerAction::Enforce(table) => return daemon.enforcing = Some(table),
            LedgerAction::StoreInPools(_, id) => {
                return match &mut daemon.hung_pool {
                    Some(waiting) => waiting.push(id),
                    None => self.post(node, LedgerEvent::StoredInPools(id)),
                };
            }
            LedgerAction::Released | LedgerAction::LeaveGroup => {
                (daemon.has_joined, daemon.has_pending_eviction, daemon.inbox, daemon.outbox) =
                    Default::default();
                self.suspend(node);

                if self.members.remove(&node) {
                    self.apply_membership(None, Some(node));
                    self.publish(&GroupEvent::Fenced(incarnation(node)));
                }

                return;
            }
            LedgerAction::Abort(lun_id, _, round) if mutation == Some(Mutation::AbortedWithoutWaiting) => {
                return self.post(node, LedgerEvent::Done(lun_id, round));
            }
            LedgerAction::Abort(lun_id, victims, round) => {
                for lun in daemon.lun.iter_mut().filter(|lun| lun.lun_id == lun_id) {
                    lun.abort(&victims);
                }
                (lun_id, LedgerEvent::Done(lun_id, round))
            }
            LedgerAction::DropSessions(lun_id) => {
                daemon
                    .lun
                    .iter_mut()
                    .filter(|lun| lun.lun_id == lun_id)
                    .for_each(SimulatedLun::drop_sessions);
                (lun_id, LedgerEvent::SessionsDropped)
            }
        };

        match self.lun(node).filter(|lun| lun.lun_id == lun_id) {
            Some(lun) => lun.deferred.push(DeferredAction::Event(completion)),
            None => self.post(node, completion),
        }
    }

    /// Removes the aborted tasks that have no disk operation in flight.
    fn reap(&mut self, node: usize) -> bool {
        let Some(lun) = self.nodes[node].daemon.as_mut().and_then(|daemon| daemon.lun.as_mut()) else {
            return false;
        };

        let reaped = lun.tasks.extract_if(.., |task| task.is_aborted && task.io.is_none());
        let reaped: Vec<Observation> = reaped.map(|task| Observation::Dropped(task.id)).collect();
        let is_drained = !lun.tasks.iter().any(|task| task.is_aborted);
        let deferred = if is_drained { std::mem::take(&mut lun.deferred) } else { Vec::new() };
        let made_progress = !reaped.is_empty() || !deferred.is_empty();
        let lun_id = lun.lun_id;

        let unit = Arc::clone(&lun.unit);
        self.observations.extend(reaped);

        for action in deferred {
            match action {
                DeferredAction::Event(event) => self.post(node, event),
                DeferredAction::Detach(nexus) => unit.detach(nexus),
                DeferredAction::Close => {
                    self.daemon(node).lun = None;
                    self.post(node, LedgerEvent::Close(lun_id, Box::new(drop)));
                }
            }
        }

        made_progress
    }

    /// Advances one task, or executes its disk operation.
    fn step(&mut self, node: usize) -> bool {
        let Some(lun) = self.nodes[node].daemon.as_mut().and_then(|daemon| daemon.lun.as_mut()) else {
            return false;
        };

        let is_runnable = |task: &RunningTask| {
            !task.is_aborted && (task.next.is_some() || task.is_woken.load(Ordering::Relaxed))
        };
        let ready: Vec<usize> = (0..lun.tasks.len())
            .filter(|&i| lun.tasks[i].io.is_some() || is_runnable(&lun.tasks[i]))
            .collect();
        if ready.is_empty() {
            return false;
        }

        let at = self.random.pick(&ready);
        let running = &mut lun.tasks[at];

        // The disk is slower than the cluster, and sometimes much slower.
        if let Some(op) = running.io.take_if(|_| self.random.one_in(if running.id % 4 == 0 { 40 } else { 3 }))
        {
            let mut read = Bufs::new();
            match op {
                IoOp::Read { offset, len } => {
                    read.push(Buf::copy_of(&self.disk[offset as usize..][..len as usize]));
                }
                IoOp::Write { offset, bufs, .. } => {
                    let to = &mut self.disk[offset as usize..];
                    let bytes = bufs.iter().flat_map(|b| b.iter());
                    self.observations
                        .push_back(Observation::Write { id: running.id, overwritten: number(to) });

                    for (to, from) in to.iter_mut().zip(bytes) {
                        *to = *from;
                    }
                }
                _ => {}
            }

            running.next = Some(TaskInput::Io { result: Ok(()), bufs: read, extents: Vec::new() });
            return true;
        }

        if running.io.is_some() {
            return true;
        }

        let is_woken = &running.is_woken;
        let input = running.next.take().unwrap_or_else(|| {
            is_woken.store(false, Ordering::Relaxed);
            TaskInput::Woken
        });

        let waker = || -> Waker {
            let is_woken = Arc::clone(is_woken);
            Box::new(move || is_woken.store(true, Ordering::Relaxed))
        };
        match running.task.step(&StepContext { now: Mono::ZERO, pool: &self.pool, waker: &waker }, input) {
            TaskStep::Io { op, .. } => running.io = Some(op),
            TaskStep::Wait => {}
            TaskStep::Pause(_) => {
                running.next = Some(TaskInput::Woken);
                return lun.unit.is_served();
            }
            TaskStep::Done(ScsiReply { status, sense, data_in, .. }) => {
                let data = match data_in {
                    DataIn::None => Vec::new(),
                    DataIn::Bytes(bytes) => bytes,
                    DataIn::Bufs(bufs) => bufs.iter().flat_map(|b| b.iter().copied()).collect(),
                };

                let id = lun.tasks.remove(at).id;
                self.observations.push_back(Observation::Reply {
                    id,
                    node,
                    status,
                    sense: sense.unwrap_or_default(),
                    data,
                });
            }
            other => panic!("unexpected task step for a clustered LUN: {other:?}"),
        }

        true
    }

    /// Attempts one random event, which may do nothing.
    pub fn random_step(&mut self) {
        self.elapse(Duration::from_micros(200));
        let node = self.random.below(self.nodes.len() as u64) as usize;
        let kind = self.random.below(7);
        if kind != 3 || self.random.one_in(self.slowness) {
            self.step_node(node, kind);
        }
    }

    /// Runs one pending event, and returns false if there is none.
    pub fn advance(&mut self) -> bool {
        let nodes = self.nodes.len() as u64;
        let first = self.random.below(1 << 20);
        // Try everything twice, because a parked task may have been picked instead of a runnable one.
        (first..first + 14 * nodes).any(|n| self.step_node((n % nodes) as usize, n / nodes % 7))
    }

    pub fn run_until_idle(&mut self) {
        assert!((0..1_000_000).any(|_| !self.advance()), "the simulation never becomes idle");
    }
}

impl SimulatedLun {
    fn abort(&mut self, victims: &AbortScope) {
        let is_victim = |task: &&mut RunningTask| !matches!(victims, AbortScope::Nexuses(ids) if !ids.contains(&task.nexus));
        for task in self.tasks.iter_mut().filter(is_victim) {
            task.is_aborted = true;
        }
    }

    pub fn end_session(&mut self, initiator: u8) {
        let Some(session) = self.sessions.remove(&initiator) else { return };
        self.abort(&AbortScope::Nexuses(vec![session.nexus().id]));
        self.deferred.push(DeferredAction::Detach(session.nexus().id));
    }

    fn drop_sessions(&mut self) {
        while let Some(&initiator) = self.sessions.keys().next() {
            self.end_session(initiator);
        }
    }

    /// Starts a LOGICAL UNIT RESET, and returns the slot that receives the cluster's verdict.
    pub fn reset(&mut self) -> Arc<Mutex<Option<ClusterVerdict>>> {
        let verdict = Arc::new(Mutex::new(None));
        let to = Arc::clone(&verdict);
        self.unit.reset(ResetKind::LogicalUnit);
        self.abort(&AbortScope::All);
        self.unit.submit_to_cluster(ClusterRequest::Reset(Box::new(move |result| {
            *to.lock().unwrap() = Some(result);
        })));
        verdict
    }
}
