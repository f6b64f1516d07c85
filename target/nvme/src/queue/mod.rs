//! One connection, which is one queue: its phases, its timers and its end.
//!
//! ```text
//!   Initializing ──ICReq──▶ Open ──fatal error──▶ Closing ──all sent──▶ Closed ──last task ended──▶ removed
//!                            │ Connect, and authentication
//!                            ▼
//!                     admin queue, or I/O queue: Detached ⇄ Attached ─▶ Detaching ─▶ Detached
//! ```

mod commands;
mod fabrics;
mod fast_path;
mod input;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use block::{Pool, RxBatch, TxBatch};
use commands::Commands;
use nvme::Key;

use crate::admin::{Admin, Subject};
use crate::api::{Action, Context, HostAccess, PathState, QueueId, QueueInfo};
use crate::auth::Authentication;
use crate::controller::{Addresses, Controller};
use crate::limits::{LOGIN_TIMEOUT, STALL_TIMEOUT};
use crate::rx::Rx;
use crate::tx::Tx;

/// How often a busy queue checks for stalls, and whether its node still has a lease.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often a [pending](PathState::Pending) path is checked.
const PENDING_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// What the queues of a state machine have for the engine.
pub(crate) struct Outbox {
    pub actions: VecDeque<Action>,
    /// When the earliest queue needs [`Queue::tick`].
    pub next_tick: Mono,
    /// The number of I/O queues that a controller may have.
    pub io_queues_max: u16,
}

/// The arguments of most methods.
pub(crate) struct Env<'a, 'b> {
    pub cx: &'a mut Context<'b>,
    pub outbox: &'a mut Outbox,
}

impl Env<'_, '_> {
    #[inline]
    fn push(&mut self, action: Action) {
        self.outbox.actions.push_back(action);
    }

    #[inline]
    fn tick_by(&mut self, time: Mono) {
        self.outbox.next_tick = self.outbox.next_tick.min(time);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Initializing,
    Open,
    /// It sends its last replies.
    Closing,
    Closed,
}

/// Whether an I/O queue has a session in the executor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attachment {
    Detached,
    Attached,
    /// Its tasks are being aborted.
    Detaching,
}

enum Role {
    Admin { admin: Box<Admin>, is_pending: bool },
    Io { number: u16, epoch: u32 },
}

/// What a Connect has made of a queue.
struct Binding {
    controller: Arc<Controller>,
    role: Role,
    /// `None` for a discovery controller.
    access: Option<Arc<HostAccess>>,
    authentication: Authentication,
    /// The secret that the host has proved last.
    secret: Option<Key>,
    /// Whether the host has proved a secret, or needs none.
    is_admitted: bool,
}

/// Which way a queue is waiting for its host, and since when without any progress.
#[derive(Clone, Copy, Default)]
struct Stalls {
    sending: Option<Mono>,
    receiving: Option<Mono>,
}

pub(crate) struct Queue {
    pub id: QueueId,
    pub addresses: Addresses,
    pub accepted_at: Mono,
    phase: Phase,
    rx: Rx,
    tx: Tx,
    binding: Option<Binding>,
    attachment: Attachment,
    commands: Commands,
    stalls: Stalls,
    /// Its input waits until replies have been sent or writes have ended.
    is_paused: bool,
    /// The engine has been told that there is something to send.
    has_announced_replies: bool,
}

impl Queue {
    pub fn new(env: &mut Env<'_, '_>, id: QueueId, addresses: Addresses) -> Queue {
        env.tick_by(env.cx.now + LOGIN_TIMEOUT);

        Queue {
            id,
            addresses,
            accepted_at: env.cx.now,
            phase: Phase::Initializing,
            rx: Rx::default(),
            tx: Tx::default(),
            binding: None,
            attachment: Attachment::Detached,
            commands: Commands::default(),
            stalls: Stalls::default(),
            is_paused: false,
            has_announced_replies: false,
        }
    }

    /// `None` unless a subsystem has admitted it.
    pub fn info(&self) -> Option<QueueInfo<'_>> {
        let binding =
            self.binding.as_ref().filter(|binding| binding.is_admitted && binding.access.is_some())?;
        let is_admin = matches!(binding.role, Role::Admin { .. });

        Some(QueueInfo {
            id: self.id,
            controller: &binding.controller,
            is_admin,
            secret: binding.secret.as_ref(),
        })
    }

    #[inline]
    fn is_io_queue(&self) -> bool {
        matches!(self.binding, Some(Binding { role: Role::Io { .. }, is_admitted: true, .. }))
    }

    /// Whether nothing is left of it.
    #[inline]
    pub fn has_ended(&self) -> bool {
        self.phase == Phase::Closed && self.attachment == Attachment::Detached
    }

    pub fn take_rx(&mut self, pool: &Pool) -> Option<RxBatch> {
        let wants_input = matches!(self.phase, Phase::Initializing | Phase::Open) && !self.is_paused;

        (wants_input && !self.rx.is_receiving()).then(|| self.rx.begin_receive(pool))
    }

    #[inline]
    pub fn rx_done(&mut self, env: &mut Env<'_, '_>, batch: RxBatch, len: usize) {
        if len == 0 {
            self.close(env);
        } else if self.phase != Phase::Closed {
            self.rx.end_receive(batch, len);
            self.stalls.receiving = None;
        }
    }

    #[inline]
    pub fn take_tx(&mut self) -> Option<TxBatch> {
        self.has_announced_replies = false;
        self.tx.take()
    }

    #[inline]
    pub fn tx_done(&mut self, batch: TxBatch, len: usize) {
        if self.phase != Phase::Closed {
            self.tx.done(batch, len);
            self.stalls.sending = self.stalls.sending.filter(|_| len == 0);
        }
    }

    /// Draws the consequences of any change. The state machine calls this after each other method.
    #[inline]
    pub fn settle(&mut self, env: &mut Env<'_, '_>) {
        if self.phase == Phase::Closing && self.tx.backlog() == 0 {
            self.close(env);
        }

        if self.attachment == Attachment::Detaching && !self.commands.has_tasks() {
            self.finish_detaching(env);
        }

        if self.phase == Phase::Open {
            self.request_waiting_data(env);

            if let Some(Binding { role: Role::Admin { admin, .. }, .. }) = &mut self.binding {
                while let Some((command, result)) = admin.next_event() {
                    self.tx.complete(command, crate::status::Status::SUCCESS, result);
                }
            }
            if self.is_paused && !self.must_pause(env) {
                self.is_paused = false;
                env.push(Action::Resume(self.id));
            }
        }

        if self.tx.can_send() && !std::mem::replace(&mut self.has_announced_replies, true) {
            env.push(Action::Transmit(self.id));
        }
        if self.tx.backlog() > 0 || !self.commands.is_empty() {
            env.tick_by(env.cx.now + BUSY_CHECK_INTERVAL);
        }
    }

    fn finish_detaching(&mut self, env: &mut Env<'_, '_>) {
        let Some(Binding { controller, role: Role::Io { number, .. }, .. }) = &self.binding else {
            return debug_assert!(false, "only an I/O queue is attached");
        };

        self.attachment = Attachment::Detached;
        env.push(Action::Detach { queue: self.id, has_logged_out: controller.is_shut_down() });
        if self.phase != Phase::Open {
            controller.release_queue(*number);
        }
    }

    /// Ends the connection immediately. The loss of an idle I/O queue leaves its controller alone, because a host closes those before
    /// it shuts the controller down.
    pub fn close(&mut self, env: &mut Env<'_, '_>) {
        if self.phase == Phase::Closed {
            return;
        }

        self.stop(env, Phase::Closed);
        self.tx = Tx::default();
        env.push(Action::Close(self.id));
    }

    /// Ends all commands and the queue's part in its controller, and enters a phase without input.
    fn stop(&mut self, env: &mut Env<'_, '_>, phase: Phase) {
        if matches!(std::mem::replace(&mut self.phase, phase), Phase::Closing | Phase::Closed) {
            return;
        }

        self.rx = Rx::default();
        self.detach(env);
        self.commands.discard_unstarted();

        match &self.binding {
            Some(Binding { controller, role: Role::Admin { .. }, .. }) => {
                if controller.set_enabled(false) {
                    env.push(Action::ControllerReset);
                }
                env.cx.directory.remove_controller(controller);
            }
            Some(Binding { controller, role: Role::Io { number, epoch }, is_admitted: true, .. }) => {
                if self.attachment == Attachment::Detached {
                    controller.release_queue(*number);
                } else if self.commands.has_tasks() && controller.abandon_epoch(*epoch) {
                    env.push(Action::ControllerReset);
                }
            }
            _ => {}
        }
    }

    /// Closes the connection for a reason that the operator may need to know.
    #[cold]
    pub fn drop_because(&mut self, env: &mut Env<'_, '_>, reason: &str) {
        if self.phase != Phase::Closed {
            let host = self.binding.as_ref().map_or("", |binding| &binding.controller.identity.host);
            tracing::warn!(peer = %self.addresses.peer, host, "closing an NVMe connection: {reason}");
        }

        self.close(env);
    }

    /// Closes a queue whose controller was reset or has timed out. Returns whether it may go on.
    #[inline]
    pub fn check_controller(&mut self, env: &mut Env<'_, '_>) -> bool {
        let Some(Binding { controller, role, .. }) = &self.binding else { return true };
        let has_expired = controller.expiry() <= env.cx.now;

        match role {
            Role::Admin { .. } if has_expired => {
                self.drop_because(env, "the host has sent no Keep Alive in time");
            }
            Role::Io { epoch, .. } if has_expired || *epoch != controller.epoch() => self.close(env),
            _ => return true,
        }
        false
    }

    /// Follows a change of the subsystems or of the targets.
    pub fn refresh(&mut self, env: &mut Env<'_, '_>) {
        let Some(binding) = self.binding.as_mut().filter(|_| self.phase == Phase::Open) else { return };
        let identity = &binding.controller.identity;

        let subject = if binding.access.is_none() {
            Subject::Discovery(env.cx.directory.discover(&identity.host, self.addresses.local))
        } else {
            let access =
                env.cx.directory.access(&identity.subsystem, &identity.host, self.addresses.local).ok();
            let Some(access) =
                access.filter(|access| !binding.is_admitted || access.admits(binding.secret.as_ref()))
            else {
                return self.drop_because(env, "the host or its secret is no longer admitted");
            };

            binding.access = Some(Arc::clone(&access));
            Subject::Storage(access)
        };

        if let Role::Admin { admin, .. } = &mut binding.role {
            admin.update(subject);
            self.update_ana_state(env);
        }
    }

    /// Makes an admin queue report whether this node serves the subsystem.
    fn update_ana_state(&mut self, env: &mut Env<'_, '_>) {
        let Some(Binding {
            controller,
            role: Role::Admin { admin, is_pending },
            access: Some(_),
            secret,
            is_admitted: true,
            ..
        }) = &mut self.binding
        else {
            return;
        };

        let state = env.cx.directory.path_state(controller, secret.as_ref());
        if state == PathState::Serving && !admin.is_accessible() && !controller.is_shut_down() {
            env.cx.directory.record_login(controller);
        }

        admin.set_accessible(state == PathState::Serving);
        if admin.has_withheld_namespaces() && env.cx.directory.knows_sizes(controller) {
            admin.announce_withheld_namespaces();
        }

        *is_pending = state == PathState::Pending || admin.has_withheld_namespaces();
        if *is_pending {
            let interval =
                if state == PathState::Pending { PENDING_CHECK_INTERVAL } else { BUSY_CHECK_INTERVAL };
            env.tick_by(env.cx.now + interval);
        }
    }

    /// Does what is due, and schedules the next call.
    pub fn tick(&mut self, env: &mut Env<'_, '_>) {
        let now = env.cx.now;
        if self.phase == Phase::Closed || !self.check_controller(env) {
            return;
        }

        let is_overdue = |since: &mut Option<Mono>, is_waiting: bool| {
            *since = is_waiting.then(|| since.unwrap_or(now));
            since.is_some_and(|since| now.since(since) >= STALL_TIMEOUT)
        };
        if is_overdue(&mut self.stalls.sending, self.tx.backlog() > 0) {
            return self.drop_because(env, "the host does not read its replies");
        }
        if is_overdue(&mut self.stalls.receiving, self.commands.awaits_host() && !self.is_paused) {
            return self.drop_because(env, "the host does not send the rest of a command");
        }

        match &self.binding {
            Some(Binding { role: Role::Admin { is_pending, .. }, controller, is_admitted: true, .. }) => {
                env.tick_by(controller.expiry());
                if *is_pending {
                    self.update_ana_state(env);
                }
            }
            // Without a lease, the tasks would wait until the host times out, although another node may have taken over.
            Some(Binding { controller, is_admitted: true, .. }) => {
                if self.commands.has_tasks() && !env.cx.directory.has_lease(controller) {
                    self.detach(env);
                }
            }
            _ if now.since(self.accepted_at) >= LOGIN_TIMEOUT => {
                self.drop_because(env, "the host has not connected and authenticated in time");
            }
            _ => env.tick_by(self.accepted_at + LOGIN_TIMEOUT),
        }
    }

    /// The replies that its host has not read for several seconds.
    pub fn stalled_bytes(&self, now: Mono) -> usize {
        let is_stalled = self.stalls.sending.is_some_and(|since| now.since(since) >= STALL_TIMEOUT / 6);

        if is_stalled { self.tx.backlog() } else { 0 }
    }
}
