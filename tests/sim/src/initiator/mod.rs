//! A checking initiator. It logs in, sends commands and task management functions, serves R2Ts, and validates every PDU it
//! receives against RFC 7143 and against its own requests.
//!
//! ```text
//!   Idle ── connect ──▶ Login ── final response ──▶ Up ── link ends ──▶ Idle (commands in flight stay unresolved, in `unresolved`)
//!                                                    └── logout ──▶ Leaving ──▶ Idle
//! ```
//!
//! Commands that were in flight when a link ended are *resolved* by the next login of the same initiator port, meaning that they
//! can no longer execute. That login reinstates the session, and the target terminates the old tasks before it responds (RFC 7143
//! 6.3.5).

mod responses;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Epoch, INCARNATION_KEY, Incarnation, Mono, NodeId, NodeIncarnation};
use iscsi::digest;
use iscsi::pdu::{
    BHS_LEN, Bhs, DataOut, LoginRequest, LoginStage, LogoutReason, LogoutRequest, ScsiCommand, Tag,
    TaskAttribute, TmfFunction, TmfRequest,
};
use iscsi::serial::Serial;
use world::streams::{LinkId, LinkSide, StreamNetwork};

use crate::target::TARGET;

/// The time after which a command is aborted.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// The connection is dropped if a task management function, login or logout takes longer than this.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// How a command ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandEnd {
    /// The command completed with a status.
    Status {
        /// SAM status.
        status: u8,
        /// Sense data, for CHECK CONDITION.
        sense: Vec<u8>,
        /// The data that was read.
        data: Vec<u8>,
    },
    /// The command has no status because it was aborted or reset, or its session was reinstated. It can no longer execute.
    Resolved,
}

/// An event that an initiator reports to the simulation.
#[derive(Debug)]
pub enum InitiatorEvent {
    /// The initiator has logged in.
    Up,
    /// The connection is gone. Commands may still be in progress at the target.
    Down,
    /// A command ended.
    Ended {
        /// The token that was given with the command.
        token: u64,
        /// The command's LUN.
        lun: u32,
        /// The result.
        result: CommandEnd,
    },
    /// A task management function was answered with Function Complete.
    Managed {
        /// The function.
        function: TmfFunction,
        /// The LUN.
        lun: u32,
    },
}

/// A command to send.
#[derive(Clone, Debug)]
pub struct CommandRequest {
    /// A token that is returned with the result.
    pub token: u64,
    /// The LUN.
    pub lun: u32,
    /// CDB.
    pub cdb: [u8; 16],
    /// The number of bytes to read.
    pub read: u32,
    /// The data to write.
    pub data: Vec<u8>,
}

struct PendingCommand {
    request: CommandRequest,
    cmd_sn: Serial,
    data_in: Vec<u8>,
    data_sn: u32,
    r2t_sn: u32,
    deadline: Mono,
    aborting: bool,
}

struct PendingTmf {
    function: TmfFunction,
    lun: u32,
    reference: Option<u32>,
    /// The function affects the commands before this CmdSN.
    before: Serial,
}

/// The negotiated parameters.
#[derive(Clone, Copy, Debug)]
struct NegotiatedParams {
    header_digest: bool,
    data_digest: bool,
    initial_r2t: bool,
    immediate: bool,
    first_burst: u32,
    max_burst: u32,
    /// The target's MaxRecvDataSegmentLength.
    out_segment: u32,
    /// The initiator's MaxRecvDataSegmentLength.
    in_segment: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SessionPhase {
    Idle { at: Mono },
    Login { link: LinkId, deadline: Mono },
    Up { link: LinkId },
    Leaving { link: LinkId, deadline: Mono },
    LoggedOut,
}

/// A simulated initiator that validates the target's responses.
pub struct Initiator {
    /// The initiator's index.
    pub index: usize,
    random: SeededRandom,
    phase: SessionPhase,
    rx: Vec<u8>,
    out: Vec<u8>,
    offer: NegotiatedParams,
    settings: NegotiatedParams,
    cmd_sn: Serial,
    exp_stat_sn: Serial,
    max_cmd_sn: Serial,
    next_itt: u32,
    tasks: BTreeMap<u32, PendingCommand>,
    pending_tmfs: BTreeMap<u32, (PendingTmf, Mono)>,
    unresolved: Vec<(u64, u32)>,
    events: Vec<InitiatorEvent>,
    /// The LUNs to which the session has sent a command.
    accessed_luns: BTreeSet<u32>,
    logout_requested: bool,
    /// The epoch of its incarnation, if the initiator is a cluster node.
    epoch: Option<u64>,
    /// The incarnation is fenced, or about to be.
    fenced: bool,
    /// The incarnation was already fenced when the current login began.
    must_fail: bool,
}

impl Initiator {
    /// Creates an initiator that connects shortly. With an epoch, it is a cluster node.
    pub fn new(index: usize, epoch: Option<u64>, seed: u64) -> Self {
        let mut random = SeededRandom::new(seed ^ 0x696e_6974 ^ (index as u64) << 40);
        let offer = offer(&mut random);
        Initiator {
            index,
            phase: SessionPhase::Idle { at: Mono::from_nanos(random.below(1_000_000)) },
            random,
            rx: Vec::new(),
            out: Vec::new(),
            offer,
            settings: defaults(),
            cmd_sn: Serial(1),
            exp_stat_sn: Serial(0),
            max_cmd_sn: Serial(0),
            next_itt: 1,
            tasks: BTreeMap::new(),
            pending_tmfs: BTreeMap::new(),
            unresolved: Vec::new(),
            events: Vec::new(),
            accessed_luns: BTreeSet::new(),
            logout_requested: false,
            epoch,
            fenced: false,
            must_fail: false,
        }
    }

    /// Takes the pending events.
    pub fn take_events(&mut self) -> Vec<InitiatorEvent> {
        std::mem::take(&mut self.events)
    }

    /// Whether it is logged in.
    pub fn is_up(&self) -> bool {
        matches!(self.phase, SessionPhase::Up { .. })
    }

    /// Whether the initiator has logged out permanently.
    pub fn is_logged_out(&self) -> bool {
        self.phase == SessionPhase::LoggedOut
    }

    /// Returns the initiator's incarnation, if it is a cluster node.
    pub fn incarnation(&self) -> Option<NodeIncarnation> {
        let node = NodeId(self.index as u32);
        let epoch = Epoch(self.epoch?);
        Some(NodeIncarnation { cluster: "sim".into(), node, incarnation: Incarnation(1), epoch })
    }

    /// Expects the initiator's logins to be refused from now on.
    pub fn fence(&mut self) {
        self.fenced = true;
    }

    /// Drops the link and resolves all outstanding commands.
    pub fn abandon_session(&mut self, now: Mono, net: &mut StreamNetwork) {
        if self.link().is_some() {
            self.drop_link(now, net);
        }
        self.resolve();
    }

    /// Restarts the initiator as a new incarnation.
    pub fn reincarnate(&mut self, now: Mono, net: &mut StreamNetwork) {
        self.abandon_session(now, net);
        self.epoch = self.epoch.map(|e| e + 1);
        self.fenced = false;
    }

    fn resolve(&mut self) {
        for (token, lun) in std::mem::take(&mut self.unresolved) {
            self.events.push(InitiatorEvent::Ended { token, lun, result: CommandEnd::Resolved });
        }
    }

    /// Returns the number of outstanding commands and task management functions.
    pub fn in_flight(&self) -> usize {
        self.tasks.len() + self.unresolved.len() + self.pending_tmfs.len()
    }

    /// Returns the current link.
    pub fn link(&self) -> Option<LinkId> {
        match self.phase {
            SessionPhase::Login { link, .. }
            | SessionPhase::Up { link }
            | SessionPhase::Leaving { link, .. } => Some(link),
            SessionPhase::Idle { .. } | SessionPhase::LoggedOut => None,
        }
    }

    /// Whether one more command may be sent.
    pub fn may_send(&self) -> bool {
        self.is_up() && self.cmd_sn.precedes_or_equals(self.max_cmd_sn) && self.out.len() < 1 << 20
    }

    /// Whether the session has digests on.
    pub fn has_digests(&self) -> bool {
        self.settings.header_digest && self.settings.data_digest
    }

    /// Records a command to `lun`, and returns whether it is the session's first.
    pub fn record_lun_access(&mut self, lun: u32) -> bool {
        self.accessed_luns.insert(lun)
    }

    /// Logs out once nothing is in flight any more.
    pub fn request_logout(&mut self) {
        self.logout_requested = true;
    }

    /// Returns when the next timer expires.
    pub fn next_deadline(&self) -> Mono {
        match self.phase {
            SessionPhase::Idle { at } => at,
            SessionPhase::Login { deadline, .. } | SessionPhase::Leaving { deadline, .. } => deadline,
            SessionPhase::Up { .. } => {
                let tasks = self.tasks.values().filter(|t| !t.aborting).map(|t| t.deadline);
                tasks.chain(self.pending_tmfs.values().map(|m| m.1)).min().unwrap_or(Mono::NEVER)
            }
            SessionPhase::LoggedOut => Mono::NEVER,
        }
    }

    /// Handles expired timers. Returns the new link if one was opened.
    pub fn tick(&mut self, now: Mono, net: &mut StreamNetwork) -> Option<LinkId> {
        match self.phase {
            SessionPhase::Idle { at } if at <= now => {
                let link = net.connect();
                self.phase = SessionPhase::Login { link, deadline: now + REPLY_TIMEOUT };
                self.begin_login();
                self.flush(now, net);
                return Some(link);
            }
            SessionPhase::Login { deadline, .. } | SessionPhase::Leaving { deadline, .. }
                if deadline <= now =>
            {
                self.drop_link(now, net);
            }
            SessionPhase::Up { .. } => {
                if self.pending_tmfs.values().any(|m| m.1 <= now) {
                    self.drop_link(now, net);
                    return None;
                }

                let late = |t: &PendingCommand| t.deadline <= now && !t.aborting;
                let late: Vec<u32> = self.tasks.iter().filter(|(_, t)| late(t)).map(|(&i, _)| i).collect();
                for itt in late {
                    self.abort(now, itt);
                }

                if self.logout_requested && self.in_flight() == 0 {
                    self.logout(now);
                }
            }
            _ => {}
        }

        self.flush(now, net);
        None
    }

    /// Handles the end of the link.
    pub fn handle_link_closed(&mut self, now: Mono) {
        let pause = Duration::from_micros(100 + self.random.below(200_000));
        let leaving = matches!(self.phase, SessionPhase::Leaving { .. }) && self.in_flight() == 0;
        self.phase = if leaving { SessionPhase::LoggedOut } else { SessionPhase::Idle { at: now + pause } };
        self.rx.clear();
        self.out.clear();

        let tasks = std::mem::take(&mut self.tasks);
        self.unresolved.extend(tasks.into_values().map(|t| (t.request.token, t.request.lun)));
        self.pending_tmfs.clear();
        self.events.push(InitiatorEvent::Down);
    }

    fn drop_link(&mut self, now: Mono, net: &mut StreamNetwork) {
        if let Some(link) = self.link() {
            net.close(now, link, LinkSide::Caller);
        }
        self.handle_link_closed(now);
    }

    /// Sends as many queued bytes as the link accepts.
    pub fn flush(&mut self, now: Mono, net: &mut StreamNetwork) {
        if let Some(link) = self.link() {
            let n = net.send(now, link, LinkSide::Caller, &self.out);
            self.out.drain(..n);
        }
    }

    /// Sends a command. Check [`Initiator::may_send`] first.
    pub fn send(&mut self, now: Mono, net: &mut StreamNetwork, request: CommandRequest) {
        let itt = self.itt();
        let s = self.settings;
        let len = request.data.len() as u32;
        let immediate = if s.immediate { len.min(s.first_burst).min(s.out_segment) } else { 0 };

        // If immediate data is allowed, sending only part of it or none is also legal.
        let immediate = if immediate > 512 && self.random.below(4) == 0 { 512 } else { immediate };
        let unsolicited = if s.initial_r2t { 0 } else { len.min(s.first_burst) - immediate };
        let cmd_sn = self.cmd_sn;
        self.cmd_sn = cmd_sn.next();

        let command = ScsiCommand {
            immediate: false,
            final_: unsolicited == 0,
            read: request.read > 0,
            write: len > 0,
            attribute: match itt % 23 {
                7 | 9 => TaskAttribute::Ordered,
                16 => TaskAttribute::HeadOfQueue,
                _ => TaskAttribute::Simple,
            },
            priority: 0,
            lun: iscsi::lun::encode(request.lun).unwrap_or(0),
            itt: Tag(itt),
            expected_len: request.read.max(len),
            cmd_sn,
            exp_stat_sn: self.exp_stat_sn,
            cdb: request.cdb,
            ahs_len: 0,
            data_len: immediate,
        };

        let mut bhs = [0; BHS_LEN];
        command.encode(&mut bhs);

        let data = request.data[..immediate as usize].to_vec();
        self.queue_pdu(&bhs, &data);

        let pending = PendingCommand {
            request,
            cmd_sn,
            data_in: Vec::new(),
            data_sn: 0,
            r2t_sn: 0,
            deadline: now + COMMAND_TIMEOUT,
            aborting: false,
        };

        self.tasks.insert(itt, pending);
        if unsolicited > 0 {
            self.data_out(itt, Tag::RESERVED, immediate, unsolicited);
        }

        self.flush(now, net);
    }

    /// Sends a task management function. ABORT TASK targets a random one of the initiator's commands.
    pub fn manage(&mut self, now: Mono, net: &mut StreamNetwork, function: TmfFunction, lun: u32) {
        if function == TmfFunction::AbortTask {
            let candidates: Vec<u32> =
                self.tasks.iter().filter(|(_, t)| !t.aborting).map(|(&itt, _)| itt).collect();
            if !candidates.is_empty() {
                let itt = candidates[self.random.below(candidates.len() as u64) as usize];
                self.abort(now, itt);
            }
        } else {
            self.tmf(now, function, lun, None);
        }
        self.flush(now, net);
    }

    fn abort(&mut self, now: Mono, itt: u32) {
        let Some(t) = self.tasks.get_mut(&itt) else { return };
        t.aborting = true;

        let lun = t.request.lun;
        let cmd_sn = t.cmd_sn;
        self.tmf(now, TmfFunction::AbortTask, lun, Some((itt, cmd_sn)));
    }

    fn tmf(&mut self, now: Mono, function: TmfFunction, lun: u32, reference: Option<(u32, Serial)>) {
        let itt = self.itt();
        let request = TmfRequest {
            immediate: true,
            function,
            lun: iscsi::lun::encode(lun).unwrap_or(0),
            itt: Tag(itt),
            ref_itt: reference.map_or(Tag::RESERVED, |r| Tag(r.0)),
            cmd_sn: self.cmd_sn,
            exp_stat_sn: self.exp_stat_sn,
            ref_cmd_sn: reference.map_or(Serial(0), |r| r.1),
            exp_data_sn: Serial(0),
        };

        let mut bhs = [0; BHS_LEN];
        request.encode(&mut bhs);
        self.queue_pdu(&bhs, &[]);

        let pending = PendingTmf { function, lun, reference: reference.map(|r| r.0), before: self.cmd_sn };
        self.pending_tmfs.insert(itt, (pending, now + REPLY_TIMEOUT));
    }

    fn logout(&mut self, now: Mono) {
        let SessionPhase::Up { link } = self.phase else { return };
        let request = LogoutRequest {
            immediate: true,
            reason: LogoutReason::CloseSession,
            itt: Tag(self.itt()),
            cid: 0,
            cmd_sn: self.cmd_sn,
            exp_stat_sn: self.exp_stat_sn,
        };

        let mut bhs = [0; BHS_LEN];
        request.encode(&mut bhs);
        self.queue_pdu(&bhs, &[]);
        self.phase = SessionPhase::Leaving { link, deadline: now + REPLY_TIMEOUT };
    }

    fn itt(&mut self) -> u32 {
        self.next_itt = self.next_itt.wrapping_add(1) & 0x7fff_ffff;
        self.next_itt
    }

    /// Appends a PDU to the send queue.
    fn queue_pdu(&mut self, bhs: &Bhs, data: &[u8]) {
        self.out.extend_from_slice(bhs);
        if self.settings.header_digest {
            self.out.extend_from_slice(&digest::header(bhs, &[]));
        }

        if data.is_empty() {
            return;
        }

        self.out.extend_from_slice(data);
        self.out.extend_from_slice(&[0; 3][..iscsi::pdu::padding(data.len() as u32)]);

        if self.settings.data_digest {
            self.out.extend_from_slice(&digest::data([data]));
        }
    }

    fn data_out(&mut self, itt: u32, ttt: Tag, offset: u32, len: u32) {
        let mut at = offset;
        let mut number = 0;

        while at < offset + len {
            let n = self.settings.out_segment.min(offset + len - at);
            let n = if n > 512 && self.random.below(3) == 0 { 512 } else { n };
            let Some(t) = self.tasks.get(&itt) else { return };
            let data = t.request.data[at as usize..(at + n) as usize].to_vec();
            let mut bhs = [0; BHS_LEN];

            DataOut {
                final_: at + n == offset + len,
                lun: iscsi::lun::encode(t.request.lun).unwrap_or(0),
                itt: Tag(itt),
                ttt,
                exp_stat_sn: self.exp_stat_sn,
                data_sn: Serial(number),
                offset: at,
                data_len: n,
            }
            .encode(&mut bhs);

            self.queue_pdu(&bhs, &data);
            at += n;
            number += 1;
        }
    }

    fn begin_login(&mut self) {
        self.must_fail = self.fenced;
        self.settings = defaults();
        self.cmd_sn = Serial(self.random.next_u64() as u32);
        self.exp_stat_sn = Serial(0);
        self.max_cmd_sn = self.cmd_sn;
        self.offer = offer(&mut self.random);

        let o = self.offer;
        let yes = |b| if b { "Yes" } else { "No" };
        let digest = |b| if b { "CRC32C,None" } else { "None" };
        let name = format!("iqn.2026-11.plinth.sim:initiator-{}", self.index);
        let text = [
            format!("InitiatorName={name}"),
            format!("TargetName={TARGET}"),
            "SessionType=Normal".to_owned(),
            format!("HeaderDigest={}", digest(o.header_digest)),
            format!("DataDigest={}", digest(o.data_digest)),
            format!("InitialR2T={}", yes(o.initial_r2t)),
            format!("ImmediateData={}", yes(o.immediate)),
            format!("FirstBurstLength={}", o.first_burst),
            format!("MaxBurstLength={}", o.max_burst),
            format!("MaxRecvDataSegmentLength={}", o.in_segment),
            "MaxOutstandingR2T=4".to_owned(),
            "MaxConnections=1".to_owned(),
            "DefaultTime2Wait=0".to_owned(),
            "DefaultTime2Retain=0".to_owned(),
            "ErrorRecoveryLevel=0".to_owned(),
        ];

        let incarnation = self.incarnation().map(|incarnation| format!("{INCARNATION_KEY}={incarnation}"));
        let text: Vec<u8> = text.iter().chain(&incarnation).flat_map(|t| t.bytes().chain([0])).collect();
        let request = LoginRequest {
            continues: false,
            stage: LoginStage::Operational,
            transit: Some(LoginStage::FullFeature),
            version_max: 0,
            version_min: 0,
            isid: [0x80, 0, 0, 0, 0, self.index as u8],
            tsih: 0,
            itt: Tag(0),
            cid: 0,
            cmd_sn: self.cmd_sn,
            exp_stat_sn: Serial(0),
            data_len: text.len() as u32,
        };

        let mut bhs = [0; BHS_LEN];
        request.encode(&mut bhs);
        self.queue_pdu(&bhs, &text);
    }
}

/// Returns the parameters that apply during login (RFC 7143 13).
fn defaults() -> NegotiatedParams {
    NegotiatedParams {
        header_digest: false,
        data_digest: false,
        initial_r2t: true,
        immediate: true,
        first_burst: 65536,
        max_burst: 262_144,
        out_segment: 8192,
        in_segment: 8192,
    }
}

fn offer(random: &mut SeededRandom) -> NegotiatedParams {
    let mut coin = |n| random.below(n) == 0;
    let digests = coin(3);
    let initial_r2t = coin(2);
    let immediate = !coin(3);
    let max_burst = 2048 << random.below(6);

    NegotiatedParams {
        header_digest: digests,
        data_digest: digests,
        initial_r2t,
        immediate,
        first_burst: (512_u32 << random.below(8)).min(max_burst),
        max_burst,
        out_segment: 8192,
        in_segment: 512 << random.below(6),
    }
}
