//! The engine's state on the reactor thread (sessions, sockets, paths and disks), and the loop that drives it.
//!
//! ```text
//!  sockets ─▶ Session ─ Completed ─▶ Disk ─ Finish ─▶ the thread's completion queue ─▶ submitter
//!     ▲          ▲                    │  ▲
//!     │          └────── Issue ───────┘  └── DeviceInbox ◀── LocalChannel::submit
//!     └── one send per connection and loop iteration
//! ```
//!
//! The state machines do not refer to each other. One table holds the [`CommandOwner`] of each command in flight, and the table's key
//! serves as the command's token. Calling a state machine schedules it for polling, so its actions are run before the loop iteration
//! ends.

mod disks;
pub(crate) mod held_paths;
mod imported_device;
mod incarnation;
pub(crate) mod raw_commands;
pub(crate) mod session_status;
pub(crate) mod sessions;
pub(crate) mod sockets;

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::mpsc::SyncSender;

use base::{Mono, NodeIncarnation};
use block::Registry;
use initiator_core::scsi::{Command, CommandOutcome, CompletedCommand};
use reactor::{DeviceInbox, Event, Handler, HandlerRef, ReactorContext, Ring, SystemEntropy};
use slab::Slab;

use self::disks::{DiskEntry, DiskIdentity, PathEntry};
use self::raw_commands::RawResponse;
use self::sessions::SessionEntry;
use self::sockets::SessionSocket;
use crate::api::InitiatorError;
use crate::change_feed::ChangeFeed;
use crate::stale_luns::StaleLuns;

/// The originator of a command in flight.
pub(crate) enum CommandOwner {
    /// A disk, on one of its paths. `token` is the disk's own token.
    Disk { disk: u32, path: u32, token: u64 },
    /// A scan, identified by its number.
    Scan(u64),
    /// A caller that is waiting for the result of a raw command.
    Raw { lun: u64, reply_tx: SyncSender<Result<RawResponse, InitiatorError>> },
}

/// The initiator's handler on its reactor, which owns all sessions and disks.
pub(crate) struct InitiatorEngine {
    pub token_range: u8,
    /// A reference to this engine, for the threads that it starts.
    pub me: HandlerRef<InitiatorEngine>,
    pub ring: Rc<Ring>,
    pub entropy: SystemEntropy,
    pub now: Mono,
    pub registry: Arc<Registry>,
    pub change_feed: Arc<ChangeFeed>,

    pub sessions: Slab<SessionEntry>,
    pub last_sid: Arc<AtomicU32>,
    /// The most recent of this node's incarnations that have ended.
    pub last_ended_incarnation: Option<NodeIncarnation>,
    pub sockets: Slab<SessionSocket>,
    /// Distinguishes successive uses of a slot in `sockets`.
    pub socket_serial: u32,
    pub commands: Slab<CommandOwner>,
    pub paths: Slab<PathEntry>,
    pub disks: Slab<DiskEntry>,
    pub identities: HashMap<DiskIdentity, u32>,
    /// The LUN resets in flight, each with the key of the requesting disk and that disk's token.
    pub resets: Slab<(u32, u64)>,

    /// Whether the watcher admits held paths. Otherwise, none is held.
    pub checks_paths: bool,
    /// The serial number of the last held path.
    pub last_hold: u64,
    pub stale_luns: StaleLuns,
    pub inbox: Rc<DeviceInbox>,
    /// The number of the latest scan.
    pub scans: u64,

    /// The events since the last loop iteration.
    events: Vec<Event>,
    /// The sessions that were called, and may have pending actions.
    pub sessions_to_poll: Vec<u32>,
    /// The disks that were called, and may have pending actions.
    pub disks_to_poll: Vec<u32>,
    /// The sockets that have something to send.
    pub sockets_to_transmit: Vec<u32>,
    /// The sockets that need a new receive.
    pub sockets_to_rearm: Vec<u32>,
    /// The earliest deadline of any state machine.
    pub next_deadline: Mono,
}

/// Calls a method on the state machine of session `$key`, and schedules it for polling.
macro_rules! with_session {
    ($self:ident, $key:expr, $method:ident $(, $arg:expr)*) => {{
        let key = $key;
        $self.sessions.get_mut(key as usize).map(|entry| {
            if !std::mem::replace(&mut entry.needs_poll, true) {
                $self.sessions_to_poll.push(key);
            }
            let mut cx = initiator_core::session::SessionContext {
                now: $self.now,
                pool: $self.ring.pool(),
                entropy: &mut $self.entropy,
            };
            entry.state_machine.$method(&mut cx $(, $arg)*)
        })
    }};
}
pub(crate) use with_session;

/// Calls a method on the state machine of disk `$key`, and schedules it for polling.
macro_rules! with_disk {
    ($self:ident, $key:expr, $method:ident $(, $arg:expr)*) => {{
        let key = $key;
        if let Some(entry) = $self.disks.get_mut(key as usize) {
            if !std::mem::replace(&mut entry.needs_poll, true) {
                $self.disks_to_poll.push(key);
            }
            let mut cx = initiator_core::disk::DiskContext { now: $self.now, pool: $self.ring.pool() };
            entry.state_machine.$method(&mut cx $(, $arg)*);
        }
    }};
}
pub(crate) use with_disk;

impl InitiatorEngine {
    pub fn new(
        context: &ReactorContext,
        token_range: u8,
        registry: Arc<Registry>,
        change_feed: Arc<ChangeFeed>,
        last_sid: Arc<AtomicU32>,
    ) -> InitiatorEngine {
        InitiatorEngine {
            token_range,
            me: context.handler_ref(token_range),
            ring: Rc::clone(context.ring()),
            entropy: SystemEntropy,
            now: reactor::clock::now(),
            registry,
            change_feed,
            sessions: Slab::new(),
            last_sid,
            last_ended_incarnation: None,
            sockets: Slab::new(),
            socket_serial: 0,
            commands: Slab::new(),
            paths: Slab::new(),
            disks: Slab::new(),
            identities: HashMap::new(),
            resets: Slab::new(),

            checks_paths: false,
            last_hold: 0,
            stale_luns: StaleLuns::default(),
            inbox: Rc::default(),
            scans: 0,
            events: Vec::new(),
            sessions_to_poll: Vec::new(),
            disks_to_poll: Vec::new(),
            sockets_to_transmit: Vec::new(),
            sockets_to_rearm: Vec::new(),
            next_deadline: Mono::NEVER,
        }
    }

    /// Sends a command over a session.
    pub fn issue(&mut self, session: u32, owner: CommandOwner, command: Command) {
        let token = self.commands.insert(owner) as u64;
        with_session!(self, session, submit, token, command);
    }

    /// Passes a completed command to its owner.
    pub fn completed(&mut self, session: u32, token: u64, completed: CompletedCommand) {
        if completed.outcome == CommandOutcome::TimedOut
            && let Some(entry) = self.sessions.get_mut(session as usize)
        {
            entry.timed_out_commands += 1;
        }
        match self.commands.try_remove(token as usize) {
            Some(CommandOwner::Disk { disk, path, token }) => {
                with_disk!(self, disk, completed, token, completed);
                self.on_path_command_done(path);
            }
            Some(CommandOwner::Scan(number)) => self.on_scan_command_done(session, number, completed),
            Some(CommandOwner::Raw { lun, reply_tx }) => self.raw_done(session, lun, &reply_tx, &completed),
            None => debug_assert!(false, "completion for a command that is not in flight"),
        }
    }

    fn process_requests(&mut self) -> bool {
        let mut any = false;
        loop {
            // The queue must not stay borrowed while a state machine runs.
            let Some((disk, request)) = self.inbox.requests.borrow_mut().pop_front() else { break };
            any = true;
            with_disk!(self, disk, submit, request);
        }

        if !self.inbox.refresh.borrow().is_empty() {
            for disk in std::mem::take(&mut *self.inbox.refresh.borrow_mut()) {
                with_disk!(self, disk, refresh);
            }
        }
        any
    }

    /// Runs the actions of every state machine that was called. Returns false if there were none.
    fn run_pending_actions(&mut self) -> bool {
        let mut any = false;
        loop {
            if let Some(key) = self.sessions_to_poll.pop() {
                any |= self.run_session_actions(key);
            } else if let Some(key) = self.disks_to_poll.pop() {
                any |= self.run_disk_actions(key);
            } else {
                return any;
            }
        }
    }

    fn tick(&mut self) {
        self.next_deadline = Mono::NEVER;
        let keys: Vec<u32> = self.sessions.iter().map(|(key, _)| key as u32).collect();
        for key in keys {
            with_session!(self, key, tick);
        }

        let keys: Vec<u32> = self.disks.iter().map(|(key, _)| key as u32).collect();
        for key in keys {
            with_disk!(self, key, tick);
        }

        self.expire_connect_attempts();
        self.complete_overdue_logins();
    }

    /// Refreshes `now` for a call between loop iterations, which would otherwise see the last iteration's time.
    pub fn refresh_now(&mut self) {
        self.now = reactor::clock::now();
    }
}

impl Handler for InitiatorEngine {
    fn event(&mut self, _: Mono, event: Event) {
        self.events.push(event);
    }

    fn poll(&mut self, now: Mono) -> bool {
        self.now = now;
        let mut any = !self.events.is_empty();
        let mut events = std::mem::take(&mut self.events);
        for event in events.drain(..) {
            self.socket_event(event);
        }

        self.events = events;
        any |= self.process_requests();

        if self.next_deadline <= now {
            self.tick();
        }

        any |= self.run_pending_actions();
        while self.arm_and_send() {
            any |= self.run_pending_actions();
        }
        any
    }

    fn deadline(&self) -> Mono {
        self.next_deadline
    }
}

impl Drop for InitiatorEngine {
    /// Completes all pending disk requests, and stops every socket from sending.
    fn drop(&mut self) {
        let keys: Vec<u32> = self.disks.iter().map(|(key, _)| key as u32).collect();
        for key in keys {
            self.remove_disk(key);
        }

        for (_, socket) in &self.sockets {
            socket.abort(&self.ring);
        }

        self.change_feed.close();
    }
}
