//! Planned restarts. A host keeps its state between two daemons, which is safe only if no other node has acted in the meantime as if
//! that state had gone.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Entropy, Incarnation, NodeId};
use ha_cluster::fence::RestartStage;

use super::{ClusterEvent, ClusterSim, MS, Mutation};
use crate::Failure;

const TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Announcing,
    /// The daemon has released its locks.
    Away,
    /// This incarnation is taking the locks again.
    Resuming(u64),
}

#[derive(Clone, Copy, Debug)]
struct KeptState {
    announcer: u64,
    phase: Phase,
    downtime: u64,
    /// Whether the successor can read the state.
    is_readable: bool,
    /// A node that was free to take the locks.
    overtaken_by: Option<NodeId>,
}

/// The state that each restarting host keeps.
#[derive(Debug, Default)]
pub(super) struct Restarts(BTreeMap<NodeId, KeptState>);

impl ClusterSim {
    pub(super) fn announce_restart(&mut self, id: NodeId, downtime: u64, is_readable: bool) {
        let host = &self.hosts[&id];
        if host.paused_until > self.now() || host.is_stopping {
            return;
        }

        let announcer = host.incarnation;
        if self.with(id, |node, cx| node.announce_restart(cx, TIMEOUT)) == Some(Ok(())) {
            let kept =
                KeptState { announcer, phase: Phase::Announcing, downtime, is_readable, overtaken_by: None };
            self.restarts.0.insert(id, kept);
        }
    }

    /// Passes the kept state to a node that has just started. Only the first successor finds it.
    pub(super) fn start_successor(&mut self, id: NodeId) {
        let incarnation = self.hosts[&id].incarnation;
        let is_usable = |kept: &KeptState| {
            kept.phase == Phase::Away && kept.is_readable && kept.announcer + 1 == incarnation
        };

        if let Some(kept) = self.restarts.0.remove(&id).filter(is_usable) {
            self.restarts.0.insert(id, kept);
            self.with(id, |node, _| node.succeed(Incarnation(kept.announcer)));
        }
    }

    /// Lets node `id` react to its latest input.
    pub(super) fn advance_restart(&mut self, id: NodeId) {
        self.record_overtakers(id);

        let host = &self.hosts[&id];
        let incarnation = host.incarnation;
        let (Some(node), Some(kept)) = (&host.node, self.restarts.0.get_mut(&id)) else { return };
        let own = node.fencing().restart().filter(|restart| restart.node == id);
        let is_unchecked = self.mutation == Some(Mutation::ResumeUnchecked);

        match (kept.phase, node.fencing().may_resume()) {
            (Phase::Announcing, _) if own.is_some_and(|restart| restart.stage == RestartStage::Confirmed) => {
                kept.phase = Phase::Away;
                let downtime = kept.downtime;
                self.leave(id, downtime);
            }
            (Phase::Away, Some(may_resume))
                if incarnation > kept.announcer && (may_resume || is_unchecked) =>
            {
                kept.phase = Phase::Resuming(incarnation);
                let after = self.random.below(500 * MS);
                self.push(after, ClusterEvent::Resumed { node: id, incarnation });
            }
            (Phase::Away, Some(false)) if incarnation > kept.announcer => _ = self.restarts.0.remove(&id),
            _ => {}
        }
    }

    /// Records the restarts that node `id` does not wait for, although it may act.
    fn record_overtakers(&mut self, id: NodeId) {
        let host = &self.hosts[&id];
        let Some(node) = host.node.as_ref().filter(|_| host.active_as.is_some() && !host.froze) else {
            return;
        };
        let has_lease = node.lease_expiry().is_some_and(|until| host.when(until) > self.now());
        let awaited = node.fencing().restart().map(|restart| restart.node);

        for (restarting, kept) in &mut self.restarts.0 {
            // A node that has not seen the other one leave its group still counts its locks as held.
            let sees_locks = kept.phase == Phase::Announcing || host.members.contains(restarting);
            if has_lease && *restarting != id && awaited != Some(*restarting) && !sees_locks {
                kept.overtaken_by.get_or_insert(id);
            }
        }
    }

    /// Checks that the locks that the successor has taken again were never free, and ends the restart.
    pub(super) fn finish_restart(&mut self, id: NodeId) {
        let Some(kept) = self.restarts.0.remove(&id) else { return };
        self.trace_event("resumed", &[u64::from(id.0)]);

        // A node that has been fenced in the meantime cannot have taken any lock.
        let host = &self.hosts[&id];
        let may_act = host.active_as.is_some() && !host.froze;
        let may_resume = host.node.as_ref().and_then(|node| node.fencing().may_resume()) == Some(true);
        let continues = may_act && (may_resume || self.mutation == Some(Mutation::ResumeUnchecked));
        if let Some(other) = kept.overtaken_by.filter(|_| continues) {
            self.check(Err(Failure(format!(
                "node {id} resumes after its restart, but node {other} has not waited for it"
            ))));
        }

        self.with(id, |node, cx| node.end_restart(cx));
    }
}
