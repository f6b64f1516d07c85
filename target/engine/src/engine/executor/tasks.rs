//! Runs SCSI tasks: from the transport to a block channel and back.

use std::collections::hash_map::Entry;
use std::marker::PhantomData;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use block::{Bufs, Channel, ChannelContext, CompletionHandler, IoError, IoErrorKind, Op, Request};
use target_core::scsi::{
    self, DataIn, IoOp, LogicalUnit, LunInventory, ScsiReply, StepContext, Task, TaskInput, TaskStep,
};

use super::late_writes::DeferredWrite;
use super::message::ExecutorMessage;
use super::reservations::changes_reservations;
use super::running_task::{RunningTask, ThrottledTask};
use super::session::{SessionLun, find_session_lun};
use super::violations::{TASK_EXISTS, check, required};
use super::{Executor, Transport};
use crate::engine::counters::IoDirection;
use crate::engine::units::BackedUnit;

/// How long logins are deferred after a device has refused a request because another node owns the device. Only a new request can
/// detect that the device is usable again. Usually, the service is stopped on this node before the period ends.
const LOGIN_DEFER_PERIOD: Duration = Duration::from_secs(3);

/// The target's LUNs, as the session sees them.
struct SessionInventory<'a, T>(&'a [Rc<SessionLun>], PhantomData<T>);

impl<T: Transport> LunInventory for SessionInventory<'_, T> {
    fn luns(&self) -> Vec<u64> {
        self.0.iter().filter_map(|p| T::lun_field(p.lun)).collect()
    }

    fn unit_by_designator(&self, matches: &dyn Fn(&LogicalUnit) -> bool) -> Option<Arc<LogicalUnit>> {
        self.0.iter().find(|p| matches(&p.unit.lu)).map(|p| Arc::clone(&p.unit.lu))
    }
}

impl<T: Transport> Executor<T> {
    /// Starts a command on the LUN with the address field `lun`.
    pub fn execute(
        &mut self,
        transport: &mut T,
        id: T::CommandId,
        session: T::SessionId,
        lun: u64,
        command: scsi::Command,
    ) {
        // A session that the engine does not know (its target was deleted during the login) has no LUNs.
        let luns = self.sessions.get(&session).map_or(&[][..], |s| &s.luns);
        let inventory = SessionInventory::<T>(luns, PhantomData);
        let session_lun = T::lun_number(lun).and_then(|number| find_session_lun(luns, number));
        let Some(session_lun) = session_lun.map(Rc::clone) else {
            let reply = scsi::no_such_lun(&command, &inventory);
            transport.command_done(id, reply);
            return;
        };

        let (direction, bytes) = data_direction_and_len(&command);
        let mut cdb = [0; 16];
        let n = command.cdb.len().min(16);
        cdb[..n].copy_from_slice(&command.cdb[..n]);

        let task = Task::new(&mut session_lun.itl.borrow_mut(), command, &inventory);
        if direction != IoDirection::Other {
            session_lun.counters.borrow_mut().get_or_insert_default().began(direction, bytes);
        } else if matches!(cdb[0], 0x00 | 0x25 | 0x9e)
            && session_lun.unit.is_pool_volume
            && session_lun.unit.lu.is_standby()
        {
            // A move waits until each host has found this LUN, and a host only tests a path that it does not use.
            session_lun.counters.borrow_mut().get_or_insert_default();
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

        let index = T::command_slot(id);
        if self.by_task.len() <= index {
            self.by_task.resize(index + 1, usize::MAX);
        }
        self.by_task[index] = key;

        if start > self.now {
            self.throttled.push(ThrottledTask { at: start, key, serial: self.serial });
        } else if direction == IoDirection::Read && self.is_under_buffer_pressure() {
            self.starved.push_back((key, self.serial));
        } else {
            self.drive(transport, key, TaskInput::Start);
        }
    }

    /// Steps the task at `key` until it waits or finishes.
    pub(super) fn drive(&mut self, transport: &mut T, key: usize, input: TaskInput) {
        if let TaskInput::Io { result: Err(error), .. } | TaskInput::Persisted(Err(error)) = input
            && self.suppress_node_local_error(transport, key, error)
        {
            return;
        }
        self.step(transport, key, input);
    }

    fn step(&mut self, transport: &mut T, key: usize, mut input: TaskInput) {
        loop {
            let Some(running) = required(self.tasks.get_mut(key), TASK_EXISTS) else { return };
            let serial = running.serial;
            let mailbox = &self.sender;

            let waker = || -> scsi::Waker {
                let mailbox = mailbox.clone();
                Box::new(move || {
                    if mailbox.send(ExecutorMessage::Wake { key, serial }.into()).is_err() {
                        tracing::error!("could not wake a task: the reactor's mailbox is full");
                    }
                })
            };

            let cx = StepContext { now: self.now, pool: self.ring.pool(), waker: &waker };
            match running.task.step(&cx, input) {
                TaskStep::Io { on, op } => return self.submit(transport, key, on, op),
                TaskStep::Abort(victims) => return self.abort_on_behalf_of(transport, key, &victims),
                TaskStep::Persist => return self.persist(key, serial),
                TaskStep::Confirm => return self.confirm(transport, key),
                TaskStep::Wait => return,
                TaskStep::Pause(at) => return self.throttled.push(ThrottledTask { at, key, serial }),
                TaskStep::Reply(reply) => {
                    if let Some(id) = running.id.take() {
                        self.deliver(transport, key, id, reply);
                    }
                    input = TaskInput::Replied;
                }
                TaskStep::Done(reply) if changes_reservations(running.cdb[0], &reply) => {
                    return self.finish_reservation_change(transport, key, reply);
                }
                TaskStep::Done(reply) => return self.finish(transport, key, reply),
                TaskStep::Finished => {
                    self.remove(key);
                    return;
                }
            }
        }
    }

    /// Ends a task with its reply.
    #[inline]
    pub(super) fn finish(&mut self, transport: &mut T, key: usize, reply: ScsiReply) {
        if let Some(id) = self.tasks.get_mut(key).and_then(|running| running.id.take()) {
            self.deliver(transport, key, id, reply);
        }
        self.remove(key);
    }

    fn remove(&mut self, key: usize) {
        let has_request =
            required(self.tasks.try_remove(key), TASK_EXISTS).is_some_and(|t| t.submitted.is_some());
        check(!has_request, "a task ends only after its request");

        self.finish_pending_lun_closes();
    }

    /// Resumes a task once its initiator is known to be running.
    pub(super) fn confirm(&mut self, transport: &mut T, key: usize) {
        let Some(running) = required(self.tasks.get(key), TASK_EXISTS) else { return };
        if running.is_medium_gone {
            self.drive(transport, key, io_failure(IoErrorKind::Gone));
        } else if running.is_sole_nexus()
            || self.may_write(transport, running.session, &running.session_lun.owner.liveness)
        {
            self.drive(transport, key, TaskInput::Woken);
        } else {
            let write = DeferredWrite { key, serial: running.serial, on: None, op: None };
            self.late_writes.defer(self.now, running.session, write);
        }
    }

    /// Submits a task's operation to the device of `on`, or else of the task's own LUN.
    pub(super) fn submit(&mut self, transport: &mut T, key: usize, on: Option<Arc<LogicalUnit>>, op: IoOp) {
        let Some(running) = required(self.tasks.get(key), TASK_EXISTS) else { return };
        let mut shared_write = None;

        // A sanitize operation continues without its initiator, which was confirmed to be running when the operation started.
        if let Some(bytes) = op.changes()
            && !running.task.outlives_abort()
            && (on.is_some() || !running.is_sole_nexus())
        {
            let owner = &running.session_lun.owner;
            let unit = on.as_ref().unwrap_or(&running.session_lun.unit.lu);
            let may_write = self.may_write(transport, running.session, &owner.liveness);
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

        let Some(running) = required(self.tasks.get_mut(key), TASK_EXISTS) else { return };
        if running.is_medium_gone {
            return self.drive(transport, key, io_failure(IoErrorKind::Gone));
        }

        running.copy_unit = match on {
            None => None,
            Some(lu) => match self.units.all().into_iter().find(|u| Arc::ptr_eq(&u.lu, &lu)) {
                Some(unit) if unit.lu.is_served() => Some(unit),
                _ => return self.drive(transport, key, io_failure(IoErrorKind::Gone)),
            },
        };

        let unit = running.active_unit();
        let share_source = |source: &Arc<LogicalUnit>| {
            let source =
                self.units.all().into_iter().find(|u| Arc::ptr_eq(&u.lu, source) && u.lu.is_served())?;
            let source = source.device()?.share_id()?;

            (source.store == unit.device()?.share_id()?.store).then_some(source.volume)
        };
        let mut request = match op.into_request(self.ring.pool(), share_source) {
            Ok(request) => request,
            Err(error) => return self.drive(transport, key, io_failure(error.kind)),
        };

        let handle = unit.handle;
        let channel = match self.channels.entry(handle) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(slot) => match open_channel(unit, &self.context) {
                Some(channel) => slot.insert(channel),
                None => return self.drive(transport, key, io_failure(IoErrorKind::Gone)),
            },
        };

        check(running.submitted.is_none(), "a task has at most one request in flight");
        running.shared_write = shared_write;
        running.busy = true;
        running.submitted = Some(self.now);

        request.push_frame(Rc::clone(&self.finished) as Rc<dyn CompletionHandler>, key as u64);

        // Submission can block if the backing store hangs, so record the LUN first for the report of blocked workers.
        let submitting_lun = self.units.submitting(self.index);
        submitting_lun.set(Some(handle));
        channel.submit(request);
        submitting_lun.set(None);
    }

    /// Fails a task's operation without submitting it, with a status that the initiator retries.
    pub(super) fn discard_operation(&mut self, transport: &mut T, key: usize) {
        let Some(running) = required(self.tasks.get_mut(key), TASK_EXISTS) else { return };
        running.task.not_submitted();

        // A service target withholds its errors only if this node may have lost the service.
        if self.services.has_lease_for(&running.session_lun.unit) {
            self.step(transport, key, io_failure(IoErrorKind::Frozen));
        } else {
            self.drive(transport, key, io_failure(IoErrorKind::Frozen));
        }
    }

    pub(super) fn request_done(&mut self, transport: &mut T, key: usize, request: Request) {
        let Some(running) = required(self.tasks.get_mut(key), TASK_EXISTS) else { return };
        running.busy = false;
        running.submitted = None;
        running.shared_write = None;

        if matches!(request.op, Op::Write { .. }) {
            self.stalls.record_write_result(running.active_unit(), request.result);
        }

        if running.aborted {
            running.task.aborted_io_completed(request.result);
            return self.finish_aborted(transport, key);
        }

        if let Err(e) = request.result {
            let session_lun = &running.session_lun;
            let is_copied_instead =
                matches!(request.op, Op::Share { .. }) && e.kind == IoErrorKind::Unsupported;
            session_lun.counters.borrow_mut().get_or_insert_default().errors += u64::from(!is_copied_instead);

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
            transport,
            key,
            TaskInput::Io { result: request.result, bufs: request.bufs, extents: request.extents },
        );
    }

    /// Resumes a task that waited for something other than the ring.
    pub(super) fn wake(&mut self, transport: &mut T, key: usize, serial: u64, input: TaskInput) {
        let Some(running) = self.tasks.get_mut(key).filter(|t| t.serial == serial && t.held_reply.is_none())
        else {
            return;
        };
        running.busy = false;

        if running.aborted {
            self.finish_aborted(transport, key);
        } else {
            self.drive(transport, key, input);
        }
    }

    fn deliver(&mut self, transport: &mut T, key: usize, id: T::CommandId, reply: ScsiReply) {
        if let Some(running) = required(self.tasks.get(key), TASK_EXISTS) {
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

            if self.slow_log.is_slow(latency) {
                self.report_slow(key, latency);
            }
        }

        transport.command_done(id, reply);
    }

    #[cold]
    fn report_slow(&mut self, key: usize, latency: Duration) {
        let Some(running) = required(self.tasks.get(key), TASK_EXISTS) else { return };
        let unit = format!("{} lun {}", running.session_lun.unit.target, running.session_lun.lun);
        let initiator = self.sessions.get(&running.session).map_or("?", |s| &s.owner.initiator.name);

        self.slow_log.log(self.now, initiator, &unit, &running.cdb, latency);
    }

    /// Ends a task and its session instead of reporting the error, if the error concerns this node rather than the disk. Returns
    /// whether it did.
    fn suppress_node_local_error(&mut self, transport: &mut T, key: usize, error: IoError) -> bool {
        let Some(running) = self.tasks.get(key).filter(|running| running.session_lun.unit.is_service) else {
            return false;
        };

        let is_node_local =
            matches!(error.kind, IoErrorKind::Fenced | IoErrorKind::Frozen | IoErrorKind::Gone);
        if running.is_unmapped() || !is_node_local && self.services.has_lease_for(&running.session_lun.unit) {
            return false;
        }

        if error.kind == IoErrorKind::Fenced {
            running
                .session_lun
                .unit
                .taken_over_until
                .store((self.now + LOGIN_DEFER_PERIOD).as_nanos(), Ordering::Release);
        }

        transport.reset_session(running.session);
        self.end_tasks(transport, &[key]);
        true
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
