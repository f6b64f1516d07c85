//! Runs SCSI tasks: from the session state machine to a block channel and back.

use std::cell::RefCell;
use std::collections::hash_map::Entry;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use block::{Bufs, Channel, ChannelContext, CompletionHandler, IoErrorKind, Op, Pool, Request};
use scsi::shared_writes::SharedWrite;
use scsi::{
    AbortScope, DataIn, IoOp, ItNexusLun, LogicalUnit, LunInventory, Nexus, ScsiReply, StepContext, Task,
    TaskInput, TaskStep,
};
use target_session::{SessionId, TaskId};

use super::counters::{IoCounters, IoDirection};
use super::late_writes::{DeferredWrite, Liveness};
use super::message::WorkerMessage;
use super::pool_state::changes_reservations;
use super::shared::BackedUnit;
use super::worker::{Worker, with_machine};
use target_control::backend::{LunHandle, Snapshot, TargetSnapshot, Tid};

/// The interval between checks for sessions that hold buffers without making progress.
const BUFFER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The owner of a session. Tasks that outlive the session keep a reference to it.
pub(super) struct SessionOwner {
    pub initiator: Arc<scsi::InitiatorPort>,
    pub incarnation: Option<base::NodeIncarnation>,
    pub liveness: Liveness,
}

/// A LUN as one session sees it.
pub(super) struct SessionLun {
    pub lun: u64,
    pub unit: Arc<BackedUnit>,
    pub owner: Rc<SessionOwner>,
    pub itl: RefCell<ItNexusLun>,
    /// `None` until the session transfers data, which never happens for most LUNs of most sessions.
    pub counters: RefCell<Option<Box<IoCounters>>>,
}

impl SessionLun {
    /// Detaches the session from the LUN, because the session has ended or no longer has the LUN.
    pub fn detach(&self, nexus: scsi::NexusId) {
        self.unit.lu.detach(nexus);
        if let Some(counters) = self.counters.take() {
            self.unit.ended_session_totals.add(&counters);
        }
    }
}

/// The engine's state for a session.
pub(super) struct WorkerSession {
    pub tid: Tid,
    pub nexus: Nexus,
    pub tsih: u16,
    /// Whether the session's target is a cluster service.
    pub is_service: bool,
    /// Whether a new session has started while this one is ending. See [`super::replaced_sessions`].
    pub is_replaced: bool,
    pub owner: Rc<SessionOwner>,
    /// The session's LUNs, sorted by number.
    pub luns: Vec<Rc<SessionLun>>,
    /// The session's total work at the last load check of [`super::balance`].
    pub last_work_total: u64,
}

impl WorkerSession {
    /// The target that the session logged in to. `None` if the target was deleted (even if another target now has its ID), or if it is
    /// a cluster service that is closed.
    pub fn target<'a>(&self, snapshot: &'a Snapshot) -> Option<&'a Arc<TargetSnapshot>> {
        let target = snapshot.target(self.tid).filter(|target| target.name == self.nexus.target.name);
        target.filter(|target| target.ready || target.service.is_none())
    }

    pub fn lun(&self, lun: u64) -> Option<&Rc<SessionLun>> {
        find_session_lun(&self.luns, lun)
    }
}

fn find_session_lun(luns: &[Rc<SessionLun>], lun: u64) -> Option<&Rc<SessionLun>> {
    // Most targets number their LUNs without gaps.
    let direct_hit = luns.get(lun as usize).filter(|p| p.lun == lun);
    direct_hit.or_else(|| luns.binary_search_by_key(&lun, |p| p.lun).ok().and_then(|i| luns.get(i)))
}

/// The target's LUNs, as the session sees them.
struct SessionInventory<'a>(&'a [Rc<SessionLun>]);

impl LunInventory for SessionInventory<'_> {
    fn luns(&self) -> Vec<u64> {
        self.0.iter().filter_map(|p| iscsi::lun::encode(u32::try_from(p.lun).ok()?)).collect()
    }

    fn unit_by_designator(&self, matches: &dyn Fn(&LogicalUnit) -> bool) -> Option<Arc<LogicalUnit>> {
        self.0.iter().find(|p| matches(&p.unit.lu)).map(|p| Arc::clone(&p.unit.lu))
    }
}

/// A running task and its requester.
pub(super) struct RunningTask {
    /// `None` once the task has replied and continues in the background.
    pub id: Option<TaskId>,
    pub session: SessionId,
    pub session_lun: Rc<SessionLun>,
    task: Task,
    pub serial: u64,
    began: Mono,
    /// When the task's outstanding request was submitted to the device.
    submitted: Option<Mono>,
    direction: IoDirection,
    bytes: u64,
    /// The initiator gets no reply. The session state machine is notified once nothing is running.
    pub aborted: bool,
    /// A request is in the kernel, or state is being written, so the task cannot be dropped yet.
    busy: bool,
    /// The backing store of one of the task's LUNs has changed since the task arrived, so its I/O must not be submitted.
    is_medium_gone: bool,
    /// The other LUN that a copy is currently reading or writing.
    copy_unit: Option<Arc<BackedUnit>>,
    /// Set while the task's request in flight writes to a LUN that other nodes serve too.
    shared_write: Option<SharedWrite>,
    /// The reply of a task that has ended, while its pool stores the reservations.
    pub held_reply: Option<Box<ScsiReply>>,
    cdb: [u8; 16],
}

impl RunningTask {
    /// Whether the task was sent to this LUN, or has a request in flight on its device.
    pub fn is_on(&self, unit: LunHandle) -> bool {
        self.session_lun.unit.handle == unit || (self.busy && self.active_unit().handle == unit)
    }

    /// Whether the task is an EXTENDED COPY that was sent to another LUN but refers to this one.
    pub fn names(&self, unit: &BackedUnit) -> bool {
        self.task.names(&unit.lu)
    }

    /// Whether the task is a read, write or copy by this session that involves this LUN. On a pool's volume, every command counts.
    pub fn is_session_io_on(&self, session_lun: &SessionLun) -> bool {
        Rc::ptr_eq(&self.session_lun.owner, &session_lun.owner)
            && (self.direction != IoDirection::Other
                || self.cdb[0] == 0x83
                || session_lun.unit.is_pool_volume)
            && (self.session_lun.unit.handle == session_lun.unit.handle || self.names(&session_lun.unit))
    }

    /// When the task's outstanding request was submitted to its device.
    pub fn submitted(&self) -> Option<Mono> {
        self.submitted
    }

    /// Whether a pool has taken the task's volume away from its initiator.
    pub fn is_unmapped(&self) -> bool {
        self.is_medium_gone && self.session_lun.unit.is_pool_volume
    }

    pub fn mark_medium_gone(&mut self) {
        self.is_medium_gone = true;
    }

    /// The LUN that the task is currently working on.
    pub fn active_unit(&self) -> &Arc<BackedUnit> {
        self.copy_unit.as_ref().unwrap_or(&self.session_lun.unit)
    }

    /// Whether the task is persisting a change that has already been made, and so must run to completion.
    pub fn settles(&self) -> bool {
        self.task.settles()
    }

    /// Whether no other session, on this node or another, can use the task's LUN.
    fn is_sole_nexus(&self) -> bool {
        self.session_lun.itl.borrow().is_sole_nexus()
    }
}

/// A task that a rate limit delays.
#[derive(PartialEq, Eq)]
pub(super) struct ThrottledTask {
    pub at: Mono,
    key: usize,
    serial: u64,
}

impl PartialOrd for ThrottledTask {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ThrottledTask {
    /// Makes the heap yield the earliest task first, with ties in order of arrival.
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (other.at, other.serial).cmp(&(self.at, self.serial))
    }
}

impl Worker {
    pub fn execute(&mut self, id: TaskId, session: SessionId, lun: u64, command: scsi::Command) {
        // A session that the engine does not know (its target was deleted during the login) has no LUNs.
        let luns = self.sessions.get(&session).map_or(&[][..], |s| &s.luns);
        let inventory = SessionInventory(luns);
        let session_lun = iscsi::lun::decode(lun).ok().and_then(|n| find_session_lun(luns, u64::from(n)));
        let Some(session_lun) = session_lun.map(Rc::clone) else {
            let reply = scsi::no_such_lun(&command, &inventory);
            with_machine!(self, task_done, id, reply);
            return;
        };

        let (direction, bytes) = data_direction_and_len(&command);
        let mut cdb = [0; 16];
        let n = command.cdb.len().min(16);
        cdb[..n].copy_from_slice(&command.cdb[..n]);

        let task = Task::new(&mut session_lun.itl.borrow_mut(), command, &inventory);
        if direction != IoDirection::Other {
            session_lun.counters.borrow_mut().get_or_insert_default().began(direction, bytes);
        }

        let is_throttled = direction != IoDirection::Other && session_lun.unit.throttle.is_on();
        let start = if is_throttled { session_lun.unit.throttle.reserve(self.now, bytes) } else { self.now };

        self.serial += 1;
        let key = self.tasks.insert(RunningTask {
            id: Some(id),
            session,
            session_lun,
            task,
            serial: self.serial,
            began: self.now,
            submitted: None,
            direction,
            bytes,
            aborted: false,
            busy: false,
            is_medium_gone: false,
            copy_unit: None,
            shared_write: None,
            held_reply: None,
            cdb,
        });

        let index = id.index();
        if self.by_task.len() <= index {
            self.by_task.resize(index + 1, usize::MAX);
        }
        self.by_task[index] = key;

        if start > self.now {
            self.throttled.push(ThrottledTask { at: start, key, serial: self.serial });
        } else if direction == IoDirection::Read && self.is_under_buffer_pressure() {
            self.starved.push_back((key, self.serial));
        } else {
            self.drive(key, TaskInput::Start);
        }
    }

    /// Whether so many buffers are in use (mostly by slow readers) that further reads must wait.
    pub fn is_under_buffer_pressure(&self) -> bool {
        !self.starved.is_empty() || self.ring.pool().used_bytes() > base::limits::REACTOR_BUFFER_BYTES_MAX
    }

    /// When to next check for sessions that hold buffers. Never, unless reads are waiting.
    pub fn buffer_reclaim_deadline(&self) -> Mono {
        if self.starved.is_empty() { Mono::NEVER } else { self.last_buffer_check + BUFFER_CHECK_INTERVAL }
    }

    /// Ends sessions that hold buffers without making progress while other reads wait for buffers.
    pub fn reclaim_for_starved_reads(&mut self) {
        if self.buffer_reclaim_deadline() <= self.now {
            self.last_buffer_check = self.now;
            let excess_bytes =
                self.ring.pool().used_bytes().saturating_sub(base::limits::REACTOR_BUFFER_BYTES_MAX);
            with_machine!(self, reclaim_buffers, excess_bytes.max(1));
        }
    }

    /// Starts reads that waited for buffers.
    pub fn start_starved_reads(&mut self) {
        while self.ring.pool().used_bytes() <= base::limits::REACTOR_BUFFER_BYTES_MAX {
            let Some((key, serial)) = self.starved.pop_front() else { return };
            if self.tasks.get(key).is_some_and(|t| t.serial == serial) {
                self.drive(key, TaskInput::Start);
            }
        }
    }

    /// Starts the tasks whose rate limit delay has expired, and resumes paused tasks. Both get `Woken`, because a task that has not
    /// begun treats any input as its start.
    pub fn start_throttled(&mut self) {
        while self.throttled.peek().is_some_and(|t| t.at <= self.now) {
            let Some(next) = self.throttled.pop() else { return };
            if self.tasks.get(next.key).is_some_and(|t| t.serial == next.serial) {
                self.drive(next.key, TaskInput::Woken);
            }
        }
    }

    /// Ends the delay of throttled tasks whose volume was unmapped, so that they fail now.
    pub fn expire_unmapped_tasks(&mut self) {
        let is_unmapped =
            |entry: &ThrottledTask| self.tasks.get(entry.key).is_some_and(RunningTask::is_unmapped);
        let expire =
            |entry| if is_unmapped(&entry) { ThrottledTask { at: self.now, ..entry } } else { entry };

        self.throttled = std::mem::take(&mut self.throttled).into_iter().map(expire).collect();
    }

    /// Steps the task at `key` until it waits or finishes.
    fn drive(&mut self, key: usize, input: TaskInput) {
        if let TaskInput::Io { result: Err(error), .. } | TaskInput::Persisted(Err(error)) = input
            && self.suppress_node_local_error(key, error)
        {
            return;
        }
        self.step(key, input);
    }

    fn step(&mut self, key: usize, mut input: TaskInput) {
        loop {
            let Some(running) = self.tasks.get_mut(key) else { return };
            let serial = running.serial;
            let mailbox = &self.sender;

            let waker = || -> scsi::Waker {
                let mailbox = mailbox.clone();
                Box::new(move || {
                    if mailbox.send(WorkerMessage::Wake { key, serial }).is_err() {
                        tracing::error!("could not wake a task: the reactor's mailbox is full");
                    }
                })
            };

            let cx = StepContext { now: self.now, pool: self.ring.pool(), waker: &waker };
            match running.task.step(&cx, input) {
                TaskStep::Io { on, op } => return self.submit(key, on, op),
                TaskStep::Abort(victims) => return self.abort_on_behalf_of(key, &victims),
                TaskStep::Persist => return self.persist(key, serial),
                TaskStep::Confirm => return self.confirm(key),
                TaskStep::Wait => return,
                TaskStep::Pause(at) => return self.throttled.push(ThrottledTask { at, key, serial }),
                TaskStep::Reply(reply) => {
                    if let Some(id) = running.id.take() {
                        self.deliver(key, id, reply);
                    }
                    input = TaskInput::Replied;
                }
                TaskStep::Done(reply) if changes_reservations(running.cdb[0], &reply) => {
                    return self.finish_reservation_change(key, reply);
                }
                TaskStep::Done(reply) => return self.finish(key, reply),
                TaskStep::Finished => {
                    self.remove(key);
                    return;
                }
            }
        }
    }

    /// Ends a task with its reply.
    #[inline]
    pub fn finish(&mut self, key: usize, reply: ScsiReply) {
        if let Some(id) = self.tasks.get_mut(key).and_then(|running| running.id.take()) {
            self.deliver(key, id, reply);
        }
        self.remove(key);
    }

    #[cold]
    fn finish_reservation_change(&mut self, key: usize, reply: ScsiReply) {
        if !self.keep_reservations(key) {
            self.finish(key, reply);
        } else if let Some(running) = self.tasks.get_mut(key) {
            running.held_reply = Some(Box::new(reply));
        }
    }

    fn remove(&mut self, key: usize) {
        self.tasks.try_remove(key);
        self.finish_pending_lun_closes();
    }

    /// Resumes a task once its initiator is known to be running.
    pub fn confirm(&mut self, key: usize) {
        let Some(running) = self.tasks.get(key) else { return };
        if running.is_medium_gone {
            self.drive(key, io_failure(IoErrorKind::Gone));
        } else if running.is_sole_nexus() || self.may_write(running.session, &running.session_lun.owner) {
            self.drive(key, TaskInput::Woken);
        } else {
            let write = DeferredWrite { key, serial: running.serial, on: None, op: None };
            self.late_writes.defer(self.now, running.session, write);
        }
    }

    /// Submits a task's operation to the device of `on`, or else of the task's own LUN.
    pub fn submit(&mut self, key: usize, on: Option<Arc<LogicalUnit>>, op: IoOp) {
        let Some(running) = self.tasks.get(key) else { return };
        let mut shared_write = None;

        // A sanitize operation continues without its initiator, which was confirmed to be running when the operation started.
        if let Some(bytes) = op.changes()
            && !running.task.outlives_abort()
            && (on.is_some() || !running.is_sole_nexus())
        {
            let owner = &running.session_lun.owner;
            let unit = on.as_ref().unwrap_or(&running.session_lun.unit.lu);
            let may_write = self.may_write(running.session, owner);
            if may_write {
                shared_write = unit.track_write(bytes, owner.liveness.last_seen());
            }

            // Check the initiator again after tracking the write, because this node may have answered a poll just before.
            let must_defer = !may_write || (shared_write.is_some() && !owner.liveness.is_confirmed());
            if must_defer {
                let write = DeferredWrite { key, serial: running.serial, on, op: Some(op) };
                return self.late_writes.defer(self.now, running.session, write);
            }
        }

        let Some(running) = self.tasks.get_mut(key) else { return };
        if running.is_medium_gone {
            return self.drive(key, io_failure(IoErrorKind::Gone));
        }

        running.copy_unit = match on {
            None => None,
            Some(lu) => match self.shared.units().into_iter().find(|u| Arc::ptr_eq(&u.lu, &lu)) {
                Some(unit) if unit.lu.is_served() => Some(unit),
                _ => return self.drive(key, io_failure(IoErrorKind::Gone)),
            },
        };

        let unit = running.active_unit();
        let handle = unit.handle;
        let channel = match self.channels.entry(handle) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(slot) => match open_channel(unit, &self.context) {
                Some(channel) => slot.insert(channel),
                None => return self.drive(key, io_failure(IoErrorKind::Gone)),
            },
        };

        running.shared_write = shared_write;
        running.busy = true;
        running.submitted = Some(self.now);

        let mut request = block_request(op, self.ring.pool());
        request.push_frame(Rc::clone(&self.finished) as Rc<dyn CompletionHandler>, key as u64);

        // Submission can block if the backing store hangs, so record the LUN first for the report of blocked workers.
        let submitting_lun = &self.shared.submitting_lun[self.index as usize];
        submitting_lun.set(Some(handle));
        channel.submit(request);
        submitting_lun.set(None);
    }

    /// Fails a task's operation without submitting it, with a status that the initiator retries.
    pub fn discard_operation(&mut self, key: usize) {
        let Some(running) = self.tasks.get_mut(key) else { return };
        running.task.not_submitted();

        // A service target withholds its errors only if this node may have lost the service.
        if self.shared.has_lease_for(&running.session_lun.unit) {
            self.step(key, io_failure(IoErrorKind::Frozen));
        } else {
            self.drive(key, io_failure(IoErrorKind::Frozen));
        }
    }

    pub fn request_done(&mut self, key: usize, request: Request) {
        let Some(running) = self.tasks.get_mut(key) else { return };
        running.busy = false;
        running.submitted = None;
        running.shared_write = None;

        if matches!(request.op, Op::Write { .. }) {
            self.stalls.record_write_result(running.active_unit(), request.result);
        }

        if running.aborted {
            running.task.aborted_io_completed(request.result);
            return self.finish_aborted(key);
        }

        if let Err(e) = request.result {
            let session_lun = &running.session_lun;
            session_lun.counters.borrow_mut().get_or_insert_default().errors += 1;

            let is_refusal =
                matches!(e.kind, IoErrorKind::ReadOnly | IoErrorKind::Unsupported | IoErrorKind::OutOfRange);
            if !is_refusal {
                tracing::error!(
                    target = %session_lun.unit.target,
                    lun = session_lun.lun,
                    op = ?request.op,
                    error = %e,
                    "I/O failed"
                );
            }
        }

        self.drive(
            key,
            TaskInput::Io { result: request.result, bufs: request.bufs, extents: request.extents },
        );
    }

    /// Resumes a task that waited for something other than the ring.
    pub fn wake(&mut self, key: usize, serial: u64, input: TaskInput) {
        let Some(running) = self.tasks.get_mut(key).filter(|t| t.serial == serial && t.held_reply.is_none())
        else {
            return;
        };
        running.busy = false;

        if running.aborted {
            self.finish_aborted(key);
        } else {
            self.drive(key, input);
        }
    }

    /// Resumes a task once the tasks that it asked to abort have ended.
    pub fn resume_after_abort(&mut self, key: usize, serial: u64) {
        self.wake(key, serial, TaskInput::Aborted);
    }

    fn persist(&mut self, key: usize, serial: u64) {
        let Some(running) = self.tasks.get_mut(key) else { return };
        running.busy = true;

        let unit = Arc::clone(&running.session_lun.unit);
        let mailbox = self.sender.clone();
        let done = move |result| {
            if mailbox.send(WorkerMessage::Persisted { key, serial, result }).is_err() {
                tracing::error!(
                    "cannot deliver the result of persisting a reservation: the reactor's mailbox is full"
                );
            }
        };

        unit.persist(&self.shared.writer, Box::new(done));
    }

    fn abort_on_behalf_of(&mut self, key: usize, victims: &AbortScope) {
        let Some(running) = self.tasks.get_mut(key) else { return };
        running.busy = true;

        let unit = running.session_lun.unit.handle;
        let serial = running.serial;
        let session = running.session;

        let nexuses = match victims {
            AbortScope::All => None,
            AbortScope::Nexuses(list) => Some(list.as_slice().into()),
        };

        self.abort_on_all_workers(key, serial, session, unit, nexuses);
    }

    fn deliver(&mut self, key: usize, id: TaskId, reply: ScsiReply) {
        let latency = if let Some(running) = self.tasks.get_mut(key) {
            let latency = self.now.since(running.began);
            let transferred = match &reply.data_in {
                _ if reply.status != scsi::Status::Good => 0,
                DataIn::None => running.bytes,
                DataIn::Bytes(b) => b.len() as u64,
                DataIn::Bufs(b) => b.iter().map(|b| b.len() as u64).sum(),
            };

            if let Some(counters) = running.session_lun.counters.borrow_mut().as_mut() {
                counters.ended(self.now, running.direction, transferred, latency);
            }
            latency
        } else {
            Duration::ZERO
        };

        let slow_ms = self.shared.config.slow_request_ms;
        let is_slow = slow_ms > 0 && latency.as_millis() >= u128::from(slow_ms);
        if is_slow {
            self.report_slow(key, latency);
        }

        with_machine!(self, task_done, id, reply);
    }

    #[cold]
    fn report_slow(&mut self, key: usize, latency: Duration) {
        let Some(running) = self.tasks.get(key) else { return };
        let cdb = running.cdb;
        let unit = format!("{} lun {}", running.session_lun.unit.target, running.session_lun.lun);
        let initiator = self.sessions.get(&running.session).map(|s| Arc::clone(&s.nexus.initiator));

        self.log_slow(initiator.as_ref().map_or("?", |port| port.name.as_str()), &unit, &cdb, latency);
    }

    /// Aborts a task. A request in the kernel cannot be cancelled, so the abort waits for it.
    pub fn abort_task(&mut self, id: TaskId) {
        let key = self.by_task.get(id.index()).copied().unwrap_or(usize::MAX);
        let Some(running) = self.tasks.get_mut(key).filter(|t| t.id == Some(id)) else {
            // The task has just ended, and the state machine already knows.
            return;
        };

        let closing = self.jobs.is_closing(running.session_lun.unit.handle);
        if !closing && running.task.outlives_abort() {
            // A sanitize operation continues without its command.
            running.id = None;
            with_machine!(self, task_aborted, id);
            return;
        }

        self.end_tasks(&[key]);
    }

    /// Ends the background tasks of a LUN that is being closed. A sanitize operation shows as failed when the LUN is reopened.
    pub fn end_background(&mut self, unit: LunHandle) {
        let keys: Vec<usize> =
            self.tasks.iter().filter(|(_, t)| t.id.is_none() && t.is_on(unit)).map(|(key, _)| key).collect();
        self.end_tasks(&keys);
    }

    /// Ends tasks, either immediately or when the kernel has finished their requests.
    pub fn end_tasks(&mut self, keys: &[usize]) {
        for &key in keys {
            let Some(running) = self.tasks.get_mut(key) else { continue };
            running.aborted = true;

            // The initiator may repeat the write through another node immediately.
            if let Some(write) = &running.shared_write {
                write.set_barrier();
            }

            if !running.busy {
                self.finish_aborted(key);
            } else if let Some(channel) = self.channels.get(&running.active_unit().handle) {
                // Cancel the request. If it is queued at a frozen I/O gate, it would block whoever waits for this task, and that
                // waiter may be the one that has to open the gate.
                channel.cancel(key as u64);
            }
        }
    }

    fn finish_aborted(&mut self, key: usize) {
        let Some(running) = self.tasks.try_remove(key) else { return };
        let (id, session) = (running.id, running.session);

        // Release the range lock and the LUN state before reporting that the task has ended.
        drop(running);
        self.release_idle_luns(session);
        if let Some(id) = id {
            with_machine!(self, task_aborted, id);
        }

        self.finish_pending_lun_closes();
    }
}

fn block_request(op: IoOp, pool: &Pool) -> Request {
    match op {
        IoOp::Read { offset, len } => Request::read(offset, Bufs::from_buf([pool.get(len as usize)])),
        IoOp::Write { offset, bufs, fua } => Request::write(offset, bufs, fua),
        IoOp::Flush => Request::flush(),
        IoOp::Discard { offset, len } => Request::new(Op::Discard, offset, len),
        IoOp::WriteZeroes { offset, len, unmap } => Request::new(Op::WriteZeroes { unmap }, offset, len),
        IoOp::Map { offset, len } => Request::new(Op::Map, offset, len),
    }
}

/// Opens this worker's channel to the LUN's device.
#[cold]
fn open_channel(unit: &BackedUnit, context: &ChannelContext) -> Option<Rc<dyn Channel>> {
    let log_error = |e: &_| {
        tracing::error!(
            lun = %unit.name(),
            error = %e,
            "cannot open a channel to the LUN's device"
        );
    };
    unit.device()?.open(context).inspect_err(log_error).ok()
}

fn io_failure(kind: IoErrorKind) -> TaskInput {
    TaskInput::Io { result: Err(kind.into()), bufs: Bufs::new(), extents: Vec::new() }
}

/// The direction of a command's data, and the transfer length that the initiator expects.
fn data_direction_and_len(command: &scsi::Command) -> (IoDirection, u64) {
    match command.cdb.first() {
        Some(0x08 | 0x28 | 0xa8 | 0x88) => (IoDirection::Read, u64::from(command.expected_in)),
        Some(0x0a | 0x2a | 0xaa | 0x8a | 0x2e | 0xae | 0x8e | 0x9c | 0x89) => {
            (IoDirection::Write, u64::from(command.expected_out))
        }
        _ => (IoDirection::Other, 0),
    }
}
