//! Executes the SCSI tasks of one reactor thread, whichever [`Transport`] they arrive on.
//!
//! ```text
//!   transport ── execute, abort_task ──▶ Executor ── target_core::scsi::Task ──▶ block::Channel
//!       ▲                                 │    ▲
//!       └─────────── Transport ◀──────────┘    └── ExecutorMessage ── other executors, the control plane, state writers
//! ```
//!
//! The executor borrows the transport for each call, and calls it directly, so a reply costs no queue and no dynamic dispatch.
//!
//! Invariants:
//!
//! - A task has at most one request in flight, and exists until that request has completed.
//! - Task keys are reused. A queue or message that can outlive a task names it by key and serial number.

mod aborts;
mod delays;
mod fast_path;
mod late_writes;
mod liveness;
mod lun_closes;
mod message;
mod replaced_sessions;
mod reservations;
mod running_task;
mod session;
mod sessions;
mod slow_log;
mod stalls;
mod task_management;
mod tasks;
mod transport;
mod violations;

use std::cell::RefCell;
use std::collections::{BinaryHeap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use base::Mono;
use block::{Channel, ChannelContext, CompletionHandler, Request};
pub(super) use fast_path::FastPath;
use late_writes::LateWrites;
use lun_closes::PendingLunCloses;
pub(super) use message::ExecutorMessage;
use reactor::{MailboxSender, Ring, clock};
use running_task::{RunningTask, ThrottledTask};
pub(super) use session::{MovableSession, Session, SessionLun};
use slab::Slab;
use slow_log::SlowLog;
use stalls::Stalls;
use target_config::backend::LunHandle;
use target_core::scsi::TaskInput;
use target_core::session::IdMap;
use task_management::PendingJobs;
pub(super) use transport::Transport;
pub(super) use violations::required;

use super::mailboxes::Mailboxes;
use super::service_targets::ServiceTargets;
use super::units::UnitTable;

/// Finished block requests with the key of their task.
#[derive(Default)]
struct FinishedRequests(RefCell<Vec<(u64, Request)>>);

impl CompletionHandler for FinishedRequests {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

/// What the executors of all threads share.
pub(super) struct ExecutorShared<M> {
    pub units: Arc<UnitTable>,
    pub services: Arc<ServiceTargets>,
    pub mailboxes: Arc<Mailboxes<M>>,
    /// Commands that take longer than this many milliseconds are logged. 0 disables the logging.
    pub slow_request_ms: u64,
}

/// The sessions' LUNs, the channels and the tasks of one reactor thread.
pub(super) struct Executor<T: Transport> {
    /// The worker's number.
    index: u32,
    units: Arc<UnitTable>,
    services: Arc<ServiceTargets>,
    mailboxes: Arc<Mailboxes<T::Message>>,
    /// This thread's own mailbox.
    sender: MailboxSender<T::Message>,
    ring: Rc<Ring>,
    context: ChannelContext,
    now: Mono,
    sessions: IdMap<T::SessionId, Session>,
    channels: IdMap<LunHandle, Rc<dyn Channel>>,
    tasks: Slab<RunningTask<T>>,
    /// Keys of tasks by their [`Transport::command_slot`].
    by_task: Vec<usize>,
    throttled: BinaryHeap<ThrottledTask>,
    /// Reads that wait for buffers, as task key and serial number.
    starved: VecDeque<(usize, u64)>,
    /// The time of the last check for sessions that hold buffers.
    last_buffer_check: Mono,
    serial: u64,
    finished: Rc<FinishedRequests>,
    /// Declared after `tasks`, like `closes`, because dropping them reports that the tasks have ended.
    jobs: PendingJobs<T>,
    closes: PendingLunCloses,
    stalls: Stalls,
    late_writes: LateWrites<T>,
    slow_log: SlowLog,
}

impl<T: Transport> Executor<T> {
    /// Creates the executor of worker `index`, whose mailbox `sender` leads to.
    pub fn new(
        index: u32,
        ring: &Rc<Ring>,
        sender: MailboxSender<T::Message>,
        shared: ExecutorShared<T::Message>,
    ) -> Self {
        Executor {
            index,
            units: shared.units,
            services: shared.services,
            mailboxes: shared.mailboxes,
            sender,
            ring: Rc::clone(ring),
            context: ring.channel_context(),
            now: clock::now(),
            sessions: IdMap::default(),
            channels: IdMap::default(),
            tasks: Slab::new(),
            by_task: Vec::new(),
            throttled: BinaryHeap::new(),
            starved: VecDeque::new(),
            last_buffer_check: Mono::ZERO,
            serial: 0,
            finished: Rc::default(),
            jobs: PendingJobs::new(),
            closes: PendingLunCloses::default(),
            stalls: Stalls::default(),
            late_writes: LateWrites::new(),
            slow_log: SlowLog::new(shared.slow_request_ms),
        }
    }

    /// Sets the time of the current event.
    #[inline]
    pub fn set_now(&mut self, now: Mono) {
        self.now = now;
    }

    /// Handles completed requests. Returns false if there were none.
    pub fn process_completions(&mut self, transport: &mut T) -> bool {
        if self.finished.0.borrow().is_empty() {
            return false;
        }

        let mut finished = self.finished.0.take();
        for (key, request) in finished.drain(..) {
            self.request_done(transport, key as usize, request);
        }

        // Put the vector back to reuse its memory, keeping any completions that arrived in the meantime.
        let mut slot = self.finished.0.borrow_mut();
        finished.append(&mut slot);
        *slot = finished;
        true
    }

    pub fn handle_message(&mut self, transport: &mut T, message: ExecutorMessage) {
        match message {
            ExecutorMessage::Wake { key, serial } => self.wake(transport, key, serial, TaskInput::Woken),
            ExecutorMessage::ReservationsKept { key, serial, result } => {
                self.on_reservations_kept(transport, key, serial, result);
            }
            ExecutorMessage::Persisted { key, serial, result } => {
                self.wake(transport, key, serial, TaskInput::Persisted(result));
            }
            ExecutorMessage::Abort(request) => self.abort_local_tasks(transport, &request),
            ExecutorMessage::AbortDone { job } => self.job_part_done(transport, job),
            ExecutorMessage::RemoteDone { job, is_done } => {
                self.on_remote_reset_done(transport, job, is_done);
            }
            ExecutorMessage::LunOperation { unit, operation, completion } => {
                self.execute_lun_operation(transport, unit, operation, completion);
            }
            ExecutorMessage::CountTasks { unit, reply } => reply.send(self.count_lun_tasks(unit)),
            ExecutorMessage::CloseUnit { unit, reply } => self.close_unit(transport, unit, reply),
            ExecutorMessage::ReopenUnit { unit, reply } => {
                self.reopen_unit(unit);
                reply.send(());
            }
            ExecutorMessage::UnitStats { unit, reply } => reply.send(self.unit_stats(unit)),
            ExecutorMessage::AllStats { reply } => reply.send(self.all_stats()),
        }
    }

    /// When [`Executor::tick`] is next due.
    pub fn deadline(&self) -> Mono {
        let throttled = self.throttled.peek().map_or(Mono::NEVER, |task| task.at);
        throttled
            .min(self.buffer_reclaim_deadline())
            .min(self.stalls.deadline(!self.tasks.is_empty()))
            .min(self.late_writes.deadline())
    }

    /// Does the work that is due.
    pub fn tick(&mut self, transport: &mut T) {
        self.start_throttled(transport);
        self.reclaim_for_starved_reads(transport);

        if self.stalls.deadline(!self.tasks.is_empty()) <= self.now {
            let requests =
                self.tasks.iter().filter_map(|(_, task)| Some((&**task.active_unit(), task.submitted?)));
            self.stalls.check(self.now, requests);
        }

        self.retry_deferred_writes(transport);
    }

    fn task_keys(&self, is_selected: impl Fn(&RunningTask<T>) -> bool) -> Vec<usize> {
        self.tasks.iter().filter(|(_, task)| is_selected(task)).map(|(key, _)| key).collect()
    }
}
