//! Handlers that notify an administrator. Nothing waits for them.

use replicator_conf::options::{AfterSb1Pri, AfterSb2Pri, NetOptions, RrConflict};
use replicator_peer::decide::{Decision, Refusal, Solved};
use replicator_wire::{DiskState, Role, State};

use crate::engine::Engine;

impl Engine {
    /// Runs the handlers for the decision that a handshake reached.
    pub fn alarm_of_meeting(&self, key: u32, minor: u32, decision: &Decision) {
        let connection = self.resources.get(key as usize).and_then(|r| r.connection.as_ref());
        if let Some(connection) = connection {
            self.one_by_one(minor, of_meeting(decision, &connection.options));
        }
    }

    /// Runs the handlers for a device's state change.
    pub fn alarm_of_state(&self, minor: u32, old: &State, new: &State) {
        let poor = |state: &State| {
            state.role == Role::Primary
                && state.disk < DiskState::UpToDate
                && state.peer_disk < DiskState::UpToDate
        };
        if poor(new) && !poor(old) {
            self.run_helper("pri-on-incon-degr", minor);
        }
    }

    fn one_by_one(&self, minor: u32, mut names: Vec<&'static str>) {
        if names.is_empty() {
            return;
        }
        let rest = names.split_off(1);
        self.help(names[0], minor, move |engine, _| engine.one_by_one(minor, rest));
    }
}

fn of_meeting(decision: &Decision, net: &NetOptions) -> Vec<&'static str> {
    let mut names = Vec::new();
    let split = decision.solved.is_some() || decision.verdict == Err(Refusal::SplitBrain);
    if split {
        names.push("initial-split-brain");
    }
    match decision.verdict {
        Err(Refusal::SplitBrain) => names.push("split-brain"),
        Err(Refusal::PrimaryWouldLose) => {
            let calls = net.after_sb_1pri == AfterSb1Pri::CallPriLostAfterSb
                || net.after_sb_2pri == AfterSb2Pri::CallPriLostAfterSb;
            if decision.solved == Some(Solved::Automatically) && calls {
                // The split brain remains until that handler has made this node secondary.
                names.extend(["pri-lost-after-sb", "split-brain"]);
            } else if net.rr_conflict == RrConflict::CallPriLost {
                names.push("pri-lost");
            }
        }
        _ => {}
    }
    names
}

#[cfg(test)]
mod tests {
    use replicator_peer::decide::Verdict;
    use replicator_peer::generation::{Comparison, Relation};

    use super::*;

    #[test]
    fn who_is_told_of_a_split_brain() {
        let comparison = Comparison { relation: Relation::Split, rule: 100, own: None };
        let names =
            |verdict, solved, net: &NetOptions| of_meeting(&Decision { comparison, verdict, solved }, net);
        let (plain, solved) = (NetOptions::default(), Some(Solved::Automatically));
        assert_eq!(names(Ok(Verdict::Equal), None, &plain), Vec::<&str>::new());
        assert_eq!(names(Ok(Verdict::Equal), solved, &plain), ["initial-split-brain"]);
        let unsolved = Err(Refusal::SplitBrain);
        assert_eq!(names(unsolved, None, &plain), ["initial-split-brain", "split-brain"]);
        let calls = NetOptions {
            after_sb_1pri: AfterSb1Pri::CallPriLostAfterSb,
            rr_conflict: RrConflict::CallPriLost,
            ..NetOptions::default()
        };
        let loses = Err(Refusal::PrimaryWouldLose);
        assert_eq!(names(loses, solved, &calls), ["initial-split-brain", "pri-lost-after-sb", "split-brain"]);
        assert_eq!((names(loses, None, &calls), names(loses, None, &plain)), (vec!["pri-lost"], vec![]));
    }
}
