//! A session and its LUNs, as the executor sees them.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use base::{Mono, NodeIncarnation};
use target_config::backend::{NexusStats, Snapshot, TargetSnapshot, Tid};
use target_core::scsi::{self, ItNexusLun, Nexus};

use super::liveness::Liveness;
use super::violations::required;
use crate::engine::counters::{EndedSessionTotals, IoCounters};
use crate::engine::units::BackedUnit;

/// The owner of a session. Tasks that outlive the session keep a reference to it.
pub(crate) struct SessionOwner {
    /// The name under which access lists, fences and statistics know it.
    pub initiator: Arc<scsi::InitiatorPort>,
    pub incarnation: Option<NodeIncarnation>,
    pub liveness: Liveness,
}

/// A LUN as one session sees it.
pub(crate) struct SessionLun {
    pub lun: u64,
    pub unit: Arc<BackedUnit>,
    pub owner: Rc<SessionOwner>,
    pub itl: RefCell<ItNexusLun>,
    /// `None` until the session transfers data, which never happens for most LUNs of most sessions.
    pub counters: RefCell<Option<Box<IoCounters>>>,
}

impl SessionLun {
    /// Detaches the session from the LUN, because the session has ended or no longer has the LUN.
    pub fn detach(&self, nexus: scsi::NexusId) {
        self.unit.lu.detach(nexus);
        if let Some(counters) = self.counters.take() {
            // Only a pool limits the initiators that can appear.
            let name =
                if self.unit.is_pool_volume { &self.owner.initiator.name } else { EndedSessionTotals::NAME };
            self.unit.ended_session_totals.add(name, &counters);
        }
    }
}

/// The executor's state for a session.
pub(crate) struct Session {
    pub tid: Tid,
    pub nexus: Nexus,
    /// The number by which management requests name the session.
    pub sid: u16,
    /// Whether the session's target is a cluster service.
    pub is_service: bool,
    /// Whether a new session has started while this one is ending. See [`super::replaced_sessions`].
    pub is_replaced: bool,
    /// Whether it is an NVMe queue, which shares its nexus and its `sid` with the other queues of its controller.
    pub is_queue: bool,
    pub owner: Rc<SessionOwner>,
    /// The session's LUNs, sorted by number.
    pub luns: Vec<Rc<SessionLun>>,
}

impl Session {
    /// Creates a session without LUNs.
    pub fn new(
        tid: Tid,
        sid: u16,
        nexus: Nexus,
        incarnation: Option<NodeIncarnation>,
        is_service: bool,
    ) -> Self {
        let initiator = Arc::clone(&nexus.initiator);
        let owner = Rc::new(SessionOwner { initiator, incarnation, liveness: Liveness::default() });

        Session { tid, nexus, sid, is_service, is_replaced: false, is_queue: false, owner, luns: Vec::new() }
    }

    /// Creates the session of an NVMe queue. Its nexus names a host ID, and `host` is the NQN.
    pub fn of_queue(target: &TargetSnapshot, sid: u16, nexus: Nexus, host: &str) -> Self {
        let initiator = Arc::new(scsi::InitiatorPort { name: host.to_owned(), isid: nexus.initiator.isid });
        let owner = Rc::new(SessionOwner { initiator, incarnation: None, liveness: Liveness::of_queue() });

        Session {
            is_queue: true,
            owner,
            ..Session::new(target.tid, sid, nexus, None, target.service.is_some())
        }
    }

    /// Detaches an ended session from its LUNs.
    pub fn end(self, has_logged_out: bool) {
        for session_lun in &self.luns {
            if has_logged_out {
                session_lun.unit.lu.logged_out(self.nexus.id);
            }
            session_lun.detach(self.nexus.id);
        }
    }

    /// Whether the session can move to another thread. A background task holds a reference to its LUN state, and prevents that.
    pub fn is_movable(&self) -> bool {
        self.luns.iter().all(|session_lun| Rc::strong_count(session_lun) == 1)
    }

    /// Prepares a session that [is movable](Self::is_movable) for another thread.
    pub fn into_movable(self) -> MovableSession {
        let Session { tid, nexus, sid, is_service, owner, luns, .. } = self;
        let luns = luns
            .into_iter()
            .filter_map(|session_lun| required(Rc::into_inner(session_lun), "a moving session has no tasks"))
            .map(|SessionLun { lun, unit, itl, counters, .. }| MovableLun { lun, unit, itl, counters })
            .collect();

        MovableSession { tid, nexus, sid, incarnation: owner.incarnation.clone(), is_service, luns }
    }

    /// The session's statistics on one of its LUNs.
    pub fn stats(&self, session_lun: &SessionLun, now: Mono) -> NexusStats {
        let mut counters = session_lun.counters.borrow_mut();
        let errors = counters.as_ref().map_or(0, |c| c.errors);
        let (read, write) = counters.as_mut().map(|c| c.view(now)).unwrap_or_default();
        let initiator = self.owner.initiator.name.clone();

        NexusStats { sid: u64::from(self.sid), initiator, read, write, errors }
    }

    /// The target that the session logged in to. `None` if the target was deleted (even if another target now has its ID), or if it is
    /// a cluster service that is closed.
    pub fn target<'a>(&self, snapshot: &'a Snapshot) -> Option<&'a Arc<TargetSnapshot>> {
        let target = snapshot.target(self.tid).filter(|target| target.name == self.nexus.target.name);
        target.filter(|target| target.ready || target.service.is_none())
    }

    pub fn lun(&self, lun: u64) -> Option<&Rc<SessionLun>> {
        find_session_lun(&self.luns, lun)
    }
}

pub(super) fn find_session_lun(luns: &[Rc<SessionLun>], lun: u64) -> Option<&Rc<SessionLun>> {
    // Most targets number their LUNs without gaps.
    let direct_hit = luns.get(lun as usize).filter(|p| p.lun == lun);
    direct_hit.or_else(|| luns.binary_search_by_key(&lun, |p| p.lun).ok().and_then(|i| luns.get(i)))
}

/// A [`Session`] in a form that can be sent to another thread.
pub(crate) struct MovableSession {
    tid: Tid,
    nexus: Nexus,
    sid: u16,
    incarnation: Option<NodeIncarnation>,
    is_service: bool,
    luns: Vec<MovableLun>,
}

/// A [`SessionLun`] in a form that can be sent to another thread.
struct MovableLun {
    lun: u64,
    unit: Arc<BackedUnit>,
    itl: RefCell<ItNexusLun>,
    counters: RefCell<Option<Box<IoCounters>>>,
}

impl From<MovableSession> for Session {
    fn from(MovableSession { tid, nexus, sid, incarnation, is_service, luns }: MovableSession) -> Self {
        let session = Session::new(tid, sid, nexus, incarnation, is_service);
        let restore_lun = |MovableLun { lun, unit, itl, counters }| {
            Rc::new(SessionLun { lun, unit, owner: Rc::clone(&session.owner), itl, counters })
        };

        Session { luns: luns.into_iter().map(restore_lun).collect(), ..session }
    }
}
