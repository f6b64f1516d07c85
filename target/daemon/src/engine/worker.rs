//! The worker on one reactor thread: its ring, session state machine and tasks, and the loop that drives them.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use block::{Channel, ChannelContext, CompletionHandler, Request};
use reactor::{Event, Handle, Handler, Mailbox, MailboxSender, ReactorContext, Ring, SystemEntropy, clock};
use slab::Slab;
use target_session::{ConnId, IdMap, MachineConfig, SessionId, SessionMachine, TargetAction};

use super::balance::LoadTracker;
use super::connections::{ConnectionSocket, conn_of};
use super::directory::SharedDirectory;
use super::health::Stalls;
use super::late_writes::LateWrites;
use super::message::WorkerMessage;
use super::session_migration::PendingMigration;
use super::shared::EngineShared;
use super::task_management::PendingJobs;
use super::tasks::{RunningTask, ThrottledTask, WorkerSession};
use target_control::backend::LunHandle;

/// A listening socket of this worker.
pub(super) struct Listener {
    pub address: SocketAddr,
    pub tag: u16,
    pub handle: Rc<Handle>,
    pub open: bool,
}

/// Finished block requests with the key of their task.
#[derive(Default)]
pub(super) struct FinishedRequests(RefCell<Vec<(u64, Request)>>);

impl CompletionHandler for FinishedRequests {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

/// The target's state on one reactor thread.
pub(super) struct Worker {
    pub index: u32,
    /// The worker's token range on its reactor.
    pub token_range: u8,
    pub shared: Arc<EngineShared>,
    pub ring: Rc<Ring>,
    pub context: ChannelContext,
    pub machine: SessionMachine,
    pub directory: SharedDirectory,
    pub entropy: SystemEntropy,
    pub now: Mono,
    pub mailbox: Mailbox<WorkerMessage>,
    pub sender: MailboxSender<WorkerMessage>,
    pub listeners: Vec<Listener>,
    /// Listeners that are paused after a failed accept, and until when.
    pub paused_listeners: Vec<(Mono, usize)>,
    pub conns: Vec<Option<ConnectionSocket>>,
    /// Connections whose receive may be armed again.
    pub rearm: Vec<ConnId>,
    /// Connections with something to send.
    pub transmit: Vec<ConnId>,
    pub last_received: ConnId,
    pub sessions: IdMap<SessionId, WorkerSession>,
    pub channels: IdMap<LunHandle, Rc<dyn Channel>>,
    pub tasks: Slab<RunningTask>,
    /// Keys of tasks by the index of their [`target_session::TaskId`].
    pub by_task: Vec<usize>,
    pub throttled: std::collections::BinaryHeap<ThrottledTask>,
    /// Reads that wait for buffers, as task key and serial number.
    pub starved: std::collections::VecDeque<(usize, u64)>,
    /// The time of the last check for sessions that hold buffers.
    pub last_buffer_check: Mono,
    pub serial: u64,
    pub finished: Rc<FinishedRequests>,
    pub jobs: PendingJobs,
    pub stalls: Stalls,
    pub late_writes: LateWrites,
    pub load: LoadTracker,
    /// The time of the last load balancing check.
    pub last_balance_check: Mono,
    pub pending_migration: Option<PendingMigration>,
    /// The daemon's lock file, which the ring keeps open. See [`crate::engine::admission`].
    _daemon_lock_file: Rc<Handle>,
    slow_log_rate: (u64, u32),
}

/// Calls a method of the session state machine with the worker's context.
macro_rules! with_machine {
    ($self:ident, $method:ident $(, $arg:expr)*) => {{
        let mut cx = target_session::MachineContext {
            now: $self.now,
            pool: $self.ring.pool(),
            entropy: &mut $self.entropy,
            directory: &mut $self.directory,
        };
        $self.machine.$method(&mut cx $(, $arg)*)
    }};
}
pub(super) use with_machine;

impl Worker {
    /// Creates worker `index` on the reactor `reactor_context`.
    pub fn new(
        index: u32,
        shared: &Arc<EngineShared>,
        reactor_context: &ReactorContext,
        token_range: u8,
    ) -> Self {
        let ring = Rc::clone(reactor_context.ring());
        ring.set_busy_polling(shared.config.spin);

        let lock_file = Handle::new(&ring, shared.admission.io_lock());
        let mailbox = Mailbox::new(&ring, base::limits::MAILBOX_MAX);
        let per_worker = |all: usize| all.div_ceil(shared.load.len()).max(1);

        let machine = SessionMachine::new(MachineConfig {
            thread: index,
            connections_max: per_worker(base::limits::CONNECTIONS_MAX),
            unauthenticated_max: per_worker(base::limits::CONNECTIONS_UNAUTHENTICATED_MAX),
            reinstatement_timeout: Some(super::replaced_sessions::REINSTATEMENT_TIMEOUT),
            ..MachineConfig::default()
        });

        Worker {
            index,
            token_range,
            shared: Arc::clone(shared),
            context: ring.channel_context(),
            sender: mailbox.sender(),
            mailbox,
            ring,
            machine,
            directory: SharedDirectory(Arc::clone(shared)),
            entropy: SystemEntropy,
            now: clock::now(),
            listeners: Vec::new(),
            paused_listeners: Vec::new(),
            conns: Vec::new(),
            rearm: Vec::new(),
            transmit: Vec::new(),
            last_received: ConnId(0),
            sessions: IdMap::default(),
            channels: IdMap::default(),
            tasks: Slab::new(),
            by_task: Vec::new(),
            throttled: std::collections::BinaryHeap::new(),
            starved: std::collections::VecDeque::new(),
            last_buffer_check: Mono::ZERO,
            stalls: Stalls::default(),
            late_writes: LateWrites::default(),
            serial: 0,
            finished: Rc::default(),
            jobs: PendingJobs::default(),
            load: LoadTracker::default(),
            last_balance_check: Mono::ZERO,
            pending_migration: None,
            _daemon_lock_file: lock_file,
            slow_log_rate: (0, 0),
        }
    }

    /// Handles completed requests and pending actions. Returns false if there were none.
    fn process_pending(&mut self) -> bool {
        let mut has_worked = false;

        let mut finished = std::mem::take(&mut *self.finished.0.borrow_mut());
        if !finished.is_empty() {
            has_worked = true;
            for (key, request) in finished.drain(..) {
                self.request_done(key as usize, request);
            }

            // Put the vector back to reuse its memory, keeping any completions that arrived in the meantime.
            let mut slot = self.finished.0.borrow_mut();
            finished.append(&mut slot);
            *slot = finished;
        }

        while let Some(action) = self.machine.poll_action() {
            has_worked = true;
            self.handle_action(action);
        }

        has_worked
    }

    fn handle_action(&mut self, action: TargetAction) {
        match action {
            TargetAction::Transmit(conn) => self.transmit.push(conn),
            TargetAction::Resume(conn) => self.rearm.push(conn),
            TargetAction::Execute { task, session, lun, command } => {
                self.execute(task, session, lun, command);
            }
            TargetAction::AbortTask { task } => self.abort_task(task),
            TargetAction::Manage { tmf, session, lun, function } => self.run_tmf(tmf, session, lun, function),
            TargetAction::TasksAborted { token } => self.local_part_done(token),
            TargetAction::SessionUp { session } => self.session_up(session),
            TargetAction::SessionDown { session, logged_out } => self.session_down(session, logged_out),
            TargetAction::Handover { conn, thread } => self.hand_over(conn, thread),
            TargetAction::Close(conn) => self.close(conn),
        }
    }

    pub fn handle_message(&mut self, message: WorkerMessage) {
        match message {
            WorkerMessage::Connection { socket, peer } => self.accept_connection(socket, peer),
            WorkerMessage::Adopt { socket, peer, transfer } => self.adopt(socket, peer, transfer),
            WorkerMessage::Session(migrating) => self.migrate_in(*migrating),
            WorkerMessage::LoadRequest { from } => self.report_load(from),
            WorkerMessage::LoadReport { load, from } => self.load.record_peer_load(load, from),
            WorkerMessage::Wake { key, serial } => self.wake(key, serial, scsi::TaskInput::Woken),
            WorkerMessage::ReservationsKept { key, serial, result } => {
                self.on_reservations_kept(key, serial, result);
            }
            WorkerMessage::Persisted { key, serial, result } => {
                self.wake(key, serial, scsi::TaskInput::Persisted(result));
            }
            WorkerMessage::Abort(request) => self.abort_local_tasks(&request),
            WorkerMessage::AbortDone { job } => self.job_part_done(job),
            WorkerMessage::RemoteDone { job, is_done } => self.on_remote_reset_done(job, is_done),
            WorkerMessage::LunOperation { unit, operation, completion } => {
                self.execute_lun_operation(unit, operation, completion);
            }
            WorkerMessage::Refresh { targets, reply } => {
                self.refresh_sessions(&targets);
                reply.send(());
            }
            WorkerMessage::RefreshDiscovery { reply } => {
                with_machine!(self, end_revoked_discovery_sessions);
                reply.send(());
            }
            WorkerMessage::Listen { socket, address, tag, reply } => {
                self.listen(socket, address, tag);
                reply.send(());
            }
            WorkerMessage::Unlisten { address, reply } => {
                self.unlisten(address);
                reply.send(());
            }
            WorkerMessage::CountTasks { unit, reply } => reply.send(self.count_lun_tasks(unit)),
            WorkerMessage::CloseUnit { unit, reply } => self.close_unit(unit, reply),
            WorkerMessage::ReopenUnit { unit, reply } => {
                self.reopen_unit(unit);
                reply.send(());
            }
            WorkerMessage::UnitStats { unit, reply } => reply.send(self.unit_stats(unit)),
            WorkerMessage::AllStats { reply } => reply.send(self.all_stats()),
            WorkerMessage::Sessions { tid, reply } => reply.send(self.session_views(tid)),
            WorkerMessage::DropConnection { tid, sid, cid, reply } => {
                reply.send(self.drop_connection(tid, sid, cid));
            }
            WorkerMessage::DropSessions { tid, sid, reply } => self.drop_sessions(tid, sid, reply),
            WorkerMessage::RequestLogout { connections, reply } => {
                reply.send(self.request_logout(&connections));
            }
            WorkerMessage::Fence { fence, index, reply } => reply.send((index, self.fence(&fence))),
        }
    }

    /// Sends `message` to worker `to`, which may be this one. If the queue is full, retries briefly: the receiving worker never
    /// waits for this one, so its queue will drain.
    pub fn send(&self, to: u32, message: WorkerMessage) {
        let Some(mailbox) = self.shared.mailboxes().get(to as usize) else { return };
        let mut message = message;

        for _ in 0..1000 {
            match mailbox.send(message) {
                Ok(()) => return,
                // The engine is shutting down.
                Err(_) if !mailbox.is_open() => return,
                Err(full) => message = full.0,
            }
            std::thread::sleep(Duration::from_millis(1));
        }

        tracing::error!(reactor = to, "dropping a message: the reactor's mailbox stays full");
    }

    /// Logs a slow command, at most a few per second.
    pub fn log_slow(&mut self, initiator: &str, unit: &str, cdb: &[u8], took: Duration) {
        const LOGS_PER_SECOND_MAX: u32 = 10;

        let second = self.now.as_nanos() / 1_000_000_000;
        if self.slow_log_rate.0 != second {
            if self.slow_log_rate.1 > LOGS_PER_SECOND_MAX {
                tracing::warn!(
                    suppressed = self.slow_log_rate.1 - LOGS_PER_SECOND_MAX,
                    "more slow commands in the same second were not logged"
                );
            }
            self.slow_log_rate = (second, 0);
        }

        self.slow_log_rate.1 += 1;
        if self.slow_log_rate.1 <= LOGS_PER_SECOND_MAX {
            tracing::warn!(
                lun = %unit,
                %initiator,
                cdb = %format_args!("{cdb:02x?}"),
                elapsed_ms = %took.as_millis(),
                "slow command"
            );
        }
    }
}

impl Handler for Worker {
    fn event(&mut self, now: Mono, event: Event) {
        self.now = now;
        match event {
            Event::Accepted { token, result } => self.accepted(token as usize, result),
            Event::Received { token, batch, result } => self.received(conn_of(token), batch, result),
            Event::Sent { token, batch, result } => self.sent(conn_of(token), batch, result),
            // A target makes no outgoing connections.
            Event::Connected { .. } | Event::Ready { .. } => {}
            Event::Woken => {
                while let Some(message) = self.mailbox.try_recv() {
                    self.handle_message(message);
                }
            }
        }
    }

    /// Runs one loop iteration. Sends only when there is no other work, so that everything that is ready goes into one send.
    fn poll(&mut self, now: Mono) -> bool {
        self.now = now;
        self.start_starved_reads();

        if self.process_pending() {
            return true;
        }
        if self.advance_migration() {
            return true;
        }

        if self.deadline() <= now {
            with_machine!(self, tick);
            self.start_throttled();
            self.reclaim_for_starved_reads();
            self.resume_accepting();
            self.check_stalls();
            self.retry_deferred_writes();
            return true;
        }

        self.arm_and_send()
    }

    fn deadline(&self) -> Mono {
        let throttled = self.throttled.peek().map_or(Mono::NEVER, |t| t.at);
        let accept = self.paused_listeners.iter().map(|&(when, _)| when).min().unwrap_or(Mono::NEVER);
        let migration = self.pending_migration.as_ref().map_or(Mono::NEVER, |migration| migration.until);
        self.machine
            .next_deadline()
            .min(throttled)
            .min(accept)
            .min(migration)
            .min(self.buffer_reclaim_deadline())
            .min(self.stall_check_deadline())
            .min(self.late_writes.deadline())
    }
}
