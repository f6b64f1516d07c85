//! The target's end: the real state machine and real LUNs on memory devices, driven as an engine drives them.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use base::Mono;
use base::random::SeededRandom;
use block::{BlockDevice, Channel, ChannelContext, CompletionHandler, MemoryDevice, Request};
use iscsi::params::NegotiationSettings;
use target_core::scsi::{
    IoOp, ItNexusLun, LogicalUnit, LuConfig, LunInventory, Nexus, NexusId, ScsiReply, StepContext, TaskInput,
    TaskStep,
};
use target_core::session::*;

pub const TARGET: &str = "iqn.2026-11.plinth.pair:target";

/// The responses to logins, which tests can change at any time.
pub struct Directory {
    pub params: NegotiationSettings,
    pub auth: AuthPolicy,
    pub discovery: AuthPolicy,
    pub refusal: Option<LoginRefusal>,
    /// Refusals by the port that the initiator connected to.
    pub refusals_by_port: BTreeMap<u16, LoginRefusal>,
    /// The latest fenced incarnation.
    pub fenced: Option<base::NodeIncarnation>,
    pub listing: Vec<TargetListing>,
    pub queue: u32,
    pub nop: (u32, u32),
    sessions: BTreeMap<SessionKey, SessionLocation>,
    last_tsih: u16,
}

impl target_core::session::LoginDirectory for Directory {
    fn discovery_auth(&self) -> AuthPolicy {
        self.discovery.clone()
    }
    fn visible_targets(&self, _: &LoginInitiator) -> Vec<TargetListing> {
        self.listing.clone()
    }
    fn login(&self, initiator: &LoginInitiator, target: &str) -> Result<TargetLogin, LoginRefusal> {
        if let Some(refusal) = self.refusal.as_ref().or(self.refusals_by_port.get(&initiator.local.port())) {
            return Err(refusal.clone());
        }
        if target != TARGET {
            return Err(LoginRefusal::NotFound);
        }

        Ok(TargetLogin {
            tid: 1,
            portal_group: None,
            name: TARGET.into(),
            alias: "a disk".into(),
            auth: self.auth.clone(),
            params: self.params.clone(),
            nop_interval: self.nop.0,
            nop_count: self.nop.1,
            max_queue_cmd: self.queue,
        })
    }
    fn admit(&self, initiator: &LoginInitiator) -> Result<(), target_core::session::FenceScope> {
        match (&initiator.incarnation, &self.fenced) {
            (Some(incarnation), Some(last)) if incarnation.is_covered_by(last) => {
                Err(target_core::session::FenceScope::Incarnation)
            }
            _ => Ok(()),
        }
    }
    fn register_session(&mut self, key: &SessionKey, thread: u32) -> RegisterOutcome {
        if let Some(entry) = self.sessions.get(key) {
            return RegisterOutcome::OnThread(entry.thread);
        }

        self.last_tsih += 1;
        let tsih = self.last_tsih;
        self.sessions.insert(key.clone(), SessionLocation { thread, tsih });

        RegisterOutcome::Registered { tsih }
    }
    fn find_session(&self, key: &SessionKey) -> Option<SessionLocation> {
        self.sessions.get(key).copied()
    }
    fn unregister_session(&mut self, key: &SessionKey, _: u16) {
        self.sessions.remove(key);
    }
}

struct TestLun {
    lu: Arc<LogicalUnit>,
    channel: Rc<dyn Channel>,
}

struct TestLuns<'a>(&'a [TestLun]);

impl LunInventory for TestLuns<'_> {
    fn luns(&self) -> Vec<u64> {
        (0..self.0.len() as u32).filter_map(iscsi::lun::encode).collect()
    }
    fn unit_by_designator(&self, matches: &dyn Fn(&LogicalUnit) -> bool) -> Option<Arc<LogicalUnit>> {
        self.0.iter().find(|u| matches(&u.lu)).map(|u| Arc::clone(&u.lu))
    }
}

#[derive(Default)]
struct CompletionSink(RefCell<Option<Request>>);
impl CompletionHandler for CompletionSink {
    fn complete(&self, _: u64, request: Request) {
        *self.0.borrow_mut() = Some(request);
    }
}

pub struct TargetEnd {
    pub m: SessionMachine,
    pub dir: Directory,
    pub rng: SeededRandom,
    pub context: ChannelContext,
    luns: Vec<TestLun>,
    nexuses: HashMap<SessionId, (NexusId, Vec<ItNexusLun>)>,
    /// Commands wait instead of being run.
    pub holds_commands: bool,
    pub held: Vec<(TaskId, SessionId, u64, target_core::scsi::Command)>,
    /// Aborts and resets are not answered.
    pub ignores_tmfs: bool,
    pub transmit: Vec<ConnId>,
    pub resume: Vec<ConnId>,
    pub closed: Vec<ConnId>,
    /// CDBs that were run.
    pub ran: Vec<Vec<u8>>,
}

macro_rules! call_target {
    ($f:expr, $now:expr, $method:ident $(, $arg:expr)*) => {{
        let pool = $f.context.pool.clone();
        let mut cx = target_core::session::MachineContext { now: $now, pool: &pool, entropy: &mut $f.rng, directory: &mut $f.dir };
        $f.m.$method(&mut cx $(, $arg)*)
    }};
}
pub(crate) use call_target;

impl TargetEnd {
    pub fn new(units: usize) -> TargetEnd {
        let context = ChannelContext::in_memory_only();
        let units = (0..units).map(|i| {
            let device = MemoryDevice::new(64 << 20, 512);
            let config =
                LuConfig { serial: format!("pair{i}"), scsi_id: format!("pair{i}"), ..LuConfig::default() };
            let lu = LogicalUnit::new(config, device.geometry(), device.features());

            TestLun { lu, channel: device.open(&context).unwrap() }
        });

        TargetEnd {
            luns: units.collect(),
            context: context.clone(),
            m: SessionMachine::new(MachineConfig::default()),
            dir: Directory {
                params: NegotiationSettings::default(),
                auth: AuthPolicy::default(),
                discovery: AuthPolicy::default(),
                refusal: None,
                fenced: None,
                refusals_by_port: BTreeMap::new(),
                listing: vec![],
                queue: 128,
                nop: (0, 0),
                sessions: BTreeMap::new(),
                last_tsih: 0,
            },
            rng: SeededRandom::new(11),
            nexuses: HashMap::new(),
            holds_commands: false,
            held: vec![],
            ignores_tmfs: false,
            transmit: vec![],
            resume: vec![],
            closed: vec![],
            ran: vec![],
        }
    }

    pub fn accept(&mut self, now: Mono, port: u16) -> ConnId {
        let peer = PeerInfo {
            peer: "10.0.0.9:40000".parse().unwrap(),
            local: ([10, 0, 0, 1], port).into(),
            portal_group: 1,
        };
        call_target!(self, now, accept, peer).unwrap()
    }

    /// Executes the state machine's actions. Returns whether there were any.
    pub fn execute_actions(&mut self, now: Mono) -> bool {
        if self.m.next_deadline() <= now {
            call_target!(self, now, tick);
        }

        let mut any = false;
        while let Some(action) = self.m.poll_action() {
            any = true;
            match action {
                TargetAction::Transmit(id) => self.transmit.push(id),
                TargetAction::Resume(id) => self.resume.push(id),
                TargetAction::Close(id) => self.closed.push(id),
                TargetAction::Execute { task, session, lun, command } if self.holds_commands => {
                    self.held.push((task, session, lun, command));
                }
                TargetAction::Execute { task, session, lun, command } => {
                    self.execute(now, task, session, lun, command);
                }
                TargetAction::AbortTask { task } => {
                    self.held.retain(|h| h.0 != task);
                    call_target!(self, now, task_aborted, task);
                }
                TargetAction::Manage { .. } if self.ignores_tmfs => {}
                TargetAction::Manage { tmf, .. } => {
                    call_target!(self, now, tmf_done, tmf, TmfResponse::Complete);
                }
                TargetAction::SessionUp { session } => {
                    let key = Arc::clone(&self.m.session(session).unwrap().key);
                    let nexus = Nexus {
                        id: NexusId(session.0),
                        initiator: Arc::new(target_core::scsi::InitiatorPort {
                            name: key.initiator.to_string(),
                            isid: key.isid,
                        }),
                        target: Arc::new(target_core::scsi::TargetPort {
                            name: key.target.clone(),
                            portal_group: 1,
                        }),
                    };

                    let nexus_luns = self.luns.iter().map(|u| u.lu.attach(&nexus)).collect();
                    self.nexuses.insert(session, (nexus.id, nexus_luns));
                }
                TargetAction::SessionDown { session, .. } => {
                    if let Some((nexus, _)) = self.nexuses.remove(&session) {
                        for u in self.luns.iter() {
                            u.lu.detach(nexus);
                        }
                    }
                }
                TargetAction::TasksAborted { .. } => {}
                TargetAction::Handover { .. } => unreachable!("there is only one state machine"),
            }
        }

        any
    }

    /// Runs the held commands in the order that `pick` chooses.
    pub fn release(&mut self, now: Mono, mut pick: impl FnMut(usize) -> usize) {
        self.holds_commands = false;
        while !self.held.is_empty() {
            let at = pick(self.held.len());
            let (task, session, lun, command) = self.held.remove(at);
            self.execute(now, task, session, lun, command);
        }
    }

    fn execute(
        &mut self,
        now: Mono,
        id: TaskId,
        session: SessionId,
        lun: u64,
        command: target_core::scsi::Command,
    ) {
        self.ran.push(command.cdb.to_vec());
        let inventory = TestLuns(&self.luns);
        let unit = iscsi::lun::decode(lun).map_or(usize::MAX, |n| n as usize);
        let entry = self.nexuses.get_mut(&session).and_then(|(_, nexus_luns)| nexus_luns.get_mut(unit));
        let Some(entry) = entry else {
            let reply = target_core::scsi::no_such_lun(&command, &inventory);
            return call_target!(self, now, task_done, id, reply);
        };

        let mut task = target_core::scsi::Task::new(entry, command, &inventory);
        let mut input = TaskInput::Start;
        let reply: ScsiReply = loop {
            let waker = || -> target_core::scsi::Waker { Box::new(|| {}) };
            let cx = StepContext { now, pool: &self.context.pool, waker: &waker };
            input = match task.step(&cx, input) {
                TaskStep::Io { op, .. } => self.io(unit, op),
                TaskStep::Persist => TaskInput::Persisted(Ok(())),
                TaskStep::Done(reply) => break reply,
                other => panic!("{other:?}"),
            };
        };

        call_target!(self, now, task_done, id, reply);
    }

    fn io(&self, unit: usize, op: IoOp) -> TaskInput {
        let mut request = op.into_request(&self.context.pool, |_| Some(0)).unwrap();

        let sink = Rc::new(CompletionSink::default());
        request.push_frame(Rc::clone(&sink) as Rc<dyn CompletionHandler>, 0);
        self.luns[unit].channel.submit(request);
        self.context.completions.run();

        let mut request = sink.0.borrow_mut().take().unwrap();
        TaskInput::Io {
            result: request.result,
            bufs: std::mem::take(&mut request.bufs),
            extents: std::mem::take(&mut request.extents),
        }
    }
}
