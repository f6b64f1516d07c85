//! A simulated initiator host, which plays the role of the initiator's engine on a virtual clock. It drives one real session per
//! portal, scans their LUNs, merges LUNs with the same designator into one disk, and passes commands, socket data and timers
//! between them.
//!
//! ```text
//!   submit ─▶ Disk ── Issue ─▶ Session ── take_tx ─▶ link
//!     ▲        ▲ └─ one for each designator   ▲  │
//!   finished ──┴──── Completed ◀──────────────┴──┴─ rx_done
//! ```
//!
//! It checks the state machines' contract with their engine: a command completes once, a connection closes once, and an expired
//! deadline advances. Each [`Mutation`] adds one deliberate bug, to test the simulator itself.

mod luns;
mod mutation;
mod sockets;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{CompletionHandler, Pool, Request};
use initiator_core::disk::{Disk, DiskConfig, LunScan, PathId};
use initiator_core::scsi::{Command, CommandOutcome, CompletedCommand};
use initiator_core::session::{
    ChapCredentials, ConnId, Session, SessionAction, SessionConfig, SessionEndReason, SessionPurpose,
    SessionTimeouts,
};
use iscsi::address::{Host as HostName, TargetAddress};
use iscsi::isid::Isid;
use iscsi::params::NegotiationSettings;
pub use mutation::Mutation;
use sockets::{PendingBuffers, Socket};
use world::Trace;
use world::streams::{LinkId, StreamNetwork};

use crate::target::TARGET;
use crate::{Failure, fail};

/// Calls a session's state machine with the host's context.
macro_rules! session {
    ($self:ident, $at:expr, $method:ident $(, $arg:expr)*) => {{
        let mut cx = initiator_core::session::SessionContext { now: $self.now, pool: &$self.pool, entropy: &mut $self.entropy };
        $self.sessions[$at].session.as_mut().map(|s| s.$method(&mut cx $(, $arg)*))
    }};
}
use session;

/// The number of iterations after which one pump is considered an endless loop.
const ITERATIONS_MAX: u32 = 100_000;

/// The configuration of a host.
#[derive(Clone, Debug)]
pub struct HostConfig {
    /// The last part of the initiator name.
    pub name: &'static str,
    /// The portals, with one session each.
    pub portals: Vec<SocketAddr>,
    /// The sessions' timeouts.
    pub timeouts: SessionTimeouts,
    /// The parameters that the sessions propose.
    pub settings: NegotiationSettings,
    /// The number of connections per session.
    pub connections: u16,
    /// The maximum number of outstanding commands per session.
    pub commands_max: u32,
    /// The configuration of the disks.
    pub disk: DiskConfig,
    /// The deliberate bug, if any.
    pub mutation: Option<Mutation>,
}

/// A session with its scan, paths and connections.
struct HostSession {
    session: Option<Session>,
    /// When to start a new session if there is none.
    retry_at: Mono,
    up: bool,
    /// The scan in progress.
    scan: Option<LunScan>,
    scanning: bool,
    /// When the next scan is due.
    scan_at: Mono,
    /// The session's disk paths, by LUN field.
    paths: BTreeMap<u64, PathId>,
    /// The connections that were requested and not yet closed.
    conns: BTreeSet<ConnId>,
}

/// The issuer of a command.
#[derive(Clone, Debug)]
enum CommandIssuer {
    Scan,
    Disk { disk: String, token: u64 },
}

/// A connection attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectAttempt {
    /// The index of the session, and the connection's ID.
    pub id: (usize, ConnId),
    /// The destination.
    pub to: SocketAddr,
    /// The earliest time at which the attempt may be answered.
    pub due: Mono,
}

#[derive(Default)]
struct CompletionQueue(RefCell<Vec<(u64, Request)>>);

impl CompletionHandler for CompletionQueue {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

/// A simulated initiator host with its sessions and disks.
pub struct Host {
    config: HostConfig,
    now: Mono,
    pool: Pool,
    entropy: SeededRandom,
    random: SeededRandom,
    sessions: Vec<HostSession>,
    disks: BTreeMap<String, Disk>,
    /// The session, LUN field and disk of each path.
    paths: BTreeMap<PathId, (usize, u64, String)>,
    commands: BTreeMap<(usize, u64), CommandIssuer>,
    /// The outstanding LUN resets.
    resets: BTreeMap<(usize, u64), CommandIssuer>,
    sockets: BTreeMap<LinkId, Socket>,
    links: BTreeMap<(usize, ConnId), LinkId>,
    connect_attempts: Vec<ConnectAttempt>,
    pending_buffers: Vec<PendingBuffers>,
    finished: Rc<CompletionQueue>,
    /// The completed writes since the last flush, with their disks and offsets. Only [`Mutation::ResendUnflushed`] keeps them.
    unflushed: Vec<(String, u64, Vec<u8>)>,
    next: u64,
    /// The host is logging out permanently.
    leaving: bool,
}

impl Host {
    /// Starts a host whose randomness comes from `seed`. Each session's ISID is derived from its portal, so a restarted host uses the
    /// same ISIDs as before.
    pub fn start(now: Mono, config: HostConfig, seed: u64) -> Self {
        let sessions = config.portals.iter().map(|_| HostSession {
            session: None,
            retry_at: now,
            up: false,
            scan: None,
            scanning: false,
            scan_at: Mono::NEVER,
            paths: BTreeMap::new(),
            conns: BTreeSet::new(),
        });
        Host {
            sessions: sessions.collect(),
            config,
            now,
            pool: Pool::default(),
            entropy: SeededRandom::new(seed ^ 0x686f_7374),
            random: SeededRandom::new(seed ^ 0x686f_7375),
            disks: BTreeMap::new(),
            paths: BTreeMap::new(),
            commands: BTreeMap::new(),
            resets: BTreeMap::new(),
            sockets: BTreeMap::new(),
            links: BTreeMap::new(),
            connect_attempts: Vec::new(),
            pending_buffers: Vec::new(),
            finished: Rc::default(),
            unflushed: Vec::new(),
            next: 0,
            leaving: false,
        }
    }

    /// Returns the thread's buffer pool.
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Takes the completed requests.
    pub fn finished(&mut self) -> Vec<(u64, Request)> {
        std::mem::take(&mut *self.finished.0.borrow_mut())
    }

    /// Returns when the next timer expires.
    pub fn next_deadline(&self) -> Mono {
        let sessions = self.sessions.iter().map(|c| match &c.session {
            Some(s) if !c.up => s.next_deadline(),
            Some(s) => s.next_deadline().min(c.scan.as_ref().map_or(c.scan_at, LunScan::next_deadline)),
            None if self.leaving => Mono::NEVER,
            None => c.retry_at,
        });

        let disks = self.disks.values().map(Disk::next_deadline);
        let pending_buffers = self.pending_buffers.iter().map(|r| r.at);
        let attempts = self.connect_attempts.iter().map(|c| c.due);
        sessions.chain(disks).chain(pending_buffers).chain(attempts).min().unwrap_or(Mono::NEVER)
    }

    /// Takes the connection attempts that are due. Answer each with [`Host::complete_connect`], or postpone it with [`Host::postpone_connect`].
    pub fn take_due_connects(&mut self, now: Mono) -> Vec<ConnectAttempt> {
        let (due, rest) = self.connect_attempts.iter().copied().partition(|c| c.due <= now);
        self.connect_attempts = rest;
        due
    }

    /// Postpones a connection attempt that has had no answer yet.
    pub fn postpone_connect(&mut self, attempt: ConnectAttempt, until: Mono) {
        self.connect_attempts.push(ConnectAttempt { due: until, ..attempt });
    }

    /// Completes a connection attempt with a link, or as refused.
    pub fn complete_connect(&mut self, now: Mono, attempt: ConnectAttempt, link: Option<LinkId>) {
        self.now = now;
        let (at, conn) = attempt.id;

        match link {
            Some(link) => {
                self.links.insert(attempt.id, link);
                self.sockets.insert(link, Socket::new(at, conn));
                session!(self, at, connected, conn);
            }
            None => {
                session!(self, at, connect_failed, conn, "connection refused");
            }
        }
    }

    /// Runs until no more progress is possible at this time.
    pub fn pump(&mut self, now: Mono, net: &mut StreamNetwork, trace: &mut Trace) -> Result<(), Failure> {
        self.now = now;
        for iteration in 0.. {
            if iteration > ITERATIONS_MAX {
                fail!("the host is in an endless loop without time advancing");
            }

            let mut any = self.tick();
            any |= self.return_buffers();
            any |= self.run_state_machines(net, trace)?;
            any |= self.sockets(net, trace);

            if !any {
                return Ok(());
            }
        }

        Ok(())
    }

    /// Executes the actions of all state machines until none are left.
    fn run_state_machines(&mut self, net: &mut StreamNetwork, trace: &mut Trace) -> Result<bool, Failure> {
        let mut any = false;
        for at in 0..self.sessions.len() {
            let mut end_reason = None;
            while let Some(action) = self.sessions[at].session.as_mut().and_then(Session::poll_action) {
                any = true;
                match action {
                    // Defer this action, because completions may still follow it. They belong to commands that were submitted after
                    // the session ended.
                    SessionAction::Ended(_) if end_reason.is_some() => fail!("session {at} ended twice"),
                    SessionAction::Ended(end) => end_reason = Some(end),
                    action => self.action(at, action, net, trace)?,
                }
            }

            if let Some(end) = end_reason {
                self.session_ended(at, &end, trace)?;
            }

            any |= self.scan(at, trace)?;
        }

        Ok(any | self.run_disks(trace)?)
    }

    fn tick(&mut self) -> bool {
        let mut any = false;
        for at in 0..self.sessions.len() {
            let c = &self.sessions[at];
            match &c.session {
                Some(s) if s.next_deadline() <= self.now => {
                    session!(self, at, tick);
                    any = true;
                }
                None if c.retry_at <= self.now && !self.leaving => {
                    self.start_session(at);
                    any = true;
                }
                _ => {}
            }
        }

        let mut cx = initiator_core::disk::DiskContext { now: self.now, pool: &self.pool };
        for disk in self.disks.values_mut().filter(|d| d.next_deadline() <= self.now) {
            disk.tick(&mut cx);
            any = true;
        }
        any
    }

    fn start_session(&mut self, at: usize) {
        let config = SessionConfig {
            initiator: format!("iqn.2026-11.plinth.sim:{}", self.config.name),
            alias: None,
            purpose: SessionPurpose::Normal { target: TARGET.to_owned() },
            incarnation: None,
            isid: Isid([0x80, 0, 0, 1, 0, at as u8]),
            portal: TargetAddress::of(self.config.portals[at], None),
            credentials: ChapCredentials::default(),
            settings: self.config.settings.clone(),
            connections: self.config.connections,
            commands_max: self.config.commands_max,
            initial_attempts: 4,
            timeouts: self.config.timeouts,
        };

        let mut cx = initiator_core::session::SessionContext {
            now: self.now,
            pool: &self.pool,
            entropy: &mut self.entropy,
        };
        self.sessions[at].session = Some(Session::new(&mut cx, config));
    }

    fn action(
        &mut self,
        at: usize,
        action: SessionAction,
        net: &mut StreamNetwork,
        trace: &mut Trace,
    ) -> Result<(), Failure> {
        match action {
            SessionAction::Connect { conn, to } => {
                let HostName::Ip(ip) = to.host else {
                    fail!("session {at} connects to {to}, which is not an IP address")
                };

                if !self.sessions[at].conns.insert(conn) {
                    fail!("session {at} uses {conn:?} twice");
                }

                trace.record(self.now, "call", &[at as u64, u64::from(conn.0)]);
                let due = self.now + Duration::from_micros(50 + self.random.below(500));
                self.connect_attempts.push(ConnectAttempt {
                    id: (at, conn),
                    to: SocketAddr::new(ip, to.port),
                    due,
                });
            }
            SessionAction::Transmit(conn) => {
                if let Some(s) = self.socket(at, conn) {
                    s.transmit = true;
                }
            }
            SessionAction::Resume(conn) => {
                if let Some(s) = self.socket(at, conn) {
                    s.rearm = true;
                }
            }
            SessionAction::Close(conn) => {
                if !self.sessions[at].conns.remove(&conn) {
                    fail!("session {at} closes {conn:?}, which is not open");
                }

                trace.record(self.now, "disconnect", &[at as u64, u64::from(conn.0)]);
                self.connect_attempts.retain(|c| c.id != (at, conn));
                self.close_socket(at, conn, net);
            }
            SessionAction::Completed { token, completed } => self.completed(at, token, completed, trace)?,
            SessionAction::Managed { token, response } => self.managed(at, token, response, trace)?,
            SessionAction::Up => self.session_up(at, trace),
            SessionAction::Down { .. } => {
                trace.record(self.now, "session down", &[at as u64]);
                self.sessions[at].up = false;

                if self.config.mutation != Some(Mutation::HideLoss) {
                    self.notify_paths(at, Disk::path_down);
                }
            }
            SessionAction::ReplacementTimedOut => {
                trace.record(self.now, "replacement timeout", &[at as u64]);

                if self.config.mutation != Some(Mutation::ForgetPathFailed) {
                    self.notify_paths(at, Disk::path_failed);
                }
            }
            SessionAction::Discovered(_) => {
                fail!("session {at} reported a discovery result, but is not a discovery session")
            }
            SessionAction::LunEvent { lun, .. } => {
                if let Some((disk, mut cx)) = self.disk_at(at, lun) {
                    disk.refresh(&mut cx);
                }
            }
            SessionAction::Ended(_) => {}
        }
        Ok(())
    }

    fn session_up(&mut self, at: usize, trace: &mut Trace) {
        trace.record(self.now, "session up", &[at as u64]);
        let c = &mut self.sessions[at];
        c.up = true;

        if c.paths.is_empty() {
            c.scan_at = self.now;
        }

        match self.config.mutation {
            Some(Mutation::HideLoss) => {}
            Some(Mutation::ForgetPathUp) if self.random.below(2) == 0 => {}
            _ => self.notify_paths(at, Disk::path_up),
        }

        self.resend_unflushed();
    }

    fn session_ended(&mut self, at: usize, end: &SessionEndReason, trace: &mut Trace) -> Result<(), Failure> {
        trace.record(self.now, "session ended", &[at as u64, u64::from(*end == SessionEndReason::LoggedOut)]);
        let c = &mut self.sessions[at];
        if !c.conns.is_empty() {
            fail!("session {at} ended ({end:?}) and left connections open: {:?}", c.conns);
        }

        if matches!(end, SessionEndReason::LoggedOut | SessionEndReason::LogoutTimedOut) && !self.leaving {
            fail!("session {at} logged out without being asked to");
        }

        c.session = None;
        c.up = false;
        c.retry_at = self.now + Duration::from_millis(1 + self.random.below(500));

        if let Some(lost) = self.commands.keys().chain(self.resets.keys()).find(|k| k.0 == at) {
            fail!("session {at} ended ({end:?}) with command {} outstanding", lost.1);
        }

        self.sessions[at].scan = None;
        self.sessions[at].scanning = false;

        // Let the disks' pending commands on these paths return as not sent, and then remove the paths.
        self.notify_paths(at, Disk::path_down);
        self.run_disks(trace)?;
        self.notify_paths(at, Disk::remove_path);

        for path in std::mem::take(&mut self.sessions[at].paths).into_values() {
            self.paths.remove(&path);
        }
        Ok(())
    }

    /// Passes a command from a disk or a scan to its session.
    fn send(
        &mut self,
        at: usize,
        owner: CommandIssuer,
        mut command: Command,
        trace: &mut Trace,
    ) -> Result<(), Failure> {
        self.next += 1;
        let token = self.next;
        let (from, blocks) = luns::extent(&command.cdb);
        let numbers = [at as u64, token, command.lun >> 48, u64::from(command.cdb[0]), from, blocks];

        trace.record(self.now, "command", &numbers);
        self.commands.insert((at, token), owner);

        if self.config.mutation == Some(Mutation::DropFua) && matches!(command.cdb[0], 0x2a | 0x8a) {
            command.cdb[1] &= !0x08;
        }

        let flush = matches!(command.cdb[0], 0x35 | 0x91);
        if self.sessions[at].session.is_none() || (self.config.mutation == Some(Mutation::SkipFlush) && flush)
        {
            let outcome = if flush && self.sessions[at].session.is_some() {
                CommandOutcome::Completed {
                    status: initiator_core::scsi::Status::Good,
                    sense: smallvec::SmallVec::new(),
                    received: 0,
                }
            } else {
                CommandOutcome::ConnectionLost { sent: false }
            };

            let completed = CompletedCommand { outcome, bufs: command.data.into_bufs() };
            return self.completed(at, token, completed, trace);
        }

        session!(self, at, submit, token, command);
        Ok(())
    }

    /// Logs every session out.
    pub fn log_out_all(&mut self, now: Mono) {
        self.now = now;
        self.leaving = true;

        for at in 0..self.sessions.len() {
            session!(self, at, logout);
        }
    }

    /// Whether every session is logged out.
    pub fn is_logged_out(&self) -> bool {
        self.leaving && self.sessions.iter().all(|c| c.session.is_none()) && self.pending_buffers.is_empty()
    }

    /// Kills the host's process. Its state machines are shut down without any network traffic, so that they return their requests and
    /// buffers. It is a failure if they do not return all `open` requests.
    pub fn kill(mut self, now: Mono, open: usize) -> Result<(), Failure> {
        self.now = now;
        self.leaving = true;

        let mut dummy_net = StreamNetwork::new(world::streams::StreamConfig::default(), 0);
        let mut dummy_trace = Trace::default();
        self.sockets.values_mut().for_each(Socket::fail);

        for at in 0..self.sessions.len() {
            session!(self, at, logout);
        }

        let limit = self.now + Duration::from_secs(3600);
        while !self.is_logged_out() {
            self.pump(self.now, &mut dummy_net, &mut dummy_trace)?;
            self.connect_attempts.clear();

            if self.now > limit {
                fail!("the host's sessions did not end after losing their connections");
            }

            self.now = self
                .next_deadline()
                .max(self.now + Duration::from_nanos(1))
                .min(self.now + Duration::from_secs(1));
        }

        self.pump(self.now, &mut dummy_net, &mut dummy_trace)?;
        self.check_no_leaks(open)
    }

    /// Checks that nothing is held after the last session has ended. `open` is the number of requests that were still
    /// outstanding.
    pub fn check_no_leaks(&mut self, open: usize) -> Result<(), Failure> {
        let finished = self.finished();
        if finished.len() != open {
            fail!(
                "{} requests completed after their disks lost the last path, but {open} were outstanding",
                finished.len()
            );
        }

        drop(finished);
        self.disks.clear();

        if self.pool.used_bytes() > 0 {
            fail!(
                "the host still uses {} bytes of buffers after its last session ended",
                self.pool.used_bytes()
            );
        }
        Ok(())
    }
}
