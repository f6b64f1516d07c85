//! The lock manager's recent events, for `dlm_tool dump` and for the deadlocks in `plinth dlm explain`.

use std::collections::VecDeque;

use ha_locks::wire::{LockVersion, WaitEdge};

use crate::locks::api::EventLogEntry;

/// The maximum number of lines retained.
const LINES_MAX: usize = 1000;
/// The maximum number of deadlocks reported.
const DEADLOCKS_MAX: usize = 5;
/// The maximum number of waits listed for one deadlock.
const WAITS_MAX: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
enum EntryKind {
    Deadlock,
    Other,
}

#[derive(Default)]
pub(crate) struct LockEventLog(VecDeque<(EntryKind, EventLogEntry)>);

impl LockEventLog {
    /// Adds a line. An empty `lockspace` means that it concerns all lockspaces.
    pub fn record(&mut self, lockspace: &str, text: String) {
        self.push(EntryKind::Other, lockspace, text);
    }

    /// Adds a line that describes a deadlock.
    pub fn record_deadlock(&mut self, lockspace: &str, text: String) {
        self.push(EntryKind::Deadlock, lockspace, text);
    }

    fn push(&mut self, kind: EntryKind, lockspace: &str, text: String) {
        if self.0.len() == LINES_MAX {
            self.0.pop_front();
        }

        let unix = reactor::clock::unix_time().as_secs();
        self.0.push_back((kind, EventLogEntry { unix, lockspace: lockspace.to_owned(), text }));
    }

    pub fn lines(&self) -> Vec<EventLogEntry> {
        self.0.iter().map(|(_, line)| line.clone()).collect()
    }

    /// The most recent deadlocks that this node found in a lockspace, newest first.
    pub fn deadlocks(&self, lockspace: &str) -> Vec<EventLogEntry> {
        let found =
            self.0.iter().filter(|(kind, line)| *kind == EntryKind::Deadlock && line.lockspace == lockspace);
        found.rev().take(DEADLOCKS_MAX).map(|(_, line)| line.clone()).collect()
    }
}

/// Describes a cycle of waits. The first wait is the victim.
pub(crate) fn describe_deadlock(cycle: &[WaitEdge]) -> String {
    let describe_process =
        |version: &LockVersion| format!("process {} on node {}", version.process.pid, version.process.node);
    let describe_wait = |WaitEdge { waiter, blocker, name, .. }: &WaitEdge| {
        let name = String::from_utf8_lossy(name);
        format!(
            "{} requests {name} in mode {} and waits for {}",
            describe_process(waiter),
            waiter.mode.name(),
            describe_process(blocker)
        )
    };

    let mut parts: Vec<String> = cycle.iter().take(WAITS_MAX).map(describe_wait).collect();
    if cycle.len() > WAITS_MAX {
        parts.push(format!("{} more waits omitted", cycle.len() - WAITS_MAX));
    }

    parts.extend(
        cycle.first().map(|first| format!("{} was chosen as the victim", describe_process(&first.waiter))),
    );

    format!("deadlock: {}", parts.join("; "))
}

#[cfg(test)]
mod tests {
    use base::NodeId;
    use ha_locks::Mode;
    use ha_locks::wire::Process;

    use super::*;

    #[test]
    fn deadlock_is_logged_and_retained_until_log_wraps() {
        let version = |node| LockVersion {
            process: Process { node: NodeId(node), pid: 7 },
            id: 1,
            op: 1,
            mode: Mode::Ex,
        };

        let wait = |waiter, blocker, name: &str| WaitEdge {
            waiter: version(waiter),
            blocker: version(blocker),
            name: name.into(),
            age_ms: 1,
        };

        let text = describe_deadlock(&[wait(1, 2, "left"), wait(2, 1, "right")]);
        assert_eq!(
            text,
            "deadlock: process 7 on node 1 requests left in mode EX and waits for process 7 on node 2; process 7 on node 2 requests \
             right in mode EX and waits for process 7 on node 1; process 7 on node 1 was chosen as the victim"
        );

        let mut log = LockEventLog::default();
        log.record_deadlock("a", text);
        log.record("a", "joined".into());
        assert_eq!([log.deadlocks("a").len(), log.deadlocks("b").len()], [1, 0]);

        for _ in 1..LINES_MAX {
            log.record("", "connected".into());
        }

        assert!(log.deadlocks("a").is_empty() && log.lines().len() == LINES_MAX);
    }
}
