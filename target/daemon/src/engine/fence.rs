//! One worker's share of enforcing a fence. See [`crate::engine::admission`].

use target_session::{CloseMode, SessionId};

use super::admission::{FenceParams, FenceProgress};
use super::worker::{Worker, with_machine};

impl Worker {
    /// Drops the sessions that `closing` matches, and reports what is left of them. Their logins are already refused when this is
    /// called, so no new session can appear. A session exists until its last command has ended, including commands that this
    /// worker has not started yet.
    pub fn fence(&mut self, closing: &FenceParams) -> FenceProgress {
        let mut theirs: Vec<SessionId> = Vec::new();
        let mut swept = FenceProgress::default();
        for s in
            self.machine.sessions().filter(|s| closing.concerns(s.life.as_ref(), s.key.initiator.as_str()))
        {
            theirs.push(s.id);
            swept.sessions += 1;
            swept.commands += s.tasks as usize;
        }
        for &id in &theirs {
            with_machine!(self, close_session, id, CloseMode::Cut);
        }
        let tasks = self.tasks.iter().filter(|(_, t)| {
            let party = &t.place.party;
            closing.concerns(party.life.as_ref(), &party.initiator.name)
        });
        let tasks: Vec<usize> = tasks.map(|(key, _)| key).collect();
        // Include background work that outlives its command or its session.
        let end: Vec<usize> =
            tasks.iter().copied().filter(|&key| self.tasks.get(key).is_some_and(|t| !t.settles())).collect();
        self.end_tasks(&end);
        let left: Vec<_> = tasks.iter().filter_map(|&key| self.tasks.get(key)).collect();
        swept.over = theirs.is_empty() && left.is_empty();
        swept.units = left.iter().map(|t| t.active_unit().name()).collect();
        swept.units.sort();
        swept.units.dedup();
        swept
    }

    /// Ends all sessions, sockets and tasks. Returns true once none of them is running.
    pub fn leave(&mut self) -> bool {
        let sessions: Vec<SessionId> = self.machine.sessions().map(|s| s.id).collect();
        for &id in &sessions {
            with_machine!(self, close_session, id, CloseMode::Cut);
        }
        self.shut();
        let tasks: Vec<usize> = self.tasks.iter().filter(|(_, t)| !t.settles()).map(|(key, _)| key).collect();
        self.end_tasks(&tasks);
        sessions.is_empty() && self.tasks.is_empty()
    }
}
