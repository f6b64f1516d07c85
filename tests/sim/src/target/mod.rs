//! A simulated target node, which plays the role of the daemon's engine on a virtual clock. It drives the session state machine,
//! runs tasks on channels of virtual disks, executes task management and stores the LUNs' persistent state.
//!
//! Each [`Mutation`] adds one deliberate bug, to test the simulator itself.

mod continuity;
mod directory;
mod fast_path;
mod fence;
mod mutation;
mod sockets;
mod task_management;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{BlockDevice, Channel, ChannelContext, CompletionHandler, Op, Pool, Request, WriteLossTracker};
use continuity::IntactSince;
use directory::SimDirectory;
use iscsi::params::NegotiationSettings;
pub use mutation::Mutation;
use target_core::scsi::{
    AbortScope, Command, IoOp, ItNexusLun, LogicalUnit, LuConfig, LunInventory, Nexus, NexusId, ScsiReply,
    StepContext, Task, TaskInput, TaskStep,
};
use target_core::session::{
    ConnId, MachineConfig, PeerInfo, RxBatch, SessionId, SessionMachine, TargetAction, TaskId, TmfId, TxBatch,
};
use world::streams::{LinkId, LinkSide, StreamNetwork};
use world::{FaultDevice, Trace};

/// Calls the session state machine with the node's context.
macro_rules! machine {
    ($self:ident, $method:ident $(, $arg:expr)*) => {{
        let mut cx = target_core::session::MachineContext {
            now: $self.now,
            pool: &$self.pool,
            entropy: &mut $self.entropy,
            directory: &mut $self.directory,
        };
        $self.state_machine.$method(&mut cx $(, $arg)*)
    }};
}
use machine;

/// The name of the only target.
pub const TARGET: &str = "iqn.2026-11.plinth.sim:target";
/// The target's portal group.
const PORTAL_GROUP: u16 = 1;

/// The configuration of a target node.
#[derive(Clone, Debug)]
pub struct TargetConfig {
    /// The parameters that the target negotiates.
    pub params: NegotiationSettings,
    /// The NOP-In interval in seconds, or 0 for none.
    pub nop_interval: u32,
    /// The logical block size in bytes.
    pub block_bytes: u32,
    /// The number used in the first LUN's name. LUN names are unique across the simulation.
    pub first_lun: usize,
    /// Whether writes from different sessions are ordered. Ordering would hide bugs in fencing or in an initiator.
    pub orders_writes: bool,
    /// The time since which the LUNs claim to have kept every completed write.
    pub intact_since: Mono,
    /// The deliberate bug, if any.
    pub mutation: Option<Mutation>,
}

struct SimLun {
    lu: Arc<LogicalUnit>,
    channel: Rc<dyn Channel>,
    disk: FaultDevice,
}

struct Session {
    nexus: Nexus,
    incarnation: Option<base::NodeIncarnation>,
    nexus_luns: Vec<ItNexusLun>,
}

struct RunningTask {
    id: Option<TaskId>,
    lun: usize,
    task: Task,
    aborted: bool,
    busy: bool,
    incarnation: Option<base::NodeIncarnation>,
    /// Used only by mutations.
    session: SessionId,
    retry: Option<Command>,
    last_tried_session: SessionId,
}

struct Conn {
    id: ConnId,
    inbox: VecDeque<u8>,
    ended: bool,
    failed: bool,
    armed: Option<RxBatch>,
    /// Request receive buffers in the next iteration.
    rearm: bool,
    sending: Option<TxBatch>,
    transmit: bool,
}

enum AbortCompletion {
    Tmf(TmfId),
    Task(u64),
}

struct AbortJob {
    open: usize,
    after: AbortCompletion,
}

/// Persistent state in flight to the node's own disk.
struct PendingStateWrite {
    at: Mono,
    key: u64,
    lun: usize,
    bytes: Vec<u8>,
}

#[derive(Default)]
struct CompletionQueue(RefCell<Vec<(u64, Request)>>);

impl CompletionHandler for CompletionQueue {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

/// A simulated target with its LUNs, sessions and tasks.
pub struct Target {
    state_machine: SessionMachine,
    directory: SimDirectory,
    entropy: SeededRandom,
    random: SeededRandom,
    pool: Pool,
    context: ChannelContext,
    finished: Rc<CompletionQueue>,
    luns: Vec<SimLun>,
    sessions: BTreeMap<SessionId, Session>,
    tasks: BTreeMap<u64, RunningTask>,
    by_id: BTreeMap<TaskId, u64>,
    wakeups: Arc<Mutex<Vec<u64>>>,
    persisting: Vec<PendingStateWrite>,
    /// The contents of the node's own disk: the state of each LUN, followed by the fenced incarnations.
    durable: Vec<Vec<u8>>,
    /// Paused tasks, with the times at which they resume.
    paused_tasks: Vec<(Mono, u64)>,
    jobs: BTreeMap<u64, AbortJob>,
    conns: BTreeMap<LinkId, Conn>,
    links: BTreeMap<ConnId, LinkId>,
    next: u64,
    now: Mono,
    mutation: Option<Mutation>,
    swapped: Option<Vec<u8>>,
    leaked: Vec<block::Buf>,
}

impl Target {
    /// Starts a node, with a disk and the persisted state for each LUN.
    pub fn start(
        now: Mono,
        config: &TargetConfig,
        disks: &[FaultDevice],
        durable: &[Vec<u8>],
        seed: u64,
    ) -> Result<Self, crate::Failure> {
        let context = ChannelContext::in_memory_only();
        let pool = context.pool.clone();
        let mut units = Vec::new();

        for (i, disk) in disks.iter().enumerate() {
            let name = config.first_lun + i;
            let lu_config = LuConfig {
                block_bytes: config.block_bytes,
                serial: format!("sim{name}"),
                scsi_id: format!("sim{name}"),
                naa: [0x60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, name as u8],
                thin: true,
                ..LuConfig::default()
            };

            let lu = LogicalUnit::new(lu_config, disk.geometry(), disk.features());
            lu.report_continuity(Box::new(IntactSince(config.intact_since)));
            if !config.orders_writes {
                lu.disable_write_order();
            }

            if let Some(state) = durable.get(i).filter(|s| !s.is_empty())
                && let Err(e) = lu.restore(state)
            {
                crate::fail!("LUN {i} cannot restore its own persistent state: {e}");
            }

            let channel = match disk.open(&context) {
                Ok(channel) if config.mutation == Some(Mutation::ForgetLosses) => channel,
                Ok(channel) => {
                    let error_source = disk.clone();
                    let volatile = disk.features().volatile_cache;
                    Arc::new(WriteLossTracker::default()).guard(
                        channel,
                        volatile,
                        Some(Box::new(move || error_source.take_writeback_error())),
                    )
                }
                Err(e) => crate::fail!("cannot open a channel to disk {i}: {e}"),
            };

            units.push(SimLun { lu, channel, disk: disk.clone() });
        }

        Ok(Target {
            state_machine: SessionMachine::new(MachineConfig::default()),
            directory: SimDirectory {
                config: config.clone(),
                sessions: BTreeMap::new(),
                last_tsih: 0,
                fenced: durable.get(units.len()).map_or_else(Vec::new, |persisted| fence::restore(persisted)),
            },
            entropy: SeededRandom::new(seed ^ 0x656e_7472),
            random: SeededRandom::new(seed ^ 0x676c_7565),
            pool,
            context,
            finished: Rc::default(),
            durable: (0..=units.len()).map(|i| durable.get(i).cloned().unwrap_or_default()).collect(),
            luns: units,
            sessions: BTreeMap::new(),
            tasks: BTreeMap::new(),
            by_id: BTreeMap::new(),
            wakeups: Arc::default(),
            persisting: Vec::new(),
            paused_tasks: Vec::new(),
            jobs: BTreeMap::new(),
            conns: BTreeMap::new(),
            links: BTreeMap::new(),
            next: 0,
            now,
            mutation: config.mutation,
            swapped: None,
            leaked: Vec::new(),
        })
    }

    /// Kills the node, and returns the state that its own disk has persisted.
    pub fn kill(mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.durable)
    }

    /// Returns when the next timer expires.
    pub fn next_deadline(&self) -> Mono {
        let persisted = self.persisting.iter().map(|p| p.at).min().unwrap_or(Mono::NEVER);
        let pause = self.paused_tasks.iter().map(|p| p.0).min().unwrap_or(Mono::NEVER);
        self.state_machine.next_deadline().min(persisted).min(pause)
    }

    /// Returns the number of unfinished tasks.
    pub fn tasks(&self) -> usize {
        self.tasks.len()
    }

    /// Returns the number of sessions.
    pub fn sessions(&self) -> usize {
        self.state_machine.sessions().count()
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.conns.len()
    }

    /// Returns the number of buffer bytes in use.
    pub fn used_bytes(&self) -> usize {
        self.pool.used_bytes()
    }

    /// Accepts a new connection.
    pub fn accept(&mut self, now: Mono, link: LinkId, net: &mut StreamNetwork) {
        self.now = now;
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let peer = PeerInfo { peer: address(40_000), local: address(3260), portal_group: PORTAL_GROUP };
        match machine!(self, accept, peer) {
            Ok(id) => {
                self.links.insert(id, link);
                let conn = Conn {
                    id,
                    inbox: VecDeque::new(),
                    ended: false,
                    failed: false,
                    armed: None,
                    rearm: true,
                    sending: None,
                    transmit: false,
                };

                self.conns.insert(link, conn);
            }
            Err(_) => net.close(now, link, LinkSide::Callee),
        }
    }

    /// Queues received bytes.
    pub fn receive(&mut self, link: LinkId, bytes: &[u8]) {
        if let Some(c) = self.conns.get_mut(&link) {
            c.inbox.extend(bytes);
        }
    }

    /// Marks the link as closed, either gracefully or by a failure.
    pub fn ended(&mut self, link: LinkId, failed: bool) {
        if let Some(c) = self.conns.get_mut(&link) {
            c.ended = true;
            c.failed = failed;
        }
    }

    /// Fails the connections whose link is gone without a close having arrived, as TCP keepalive does.
    pub fn expire_keepalives(&mut self, net: &StreamNetwork) {
        for (_, conn) in self.conns.iter_mut().filter(|(link, conn)| !conn.ended && !net.exists(**link)) {
            conn.ended = true;
            conn.failed = true;
        }
    }

    /// Runs until no more progress is possible at this time.
    pub fn pump(
        &mut self,
        now: Mono,
        net: &mut StreamNetwork,
        trace: &mut Trace,
    ) -> Result<(), crate::Failure> {
        self.now = now;
        if self.state_machine.next_deadline() <= now {
            machine!(self, tick);
        }

        for iteration in 0.. {
            if iteration > 100_000 {
                crate::fail!("the target is in an endless loop without time advancing");
            }

            let mut any = self.completions(trace);
            any |= self.persisted(trace);

            if let Some(at) = self.paused_tasks.iter().position(|p| p.0 <= now) {
                any = true;
                let (_, key) = self.paused_tasks.remove(at);
                self.resume(key, TaskInput::Woken);
            }

            while let Some(action) = self.state_machine.poll_action() {
                any = true;
                self.action(action, net, trace);
            }

            any |= self.sockets(net, trace);
            if !any {
                break;
            }
        }

        let limit = self.sessions.len().max(1)
            * (base::limits::COMMANDS_PER_SESSION_MAX + base::limits::IMMEDIATE_COMMANDS_PER_SESSION_MAX)
                as usize;
        if self.tasks.len() > limit {
            crate::fail!("too many tasks: {} for {} sessions", self.tasks.len(), self.sessions.len());
        }
        Ok(())
    }

    fn completions(&mut self, trace: &mut Trace) -> bool {
        let mut any = self.context.completions.run() > 0;
        let finished = std::mem::take(&mut *self.finished.0.borrow_mut());
        for (key, request) in finished {
            trace.record(
                self.now,
                "disk",
                &[key, request.offset, request.len, u64::from(request.result.is_ok())],
            );
            self.request_done(key, request);
        }

        let wakes = std::mem::take(&mut *base::lock(&self.wakeups));
        any |= !wakes.is_empty();

        for key in wakes {
            if self.mutation == Some(Mutation::LoseWakeup) {
                continue;
            }
            self.resume(key, TaskInput::Woken);
        }
        any
    }

    fn persisted(&mut self, trace: &mut Trace) -> bool {
        let Some(at) = self.persisting.iter().position(|p| p.at <= self.now) else { return false };
        let p = self.persisting.remove(at);
        trace.record(self.now, "persisted", &[p.key, p.bytes.len() as u64]);

        if self.mutation != Some(Mutation::ForgetReservations) || p.lun == self.luns.len() {
            self.durable[p.lun] = p.bytes;
        }

        if let Some(r) = self.tasks.get_mut(&p.key) {
            r.busy = false;
        }

        self.resume(p.key, TaskInput::Persisted(Ok(())));
        true
    }

    fn action(&mut self, action: TargetAction, net: &mut StreamNetwork, trace: &mut Trace) {
        match action {
            TargetAction::Transmit(id) => {
                if let Some(c) = self.conn(id) {
                    c.transmit = true;
                }
            }
            TargetAction::Resume(id) => {
                if let Some(c) = self.conn(id) {
                    c.rearm = true;
                }
            }
            TargetAction::Execute { task, session, lun, command } => {
                trace.record(self.now, "execute", &[task.0, lun, u64::from(command.cdb[0])]);
                self.execute(task, session, lun, command);
            }
            TargetAction::AbortTask { task } => {
                trace.record(self.now, "abort", &[task.0]);
                self.abort(task);
            }
            TargetAction::Manage { tmf, session, lun, function } => {
                trace.record(self.now, "manage", &[tmf.0, lun, function as u64]);
                self.manage(tmf, session, lun, function);
            }
            TargetAction::TasksAborted { token } => self.complete_job_part(token),
            TargetAction::SessionUp { session } => {
                trace.record(self.now, "up", &[session.0]);
                self.session_up(session);
            }
            TargetAction::SessionDown { session, logged_out } => {
                trace.record(self.now, "down", &[session.0]);
                if let Some(s) = self.sessions.remove(&session) {
                    for unit in &self.luns {
                        if logged_out {
                            unit.lu.logged_out(s.nexus.id);
                        }
                        unit.lu.detach(s.nexus.id);
                    }
                }
            }
            // There is only one state machine, so no session can be on another.
            TargetAction::Handover { conn, .. } => machine!(self, drop_connection, conn),
            TargetAction::Close(id) => {
                if let Some(link) = self.links.remove(&id) {
                    trace.record(self.now, "close", &[link.0]);
                    self.conns.remove(&link);
                    net.close(self.now, link, LinkSide::Callee);
                }
            }
        }
    }

    fn conn(&mut self, id: ConnId) -> Option<&mut Conn> {
        self.conns.get_mut(self.links.get(&id)?)
    }

    fn session_up(&mut self, id: SessionId) {
        let Some(info) = self.state_machine.session(id) else { return };
        let key = Arc::clone(&info.key);
        let incarnation = info.incarnation.clone();
        self.next += 1;

        let initiator = target_core::scsi::InitiatorPort { name: key.initiator.to_string(), isid: key.isid };
        let target =
            target_core::scsi::TargetPort { name: key.target.clone(), portal_group: key.portal_group };
        let nexus =
            Nexus { id: NexusId(self.next), initiator: Arc::new(initiator), target: Arc::new(target) };
        let nexus_luns = self.luns.iter().map(|u| u.lu.attach(&nexus)).collect();

        self.sessions.insert(id, Session { nexus, incarnation, nexus_luns });
    }

    fn execute(&mut self, id: TaskId, session: SessionId, lun: u64, command: Command) {
        let inventory = AllLuns(&self.luns);
        let Some(state) = self.sessions.get_mut(&session) else {
            return machine!(self, task_aborted, id);
        };

        let incarnation = state.incarnation.clone();
        let unit = iscsi::lun::decode(lun).map_or(usize::MAX, |n| n as usize);
        let Some(nexus_lun) = state.nexus_luns.get_mut(unit) else {
            let reply = target_core::scsi::no_such_lun(&command, &inventory);
            return machine!(self, task_done, id, reply);
        };

        let again = matches!(self.mutation, Some(Mutation::DropUnitAttention | Mutation::SkipReservations));
        let retry = again.then(|| copy(&command));
        let task = Task::new(nexus_lun, command, &inventory);
        self.next += 1;

        let key = self.next;
        self.by_id.insert(id, key);

        let running = RunningTask {
            id: Some(id),
            lun: unit,
            task,
            aborted: false,
            busy: false,
            incarnation,
            session,
            retry,
            last_tried_session: SessionId(0),
        };

        self.tasks.insert(key, running);
        self.drive(key, TaskInput::Start);
    }

    fn resume(&mut self, key: u64, input: TaskInput) {
        let Some(r) = self.tasks.get(&key) else { return };
        if r.aborted {
            self.finish_aborted(key);
        } else {
            self.drive(key, input);
        }
    }

    fn drive(&mut self, key: u64, input: TaskInput) {
        let mut input = input;
        loop {
            let Some(r) = self.tasks.get_mut(&key) else { return };
            let wakes = &self.wakeups;
            let waker = || -> target_core::scsi::Waker {
                let wakes = Arc::clone(wakes);
                Box::new(move || base::lock(&wakes).push(key))
            };

            let cx = StepContext { now: self.now, pool: &self.pool, waker: &waker };
            match r.task.step(&cx, input) {
                TaskStep::Io { on, op } => {
                    let unit = match on {
                        None => Some(r.lun),
                        Some(lu) => self.luns.iter().position(|u| Arc::ptr_eq(&u.lu, &lu)),
                    };
                    return self.submit(key, unit.unwrap_or(0), op);
                }
                TaskStep::Abort(victims) => {
                    r.busy = true;
                    let unit = r.lun;
                    let session = r.session;
                    let spare = self.sessions.get(&session).map(|s| s.nexus.id);

                    let nexuses = match victims {
                        AbortScope::All => None,
                        AbortScope::Nexuses(list) => Some(list),
                    };

                    return self.start_job(
                        AbortCompletion::Task(key),
                        &[unit],
                        nexuses.as_deref(),
                        spare,
                        false,
                    );
                }
                TaskStep::Persist => {
                    r.busy = true;
                    let bytes = self.luns[r.lun].lu.durable_state();
                    let at = self.now + Duration::from_micros(100 + self.random.below(3000));

                    // Files are written one at a time, as by the daemon's writer.
                    let at = self.persisting.iter().map(|p| p.at).max().unwrap_or(at).max(at);
                    let unit = r.lun;
                    return self.persisting.push(PendingStateWrite { at, key, lun: unit, bytes });
                }
                TaskStep::Confirm => return self.drive(key, TaskInput::Woken),
                TaskStep::Wait => return,
                TaskStep::Pause(at) => return self.paused_tasks.push((at, key)),
                TaskStep::Reply(reply) => {
                    if let Some(id) = r.id.take() {
                        self.deliver(key, id, reply);
                    }
                    input = TaskInput::Replied;
                }
                TaskStep::Done(reply) => {
                    if self.retry(key, &reply) {
                        return self.drive(key, TaskInput::Start);
                    }

                    if let Some(id) = self.tasks.get_mut(&key).and_then(|r| r.id.take()) {
                        self.deliver(key, id, reply);
                    }

                    self.tasks.remove(&key);
                    return;
                }
                TaskStep::Finished => {
                    self.tasks.remove(&key);
                    return;
                }
            }
        }
    }

    /// Reruns a command that should have been refused: in its own session for [`Mutation::DropUnitAttention`], and in the next
    /// session for [`Mutation::SkipReservations`].
    fn retry(&mut self, key: u64, reply: &ScsiReply) -> bool {
        let attention = reply.sense.as_ref().is_some_and(|s| sense_key(s) == Some(6));
        let conflict = reply.status == target_core::scsi::Status::ReservationConflict;
        let Some(r) = self.tasks.get_mut(&key) else { return false };
        let Some(command) = r.retry.as_ref().map(copy) else { return false };

        let session = match self.mutation {
            Some(Mutation::DropUnitAttention) if attention => Some(r.session),
            Some(Mutation::SkipReservations) if conflict => {
                let next = self.sessions.keys().copied().find(|&s| s > r.last_tried_session);
                r.last_tried_session = next.unwrap_or(r.last_tried_session);
                next
            }
            _ => None,
        };

        let unit = r.lun;
        let nexus_lun =
            session.and_then(|s| self.sessions.get_mut(&s)).and_then(|s| s.nexus_luns.get_mut(unit));
        let Some(nexus_lun) = nexus_lun else { return false };

        r.task = Task::new(nexus_lun, command, &AllLuns(&self.luns));
        true
    }

    fn deliver(&mut self, key: u64, id: TaskId, mut reply: ScsiReply) {
        self.by_id.retain(|_, k| *k != key);
        if self.mutation == Some(Mutation::WrongBuffer)
            && let target_core::scsi::DataIn::Bufs(bufs) = &mut reply.data_in
            && let [buf] = &mut bufs[..]
            && self.random.below(8) == 0
        {
            let data = buf.to_vec();
            if let Some(other) = self.swapped.replace(data).filter(|o| o.len() == buf.len()) {
                buf.copy_from_slice(&other);
            }
        }

        if self.mutation == Some(Mutation::LeakBuffers) && self.random.below(50) == 0 {
            self.leaked.push(self.pool.get(4096));
        }

        machine!(self, task_done, id, reply);
    }

    fn submit(&mut self, key: u64, unit: usize, op: IoOp) {
        let write = matches!(op, IoOp::Write { .. });
        let mut request = op.into_request(&self.pool, |_| Some(0)).expect("every LUN has a number");
        if write && self.mutation == Some(Mutation::IgnoreFua) {
            request.op = Op::Write { fua: false };
        }

        if self.mutation == Some(Mutation::LoseWrite) && write && self.random.below(8) == 0 {
            let input = TaskInput::Io { result: Ok(()), bufs: request.bufs, extents: Vec::new() };
            return self.drive(key, input);
        }

        let early = (self.mutation == Some(Mutation::AckWriteEarly) && write)
            || (self.mutation == Some(Mutation::AckFlushEarly) && request.op == Op::Flush);
        if early {
            request.push_frame(Rc::clone(&self.finished) as Rc<dyn CompletionHandler>, u64::MAX);
            self.luns[unit].channel.submit(request);
            let bufs = block::Bufs::new();
            return self.drive(key, TaskInput::Io { result: Ok(()), bufs, extents: Vec::new() });
        }

        if let Some(r) = self.tasks.get_mut(&key) {
            r.busy = true;
        }

        request.push_frame(Rc::clone(&self.finished) as Rc<dyn CompletionHandler>, key);
        self.luns[unit].channel.submit(request);
    }

    fn request_done(&mut self, key: u64, mut request: Request) {
        let Some(r) = self.tasks.get_mut(&key) else { return };
        r.busy = false;

        if self.mutation == Some(Mutation::SwallowErrors) {
            request.result = Ok(());
        }

        if self.mutation == Some(Mutation::LoseWakeup) && self.random.below(200) == 0 {
            return;
        }

        if r.aborted {
            r.task.aborted_io_completed(request.result);
        }

        self.resume(
            key,
            TaskInput::Io { result: request.result, bufs: request.bufs, extents: request.extents },
        );
    }

    fn abort(&mut self, id: TaskId) {
        let Some(&key) = self.by_id.get(&id) else { return };
        let Some(r) = self.tasks.get_mut(&key) else { return };
        if r.task.outlives_abort() {
            r.id = None;
            self.by_id.remove(&id);
            return machine!(self, task_aborted, id);
        }

        r.aborted = true;
        if !r.busy || self.mutation == Some(Mutation::AbortTooEarly) {
            self.finish_aborted(key);
        }
    }

    fn finish_aborted(&mut self, key: u64) {
        let Some(r) = self.tasks.remove(&key) else { return };
        self.by_id.retain(|_, k| *k != key);

        let id = r.id;
        drop(r);

        if let Some(id) = id {
            machine!(self, task_aborted, id);
        }
    }
}

impl Drop for Target {
    /// Discards the I/O in flight without completing it.
    fn drop(&mut self) {
        self.luns.clear();
        self.context.completions.abandon();
    }
}

struct AllLuns<'a>(&'a [SimLun]);

impl LunInventory for AllLuns<'_> {
    fn luns(&self) -> Vec<u64> {
        (0..self.0.len() as u32).filter_map(iscsi::lun::encode).collect()
    }

    fn unit_by_designator(&self, matches: &dyn Fn(&LogicalUnit) -> bool) -> Option<Arc<LogicalUnit>> {
        self.0.iter().find(|u| matches(&u.lu)).map(|u| Arc::clone(&u.lu))
    }
}

fn copy(command: &Command) -> Command {
    Command {
        cdb: command.cdb.clone(),
        attribute: command.attribute,
        expected_in: command.expected_in,
        expected_out: command.expected_out,
        data_out: command.data_out.iter().map(|b| block::Buf::copy_of(b)).collect(),
    }
}

/// The sense key, of either format (SPC-4 4.5).
pub fn sense_key(sense: &[u8]) -> Option<u8> {
    match sense.first()? & 0x7f {
        0x72 | 0x73 => sense.get(1).map(|b| b & 0x0f),
        _ => sense.get(2).map(|b| b & 0x0f),
    }
}
