//! Adds and removes sessions, and keeps their LUNs in line with the configuration.

use std::cell::RefCell;
use std::rc::Rc;

use target_config::backend::{LunHandle, NexusStats, Snapshot, TargetSnapshot, Tid};

use super::session::{MovableSession, Session, SessionLun};
use super::{Executor, Transport};

/// Ends a session whose target is gone. See [`crate::engine::service_targets`] for why a service's session is reset.
fn close_session<T: Transport>(transport: &mut T, id: T::SessionId, state: &Session) {
    if state.is_service { transport.reset_session(id) } else { transport.close_session(id) }
}

impl<T: Transport> Executor<T> {
    pub fn session(&self, id: T::SessionId) -> Option<&Session> {
        self.sessions.get(&id)
    }

    pub fn sessions(&self) -> impl Iterator<Item = (T::SessionId, &Session)> {
        self.sessions.iter().map(|(&id, state)| (id, state))
    }

    /// Adds a session that has logged in, and gives it its LUNs. Without a `target`, the session is closed.
    pub fn add_session(
        &mut self,
        transport: &mut T,
        id: T::SessionId,
        mut state: Session,
        target: Option<&TargetSnapshot>,
    ) {
        if !state.is_queue {
            self.mark_replaced_sessions(&state.nexus);
        }

        match target {
            Some(target) => _ = self.update_session_luns(&mut state, target),
            None => close_session(transport, id, &state),
        }

        self.sessions.insert(id, state);
    }

    /// Adds a session that has moved here from another thread.
    pub fn adopt_session(&mut self, id: T::SessionId, session: MovableSession) {
        self.sessions.insert(id, session.into());
    }

    /// Removes a session that has ended or is moving. It is still attached to its LUNs.
    pub fn take_session(&mut self, id: T::SessionId) -> Option<Session> {
        self.sessions.remove(&id)
    }

    /// Updates these targets' sessions to match the snapshot: adds and removes LUNs, and closes the sessions of deleted targets.
    pub fn refresh_sessions(&mut self, transport: &mut T, snapshot: &Snapshot, targets: &[Tid]) {
        let affected = self.sessions.iter().filter(|(_, state)| targets.contains(&state.tid));
        let ids: Vec<T::SessionId> = affected.map(|(id, _)| *id).collect();
        for id in ids {
            let Some(mut state) = self.sessions.remove(&id) else { continue };
            match state.target(snapshot) {
                Some(target) => {
                    if self.update_session_luns(&mut state, target) && target.is_pool() {
                        for lun in state.luns.iter() {
                            lun.unit.lu.luns_changed_for(state.nexus.id);
                        }
                    }
                }
                None => close_session(transport, id, &state),
            }

            self.sessions.insert(id, state);
        }

        self.expire_unmapped_tasks();
    }

    /// Returns whether the session has gained or lost a LUN.
    fn update_session_luns(&mut self, state: &mut Session, target: &TargetSnapshot) -> bool {
        let units = target.visible_luns(&state.owner.initiator.name);
        let (retained, removed): (Vec<_>, Vec<_>) = std::mem::take(&mut state.luns)
            .into_iter()
            .partition(|p| units.get(&p.lun).is_some_and(|(handle, _)| *handle == p.unit.handle));
        let retained_count = retained.len();
        let has_lost_luns = !removed.is_empty();

        for session_lun in removed {
            // Outside a pool, deleting the LUN itself aborts its tasks. Otherwise, fail this session's I/O here.
            if target.is_pool() || target.luns.iter().any(|&(_, handle)| handle == session_lun.unit.handle) {
                for (_, t) in self.tasks.iter_mut().filter(|(_, t)| t.is_session_io_on(&session_lun)) {
                    t.is_medium_gone = true;
                }
            }
            session_lun.detach(state.nexus.id);
        }

        state.luns = retained;
        for (&lun, &(handle, _)) in units.iter().filter(|_| !state.is_replaced) {
            if state.luns[..retained_count].binary_search_by_key(&lun, |p| p.lun).is_ok() {
                continue;
            }

            let Some(unit) = self.units.get(handle) else { continue };
            let itl = if state.is_queue {
                unit.lu.attach_queue(&state.nexus)
            } else {
                unit.lu.attach(&state.nexus)
            };
            let itl = RefCell::new(itl);
            let owner = Rc::clone(&state.owner);
            state.luns.push(Rc::new(SessionLun { lun, unit, owner, itl, counters: RefCell::default() }));
        }

        state.luns.sort_by_key(|p| p.lun);
        for session_lun in &state.luns {
            let read_only = units.get(&session_lun.lun).is_some_and(|(_, access)| access.read_only);
            session_lun.unit.lu.set_nexus_write_protect(state.nexus.id, read_only);
        }

        has_lost_luns || state.luns.len() > retained_count
    }

    pub(super) fn unit_stats(&self, unit: LunHandle) -> Vec<NexusStats> {
        let on = |state: &Session| state.luns.iter().find(|p| p.unit.handle == unit).map(Rc::clone);
        self.sessions.values().filter_map(|state| Some(state.stats(&*on(state)?, self.now))).collect()
    }

    /// The statistics of each session on each LUN that it has used.
    pub(super) fn all_stats(&self) -> Vec<(LunHandle, NexusStats)> {
        let mut all = Vec::new();
        for state in self.sessions.values() {
            let used = state.luns.iter().filter(|p| p.counters.borrow().is_some());
            all.extend(used.map(|p| (p.unit.handle, state.stats(p, self.now))));
        }
        all
    }
}
