//! Moves a session to another worker.
//!
//! ```text
//!   chosen ── a receive ends, no data is expected ──▶ receives paused ── its commands and sends have finished ──▶ WorkerMessage::Session
//!      └────────────── timeout: the session stays ◀───────────┘
//! ```
//!
//! A broadcast to all workers (a fence, a reset, a LUN removal) must find each session on one of them. Broadcasts are posted
//! under the lock [`broadcast_lock`](super::shared::EngineShared::broadcast_lock). A session leaves only while that lock is free
//! and its worker's queue is empty. So either the old worker handles the broadcast before the session leaves, or the new worker
//! receives it after the session.

use std::cell::RefCell;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use reactor::Handle;
use scsi::{ItNexusLun, Nexus};
use target_session::{ConnId, MigrationReadiness, PeerInfo, SessionHandover, SessionId};

use super::counters::IoCounters;
use super::late_writes::Liveness;
use super::message::WorkerMessage;
use super::shared::BackedUnit;
use super::tasks::{SessionLun, SessionOwner, WorkerSession};
use super::worker::{Worker, with_machine};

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

/// All of a worker's state for a session, in transit.
pub(crate) struct MigratingSession {
    handover: SessionHandover,
    socket: Arc<OwnedFd>,
    peer: PeerInfo,
    nexus: Nexus,
    is_service: bool,
    last_work_total: u64,
    luns: Vec<MigratingLun>,
}

/// A [`SessionLun`] in a form that can be sent to another thread.
struct MigratingLun {
    lun: u64,
    unit: Arc<BackedUnit>,
    itl: RefCell<ItNexusLun>,
    counters: RefCell<Option<Box<IoCounters>>>,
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
                && names.iter().any(|name| self.shared.is_on(&session_lun.unit, name))
        };

        self.machine.migratable_conn(id).is_some()
            && self.sessions.get(&id).is_some_and(|s| !s.luns.iter().any(uses_local_device))
    }

    /// Moves a session to worker `to`, if an opportunity arises before `until`.
    pub fn start_migration(&mut self, session: SessionId, to: u32, until: Mono) {
        self.pending_migration = self.machine.migratable_conn(session).map(|conn| PendingMigration {
            session,
            conn,
            to,
            until,
            is_paused: false,
        });
    }

    /// Whether receives on a connection are paused for a move.
    #[inline]
    pub fn pause_for_migration(&mut self, conn: ConnId) -> bool {
        let Some(migration) = self.pending_migration.as_mut().filter(|migration| migration.conn == conn)
        else {
            return false;
        };

        if !migration.is_paused && self.machine.leaving(migration.session) != MigrationReadiness::No {
            migration.is_paused = true;
            migration.until = self.now + MIGRATION_PAUSE_MAX;
        }

        migration.is_paused
    }

    /// Advances a pending move, after all actions have been handled. Returns true when the move has completed or been abandoned.
    pub fn advance_migration(&mut self) -> bool {
        let Some(PendingMigration { session, conn, to, until, is_paused }) = self.pending_migration else {
            return false;
        };

        let is_finished = match is_paused.then(|| self.machine.leaving(session)) {
            _ if until <= self.now => true,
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
        let mailbox = shared.mailboxes().get(to as usize)?;
        let _broadcasts_blocked = shared.try_block_broadcasts().filter(|_| self.mailbox.is_empty())?;

        // A background task holds a reference to its LUN state, and prevents the move.
        self.sessions
            .get(&id)
            .filter(|state| state.luns.iter().all(|session_lun| Rc::strong_count(session_lun) == 1))?;
        self.conn(conn)?;

        let handover = self.machine.migrate_out(id)?;
        let state = self.sessions.remove(&id)?;
        let conn = self.remove_conn(conn)?;
        let luns = state.luns.into_iter().filter_map(Rc::into_inner);
        let luns = luns
            .map(|SessionLun { lun, unit, itl, counters, .. }| MigratingLun { lun, unit, itl, counters })
            .collect();

        let key = Arc::clone(&handover.info().key);
        let socket = conn.handle.shared_fd();
        let WorkerSession { nexus, is_service, last_work_total, .. } = state;
        let migrating =
            MigratingSession { handover, socket, peer: conn.peer, nexus, is_service, last_work_total, luns };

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
        let MigratingSession { handover, socket, peer, nexus, is_service, last_work_total, luns } = migrating;
        let tid = handover.info().tid;
        let tsih = handover.info().tsih;
        let incarnation = handover.info().incarnation.clone();

        tracing::debug!(
            target = %nexus.target.name,
            session = tsih,
            initiator = %nexus.initiator.name,
            reactor = self.index,
            "session moved to another reactor"
        );

        let owner = Rc::new(SessionOwner {
            initiator: Arc::clone(&nexus.initiator),
            incarnation,
            liveness: Liveness::default(),
        });

        let restore_lun = |MigratingLun { lun, unit, itl, counters }| {
            Rc::new(SessionLun { lun, unit, owner: Rc::clone(&owner), itl, counters })
        };
        let luns = luns.into_iter().map(restore_lun).collect();
        let (session, conn) = with_machine!(self, migrate_in, handover);

        self.sessions.insert(
            session,
            WorkerSession { tid, nexus, tsih, is_service, is_replaced: false, owner, luns, last_work_total },
        );
        self.add_conn(conn, Handle::new(&self.ring, socket), peer);
    }
}
