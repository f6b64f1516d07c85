//! Fuzzes SCSI commands on in-memory logical units. No command may panic, run forever, deadlock, or return more data than the
//! initiator expects. Commands run alone or concurrently, on thin, removable, read-only and plain LUNs, with reservations and
//! copies.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::Mono;
use block::{
    BlockDevice, Buf, Bufs, Channel, ChannelContext, CompletionHandler, Geometry, MemoryDevice, Request,
};
use target_core::scsi::{
    AbortScope, Attribute, Command, DataIn, InitiatorPort, IoOp, ItNexusLun, LogicalUnit, LuConfig,
    LunInventory, Nexus, NexusId, ScsiReply, Status, StepContext, TargetPort, Task, TaskInput, TaskStep,
    Waker,
};

use crate::FuzzTarget;

/// The first input byte selects the LUN's configuration. Each command then starts with four bytes. The first selects the nexus, and
/// whether the command runs concurrently with the following commands. The other three are the expected data-in length (in units of 64
/// bytes), the CDB length, and the data-out length (in units of 8 bytes). The CDB and the data follow.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "cdb",
    description: "SCSI commands and their parameter lists, on in-memory LUNs",
    input_bytes_max: 8192,
    run,
};

const LUN_BYTES: u64 = 256 * 1024;
const NEXUSES: u64 = 3;
const TASKS_MAX: usize = 4;
const STEPS_MAX: u32 = 100_000;

struct Luns(Vec<Arc<LogicalUnit>>);

impl LunInventory for Luns {
    fn luns(&self) -> Vec<u64> {
        (0..self.0.len() as u64).map(|n| n << 48).collect()
    }

    fn unit_by_designator(&self, matches: &dyn Fn(&LogicalUnit) -> bool) -> Option<Arc<LogicalUnit>> {
        self.0.iter().find(|unit| matches(unit)).cloned()
    }
}

#[derive(Default)]
struct CompletionSink(RefCell<Option<Request>>);

impl CompletionHandler for CompletionSink {
    fn complete(&self, _: u64, request: Request) {
        *self.0.borrow_mut() = Some(request);
    }
}

struct RunningTask {
    task: Task,
    nexus: u64,
    expected_in: u32,
    /// The input to resume the task with, or `None` while it waits.
    input: Option<TaskInput>,
    woken: Arc<AtomicBool>,
    replied: bool,
}

struct Executor {
    luns: Luns,
    channels: Vec<Rc<dyn Channel>>,
    context: ChannelContext,
    paths: Vec<ItNexusLun>,
    tasks: Vec<RunningTask>,
    now: Mono,
}

fn run(input: &[u8]) {
    let Some((&choice, mut rest)) = input.split_first() else { return };
    let mut executor = Executor::new(choice);

    while let [mode, expected_in, cdb_len, data_len, tail @ ..] = rest {
        let (cdb, after) = tail.split_at(tail.len().min(usize::from(*cdb_len)));
        let (data, after) = after.split_at(after.len().min(usize::from(*data_len) * 8));
        rest = after;

        if cdb.is_empty() {
            continue;
        }

        executor.start(u64::from(mode & 3) % NEXUSES, cdb, data, u32::from(*expected_in) * 64);
        if mode & 0x80 == 0 || executor.tasks.len() >= TASKS_MAX {
            executor.drain();
        }
    }

    executor.drain();
    executor.assert_durable_state_restores();
}

impl Executor {
    fn new(choice: u8) -> Executor {
        let context = ChannelContext::in_memory_only();
        let mut executor = Executor {
            luns: Luns(Vec::new()),
            channels: Vec::new(),
            context,
            paths: Vec::new(),
            tasks: Vec::new(),
            now: Mono::from_nanos(1),
        };

        for n in 0..2u8 {
            let block_bytes = if choice & 0x40 != 0 { 4096 } else { 512 };
            let device = MemoryDevice::new(LUN_BYTES, block_bytes);
            let geometry = Geometry { physical_block_bytes: 4096, ..device.geometry() };
            let mut naa = [n + 1; 16];

            naa[0] = 0x60;
            let config = LuConfig {
                naa,
                serial: format!("fuzz{n}"),
                block_bytes,
                thin: choice & 1 != 0,
                removable: choice & 2 != 0,
                read_only: choice & 4 != 0,
                descriptor_sense: choice & 8 != 0,
                write_cache: choice & 16 == 0,
                swp: choice & 32 != 0,
                ..LuConfig::default()
            };

            executor.luns.0.push(LogicalUnit::new(config, geometry, device.features()));
            let Ok(channel) = device.open(&executor.context) else { panic!("cannot open the memory device") };
            executor.channels.push(channel);
        }

        for id in 0..NEXUSES {
            let initiator = InitiatorPort {
                name: format!("iqn.2001-04.com.example:i{id}"),
                isid: [0, 0, 0, 0, 0, id as u8],
            };

            let target = TargetPort { name: "iqn.2001-04.com.example:t".into(), portal_group: 1 };
            let nexus = Nexus { id: NexusId(id), initiator: Arc::new(initiator), target: Arc::new(target) };
            executor.paths.push(executor.luns.0[0].attach(&nexus));
            drop(executor.luns.0[1].attach(&nexus));
        }

        // Clear the initial unit attention of every nexus.
        for id in 0..NEXUSES {
            executor.start(id, &[0; 6], &[], 0);
            executor.drain();
        }
        executor
    }

    fn start(&mut self, nexus: u64, cdb: &[u8], data: &[u8], expected_in: u32) {
        let mut data_out = Bufs::new();
        for piece in data.chunks(300) {
            data_out.push(Buf::copy_of(piece));
        }

        let command = Command {
            cdb: cdb.into(),
            attribute: Attribute::Simple,
            expected_in,
            expected_out: data.len() as u32,
            data_out,
        };

        let task = Task::new(&mut self.paths[nexus as usize], command, &self.luns);
        let woken = Arc::new(AtomicBool::new(false));
        self.tasks.push(RunningTask {
            task,
            nexus,
            expected_in,
            input: Some(TaskInput::Start),
            woken,
            replied: false,
        });
    }

    /// Steps all tasks in turn until they have finished.
    fn drain(&mut self) {
        for _ in 0..STEPS_MAX {
            if self.tasks.is_empty() {
                return;
            }

            let mut progressed = false;
            let mut i = 0;
            while i < self.tasks.len() {
                let input = match self.tasks[i].input.take() {
                    Some(input) => input,
                    None if self.tasks[i].woken.swap(false, Ordering::SeqCst) => TaskInput::Woken,
                    None => {
                        i += 1;
                        continue;
                    }
                };

                progressed = true;
                if self.step(i, input) {
                    self.tasks.remove(i);
                } else {
                    i += 1;
                }
            }

            assert!(
                progressed,
                "the tasks are deadlocked: {:?}",
                self.tasks.iter().map(|t| &t.task).collect::<Vec<_>>()
            );
        }
        panic!("the tasks did not finish: {:?}", self.tasks.iter().map(|t| &t.task).collect::<Vec<_>>());
    }

    /// Runs one step of a task. Returns whether the task has finished.
    fn step(&mut self, i: usize, input: TaskInput) -> bool {
        let running = &mut self.tasks[i];
        let woken = Arc::clone(&running.woken);
        let waker = move || -> Waker {
            let woken = Arc::clone(&woken);
            Box::new(move || woken.store(true, Ordering::SeqCst))
        };

        let cx = StepContext { now: self.now, pool: &self.context.pool, waker: &waker };
        let step = running.task.step(&cx, input);
        let next = match step {
            TaskStep::Io { on, op } => self.io(on.as_ref(), op),
            TaskStep::Abort(victims) => {
                self.abort(i, &victims);
                TaskInput::Aborted
            }
            TaskStep::Persist => {
                self.assert_durable_state_restores();
                TaskInput::Persisted(Ok(()))
            }
            TaskStep::Confirm => TaskInput::Woken,
            TaskStep::Wait => return false,
            TaskStep::Pause(at) => {
                self.now = self.now.max(at);
                TaskInput::Woken
            }
            TaskStep::Reply(reply) => {
                assert_reply_valid(&self.tasks[i], &reply);
                assert!(!std::mem::replace(&mut self.tasks[i].replied, true), "the task replied twice");
                TaskInput::Replied
            }
            TaskStep::Done(reply) => {
                assert_reply_valid(&self.tasks[i], &reply);
                assert!(!self.tasks[i].replied, "the task replied twice");
                return true;
            }
            TaskStep::Finished => {
                assert!(self.tasks[i].replied, "the task finished without a reply");
                return true;
            }
        };

        self.tasks[i].input = Some(next);
        false
    }

    /// Imitates the engine's handling of PREEMPT AND ABORT, which drops the victims' tasks without a reply. Each is replaced by a
    /// trivial task, so that the caller's indices stay valid.
    fn abort(&mut self, by: usize, victims: &AbortScope) {
        let id = NexusId(self.tasks[by].nexus);
        for i in 0..self.tasks.len() {
            let nexus = self.tasks[i].nexus;
            let hit = match victims {
                AbortScope::All => true,
                AbortScope::Nexuses(list) => list.contains(&NexusId(nexus)),
            };
            if i == by || !hit {
                continue;
            }

            let command = Command { cdb: [0; 6][..].into(), ..Command::default() };
            let task = Task::new(&mut self.paths[nexus as usize], command, &self.luns);
            let woken = Arc::new(AtomicBool::new(false));
            self.tasks[i] = RunningTask {
                task,
                nexus,
                expected_in: 0,
                input: Some(TaskInput::Start),
                woken,
                replied: false,
            };
        }

        self.luns.0[0].tasks_cleared(id, victims);
    }

    fn io(&self, on: Option<&Arc<LogicalUnit>>, op: IoOp) -> TaskInput {
        let device = match on {
            Some(unit) if Arc::ptr_eq(unit, &self.luns.0[1]) => 1,
            _ => 0,
        };

        if let IoOp::Read { offset, len } = op {
            assert!(offset + u64::from(len) <= LUN_BYTES, "read beyond the end of the LUN");
        }
        let mut request = op.into_request(&self.context.pool, |_| Some(0)).expect("every LUN has a number");

        let sink = Rc::new(CompletionSink::default());
        request.push_frame(Rc::clone(&sink) as Rc<dyn CompletionHandler>, 0);
        self.channels[device].submit(request);
        assert_eq!(self.context.completions.run(), 1);

        let request = sink.0.borrow_mut().take();
        let Some(mut request) = request else { panic!("the request did not complete") };

        // A task must reject invalid commands before it issues I/O, so the device never fails a request.
        assert!(request.result.is_ok(), "{:?}", request.result);
        TaskInput::Io {
            result: Ok(()),
            bufs: std::mem::take(&mut request.bufs),
            extents: std::mem::take(&mut request.extents),
        }
    }

    /// Checks that the state persisted for APTPL can be restored.
    fn assert_durable_state_restores(&self) {
        let state = self.luns.0[0].durable_state();
        let device = MemoryDevice::new(LUN_BYTES, 512);
        let again = LogicalUnit::new(self.luns.0[0].config(), device.geometry(), device.features());
        let restored = again.restore(&state);

        assert!(restored.is_ok(), "{restored:?}");
        assert_eq!(again.durable_state(), state);
    }
}

fn assert_reply_valid(running: &RunningTask, reply: &ScsiReply) {
    let task = &running.task;
    let len = match &reply.data_in {
        DataIn::None => 0,
        DataIn::Bytes(bytes) => bytes.len(),
        DataIn::Bufs(bufs) => bufs.iter().map(|buf| buf.len()).sum(),
    };

    assert!(
        len <= running.expected_in as usize,
        "{task:?}: returned {len} bytes, but the initiator expects at most {}",
        running.expected_in
    );

    match (&reply.sense, reply.status) {
        (Some(sense), Status::CheckCondition) => {
            assert!((8..=252).contains(&sense.len()), "{task:?}: {sense:02x?}");
            assert!(matches!(sense[0] & 0x7f, 0x70..=0x73), "{task:?}: {sense:02x?}");
        }
        (sense, status) => {
            assert!(sense.is_none() && status != Status::CheckCondition, "{task:?}: {reply:?}");
        }
    }
}
