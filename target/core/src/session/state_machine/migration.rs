//! Moves a session to another thread's state machine, without its initiator noticing.
//!
//! Only the session's parameters and sequence numbers move. The session must therefore have a single connection at recovery level
//! 0. At the time of the move, it must have no command, nothing to send and no receive in flight. The engine reaches that state
//! by pausing receives.

use std::sync::Arc;

use base::Mono;
use iscsi::serial::Serial;

use crate::session::api::{ConnId, MachineContext, PeerInfo, SessionId, SessionInfo, TargetLogin};
use crate::session::conn::{Conn, ConnectionPhase};
use crate::session::keepalive::Keepalive;
use crate::session::retention::RetainedResponses;
use crate::session::session_state::{Session, SessionKind, TargetSessionState};
use crate::session::state_machine::SessionMachine;
use crate::session::task::TaskState;
use crate::session::tx::PduFormat;

/// Whether a session can move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationReadiness {
    /// The session can move now.
    Now,
    /// The session can move once its work in flight has ended, which needs no further input.
    AfterDrain,
    /// The session needs more input from its initiator first, or cannot move at all.
    No,
}

/// A session in transit between two state machines.
#[derive(Debug)]
pub struct SessionHandover {
    info: SessionInfo,
    target: Option<Arc<TargetLogin>>,
    exp_cmd_sn: Serial,
    queue_max: u32,
    peer: PeerInfo,
    cid: u16,
    format: PduFormat,
    max_recv_segment: u32,
    stat_sn: Serial,
    acked: Serial,
    ping_tag: u32,
    /// The bytes of an incomplete PDU that have been received so far.
    unread: Vec<u8>,
}

impl SessionHandover {
    /// The session's identity and parameters.
    pub fn info(&self) -> &SessionInfo {
        &self.info
    }
}

impl SessionMachine {
    /// The session's only connection, if the session is of a kind that can move.
    pub fn migratable_conn(&self, id: SessionId) -> Option<ConnId> {
        let s = self.sessions.get(id).filter(|s| s.kind == SessionKind::Normal && s.recovery_level() == 0)?;
        let [conn] = s.conns[..] else { return None };
        Some(conn)
    }

    /// Whether the session can move ([`MigrationReadiness`]). The engine must have drained all actions first.
    pub fn leaving(&self, id: SessionId) -> MigrationReadiness {
        let conn = self.migratable_conn(id).and_then(|conn| self.conns.get(conn));
        let (Some(s), Some(conn)) = (self.sessions.get(id), conn) else { return MigrationReadiness::No };
        let executes = |task| self.tasks.get(task).is_some_and(|task| task.state == TaskState::Executing);
        let is_quiet = (s.state, conn.phase, s.close_by)
            == (TargetSessionState::LoggedIn, ConnectionPhase::Full, Mono::NEVER)
            && (s.held.is_empty() && s.barriers.is_empty() && s.jobs.is_empty())
            && (s.successors.is_empty() && s.pending_connection_logins == 0)
            && (conn.rx.is_between_pdus()
                && !conn.rx.receive_in_flight
                && !conn.rx.is_input_suspended
                && conn.text.is_idle())
            && s.tasks.values().copied().all(executes);

        let is_logging_in =
            |conn: &Conn| conn.login.as_ref().is_some_and(|login| login.key() == Some(&s.info.key));

        match is_quiet {
            true if !s.tasks.is_empty() || !conn.tx.is_idle() => MigrationReadiness::AfterDrain,
            true if !self.conns.iter().any(is_logging_in) => MigrationReadiness::Now,
            _ => MigrationReadiness::No,
        }
    }

    /// Removes a session that is ready to move ([`MigrationReadiness::Now`]). Its ID and its connection's ID become invalid. It stays
    /// registered, and the engine must update its location in the directory.
    pub fn migrate_out(&mut self, id: SessionId) -> Option<SessionHandover> {
        let conn = self.migratable_conn(id).filter(|_| self.leaving(id) == MigrationReadiness::Now)?;
        let s = self.sessions.remove(id)?;
        let conn = self.conns.remove(conn)?;
        self.sessions.release_key(&s.info.key);

        Some(SessionHandover {
            info: s.info,
            target: s.target,
            exp_cmd_sn: s.exp_cmd_sn,
            queue_max: s.queue_max,
            peer: conn.peer,
            cid: conn.cid,
            format: conn.format,
            max_recv_segment: conn.max_recv_segment,
            stat_sn: conn.stat_sn,
            acked: conn.retained.acked(),
            ping_tag: conn.ping_tag,
            unread: conn.rx.unread(),
        })
    }

    /// Adopts a moved session. This state machine's limits do not apply, because the session was counted where it logged in. No
    /// [`crate::session::TargetAction::SessionUp`] follows.
    pub fn migrate_in(&mut self, cx: &mut MachineContext<'_>, moved: SessionHandover) -> (SessionId, ConnId) {
        let SessionHandover { mut info, target, exp_cmd_sn, queue_max, peer, unread, .. } = moved;
        let SessionHandover { cid, format, max_recv_segment, stat_sn, acked, ping_tag, .. } = moved;
        let conn = self.conns.insert_with(|id| Conn {
            phase: ConnectionPhase::Full,
            cid,
            format,
            max_recv_segment,
            stat_sn,
            retained: RetainedResponses::new(acked),
            keepalive: Keepalive::new(target.as_deref(), cx.now),
            ping_tag,
            ..Conn::new(id, peer, cx.now, Mono::NEVER)
        });
        for known in info.connections.iter_mut() {
            known.id = conn;
        }

        let session = self.sessions.insert_with(|id| {
            let new = Session::new(id, SessionKind::Normal, info, target, exp_cmd_sn, queue_max);
            Session { conns: smallvec::smallvec![conn], announced: true, ..new }
        });

        if let Some(conn) = self.conns.get_mut(conn) {
            conn.session = Some(session);
            conn.rx.staging.append(cx.pool, &unread);
            conn.arm(&self.config, &mut self.timers);
        }

        (session, conn)
    }
}
