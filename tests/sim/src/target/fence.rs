//! The fencing gate, as in the daemon: it refuses fenced incarnations, persists them before confirming, and terminates their
//! work.

use std::time::Duration;

use base::{Entropy, NodeIncarnation};
use target_core::session::{CloseMode, SessionId};

use super::{Mutation, PendingStateWrite, Target, machine};

impl Target {
    /// Refuses an incarnation and all earlier ones, and terminates their sessions and tasks. Call it repeatedly until it returns
    /// true.
    pub fn fence(&mut self, last: &NodeIncarnation) -> bool {
        let fenced = &mut self.directory.fenced;
        if !fenced.iter().any(|l| last.is_covered_by(l)) {
            fenced.retain(|l| !l.is_covered_by(last));
            fenced.push(last.clone());
        }

        let text = fenced.iter().map(|l| format!("{l}\n")).collect::<String>().into_bytes();

        // The fence state is stored after the LUNs' states.
        let index = self.luns.len();
        let persisted = self.durable[index] == text;
        if !persisted && !self.persisting.iter().any(|p| p.bytes == text) {
            let at = self.now + Duration::from_micros(100 + self.random.below(3000));
            let at = self.persisting.iter().map(|p| p.at).max().unwrap_or(at).max(at);
            self.persisting.push(PendingStateWrite { at, key: 0, lun: index, bytes: text });
        }

        let is_fenced = |incarnation: &Option<NodeIncarnation>| {
            incarnation.as_ref().is_some_and(|l| l.is_covered_by(last))
        };
        let sessions: Vec<SessionId> =
            self.state_machine.sessions().filter(|s| is_fenced(&s.incarnation)).map(|s| s.id).collect();

        for &session in &sessions {
            machine!(self, close_session, session, CloseMode::Drop);
        }

        let tasks: Vec<u64> =
            self.tasks.iter().filter(|(_, t)| is_fenced(&t.incarnation)).map(|(&key, _)| key).collect();
        for key in &tasks {
            let Some(running) = self.tasks.get_mut(key).filter(|t| !t.task.settles()) else { continue };
            running.aborted = true;

            if !running.busy {
                self.finish_aborted(*key);
            }
        }

        let is_drained = sessions.is_empty() && tasks.is_empty();
        persisted && (is_drained || self.mutation == Some(Mutation::FenceTooEarly))
    }
}

/// Parses the persisted fence state.
pub(super) fn restore(persisted: &[u8]) -> Vec<NodeIncarnation> {
    String::from_utf8_lossy(persisted).lines().filter_map(|line| line.parse().ok()).collect()
}
