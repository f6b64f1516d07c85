//! Scripted faults with known outcomes. Each outcome is checked before the next fault.

use base::{Entropy, Incarnation, NodeId};
use ha_cluster::node::{LastPeerState, Node};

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
    PermanentLeaves,
    /// One of two nodes starts while its peer is down or unreachable.
    Starts,
    /// Some processes exit while their hosts stay up, and others are only paused.
    Ended,
    /// An operator fences a live member, through the storage or through a switch that really powers it off.
    Fenced,
    /// All nodes stop and start again ([`super::site_shutdown`]).
    SiteShutdowns,
}

pub(super) fn is_active(host: &SimHost) -> bool {
    host.node.as_ref().is_some_and(Node::is_active)
}

impl ClusterSim {
    /// Injects one fault and checks its outcome.
    pub(super) fn run_scripted_fault(
        &mut self,
        script: FaultScript,
        fault: &ScheduledFault,
    ) -> Result<(), Failure> {
        let ids = self.ids();
        let Some(&node) = ids.iter().find(|id| **id == fault.node) else { return Ok(()) };
        let time = u64::from(fault.ms) * MS;
        self.trace_event(
            "scripted fault",
            &[fault.kind as u64, u64::from(node.0), u64::from(fault.parameter), time],
        );

        match (script, fault.kind) {
            (FaultScript::PermanentLeaves, _) => self.leave_permanently(node),
            (FaultScript::Starts, kind) => self.start_alone(node, kind, time),
            (FaultScript::Ended, FaultKind::Pause) => self.pause_processing(node, time),
            (FaultScript::Ended, _) => self.check_process_exit(node),
            (FaultScript::SiteShutdowns, kind) => self.shut_down_site(node, kind),
            (FaultScript::Fenced, kind) => self.fence_member(node, kind, time),
        }
    }

    pub(super) fn wait(
        &mut self,
        limit: u64,
        failure_text: &str,
        condition: impl Fn(&ClusterSim) -> bool,
    ) -> Result<(), Failure> {
        let end = self.now() + limit;
        while !condition(self) {
            if self.now() >= end {
                let states: Vec<String> = self.ids().into_iter().map(|id| self.state(id)).collect();
                fail!("after {} s, {failure_text}: {}", limit / S, states.join("; "));
            }
            self.exchange_messages_for(50 * MS)?;
        }

        Ok(())
    }

    fn leave_permanently(&mut self, node: NodeId) -> Result<(), Failure> {
        if self.hosts.values().filter(|m| !m.stays_down).count() < 2 || self.hosts[&node].stays_down {
            return Ok(());
        }

        let host = self.host_mut(node);

        // The node does not restart automatically.
        host.stays_down = true;
        host.uses = None;

        let keeps = self.mutation == Some(Mutation::KeepVotes);
        self.with(node, |n, cx| if keeps { n.leave(cx) } else { n.resign(cx) });

        let failure_text =
            format!("the remaining nodes have no quorum, although node {node} left permanently");
        let has_resumed = |m: &SimHost| {
            let view = m.node.as_ref().and_then(Node::view);
            is_active(m) && view.is_some_and(|v| v.member(node).is_none())
        };

        self.wait(LEAVE_TIMEOUT, &failure_text, |c| {
            c.hosts.values().filter(|m| !m.stays_down).all(has_resumed)
        })
    }

    /// Restarts a node while its peer `absent` is unavailable. Depending on `kind`, the peer lost power before the node did (`Crash`),
    /// lost power at the same moment (`Blackout`), or is running but cut off (`PairCut`).
    fn start_alone(&mut self, absent: NodeId, kind: FaultKind, rest: u64) -> Result<(), Failure> {
        let other = self.ids().into_iter().find(|id| *id != absent).unwrap_or(absent);
        if kind == FaultKind::PairCut {
            self.cut_link(absent, other);
            self.cut_link(other, absent);
            self.exchange_messages_for(rest)?;
        } else {
            self.crash(absent);
            self.host_mut(absent).stays_down = true;
        }

        if kind == FaultKind::Crash {
            let failure_text = format!("node {other} has not resumed without node {absent}");
            self.wait(STARTUP_FENCE_TIMEOUT, &failure_text, |c| is_active(&c.hosts[&other]))?;
        }

        self.crash(other);
        let in_fence_race = self.hosts[&other].mark.last == LastPeerState::Race;
        let after = self.random.below(S);
        self.push(after, super::ClusterEvent::Boot(other));

        if kind == FaultKind::PairCut || in_fence_race {
            // Whichever node wins the fence race, only one may be quorate at a time.
            self.exchange_messages_for(PARTITION_DURATION)?;
        } else {
            let failure_text =
                format!("node {other} started alone and has not become active without node {absent}");
            self.wait(STARTUP_FENCE_TIMEOUT, &failure_text, |c| is_active(&c.hosts[&other]))?;
        }

        self.end_all_faults();
        self.wait_for_convergence()
    }

    /// Pauses a node. No other node may declare it dead, because it is silent but does not refuse datagrams.
    fn pause_processing(&mut self, node: NodeId, time: u64) -> Result<(), Failure> {
        let views = |c: &ClusterSim| {
            let others = c.hosts.values().filter(|m| m.id != node);
            let view = |m: &SimHost| m.node.as_ref().and_then(Node::view).map(|v| v.id);
            others.map(view).collect::<Vec<_>>()
        };

        let before = views(self);
        self.host_mut(node).paused_until = self.now() + time;
        self.exchange_messages_for(time + S)?;

        if views(self) != before {
            fail!("node {node} was paused for {} ms, and the other nodes continued without it", time / MS);
        }
        Ok(())
    }

    /// Fences `victim` and expects the others to continue without it. After `delay`, the victim may also crash or be cut off. The
    /// delay varies, so that the fencing can be interrupted at any step.
    fn fence_member(&mut self, victim: NodeId, kind: FaultKind, delay: u64) -> Result<(), Failure> {
        let ids = self.ids();
        let requester = ids[self.random.below(ids.len() as u64) as usize];
        let Some(incarnation) = self.active_incarnation(victim) else {
            fail!("node {victim} is not using the storage")
        };

        if self.with(requester, |node, cx| node.fence(cx, victim)) != Some(Ok(())) {
            fail!("node {requester} refused the request to fence node {victim}");
        }

        // The victim does not boot when the switch turns it back on.
        self.host_mut(victim).stays_down = true;
        self.run_until(self.now() + delay)?;

        match kind {
            FaultKind::Crash => self.crash(victim),
            FaultKind::PairCut => {
                for &other in ids.iter().filter(|&&id| id != victim) {
                    self.cut_link(victim, other);
                    self.cut_link(other, victim);
                }
            }
            _ => {}
        }

        if kind == FaultKind::PairCut {
            // Either side may win a fence race; the invariants check that only one does.
            self.exchange_messages_for(FAILOVER_TIMEOUT)?;
        } else {
            let failure_text =
                format!("the other nodes have not resumed without node {victim}, which was to be fenced");
            let others_active = |c: &ClusterSim| c.hosts.values().filter(|m| m.id != victim).all(is_active);
            self.wait(FAILOVER_TIMEOUT, &failure_text, |c| {
                c.devices.is_fenced(&incarnation) && others_active(c)
            })?;
        }

        self.end_all_faults();
        self.wait_for_convergence()
    }

    fn check_process_exit(&mut self, node: NodeId) -> Result<(), Failure> {
        let died = Incarnation(self.hosts[&node].incarnation);
        self.crash(node);
        self.host_mut(node).ended = true;

        let failure_text =
            format!("the other nodes are still waiting for node {node}, whose process has exited");
        let has_resumed = |m: &SimHost| {
            let view = m.node.as_ref().and_then(Node::view);
            let without = view.is_some_and(|v| v.member(node).is_none_or(|m| m.incarnation > died));
            is_active(m) && without
        };

        self.wait(EXIT_DETECTION_TIMEOUT, &failure_text, |c| {
            c.hosts.values().filter(|m| m.id != node).all(has_resumed)
        })?;
        self.exchange_messages_for(S)?;
        self.end_all_faults();

        self.wait_for_convergence()
    }
}
