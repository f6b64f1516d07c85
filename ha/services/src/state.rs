//! What is known of nodes and resources, and how news changes it.
//!
//! Resources have their names here, so that a state outlives a change of the configuration.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use ha_conf::rm::{COUNT_MAX, Operation, Rm, Role, Score};
use serde::{Deserialize, Serialize};

use crate::{Action, Plan};

/// Failures that are kept of one resource on one node: one more than any limit can allow.
const FAILURES_MAX: usize = COUNT_MAX + 1;

/// All that a plan follows from, beside the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// A time that all nodes agree on, and that never goes back.
    pub now_ms: u64,
    /// Whether these nodes have quorum.
    pub quorate: bool,
    /// A node that is not here runs nothing, and that is proven.
    pub nodes: BTreeMap<NodeId, Presence>,
    /// What runs, or may run.
    pub running: BTreeMap<Instance, Run>,
    /// By resource and node, the oldest first.
    pub failures: BTreeMap<(String, NodeId), Vec<Failure>>,
    /// By service and node: how fit its agent says that an instance is to be promoted. Without a score it is not.
    pub promotion: BTreeMap<(String, NodeId), Score>,
    /// Services that an admin enabled or disabled, whatever `autostart` says.
    pub enabled: BTreeMap<String, bool>,
    /// Services that an admin froze: they are not touched, and not taken over.
    pub frozen: BTreeSet<String>,
    /// Services that an admin stopped for the time being.
    pub stopped: BTreeSet<String>,
    /// Services that an admin sends somewhere.
    pub moves: BTreeMap<String, Move>,
    /// Nothing starts where it does not run already.
    pub locked: bool,
    /// Nothing moves for an even load alone, as it does in pacemaker: that is an outage, and each plan that is cut short would
    /// choose other services for it.
    pub stays_put: bool,
}

/// Where an admin wants a service, or the promoted role of a promotable clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// There, if it can.
    pub to: Option<NodeId>,
    /// Not there.
    pub from: Vec<NodeId>,
}

/// How a node takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presence {
    /// It has not said yet what runs on it.
    Joining,
    /// It takes services.
    Online,
    /// It gives its services up, to leave.
    Leaving,
    /// It is gone and not fenced: anything may run on it.
    Lost,
}

/// A resource on a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Instance {
    /// [`ha_conf::rm::Resource::name`].
    pub resource: String,
    /// Of a `globally-unique` clone; otherwise 0.
    pub number: usize,
    /// Where.
    pub node: NodeId,
}

/// How an instance runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The highest that it may have.
    pub role: Role,
    /// What failed, in which role.
    pub failed: Option<(Operation, Role)>,
    /// Greater than that of all that ran before its start: what leaves the configuration is stopped by it, the last first.
    pub serial: u64,
    /// Why it cannot stay as it is, though nothing has failed.
    pub flaw: Option<Flaw>,
}

/// See [`Run::flaw`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Flaw {
    /// It was started with other parameters, or an admin wants it restarted.
    Outdated,
    /// Its node was fenced, and it was started elsewhere: it is stopped, and the other one goes on.
    LeftOver,
}

/// How far a failure reaches, by its agent's word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Severity {
    /// Another try may help.
    Soft,
    /// Not on this node.
    Hard,
    /// Not on any.
    Fatal,
}

/// Something that went wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// What.
    pub operation: Operation,
    /// Of an instance in which role.
    pub role: Role,
    /// How bad.
    pub severity: Severity,
    /// When.
    pub at_ms: u64,
    /// Its node has joined anew since: it speaks no more against the node, but a service that it switched off stays off.
    pub forgiven: bool,
}

impl State {
    /// A cluster that does not run yet: all nodes are there, nothing runs, and agents find all instances alike fit to be promoted.
    pub fn empty(rm: &Rm) -> State {
        let nodes = || rm.hosts.iter().map(|host| host.id);
        let promotable =
            rm.services.iter().filter(|s| s.clone.is_some_and(|clone| clone.promoted_max.is_some()));
        State {
            quorate: true,
            nodes: nodes().map(|node| (node, Presence::Online)).collect(),
            promotion: promotable
                .flat_map(|s| nodes().map(|node| ((s.name.clone(), node), Score::new(1))))
                .collect(),
            ..State::default()
        }
    }

    /// `action` succeeded. A probe has found nothing; see [`State::probed`].
    pub fn done(&mut self, action: &Action) {
        match action {
            Action::Barrier => {}
            Action::Probe(node) => self.probed(*node, &[]),
            Action::Fence(node) => self.harmless(*node),
            Action::Agent(Operation::Start, instance) => {
                let run = Run { role: Role::Started, failed: None, serial: self.next_serial(), flaw: None };
                self.running.insert(instance.clone(), run);
            }
            Action::Agent(Operation::Stop, instance) => drop(self.running.remove(instance)),
            Action::Agent(operation, instance) => match (operation, self.running.get_mut(instance)) {
                (Operation::Promote, Some(run)) => *run = Run { role: Role::Promoted, failed: None, ..*run },
                (Operation::Demote, Some(run)) => run.role = Role::Started,
                _ => {}
            },
        }
    }

    /// All of `plan` succeeded.
    pub fn carry_out(&mut self, plan: &Plan) {
        plan.waves().into_iter().flatten().for_each(|step| self.done(&plan.steps[step].action));
    }

    /// `operation` failed, or was late. What it was to bring about may be so or not.
    pub fn failed(&mut self, instance: &Instance, operation: Operation, severity: Severity) {
        if operation == Operation::Start {
            self.done(&Action::Agent(operation, instance.clone()));
        }
        // A monitor's word that comes after the stop is about nothing.
        let Some(run) = self.running.get_mut(instance) else { return };
        if operation == Operation::Monitor
            && run.failed.is_some_and(|(earlier, _)| earlier == Operation::Stop)
        {
            return;
        }
        if operation == Operation::Promote {
            run.role = Role::Promoted;
        }
        run.failed = Some((operation, run.role));
        let failures = self.failures.entry((instance.resource.clone(), instance.node)).or_default();
        if failures.len() == FAILURES_MAX {
            failures.remove(0);
        }
        failures.push(Failure { operation, role: run.role, severity, at_ms: self.now_ms, forgiven: false });
    }

    /// `node` came, or came back.
    pub fn joined(&mut self, node: NodeId) {
        self.nodes.insert(node, Presence::Joining);
        let there = self.failures.iter_mut().filter(|((_, on), _)| *on == node);
        there.flat_map(|(_, failures)| failures).for_each(|failure| failure.forgiven = true);
    }

    /// These resources run on `node`, each with its number and role, and no others.
    pub fn probed(&mut self, node: NodeId, found: &[(String, usize, Role)]) {
        let Some(presence @ Presence::Joining) = self.nodes.get_mut(&node) else { return };
        *presence = Presence::Online;
        self.running.retain(|instance, _| instance.node != node);
        for (serial, (resource, number, role)) in (self.next_serial()..).zip(found) {
            let instance = Instance { resource: resource.clone(), number: *number, node };
            self.running.insert(instance, Run { role: *role, failed: None, serial, flaw: None });
        }
    }

    /// `node` is gone, and not fenced yet.
    pub fn lost(&mut self, node: NodeId) {
        self.nodes.insert(node, Presence::Lost);
    }

    /// `node` is proven to run nothing.
    pub fn harmless(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        self.running.retain(|instance, _| instance.node != node);
        self.promotion.retain(|(_, on), _| *on != node);
    }

    /// The [`Run::serial`] of what starts next.
    pub fn next_serial(&self) -> u64 {
        self.running.values().map(|run| run.serial.saturating_add(1)).max().unwrap_or_default()
    }
}
