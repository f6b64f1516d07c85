//! Simulated fence devices: the storage, which refuses fenced incarnations, and power switches. Both can fail, hang or reply
//! late.

use std::collections::BTreeMap;

use base::random::SeededRandom;
use base::{Entropy, Epoch, Incarnation, NodeId, NodeIncarnation};
use ha_cluster::node::{DeviceAction, FenceRun, Node};
use ha_conf::{ClusterConf, Method, MethodDevice, Parameters};

use super::{ClusterEvent, ClusterSim, MS, Mutation, S, Scenario};
use crate::Failure;

const CLUSTER: &str = "mycluster";
const STORAGE: &str = "san";
const POWER: &str = "ipmi";
/// The maximum time for an accepted write to reach stable storage.
pub(super) const WRITE_LATENCY_MAX: u64 = 20 * MS;
/// The time after which a node that has stopped writing has no writes in flight.
pub(super) const WRITE_DRAIN_TIME: u64 = WRITE_LATENCY_MAX + 2 * MS;
/// The delay between a node's power loss and the switch's reply.
const POWER_REPLY_DELAY: u64 = 50 * MS;

/// The condition of a fence device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum DeviceCondition {
    #[default]
    Working,
    Fails,
    Hung,
    /// The device acts, but replies only after the request has timed out.
    RepliesLate,
}

/// The state of the storage and of the power switches.
#[derive(Debug, Default)]
pub(super) struct FenceDevices {
    storage: DeviceCondition,
    power: DeviceCondition,
    /// The latest incarnations that the storage refuses.
    closed: Vec<NodeIncarnation>,
    /// For each node, the time until which its accepted writes are in flight to stable storage.
    busy: BTreeMap<NodeId, u64>,
    /// The latest incarnations that any node considers fenced.
    fenced: Vec<NodeIncarnation>,
}

/// Adds `last` to the list, and removes the earlier incarnations that it covers.
pub(super) fn record_latest(all: &mut Vec<NodeIncarnation>, last: NodeIncarnation) {
    all.retain(|l| !l.is_covered_by(&last));
    all.push(last);
}

impl FenceDevices {
    pub fn refuses(&self, writer: &NodeIncarnation) -> bool {
        self.closed.iter().any(|last| writer.is_covered_by(last))
    }

    /// Whether some node counts `writer` as fenced.
    pub fn is_fenced(&self, writer: &NodeIncarnation) -> bool {
        self.fenced.iter().any(|last| writer.is_covered_by(last))
    }

    /// Records that the storage accepted a write from `node` that is persisted at `until`.
    pub fn record_write_in_flight(&mut self, node: NodeId, until: u64) {
        let busy = self.busy.entry(node).or_default();
        *busy = until.max(*busy);
    }

    pub fn clear_faults(&mut self) {
        self.storage = DeviceCondition::Working;
        self.power = DeviceCondition::Working;
    }

    /// Sets the condition of the storage, or of the power switches.
    pub fn set(&mut self, storage: bool, condition: u32) {
        let condition = match condition {
            1 => DeviceCondition::Fails,
            2 => DeviceCondition::Hung,
            3 => DeviceCondition::RepliesLate,
            _ => DeviceCondition::Working,
        };
        *(if storage { &mut self.storage } else { &mut self.power }) = condition;
    }
}

/// Returns the configuration of a cluster that is fenced by storage, by power, or by storage and then power.
pub(super) fn configuration(n: u32, kind: u64, mutation: Option<Mutation>) -> ClusterConf {
    let agent = |name: &str| Parameters::from([("agent".to_owned(), name.to_owned())]);
    let devices = [(STORAGE.to_owned(), agent("fence_plinth")), (POWER.to_owned(), agent("fence_ipmilan"))];
    let node = |id: u32| {
        let method = |name: &str| {
            let mut parameters = Parameters::from([("port".to_owned(), id.to_string())]);
            if mutation == Some(Mutation::FenceWithoutDelay) {
                parameters.insert("delay".into(), "0".into());
            }

            Method { name: name.into(), devices: vec![MethodDevice { name: name.into(), parameters }] }
        };

        let names: &[&str] = match kind {
            0 => &[STORAGE],
            1 => &[POWER],
            _ => &[STORAGE, POWER],
        };

        ha_conf::ClusterNode {
            methods: names.iter().map(|name| method(name)).collect(),
            ..ha_conf::ClusterNode::new(id, &format!("web{id}"))
        }
    };

    ClusterConf {
        name: CLUSTER.into(),
        version: 1,
        nodes: (1..=n).map(node).collect(),
        devices: devices.into(),
        ..ClusterConf::default()
    }
}

/// Randomizes the settings that an administrator may choose: votes, tie-breaking and delays.
pub(super) fn vary(conf: &mut ClusterConf, scenario: &Scenario, random: &mut SeededRandom) {
    let n = conf.nodes.len();

    // Keep the votes equal if the scenario singles out one node, because that node must have fewer votes than all others together.
    let equal =
        scenario.single_faulty_node || scenario.last || scenario.reinstalls || scenario.script.is_some();
    if n > 2 && !equal && random.below(4) == 0 {
        for node in conf.nodes.iter_mut() {
            node.votes = random.below(4) as u32;
        }
        conf.nodes[n - 1].votes += 1;
    }

    let cman = &mut conf.cman;
    cman.auto_tie_breaker = n > 2 && random.below(4) == 0;

    // The combination must be a valid cluster.conf.
    let waits = random.below(4) == 0 || cman.auto_tie_breaker && n % 2 == 1;
    cman.wait_for_all = waits.then_some(true);
    cman.lower_after_fence = (random.below(3) == 0).then_some(false);

    let same = conf.nodes.windows(2).all(|pair| pair[0].votes == pair[1].votes);
    let stands = random.below(3) == 0 && n > 2 && same;
    cman.last_man_standing = stands && !(cman.auto_tie_breaker && n % 2 == 1);
    cman.last_man_standing_window = cman.last_man_standing.then_some(2000);
    conf.fence_daemon.post_fail_delay = (random.below(12) as u32).saturating_sub(8);
}

impl ClusterSim {
    /// Returns the bound that covers a node up to this incarnation and epoch.
    fn incarnation_bound(&self, node: NodeId, incarnation: Incarnation, epoch: Epoch) -> NodeIncarnation {
        NodeIncarnation { cluster: CLUSTER.into(), node, incarnation, epoch }
    }

    /// Returns the node's incarnation that is currently using the storage.
    pub(super) fn active_incarnation(&self, id: NodeId) -> Option<NodeIncarnation> {
        let host = &self.hosts[&id];
        host.uses.map(|epoch| self.incarnation_bound(id, Incarnation(host.incarnation), epoch))
    }

    pub(super) fn send_fence_request(&mut self, by: NodeId, run: &FenceRun) {
        self.trace_event("device", &[u64::from(by.0), u64::from(run.node.0), run.id]);
        let storage = run.device == STORAGE;
        let condition = if storage { self.devices.storage } else { self.devices.power };
        let quick = if storage { 20 * MS } else { S };
        let after = self.random.below(quick);
        let limit = u64::try_from(run.limit.as_nanos()).unwrap_or(u64::MAX);

        let fakes_success = self.mutation == Some(Mutation::TimeoutIsSuccess);
        let incarnation = self.hosts[&by].incarnation;
        let id = run.id;
        let reply = |result| ClusterEvent::FenceReply { node: by, incarnation, id, result };

        match condition {
            DeviceCondition::Hung if fakes_success => self.push(after, reply(Ok(()))),
            DeviceCondition::Working => {
                self.push(
                    after,
                    ClusterEvent::Effect { by, incarnation, run: run.clone(), reply_delay: after },
                );
            }
            DeviceCondition::RepliesLate => {
                self.push(
                    after,
                    ClusterEvent::Effect { by, incarnation, run: run.clone(), reply_delay: limit },
                );
            }
            DeviceCondition::Fails => self.push(after, reply(Err("no route to host".to_owned()))),
            DeviceCondition::Hung => {}
        }
    }

    /// A device performs the requested action, and replies later.
    pub(super) fn perform_fence_action(
        &mut self,
        by: NodeId,
        incarnation: u64,
        run: &FenceRun,
        reply_delay: u64,
    ) {
        let id = run.id;
        let node = run.node;
        let storage = run.device == STORAGE;
        if storage && self.devices.refuses(&run.by) {
            let result = Err("the requesting node is itself fenced".to_owned());
            self.push(reply_delay, ClusterEvent::FenceReply { node: by, incarnation, id, result });

            // Like a refused write, the refusal tells the requester that its peer has continued without it. The engine reports the
            // refusal after the reply.
            self.push(
                reply_delay + 1,
                ClusterEvent::Refused { node: by, incarnation, fenced: run.by.clone() },
            );

            return;
        }

        if !storage && self.mutation == Some(Mutation::FalsePowerOff) {
            self.push(reply_delay, ClusterEvent::FenceReply { node: by, incarnation, id, result: Ok(()) });
            return;
        }

        let on = matches!(run.verb, DeviceAction::On);

        // The storage replies when none of the node's writes is in flight. A switch waits until the power is off.
        let drains = storage && !on && self.mutation != Some(Mutation::SkipDrain);
        let busy =
            self.devices.busy.get(&node).filter(|_| drains).map_or(0, |&b| b.saturating_sub(self.now()));
        let rest = if storage { 0 } else { POWER_REPLY_DELAY };

        self.push(
            reply_delay.max(busy).max(rest),
            ClusterEvent::FenceReply { node: by, incarnation, id, result: Ok(()) },
        );

        if run.verb == DeviceAction::Status {
            return;
        }

        self.trace_event("effect", &[u64::from(node.0), u64::from(on), run.epoch.0]);
        if storage {
            if !on {
                let incarnation = run.incarnation.unwrap_or(Incarnation(u64::MAX));
                let last = self.incarnation_bound(node, incarnation, run.epoch);
                record_latest(&mut self.devices.closed, last);
            }
        } else if on {
            self.host_mut(node).powered = true;
            let after = 500 * MS + self.random.below(2 * S);
            self.push(after, ClusterEvent::Boot(node));
        } else {
            // Fail if the victim rejoined and was admitted although the requester knew that its own fence request was still pending.
            let requester = &self.hosts[&by];
            let awake = requester.incarnation == incarnation && requester.paused_until <= self.now();
            let active = awake && requester.node.as_ref().is_some_and(Node::is_active);
            let knows = |since| active && requester.uses.is_some_and(|own| own < since);
            if self.hosts[&node].uses.is_some_and(|since| since > run.epoch && knows(since)) {
                let text = format!(
                    "node {by} powered off node {node}, which had already rejoined and been admitted"
                );
                self.check(Err(Failure(text)));
            }

            self.crash(node);
            self.host_mut(node).powered = false;

            // I8.
            if self.hosts.values().all(|m| !m.powered) {
                self.check(Err(Failure("the nodes have powered each other off".into())));
            }
        }
    }

    /// Issues a write if the node may use the storage. A paused node issues no new writes, but its earlier writes stay in flight.
    pub(super) fn write(&mut self, id: NodeId) {
        let host = &self.hosts[&id];
        let stops = host.is_stopping && self.mutation != Some(Mutation::KeepState);
        if let Some(writer) =
            self.active_incarnation(id).filter(|_| host.paused_until <= self.now() && !stops)
        {
            let after = self.random.below(MS);
            self.push(after, ClusterEvent::Write(writer));
        }
    }

    /// A write arrives at the storage. If it is refused, the node learns that it was fenced.
    pub(super) fn handle_storage_write(&mut self, writer: NodeIncarnation) {
        let id = writer.node;
        if !self.devices.refuses(&writer) {
            let takes = self.random.below(WRITE_LATENCY_MAX);
            self.devices.record_write_in_flight(id, self.time.now().as_nanos() + takes);
            self.push(takes, ClusterEvent::WritePersisted(writer));
        } else if self.active_incarnation(id).as_ref() == Some(&writer) {
            self.push(
                MS,
                ClusterEvent::Refused { node: id, incarnation: self.hosts[&id].incarnation, fenced: writer },
            );
        }
    }

    /// I5: checks a write that has reached stable storage.
    pub(super) fn check_persisted_write(&mut self, writer: &NodeIncarnation) {
        if let Some(last) = self.devices.fenced.iter().find(|last| writer.is_covered_by(last)) {
            let text = format!(
                "a write of incarnation {writer} reached stable storage, although all incarnations up to {last} were fenced"
            );
            self.check(Err(Failure(text)));
        }
    }

    /// I3, I6: checks an incarnation that a node considers fenced.
    pub(super) fn check_fenced(
        &mut self,
        at: NodeId,
        node: NodeId,
        incarnation: Option<Incarnation>,
        epoch: Epoch,
    ) {
        self.trace_event("fenced", &[u64::from(at.0), u64::from(node.0), epoch.0]);

        // If the victim was never seen, use its current incarnation.
        let last = incarnation
            .map(|incarnation| self.incarnation_bound(node, incarnation, epoch))
            .or_else(|| self.active_incarnation(node));
        let Some(last) = last else { return };
        let uses = self.active_incarnation(node).filter(|writer| writer.is_covered_by(&last));

        if let Some(uses) = uses.filter(|writer| !self.devices.refuses(writer)) {
            let text =
                format!("node {at} considers node {node} fenced, but its incarnation {uses} still writes");
            self.check(Err(Failure(text)));
        }

        record_latest(&mut self.devices.fenced, last);
    }
}
