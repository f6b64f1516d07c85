//! Moves a session to another worker.
//!
//! ```text
//!   chosen ── a receive ends, no data is expected ──▶ receives paused ── its commands and sends have finished ──▶ WorkerMessage::Session
//!      └────────────── timeout: the session stays ◀───────────┘
//! ```
//!
//! A broadcast to all workers (a fence, a reset, a LUN removal) must find each session on one of them. Broadcasts are posted
//! under the lock [`broadcast_lock`](crate::engine::mailboxes::Mailboxes::broadcast_lock). A session leaves only while that lock is free
//! and its worker's queue is empty. So either the old worker handles the broadcast before the session leaves, or the new worker
//! receives it after the session.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use reactor::Handle;
use target_core::session::{ConnId, MigrationReadiness, SessionId};

use super::Worker;
use super::transport::{AnySession, with_machine};
use crate::engine::executor::{SessionLun, required};
use crate::engine::message::{MigratingSession, WorkerMessage};

/// Maximum time for which a session's receives are paused for a move.
const MIGRATION_PAUSE_MAX: Duration = Duration::from_millis(20);

/// A pending move of a session.
pub(super) struct PendingMigration {
    session: SessionId,
    conn: ConnId,
    to: u32,
    /// The deadline after which the move is abandoned.
    pub until: Mono,
    is_paused: bool,
}

impl Worker {
    /// Whether a session can move. It must not leave the thread that owns its devices, because each request would then have to be
    /// forwarded to that thread.
    pub fn can_migrate(&self, id: SessionId) -> bool {
        let config = &self.shared.config;
        let names =
            if self.index == 0 && config.reactor.is_some() { config.registry.names() } else { Vec::new() };

        let uses_local_device = |session_lun: &Rc<SessionLun>| {
            session_lun.counters.borrow().is_some()
                && names.iter().any(|name| self.shared.units.is_on(&session_lun.unit, name))
        };

        self.transport.machine.migratable_conn(id).is_some()
            && self
                .executor
                .session(AnySession::Iscsi(id))
                .is_some_and(|s| !s.luns.iter().any(uses_local_device))
    }

    /// Moves a session to worker `to`, if an opportunity arises before `until`.
    pub fn start_migration(&mut self, session: SessionId, to: u32, until: Mono) {
        self.pending_migration = self
            .transport
            .machine
            .migratable_conn(session)
            .map(|conn| PendingMigration { session, conn, to, until, is_paused: false });
    }

    /// Whether receives on a connection are paused for a move.
    #[inline]
    pub fn pause_for_migration(&mut self, conn: ConnId) -> bool {
        let Some(migration) = self.pending_migration.as_mut().filter(|migration| migration.conn == conn)
        else {
            return false;
        };

        if !migration.is_paused && self.transport.machine.leaving(migration.session) != MigrationReadiness::No
        {
            migration.is_paused = true;
            migration.until = self.transport.now + MIGRATION_PAUSE_MAX;
        }

        migration.is_paused
    }

    /// Advances a pending move, after all actions have been handled. Returns true when the move has completed or been abandoned.
    pub fn advance_migration(&mut self) -> bool {
        let Some(PendingMigration { session, conn, to, until, is_paused }) = self.pending_migration else {
            return false;
        };

        let is_finished = match is_paused.then(|| self.transport.machine.leaving(session)) {
            _ if until <= self.transport.now => true,
            Some(MigrationReadiness::Now) => self.migrate_out(session, conn, to).is_some(),
            Some(MigrationReadiness::No) => true,
            Some(MigrationReadiness::AfterDrain) | None => false,
        };

        if is_finished {
            self.pending_migration = None;
            self.rearm.push(conn);
        }
        is_finished
    }

    fn migrate_out(&mut self, id: SessionId, conn: ConnId, to: u32) -> Option<()> {
        let shared = Arc::clone(&self.shared);
        let mailbox = shared.mailboxes.all().get(to as usize)?;
        let _broadcasts_blocked =
            shared.mailboxes.try_block_broadcasts().filter(|_| self.mailbox.is_empty())?;

        self.executor.session(AnySession::Iscsi(id)).filter(|state| state.is_movable())?;
        self.transport.conn(conn)?;

        let handover = self.transport.machine.migrate_out(id)?;
        let state = required(
            self.executor.take_session(AnySession::Iscsi(id)),
            "a moving session is in the executor",
        )?;
        let conn = required(self.remove_conn(conn), "a moving session has its connection")?;

        let key = Arc::clone(&handover.info().key);
        let migrating = MigratingSession {
            handover,
            socket: conn.handle.shared_fd(),
            peer: conn.peer,
            state: state.into_movable(),
            work_total: self.load.take_work_total(id),
        };

        // Hold the session table's lock while sending. Then, if a login finds the session on the new worker, the login reaches that
        // worker after the session does.
        let mut table = shared.sessions();
        match mailbox.send(WorkerMessage::Session(Box::new(migrating))) {
            Ok(()) => table.record_move(&key, to),
            Err(full) => {
                drop(table);
                self.handle_message(full.0);
            }
        }

        Some(())
    }

    /// Takes over a session from another worker.
    pub fn migrate_in(&mut self, migrating: MigratingSession) {
        let MigratingSession { handover, socket, peer, state, work_total } = migrating;
        let info = handover.info();
        tracing::debug!(
            target = %info.key.target,
            session = info.tsih,
            initiator = %info.key.initiator,
            reactor = self.index,
            "session moved to another reactor"
        );

        let (session, conn) = with_machine!(self.transport, migrate_in, handover);
        self.executor.adopt_session(AnySession::Iscsi(session), state);
        self.load.record_work_total(session, work_total);
        self.add_conn(conn, Handle::new(&self.ring, socket), peer);
    }
}
