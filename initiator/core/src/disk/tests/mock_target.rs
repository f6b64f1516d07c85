//! A target without a transport: a target/core/src/scsi logical unit on a disk with latency and a volatile cache.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use base::Mono;
use block::{BlockDevice, Bufs, Channel, ChannelContext, CompletionHandler, CompletionQueue, Pool, Request};
use target_core::scsi::{
    self, Attribute, DataIn, InitiatorPort, IoOp, ItNexusLun, LogicalUnit, LuConfig, LunInventory, Nexus,
    NexusId, ScsiReply, StepContext, TargetPort, Task, TaskInput, TaskStep, Waker,
};
use world::{FaultConfig, FaultDevice};

use crate::scsi::{Command, CommandData, CommandOutcome, Status};

/// The LUN field for LUN 1.
pub(crate) const LUN: u64 = 1 << 48;

struct MockInventory(Vec<u64>);

impl LunInventory for MockInventory {
    fn luns(&self) -> Vec<u64> {
        self.0.clone()
    }
    fn unit_by_designator(&self, _: &dyn Fn(&LogicalUnit) -> bool) -> Option<Arc<LogicalUnit>> {
        None
    }
}

#[derive(Default)]
struct CompletionSink(RefCell<Vec<(u64, Request)>>);

impl CompletionHandler for CompletionSink {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

struct RunningTask {
    session: u64,
    task: Task,
    /// The task was aborted, but its last operation may still be in flight on the disk.
    aborted: bool,
    is_discarded: bool,
    on_disk: bool,
}

/// A reply, with the session and token of its command.
pub(crate) struct TargetReply {
    pub(crate) session: u64,
    pub(crate) token: u64,
    pub(crate) outcome: CommandOutcome,
    pub(crate) data: Vec<u8>,
}

/// One logical unit with its simulated disk, sessions and running tasks.
pub(crate) struct MockTarget {
    pub(crate) unit: Arc<LogicalUnit>,
    pub(crate) device: FaultDevice,
    channel: Rc<dyn Channel>,
    completions: CompletionQueue,
    pool: Pool,
    sink: Rc<CompletionSink>,
    /// The sessions, by nexus ID.
    sessions: BTreeMap<u64, ItNexusLun>,
    tasks: BTreeMap<u64, RunningTask>,
    next: u64,
    tokens: BTreeMap<u64, u64>,
    woken_tasks: Arc<Mutex<Vec<u64>>>,
    pub(crate) replies: Vec<TargetReply>,
    pub(crate) now: Mono,
    /// The CDBs received, for tests to inspect.
    pub(crate) log: Vec<[u8; 16]>,
}

impl MockTarget {
    pub(crate) fn new(config: LuConfig, device: FaultConfig) -> MockTarget {
        let device = FaultDevice::new(device);
        let context = ChannelContext::in_memory_only();
        let unit = LogicalUnit::new(config, device.geometry(), device.features());
        unit.disable_write_order();

        MockTarget {
            unit,
            channel: device.open(&context).unwrap(),
            device,
            completions: context.completions,
            pool: context.pool,
            sink: Rc::default(),
            sessions: BTreeMap::new(),
            tasks: BTreeMap::new(),
            next: 0,
            tokens: BTreeMap::new(),
            woken_tasks: Arc::default(),
            replies: Vec::new(),
            now: Mono::ZERO,
            log: Vec::new(),
        }
    }

    /// Logs in through portal group `group`, and returns the session ID.
    pub(crate) fn login(&mut self, group: u16) -> u64 {
        self.next += 1;
        let nexus = Nexus {
            id: NexusId(self.next),
            initiator: Arc::new(InitiatorPort {
                name: "iqn.2026-01.test:i".into(),
                isid: [0, 0, 0, 0, 0, group as u8],
            }),
            target: Arc::new(TargetPort { name: "iqn.2026-01.test:t".into(), portal_group: group }),
        };

        self.sessions.insert(self.next, self.unit.attach(&nexus));
        self.next
    }

    /// Ends a session, and aborts its tasks.
    pub(crate) fn logout(&mut self, session: u64) {
        self.abort(|r| r.session == session);
        self.sessions.remove(&session);
        self.unit.detach(NexusId(session));
    }

    /// Closes a session's connection as stock tgt does: no new commands arrive, but its tasks keep running.
    pub(crate) fn close(&mut self, session: u64) {
        self.sessions.remove(&session);
    }

    fn abort(&mut self, is_affected: impl Fn(&RunningTask) -> bool) {
        self.tasks.retain(|_, r| {
            r.aborted |= is_affected(r);
            !r.aborted || r.on_disk
        });
    }

    /// Aborts all tasks.
    pub(crate) fn abort_all(&mut self) {
        self.abort(|_| true);
    }

    /// Aborts all tasks, and discards the results of their disk operations.
    pub(crate) fn lose_power(&mut self) {
        self.abort_all();
        for r in self.tasks.values_mut() {
            r.is_discarded = true;
        }
    }

    /// Whether an aborted task still has an operation in flight on the disk.
    pub(crate) fn is_settling(&self) -> bool {
        self.tasks.values().any(|r| r.aborted)
    }

    /// Starts a command. The initiator keeps the command's buffers.
    pub(crate) fn command(&mut self, session: u64, token: u64, command: &Command) {
        self.log.push(command.cdb);
        let len = match command.cdb[0] >> 5 {
            0 => 6,
            1 | 2 => 10,
            5 => 12,
            _ => 16,
        };

        let mut target_command = scsi::Command { attribute: Attribute::Simple, ..scsi::Command::default() };
        target_command.cdb.extend_from_slice(&command.cdb[..len]);

        match &command.data {
            CommandData::None => {}
            CommandData::In(_) => target_command.expected_in = command.data.len() as u32,
            CommandData::Out(bufs) => {
                target_command.expected_out = command.data.len() as u32;
                target_command.data_out = bufs.iter().map(|b| block::Buf::copy_of(b)).collect();
            }
        }

        let inventory = MockInventory(vec![LUN]);

        // REPORT LUNS is sent to LUN 0, which has no logical unit.
        if command.lun != LUN && command.cdb[0] != 0xa0 {
            let reply = scsi::no_such_lun(&target_command, &inventory);
            return self.push_reply(session, token, reply);
        }

        let Some(nexus_lun) = self.sessions.get_mut(&session) else { return };
        let task = Task::new(nexus_lun, target_command, &inventory);
        self.next += 1;

        self.tasks.insert(
            self.next,
            RunningTask { session, task, aborted: false, is_discarded: false, on_disk: false },
        );

        self.tokens.insert(self.next, token);
        self.drive(self.next, TaskInput::Start);
    }

    fn push_reply(&mut self, session: u64, token: u64, reply: ScsiReply) {
        let data = match reply.data_in {
            DataIn::None => Vec::new(),
            DataIn::Bytes(b) => b,
            DataIn::Bufs(bufs) => bufs.iter().map(|b| &b[..]).collect::<Vec<_>>().concat(),
        };

        let outcome = CommandOutcome::Completed {
            status: Status::from_code(reply.status as u8),
            sense: reply.sense.unwrap_or_default().into_iter().collect(),
            received: data.len() as u32,
        };

        self.replies.push(TargetReply { session, token, outcome, data });
    }

    fn drive(&mut self, key: u64, mut input: TaskInput) {
        loop {
            let woken = &self.woken_tasks;
            let waker = || -> Waker {
                let woken = Arc::clone(woken);
                Box::new(move || woken.lock().unwrap().push(key))
            };

            let Some(running) = self.tasks.get_mut(&key).filter(|r| !r.aborted) else { return };
            let step =
                running.task.step(&StepContext { now: self.now, pool: &self.pool, waker: &waker }, input);
            input = match step {
                TaskStep::Io { op, .. } => {
                    running.on_disk = true;
                    return self.io(key, op);
                }
                TaskStep::Abort(_) => TaskInput::Aborted,
                TaskStep::Persist => TaskInput::Persisted(Ok(())),
                TaskStep::Wait => return,
                TaskStep::Pause(_) | TaskStep::Confirm => TaskInput::Woken,
                TaskStep::Reply(_) | TaskStep::Finished => {
                    unreachable!("a disk sends no commands that continue in the background")
                }
                TaskStep::Done(reply) => {
                    let session = running.session;
                    self.tasks.remove(&key);
                    let token = self.tokens.remove(&key).unwrap();
                    return self.push_reply(session, token, reply);
                }
            };
        }
    }

    fn io(&mut self, key: u64, op: IoOp) {
        let mut request = op.into_request(&self.pool, |_| Some(0)).unwrap();

        request.push_frame(Rc::clone(&self.sink) as Rc<dyn CompletionHandler>, key);
        self.channel.submit(request);
    }

    /// Advances time, and resumes the tasks whose disk operations have completed.
    pub(crate) fn advance(&mut self, now: Mono) {
        self.now = now;
        self.device.advance(now);

        loop {
            self.completions.run();
            let done = std::mem::take(&mut *self.sink.0.borrow_mut());
            let woken = std::mem::take(&mut *self.woken_tasks.lock().unwrap());
            if done.is_empty() && woken.is_empty() {
                return;
            }

            for (key, mut request) in done {
                let Some(running) = self.tasks.get_mut(&key) else { continue };
                running.on_disk = false;

                if running.aborted {
                    if !running.is_discarded {
                        running.task.aborted_io_completed(request.result);
                    }

                    self.tasks.remove(&key);
                    continue;
                }

                let bufs = std::mem::take(&mut request.bufs);
                let extents = std::mem::take(&mut request.extents);
                self.drive(key, TaskInput::Io { result: request.result, bufs, extents });
            }

            for key in woken {
                self.drive(key, TaskInput::Woken);
            }
        }
    }
}

impl Drop for MockTarget {
    fn drop(&mut self) {
        self.completions.abandon();
    }
}

/// Fills the buffers of a Data-In command.
pub(crate) fn fill(bufs: &mut Bufs, data: &[u8]) {
    let mut rest = data;
    for b in bufs {
        let n = b.len().min(rest.len());
        b[..n].copy_from_slice(&rest[..n]);
        rest = &rest[n..];
    }
}
