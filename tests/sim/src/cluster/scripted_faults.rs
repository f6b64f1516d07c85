//! Scripted faults with known outcomes. Each outcome is checked before the next fault.

use base::{Entropy, Incarnation, NodeId};
use ha_node::{LastPeerState, Node};

use super::host::SimHost;
use super::schedule::{FaultKind, ScheduledFault};
use super::{ClusterSim, MS, Mutation, S};
use crate::{Failure, fail};

/// The time for the remaining nodes to continue after a node has left permanently.
const LEAVE_TIMEOUT: u64 = 8 * S;
/// The time for one of two nodes that starts alone to fence its peer, whatever its persisted state.
const STARTUP_FENCE_TIMEOUT: u64 = 90 * S;
/// How long two starting nodes stay partitioned.
const PARTITION_DURATION: u64 = 60 * S;
/// The time for the others to continue without a node whose process has exited. It is far below the token timeout.
const EXIT_DETECTION_TIMEOUT: u64 = 3 * S;
/// The time for the others to continue after a request to fence a member.
const FAILOVER_TIMEOUT: u64 = 15 * S;

/// The script that a simulation follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultScript {
    /// Nodes leave permanently until one is left, which must stay quorate.
    Leavers,
    /// One of two nodes starts while its peer is down or unreachable.
    Starts,
    /// Some processes exit while their hosts stay up, and others are only paused.
    Ended,
    /// An operator fences a live member, through the storage or through a switch that really powers it off.
    Fenced,
}

fn is_active(machine: &SimHost) -> bool {
    machine.node.as_ref().is_some_and(Node::is_active)
}

impl ClusterSim {
    /// Injects one fault and checks its outcome.
    pub(super) fn tell(&mut self, story: FaultScript, accident: &ScheduledFault) -> Result<(), Failure> {
        let ids = self.ids();
        let Some(&node) = ids.iter().find(|id| **id == accident.node) else { return Ok(()) };
        let time = u64::from(accident.ms) * MS;
        self.note("story", &[accident.kind as u64, u64::from(node.0), u64::from(accident.what), time]);
        match (story, accident.kind) {
            (FaultScript::Leavers, _) => self.leave_for_good(node),
            (FaultScript::Starts, kind) => self.start_alone(node, kind, time),
            (FaultScript::Ended, FaultKind::Pause) => self.pause_processing(node, time),
            (FaultScript::Ended, _) => self.end_process(node),
            (FaultScript::Fenced, kind) => self.fence_member(node, kind, time),
        }
    }

    fn wait(&mut self, limit: u64, what: &str, is_so: impl Fn(&ClusterSim) -> bool) -> Result<(), Failure> {
        let end = self.now() + limit;
        while !is_so(self) {
            if self.now() >= end {
                let states: Vec<String> = self.ids().into_iter().map(|id| self.state(id)).collect();
                fail!("{} s later {what}: {}", limit / S, states.join("; "));
            }
            self.talk_for(50 * MS)?;
        }
        Ok(())
    }

    fn leave_for_good(&mut self, node: NodeId) -> Result<(), Failure> {
        if self.machines.values().filter(|m| !m.host_failure).count() < 2 || self.machines[&node].host_failure
        {
            return Ok(());
        }
        let machine = self.machine(node);
        // The node does not restart automatically.
        (machine.host_failure, machine.uses) = (true, None);
        let keeps = self.mutation == Some(Mutation::KeepVotes);
        self.with(node, |n, cx| if keeps { n.leave(cx) } else { n.resign(cx) });
        let what = format!("those that are left have no quorum, though node {node} left for good");
        let goes_on = |m: &SimHost| {
            let view = m.node.as_ref().and_then(Node::view);
            is_active(m) && view.is_some_and(|v| v.member(node).is_none())
        };
        self.wait(LEAVE_TIMEOUT, &what, |c| c.machines.values().filter(|m| !m.host_failure).all(goes_on))
    }

    /// Starts a node while its peer `away` is unavailable. The peer is permanently off, since the same moment or earlier, or only
    /// cut off.
    fn start_alone(&mut self, away: NodeId, kind: FaultKind, rest: u64) -> Result<(), Failure> {
        let other = self.ids().into_iter().find(|id| *id != away).unwrap_or(away);
        if kind == FaultKind::Pair {
            self.cut(away, other);
            self.cut(other, away);
            self.talk_for(rest)?;
        } else {
            self.crash(away);
            self.machine(away).host_failure = true;
        }
        if kind == FaultKind::Crash {
            let what = format!("node {other} has not gone on without node {away}");
            self.wait(STARTUP_FENCE_TIMEOUT, &what, |c| is_active(&c.machines[&other]))?;
        }
        self.crash(other);
        let fights = self.machines[&other].mark.last == LastPeerState::Race;
        let after = self.random.below(S);
        self.push(after, super::ClusterEvent::Boot(other));
        if kind == FaultKind::Pair || fights {
            // Whichever node wins the fence race, only one may be quorate at a time.
            self.talk_for(PARTITION_DURATION)?;
        } else {
            let what = format!("node {other}, which started alone, has not gone on without node {away}");
            self.wait(STARTUP_FENCE_TIMEOUT, &what, |c| is_active(&c.machines[&other]))?;
        }
        self.make_peace();
        self.come_together()
    }

    /// Pauses a node. No other node may declare it dead, because it is silent but does not refuse datagrams.
    fn pause_processing(&mut self, node: NodeId, time: u64) -> Result<(), Failure> {
        let views = |c: &ClusterSim| {
            let others = c.machines.values().filter(|m| m.id != node);
            let view = |m: &SimHost| m.node.as_ref().and_then(Node::view).map(|v| v.id);
            others.map(view).collect::<Vec<_>>()
        };
        let before = views(self);
        self.machine(node).paused = self.now() + time;
        self.talk_for(time + S)?;
        if views(self) != before {
            fail!("node {node} stood still for {} ms, and the others went on without it", time / MS);
        }
        Ok(())
    }

    /// Fences `victim` and expects the others to continue without it. After `delay` the victim may also crash or be cut off, so
    /// that any step of the fencing can be the one that is never delivered.
    fn fence_member(&mut self, victim: NodeId, kind: FaultKind, delay: u64) -> Result<(), Failure> {
        let ids = self.ids();
        let requester = ids[self.random.below(ids.len() as u64) as usize];
        let Some(life) = self.life(victim) else { fail!("node {victim} is not in use") };
        if self.with(requester, |node, cx| node.fence(cx, victim)) != Some(Ok(())) {
            fail!("node {requester} refuses to have node {victim} fenced");
        }
        // The victim does not boot when the switch turns it back on.
        self.machine(victim).host_failure = true;
        self.run_until(self.now() + delay)?;
        match kind {
            FaultKind::Crash => self.crash(victim),
            FaultKind::Pair => {
                for &other in ids.iter().filter(|&&id| id != victim) {
                    self.cut(victim, other);
                    self.cut(other, victim);
                }
            }
            _ => {}
        }
        if kind == FaultKind::Pair {
            // Either side may win a fence race; the invariants check that only one does.
            self.talk_for(FAILOVER_TIMEOUT)?;
        } else {
            let what = format!("the others have not gone on without node {victim}, which was to be fenced");
            let others_go_on = |c: &ClusterSim| c.machines.values().filter(|m| m.id != victim).all(is_active);
            self.wait(FAILOVER_TIMEOUT, &what, |c| c.devices.is_fenced(&life) && others_go_on(c))?;
        }
        self.make_peace();
        self.come_together()
    }

    fn end_process(&mut self, node: NodeId) -> Result<(), Failure> {
        let died = Incarnation(self.machines[&node].incarnation);
        self.crash(node);
        self.machine(node).ended = true;
        let what = format!("the others wait for node {node}, whose process has ended");
        let goes_on = |m: &SimHost| {
            let view = m.node.as_ref().and_then(Node::view);
            let without = view.is_some_and(|v| v.member(node).is_none_or(|m| m.incarnation > died));
            is_active(m) && without
        };
        self.wait(EXIT_DETECTION_TIMEOUT, &what, |c| {
            c.machines.values().filter(|m| m.id != node).all(goes_on)
        })?;
        self.talk_for(S)?;
        self.make_peace();
        self.come_together()
    }
}
