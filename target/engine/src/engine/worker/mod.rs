//! The worker on one reactor thread: its iSCSI sessions and NVMe queues, its task executor, and the loop that drives them.

mod balance;
mod connections;
mod fast_path;
mod fence;
mod nvme;
mod nvme_transport;
mod session_migration;
mod sessions;
mod transport;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use balance::LoadTracker;
use base::Mono;
use connections::{Listener, NVME_TOKEN_BIT, conn_of};
use nvme::queue_of;
use nvme_transport::{NvmeTransport, with_queues};
use reactor::{Event, Handle, Handler, Mailbox, MailboxSender, ReactorContext, Ring, SystemEntropy, clock};
use runtime::task::ReplySender;
use session_migration::PendingMigration;
use target_config::backend::Tid;
use target_core::session::{ConnId, MachineConfig, SessionMachine, TargetAction};
use target_nvme::QueueMachine;
use transport::{AnyCommand, AnySession, Transports, with_machine};

use super::directory::SharedDirectory;
use super::executor::{Executor, ExecutorShared};
use super::message::WorkerMessage;
use super::nvme_directory::NvmeDirectory;
use super::shared::EngineShared;

/// How long a login waits for the commands of the session that it replaces. It is well below the login timeouts of initiators.
const REINSTATEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The I/O queues that an NVMe controller gets even on few workers, so that the host's cores need not share one.
const IO_QUEUES_MIN: usize = 8;

/// The target's state on one reactor thread.
pub(super) struct Worker {
    index: u32,
    token_range: u8,
    shared: Arc<EngineShared>,
    ring: Rc<Ring>,
    transport: Transports,
    mailbox: Mailbox<WorkerMessage>,
    listeners: Vec<Listener>,
    /// Listeners that are paused after a failed accept, and until when.
    paused_listeners: Vec<(Mono, usize)>,
    /// Connections whose receive may be armed again.
    rearm: Vec<ConnId>,
    /// Connections with something to send.
    transmit: Vec<ConnId>,
    /// The token of the latest receive that has tried the fast path.
    last_received: u64,
    executor: Executor<Transports>,
    /// Dropped sessions, by TSIH. Their target may have new sessions by the time that they end.
    closing_targets: Vec<(Tid, Vec<u16>, ReplySender<()>)>,
    load: LoadTracker,
    /// The time of the last load balancing check.
    last_balance_check: Mono,
    pending_migration: Option<PendingMigration>,
    /// The daemon's lock file, which the ring keeps open. See [`crate::engine::admission`].
    _daemon_lock_file: Rc<Handle>,
}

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
            reinstatement_timeout: Some(REINSTATEMENT_TIMEOUT),
            ..MachineConfig::default()
        });

        let nvme = NvmeTransport {
            machine: QueueMachine::new(target_nvme::MachineConfig {
                connections_max: per_worker(base::limits::CONNECTIONS_MAX),
                unauthenticated_max: per_worker(base::limits::CONNECTIONS_UNAUTHENTICATED_MAX),
                io_queues_max: shared.load.len().max(IO_QUEUES_MIN) as u16,
            }),
            directory: NvmeDirectory(Arc::clone(shared)),
            entropy: SystemEntropy,
            sockets: Vec::new(),
            rearm: Vec::new(),
            transmit: Vec::new(),
        };

        let transport = Transports {
            nvme,
            machine,
            ring: Rc::clone(&ring),
            directory: SharedDirectory(Arc::clone(shared)),
            entropy: SystemEntropy,
            now: clock::now(),
            conns: Vec::new(),
        };

        let executor_shared = ExecutorShared {
            units: Arc::clone(&shared.units),
            services: Arc::clone(&shared.config.services),
            mailboxes: Arc::clone(&shared.mailboxes),
            slow_request_ms: shared.config.slow_request_ms,
        };

        Worker {
            index,
            token_range,
            shared: Arc::clone(shared),
            executor: Executor::new(index, &ring, mailbox.sender(), executor_shared),
            mailbox,
            ring,
            transport,
            listeners: Vec::new(),
            paused_listeners: Vec::new(),
            rearm: Vec::new(),
            transmit: Vec::new(),
            last_received: 0,
            closing_targets: Vec::new(),
            load: LoadTracker::default(),
            last_balance_check: Mono::ZERO,
            pending_migration: None,
            _daemon_lock_file: lock_file,
        }
    }

    pub fn sender(&self) -> MailboxSender<WorkerMessage> {
        self.mailbox.sender()
    }

    #[inline]
    fn set_now(&mut self, now: Mono) {
        self.transport.now = now;
        self.executor.set_now(now);
    }

    /// Handles completed requests and pending actions. Returns false if there were none.
    fn process_pending(&mut self) -> bool {
        let mut has_worked = self.executor.process_completions(&mut self.transport);

        while let Some(action) = self.transport.machine.poll_action() {
            has_worked = true;
            self.handle_action(action);
        }

        self.run_nvme_actions() || has_worked
    }

    fn handle_action(&mut self, action: TargetAction) {
        match action {
            TargetAction::Transmit(conn) => self.transmit.push(conn),
            TargetAction::Resume(conn) => self.rearm.push(conn),
            TargetAction::Execute { task, session, lun, command } => {
                let (id, session) = (AnyCommand::Iscsi(task), AnySession::Iscsi(session));
                self.executor.execute(&mut self.transport, id, session, lun, command);
            }
            TargetAction::AbortTask { task } => {
                self.executor.abort_task(&mut self.transport, AnyCommand::Iscsi(task));
            }
            TargetAction::Manage { tmf, session, lun, function } => self.run_tmf(tmf, session, lun, function),
            TargetAction::TasksAborted { token } => self.executor.local_part_done(&mut self.transport, token),
            TargetAction::SessionUp { session } => self.session_up(session),
            TargetAction::SessionDown { session, logged_out } => self.session_down(session, logged_out),
            TargetAction::Handover { conn, thread } => self.hand_over(conn, thread),
            TargetAction::Close(conn) => self.close(conn),
        }
    }

    fn handle_message(&mut self, message: WorkerMessage) {
        match message {
            WorkerMessage::Connection { socket, peer } => self.accept_connection(socket, peer),
            WorkerMessage::Queue { socket, addresses } => self.accept_queue(socket, addresses),
            WorkerMessage::EndStaleQueues => with_queues!(self.transport, end_stale_queues),
            WorkerMessage::RefreshNvme { reply } => {
                with_queues!(self.transport, refresh);
                reply.send(());
            }
            WorkerMessage::Adopt { socket, peer, transfer } => self.adopt(socket, peer, transfer),
            WorkerMessage::Session(migrating) => self.migrate_in(*migrating),
            WorkerMessage::LoadRequest { from } => self.report_load(from),
            WorkerMessage::LoadReport { load, from } => self.load.record_peer_load(load, from),
            WorkerMessage::Executor(message) => self.executor.handle_message(&mut self.transport, message),
            WorkerMessage::Refresh { targets, reply } => {
                self.executor.refresh_sessions(&mut self.transport, &self.shared.snapshot(), &targets);
                with_queues!(self.transport, refresh);
                reply.send(());
            }
            WorkerMessage::RefreshDiscovery { reply } => {
                with_machine!(self.transport, end_revoked_discovery_sessions);
                reply.send(());
            }
            WorkerMessage::Listen { socket, address, protocol, reply } => {
                self.listen(socket, address, protocol);
                reply.send(());
            }
            WorkerMessage::Unlisten { address, reply } => {
                self.unlisten(address);
                reply.send(());
            }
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
}

impl Handler for Worker {
    fn event(&mut self, now: Mono, event: Event) {
        self.set_now(now);
        match event {
            Event::Accepted { token, result } => self.accepted(token as usize, result),
            Event::Received { token, batch, result } if token & NVME_TOKEN_BIT != 0 => {
                self.queue_received(queue_of(token), batch, result);
            }
            Event::Sent { token, batch, result } if token & NVME_TOKEN_BIT != 0 => {
                self.queue_sent(queue_of(token), batch, &result);
            }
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
        self.set_now(now);
        self.executor.start_starved_reads(&mut self.transport);

        if self.process_pending() {
            return true;
        }
        if self.advance_migration() {
            return true;
        }

        if self.deadline() <= now {
            with_machine!(self.transport, tick);
            with_queues!(self.transport, tick);
            self.executor.tick(&mut self.transport);
            self.resume_accepting();
            return true;
        }

        self.arm_and_send() | self.arm_and_send_queues()
    }

    fn deadline(&self) -> Mono {
        let accept = self.paused_listeners.iter().map(|&(when, _)| when).min().unwrap_or(Mono::NEVER);
        let migration = self.pending_migration.as_ref().map_or(Mono::NEVER, |migration| migration.until);
        let transports =
            self.transport.machine.next_deadline().min(self.transport.nvme.machine.next_deadline());

        transports.min(self.executor.deadline()).min(accept).min(migration)
    }
}
