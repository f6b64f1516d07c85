//! The machine's own state and the calls of the engine; the rules live in the modules beside it.

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;
use initiator_scsi::Command;
use iscsi::address::TargetAddress;
use iscsi::params::SessionParams;
use iscsi::serial::Serial;

use crate::conn::{Conn, Phase};
use crate::manage::{Function, SentTmf};
use crate::tasks::{COMMANDS_MAX, Tasks};
use crate::text::Exchange;
use crate::{Action, ConnId, Cx, End, Info, Purpose, SessionConfig, State, Stats, TxBatch};

/// Batches that are kept for reuse.
const SPARE_BATCHES: usize = 8;

/// Where the session is in its life (RFC 7143 8.3 with the ways back of level 0).
///
/// ```text
///   Opening ──login──▶ Up ──connection lost, target's wish──▶ Pausing ──time──▶ Opening
///      └───────────────┴──────────────── logout, refused for good ──────────────────▶ Over
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The leading connection is on its way.
    Opening,
    /// Between two attempts.
    Pausing,
    /// Full feature phase.
    Up,
    /// A logout was sent.
    LoggingOut,
    /// Nothing more happens but the end of what is with the engine.
    Over,
}

/// A command that the target has no room for.
pub(crate) struct Waiting {
    pub token: u64,
    pub command: Command,
    pub deadline: Mono,
}

/// See the crate.
pub struct Session {
    pub(crate) config: SessionConfig,
    pub(crate) actions: VecDeque<Action>,
    pub(crate) stage: Stage,
    pub(crate) conns: Vec<Conn>,
    pub(crate) tasks: Tasks,
    pub(crate) commands_max: usize,
    pub(crate) waiting: VecDeque<Waiting>,
    pub(crate) cmd_sn: Serial,
    pub(crate) max_cmd_sn: Serial,
    pub(crate) stats: Stats,

    pub(crate) params: SessionParams,
    pub(crate) tsih: u16,
    pub(crate) target_alias: Option<String>,
    pub(crate) portal_group: Option<u16>,
    /// Where connections go.
    pub(crate) current: TargetAddress,

    /// No command has a deadline before.
    pub(crate) check_at: Mono,
    /// Task management: what is under way, and what waits for it.
    pub(crate) tmf: Option<SentTmf>,
    pub(crate) tmfs: VecDeque<Function>,
    pub(crate) exchange: Option<Exchange>,

    /// It was up once.
    pub(crate) was_up: bool,
    pub(crate) up_since: Mono,
    pub(crate) attempts: u32,
    pub(crate) redirects: u32,
    pub(crate) pause: Duration,
    /// When it was lost after it had been well.
    pub(crate) lost_at: Option<Mono>,
    /// When the next attempt is due, while pausing.
    pub(crate) retry_at: Mono,
    /// Not before: the target's wish.
    pub(crate) wait_until: Mono,
    pub(crate) replacement_at: Mono,
    /// Another connection of the session is tried again.
    pub(crate) join_at: Mono,
    /// More connections than these are not tried.
    pub(crate) joins_max: u16,
    /// The target asked for a logout: no new commands, and a logout at the latest then.
    pub(crate) leave_by: Option<Mono>,
    /// The target sent this side away, or dropped it.
    pub(crate) dismissed: bool,
    /// The logout is this side's wish, and the session's end.
    pub(crate) for_good: bool,
    pub(crate) logout_by: Mono,
    pub(crate) end: Option<End>,
    /// Why it is not logged in.
    pub(crate) why: Option<String>,

    /// The last connection that was asked for has less than a login's time to come about.
    is_brief: bool,
    next_conn: u32,
    next_cid: u16,
    next_job: u16,
    spare: Vec<TxBatch>,
}

impl Session {
    /// A session that begins to log in: the first [`Action::Connect`] is there.
    pub fn new(cx: &mut Cx<'_>, mut config: SessionConfig) -> Self {
        // Lost connections and lost PDUs are answered by a new session: no more is promised.
        config.settings.session.error_recovery_level = 0;
        let mut session = Session {
            commands_max: config.commands_max.clamp(1, COMMANDS_MAX) as usize,
            current: config.portal.clone(),
            pause: config.timeouts.retry.0,
            joins_max: config.connections.max(1),
            config,
            actions: VecDeque::new(),
            stage: Stage::Opening,
            conns: Vec::new(),
            tasks: Tasks::default(),
            waiting: VecDeque::new(),
            cmd_sn: Serial(1),
            max_cmd_sn: Serial(0),
            stats: Stats::default(),
            params: SessionParams::default(),
            tsih: 0,
            target_alias: None,
            portal_group: None,
            check_at: Mono::NEVER,
            tmf: None,
            tmfs: VecDeque::new(),
            exchange: None,
            was_up: false,
            up_since: Mono::ZERO,
            attempts: 0,
            redirects: 0,
            lost_at: None,
            is_brief: false,
            retry_at: Mono::NEVER,
            wait_until: Mono::ZERO,
            replacement_at: Mono::NEVER,
            join_at: Mono::NEVER,
            leave_by: None,
            dismissed: false,
            for_good: false,
            logout_by: Mono::NEVER,
            end: None,
            why: None,
            next_conn: 0,
            next_cid: 0,
            next_job: 0,
            spare: Vec::new(),
        };
        session.open(cx, true);
        session
    }

    /// Asks for a connection.
    pub(crate) fn open(&mut self, cx: &Cx<'_>, leading: bool) {
        let id = ConnId(self.next_conn);
        self.next_conn = self.next_conn.wrapping_add(1);
        self.next_cid = if leading { 0 } else { self.next_cid.wrapping_add(1) };
        let login = self.config.timeouts.login;
        // TCP sends a SYN again only after a second, and this one may go to the machine that had the address before.
        let brief = self
            .eager(cx.now)
            .filter(|_| leading)
            .map(|since| (since / 8).max(self.config.timeouts.retry.0 / 2));
        let by = cx.now + brief.map_or(login, |brief| brief.min(login));
        self.is_brief = brief.is_some();
        self.conns.push(Conn::new(id, self.next_cid, leading, by));
        self.actions.push_back(Action::Connect { conn: id, to: self.current.clone() });
    }

    /// The next thing to do.
    #[inline]
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// The connection that [`Action::Connect`] asked for is there.
    pub fn connected(&mut self, cx: &mut Cx<'_>, conn: ConnId) {
        if let Some(c) = self.conns.iter_mut().find(|c| c.id == conn && self.is_brief) {
            c.login_by = cx.now + self.config.timeouts.login;
        }
        self.begin_login(cx, conn);
    }

    /// PDUs that are ready, up to about `max_segments` pieces and `max_bytes`. None while a send is out or nothing is ready.
    pub fn take_tx(
        &mut self,
        _cx: &mut Cx<'_>,
        conn: ConnId,
        max_segments: usize,
        max_bytes: usize,
    ) -> Option<TxBatch> {
        let c = self.conns.iter_mut().find(|c| c.id == conn)?;
        c.announced = false;
        if !matches!(c.phase, Phase::Login | Phase::Full) {
            return None;
        }
        let spare = &mut self.spare;
        let make = || spare.pop().unwrap_or_default();
        let limits = (max_segments, max_bytes);
        let batch = c.tx.gather(&mut self.tasks, make, c.exp_stat_sn, c.format, limits);
        self.stats.scsi_cmd_pdus += std::mem::take(&mut c.tx.commands);
        self.stats.dataout_pdus += std::mem::take(&mut c.tx.data_outs);
        batch
    }

    /// Takes back what [`Session::take_tx`] gave, with its first `n` bytes sent.
    pub fn tx_done(&mut self, cx: &mut Cx<'_>, conn: ConnId, batch: TxBatch, n: usize) {
        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn && c.tx.out) else { return };
        self.stats.tx_bytes += n as u64;
        if n > 0 {
            c.last_tx = cx.now;
        }
        let dead = c.phase == Phase::Dead;
        // Of a dead connection nothing more is sent: its buffers go home whatever was.
        let n = if dead { usize::MAX } else { n };
        if let Some(batch) = c.tx.done(batch, n) {
            if std::mem::take(&mut c.tx.ping)
                && let Some(ping) = &mut c.ping
            {
                ping.sent = Some(cx.now);
            }
            self.bring_home(conn, batch);
        }
        if dead {
            self.reap();
        } else {
            self.announce(conn);
        }
    }

    /// Gives the buffers of a batch back to their commands, and keeps the batch.
    pub(crate) fn bring_home(&mut self, conn: ConnId, mut batch: TxBatch) {
        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn) else { return };
        if !batch.bufs.is_empty() {
            let mut idle = smallvec::SmallVec::<[_; 8]>::new();
            c.tx.bring_home(&mut self.tasks, &mut batch, |itt| idle.push(itt));
            for itt in idle {
                self.finish(itt);
            }
        }
        batch.reset();
        if self.spare.len() < SPARE_BATCHES {
            self.spare.push(batch);
        }
    }

    #[inline]
    pub(crate) fn announce(&mut self, conn: ConnId) {
        if let Some(c) = self.conns.iter_mut().find(|c| c.id == conn)
            && !c.announced
            && c.tx.ready()
        {
            c.announced = true;
            self.actions.push_back(Action::Transmit(conn));
        }
    }

    /// Forgets connections that are over.
    pub(crate) fn reap(&mut self) {
        self.conns.retain(|c| !c.is_gone());
    }

    /// A number for the tag of something that is no SCSI command.
    pub(crate) fn next_job(&mut self) -> u16 {
        self.next_job = self.next_job.wrapping_add(1);
        self.next_job
    }

    /// The session's first connection, or the oldest one that is up.
    pub(crate) fn first_up(&self) -> Option<ConnId> {
        self.conns.iter().find(|c| c.phase == Phase::Full).map(|c| c.id)
    }

    pub(crate) fn is_discovery(&self) -> bool {
        self.config.purpose == Purpose::Discovery
    }

    /// As management shows it.
    pub fn info(&self) -> Info {
        let state = match self.stage {
            Stage::Up => State::LoggedIn,
            Stage::LoggingOut if self.for_good => State::LoggingOut,
            Stage::Over => State::Ended,
            _ if self.was_up => State::Failed,
            _ => State::Free,
        };
        let full = self.conns.iter().filter(|c| c.phase == Phase::Full);
        Info {
            state,
            tsih: self.tsih,
            target_alias: self.target_alias.clone(),
            portal_group: self.portal_group,
            current: self.current.clone(),
            params: self.params.clone(),
            connections: full.map(|c| (c.id, c.params.clone())).collect(),
            stats: self.stats,
            commands: (self.tasks.len() + self.waiting.len()) as u32,
            why: self.why.clone(),
        }
    }
}
