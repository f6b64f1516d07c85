//! Sessions that a new login has replaced while a disk still has one of their requests.
//!
//! Such a session gives up each LUN as soon as it has no command there, which ends its SCSI-2 reservation and lets its successor use
//! that LUN. The logical unit delays the successor until then.

use std::rc::Rc;

use target_core::scsi::Nexus;

use super::session::SessionLun;
use super::{Executor, Transport};

impl<T: Transport> Executor<T> {
    /// Marks the sessions that `successor` replaces, before it gets its LUNs. A login runs on the worker of the session that it replaces.
    pub(super) fn mark_replaced_sessions(&mut self, successor: &Nexus) {
        let mut replaced = Vec::new();
        for (&id, state) in &mut self.sessions {
            if state.nexus.initiator == successor.initiator && state.nexus.target == successor.target {
                state.is_replaced = true;
                replaced.push(id);
            }
        }

        for id in replaced {
            self.release_idle_luns(id);

            let Some(state) = self.sessions.get(&id) else { continue };
            for session_lun in &state.luns {
                session_lun.unit.lu.mark_replaced(&state.nexus);
            }
        }
    }

    /// If the session has been replaced, detaches it from the LUNs on which it has no command.
    pub(super) fn release_idle_luns(&mut self, session: T::SessionId) {
        let Some(state) = self.sessions.get_mut(&session).filter(|state| state.is_replaced) else { return };
        let commands = self.tasks.iter().filter(|(_, task)| task.session == session && task.id.is_some());
        let is_idle = |session_lun: &mut Rc<SessionLun>| {
            !commands.clone().any(|(_, task)| task.is_on(session_lun.unit.handle))
        };

        for session_lun in state.luns.extract_if(.., is_idle) {
            session_lun.detach(state.nexus.id);
        }
    }
}
