//! A session: its command window, its tasks by tag, its connections and its counters.
//!
//! RFC 7143 8.3 (target side): the final Login Response of the leading connection creates a session (Q2 LOGGED_IN). At recovery
//! level 2, it may outlive its last connection (Q3 FAILED, until `retain_until`). It goes down when it is closed, is reinstated
//! or times out. Its tasks are then aborted, and it is freed when the last of them has ended.
//!
//! The command window (RFC 7143 4.2.2.1) is `MaxCmdSN = ExpCmdSN - 1 + (queue - commands in flight)`. This bounds the commands in
//! flight. MaxCmdSN never decreases, because an arriving command increments both ExpCmdSN and the number of commands in flight.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use iscsi::pdu::{RequestPdu, TargetSequenceNumbers, TmfRequest};
use iscsi::serial::Serial;
use smallvec::SmallVec;

use crate::session::api::{ConnId, SessionId, SessionInfo, SessionKey, TargetLogin, TaskId, TmfId};
use crate::session::retention::OrphanedResponses;
use crate::session::slots::SlotTable;
use crate::session::task::{Task, Tasks};
use crate::session::task_order::TaskOrder;
use crate::session::timers::{TimerKind, Timers};
use crate::session::write_buffers::SessionBuffers;

/// Seconds without progress after which the target repeats an R2T for missing data (recovery levels above 0).
pub(crate) const RECOVERY_R2T_SECONDS: u64 = 5;

/// A multiplicative hash. Use it only if a peer cannot cause large numbers of collisions. One peer's task tags are safe keys, because
/// few exist at a time. Numbers that peers do not choose are also safe.
#[derive(Default)]
pub struct TagHasher(u64);

impl Hasher for TagHasher {
    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        for &b in bytes {
            self.write_u32(u32::from(b));
        }
    }
    #[inline]
    fn write_u64(&mut self, n: u64) {
        self.write_u32(n as u32);
    }
    #[inline]
    fn write_u32(&mut self, n: u32) {
        self.0 = (self.0.rotate_left(5) ^ u64::from(n)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 ^= self.0 >> 32;
    }
}

/// A hash map that uses [`TagHasher`].
pub type IdMap<K, V> = HashMap<K, V, BuildHasherDefault<TagHasher>>;

/// Whether a session is for commands or for discovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionKind {
    Normal,
    Discovery,
}

/// RFC 7143 8.3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TargetSessionState {
    LoggedIn,
    /// No connection is left; tasks may be reassigned (recovery level 2).
    Failed,
    /// The session's tasks and connections are being shut down.
    Ending,
}

/// An item that waits for its CmdSN.
pub(crate) enum OutOfOrderItem {
    Task(TaskId),
    Pdu(ConnId, RequestPdu, Vec<u8>),
    /// The item was aborted, and only its number remains to be consumed.
    Aborted,
}

/// How a PDU is handled, according to its CmdSN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CmdSnVerdict {
    /// The PDU is due.
    InOrder,
    /// Earlier PDUs must arrive first.
    OutOfOrder,
    /// Outside the window, or a duplicate. RFC 7143 4.2.2.1 requires ignoring it silently.
    Ignore,
}

/// The state of one session.
pub(crate) struct Session {
    pub id: SessionId,
    pub kind: SessionKind,
    pub state: TargetSessionState,
    pub info: SessionInfo,
    pub target: Option<Arc<TargetLogin>>,
    pub conns: SmallVec<[ConnId; 2]>,
    pub exp_cmd_sn: Serial,
    pub queue_max: u32,
    /// Non-immediate commands in flight.
    pub active: u32,
    /// Immediate commands in flight.
    pub immediate: u32,
    pub tasks: IdMap<u32, TaskId>,
    pub held: Vec<(Serial, OutOfOrderItem)>,
    pub held_bytes: usize,
    pub order: TaskOrder,
    /// Task set management functions that wait for the commands before them to arrive.
    pub barriers: Vec<(ConnId, TmfRequest)>,
    pub buffers: SessionBuffers,
    /// When write data last arrived.
    pub data_at: Mono,

    /// Task management functions and other aborts in progress.
    pub jobs: Vec<TmfId>,
    /// Logins that wait for this session to end.
    pub successors: SmallVec<[ConnId; 1]>,
    /// When those logins stop waiting for the session's tasks.
    pub replace_by: Mono,
    /// Responses of lost connections, for a reassignment (recovery level 2).
    pub orphans: OrphanedResponses,
    pub announced: bool,
    pub logged_out: bool,
    /// The number of logins that are about to add a connection.
    pub pending_connection_logins: u32,
    pub close_by: Mono,
    pub retain_until: Mono,
    pub timer_at: Mono,
    /// When to next check for missing requested data (recovery levels above 0).
    pub recover_at: Mono,
}

impl Session {
    pub fn new(
        id: SessionId,
        kind: SessionKind,
        info: SessionInfo,
        target: Option<Arc<TargetLogin>>,
        exp_cmd_sn: Serial,
        queue_max: u32,
    ) -> Self {
        Session {
            id,
            kind,
            state: TargetSessionState::LoggedIn,
            info: SessionInfo { id, ..info },
            target,
            conns: SmallVec::new(),
            exp_cmd_sn,
            queue_max,
            active: 0,
            immediate: 0,
            tasks: IdMap::default(),
            held: Vec::new(),
            held_bytes: 0,
            order: TaskOrder::default(),
            barriers: Vec::new(),
            buffers: SessionBuffers::default(),
            data_at: Mono::ZERO,

            jobs: Vec::new(),
            successors: SmallVec::new(),
            replace_by: Mono::NEVER,
            orphans: OrphanedResponses::default(),
            announced: false,
            logged_out: false,
            pending_connection_logins: 0,
            close_by: Mono::NEVER,
            retain_until: Mono::NEVER,
            timer_at: Mono::NEVER,
            recover_at: Mono::NEVER,
        }
    }

    /// The numbers that responses carry.
    #[inline]
    pub fn sequence_numbers(&self) -> TargetSequenceNumbers {
        TargetSequenceNumbers {
            stat_sn: Serial(0),
            exp_cmd_sn: self.exp_cmd_sn,
            max_cmd_sn: self.max_cmd_sn(),
        }
    }

    pub fn max_cmd_sn(&self) -> Serial {
        self.exp_cmd_sn.plus(self.queue_max.saturating_sub(self.active)).minus(1)
    }

    /// Classifies a CmdSN, without changing any state.
    #[inline]
    pub fn admit(&self, cmd_sn: Serial, immediate: bool) -> CmdSnVerdict {
        if immediate {
            return CmdSnVerdict::InOrder;
        }
        if !cmd_sn.within(self.exp_cmd_sn, self.max_cmd_sn()) {
            return CmdSnVerdict::Ignore;
        }
        if cmd_sn == self.exp_cmd_sn {
            return CmdSnVerdict::InOrder;
        }

        if self.held.iter().any(|(sn, _)| *sn == cmd_sn) {
            CmdSnVerdict::Ignore
        } else {
            CmdSnVerdict::OutOfOrder
        }
    }

    /// Takes the held item whose CmdSN is due, and counts that number as received.
    pub fn next_held(&mut self) -> Option<OutOfOrderItem> {
        let at = self.held.iter().position(|(sn, _)| *sn == self.exp_cmd_sn)?;
        self.exp_cmd_sn = self.exp_cmd_sn.next();

        let (_, held) = self.held.swap_remove(at);
        if let OutOfOrderItem::Pdu(_, _, data) = &held {
            self.held_bytes -= data.len();
        }
        Some(held)
    }

    /// The bytes held on behalf of the peer, excluding those of the session's tasks and connections.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes + self.orphans.held_bytes()
    }

    pub fn recovery_level(&self) -> u8 {
        self.info.params.error_recovery_level
    }

    /// Ensures that a timer fires no later than the session's next deadline.
    pub fn arm(&mut self, timers: &mut Timers) {
        let due = self.close_by.min(self.retain_until).min(self.recover_at).min(self.replace_by);
        if due < self.timer_at {
            self.timer_at = due;
            timers.add(due, TimerKind::Session(self.id));
        }
    }

    /// Arms the timer that re-requests missing data (recovery levels above 0).
    pub fn arm_data_retry(&mut self, now: Mono, tasks: &Tasks, timers: &mut Timers) {
        if self.recovery_level() == 0
            || self.recover_at != Mono::NEVER
            || self.state != TargetSessionState::LoggedIn
        {
            return;
        }

        if self.tasks.values().any(|t| tasks.get(*t).is_some_and(|t| t.write.has_outstanding_r2t())) {
            self.recover_at = now + Duration::from_secs(RECOVERY_R2T_SECONDS);
            self.arm(timers);
        }
    }
}

/// The sessions of a thread, by ID and by key.
pub(crate) struct Sessions {
    slots: SlotTable<SessionId, Session>,
    by_key: HashMap<Arc<SessionKey>, SessionId>,
}

impl Sessions {
    pub fn new() -> Self {
        Sessions { slots: SlotTable::new(), by_key: HashMap::new() }
    }

    pub fn len(&self) -> usize {
        self.slots.len()
    }

    #[inline]
    pub fn get(&self, id: SessionId) -> Option<&Session> {
        self.slots.get(id)
    }

    #[inline]
    pub fn get_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.slots.get_mut(id)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Session> {
        self.slots.iter()
    }

    /// The session that a login with `key` joins or replaces.
    pub fn find(&self, key: &SessionKey) -> Option<SessionId> {
        self.by_key.get(key).copied()
    }

    /// Adds a session. A normal session takes over its key.
    pub fn insert_with(&mut self, make: impl FnOnce(SessionId) -> Session) -> SessionId {
        self.slots.insert_with(|id| {
            let session = make(id);
            if session.kind == SessionKind::Normal {
                self.by_key.insert(Arc::clone(&session.info.key), id);
            }
            session
        })
    }

    /// Removes a session. Its key stays taken until [`Sessions::release_key`].
    pub fn remove(&mut self, id: SessionId) -> Option<Session> {
        self.slots.remove(id)
    }

    pub fn release_key(&mut self, key: &SessionKey) {
        self.by_key.remove(key);
    }

    /// The tasks of a session that satisfy `filter`.
    pub fn tasks_of(&self, id: SessionId, tasks: &Tasks, filter: impl Fn(&Task) -> bool) -> Vec<TaskId> {
        let Some(s) = self.get(id) else { return Vec::new() };
        s.tasks.values().copied().filter(|t| tasks.get(*t).is_some_and(&filter)).collect()
    }
}

#[cfg(test)]
mod tests {
    use iscsi::params::SessionParams;

    use super::*;
    use crate::session::api::SessionStats;

    fn session(exp: u32, queue_max: u32) -> Session {
        let initiator = iscsi::name::IscsiName::parse("i").unwrap();
        let key = SessionKey { initiator, isid: [0; 6], target: "t".into(), portal_group: 1 };
        let info = SessionInfo {
            id: SessionId(0),
            tid: 1,
            key: Arc::new(key),
            initiator_alias: None,
            incarnation: None,
            tsih: 1,
            connections: vec![],
            params: SessionParams::default(),
            stats: SessionStats::default(),
            tasks: 0,
        };

        Session::new(SessionId(0), SessionKind::Normal, info, None, Serial(exp), queue_max)
    }

    #[test]
    fn cmd_sn_window_admits_holds_or_ignores_commands() {
        let mut s = session(0xffff_fffe, 4);
        assert_eq!(s.max_cmd_sn(), Serial(1));
        assert_eq!(s.admit(Serial(0xffff_fffd), false), CmdSnVerdict::Ignore);
        assert_eq!(s.admit(Serial(0xffff_fffe), false), CmdSnVerdict::InOrder);
        assert_eq!(s.admit(Serial(0), false), CmdSnVerdict::OutOfOrder);
        assert_eq!(s.admit(Serial(2), false), CmdSnVerdict::Ignore);
        assert_eq!(s.admit(Serial(77), true), CmdSnVerdict::InOrder);

        s.held.push((Serial(0), OutOfOrderItem::Aborted));
        assert_eq!(s.admit(Serial(0), false), CmdSnVerdict::Ignore, "a duplicate");

        s.exp_cmd_sn = s.exp_cmd_sn.next();
        s.active += 1;
        assert_eq!(s.max_cmd_sn(), Serial(1), "an arriving command does not move MaxCmdSN");
        assert!(s.next_held().is_none());

        s.exp_cmd_sn = s.exp_cmd_sn.next();
        assert!(matches!(s.next_held(), Some(OutOfOrderItem::Aborted)));
        assert_eq!(s.exp_cmd_sn, Serial(1));

        s.active = 9;
        assert!(!s.max_cmd_sn().precedes(s.exp_cmd_sn.minus(1)), "the window is closed, not negative");
    }
}
