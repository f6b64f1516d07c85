//! What fences: the storage, which refuses lives, and power switches. Both may fail, hang and be late.

use std::collections::BTreeMap;

use base::random::SeededRandom;
use base::{Entropy, Epoch, Incarnation, Life, NodeId};
use ha_conf::{ClusterConf, Method, MethodDevice, Parameters};
use ha_node::{Node, Run, Verb};

use super::{Cluster, MS, Mutation, S, Scenario, What};
use crate::Failure;

const CLUSTER: &str = "mycluster";
const STORAGE: &str = "san";
const POWER: &str = "ipmi";
/// A write that the storage took is on the medium after so long.
pub(super) const MEDIUM: u64 = 20 * MS;
/// After so long nothing is on its way of a node that began no write any more.
pub(super) const QUIET: u64 = MEDIUM + 2 * MS;
/// Between the end of a node's power and the answer of its switch.
const POWER_REST: u64 = 50 * MS;

/// How a device is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mood {
    #[default]
    Works,
    Fails,
    Hangs,
    /// It does it, and says so when nobody waits any more.
    Late,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Devices {
    storage: Mood,
    power: Mood,
    /// The last lives that the storage refuses.
    closed: Vec<Life>,
    /// By node, until when writes that the storage took are on their way to the medium.
    busy: BTreeMap<NodeId, u64>,
    /// The last lives that somebody takes for harmless.
    harmless: Vec<Life>,
}

/// Keeps one more; those that end with it need not be named any more.
pub(super) fn keep(all: &mut Vec<Life>, last: Life) {
    all.retain(|l| !l.is_within(&last));
    all.push(last);
}

impl Devices {
    pub fn refuses(&self, life: &Life) -> bool {
        self.closed.iter().any(|last| life.is_within(last))
    }

    /// Whether some node counts `life` as fenced.
    pub fn is_fenced(&self, life: &Life) -> bool {
        self.harmless.iter().any(|last| life.is_within(last))
    }

    /// The storage has taken a write of a node, which is on the medium then.
    pub fn is_busy(&mut self, node: NodeId, until: u64) {
        let busy = self.busy.entry(node).or_default();
        *busy = until.max(*busy);
    }

    pub fn mend(&mut self) {
        (self.storage, self.power) = (Mood::Works, Mood::Works);
    }

    /// Of the storage, or of the power switches.
    pub fn set(&mut self, storage: bool, mood: u32) {
        let mood = match mood {
            1 => Mood::Fails,
            2 => Mood::Hangs,
            3 => Mood::Late,
            _ => Mood::Works,
        };
        *(if storage { &mut self.storage } else { &mut self.power }) = mood;
    }
}

/// A cluster that is fenced by the storage, by power, or by the one and then the other.
pub(super) fn configuration(n: u32, kind: u64, mutation: Option<Mutation>) -> ClusterConf {
    let agent = |name: &str| Parameters::from([("agent".to_owned(), name.to_owned())]);
    let devices = [(STORAGE.to_owned(), agent("fence_plinth")), (POWER.to_owned(), agent("fence_ipmilan"))];
    let node = |id: u32| {
        let method = |name: &str| {
            let mut parameters = Parameters::from([("port".to_owned(), id.to_string())]);
            if mutation == Some(Mutation::ShootAtOnce) {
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

/// What an administrator may set: votes, ties, delays.
pub(super) fn vary(conf: &mut ClusterConf, scenario: &Scenario, random: &mut SeededRandom) {
    let n = conf.nodes.len();
    // One node that is bad, forgets all or is left must not have the votes of all others.
    let equal = scenario.one || scenario.last || scenario.renewals || scenario.story.is_some();
    if n > 2 && !equal && random.below(4) == 0 {
        conf.nodes.iter_mut().for_each(|node| node.votes = random.below(4) as u32);
        conf.nodes[n - 1].votes += 1;
    }
    let cman = &mut conf.cman;
    cman.auto_tie_breaker = n > 2 && random.below(4) == 0;
    // cluster.conf has to be in order.
    let waits = random.below(4) == 0 || cman.auto_tie_breaker && n % 2 == 1;
    cman.wait_for_all = waits.then_some(true);
    cman.lower_after_fence = (random.below(3) == 0).then_some(false);
    let same = conf.nodes.windows(2).all(|pair| pair[0].votes == pair[1].votes);
    let stands = random.below(3) == 0 && n > 2 && same;
    cman.last_man_standing = stands && !(cman.auto_tie_breaker && n % 2 == 1);
    cman.last_man_standing_window = cman.last_man_standing.then_some(2000);
    conf.fence_daemon.post_fail_delay = (random.below(12) as u32).saturating_sub(8);
}

impl Cluster {
    /// Up to this start of a node, and this epoch.
    fn until(&self, node: NodeId, incarnation: Incarnation, epoch: Epoch) -> Life {
        Life { cluster: CLUSTER.into(), node, incarnation, epoch }
    }

    /// The life of a node that uses the storage now.
    pub(super) fn life(&self, id: NodeId) -> Option<Life> {
        let machine = &self.machines[&id];
        machine.uses.map(|epoch| self.until(id, Incarnation(machine.incarnation), epoch))
    }

    pub(super) fn ask_device(&mut self, by: NodeId, run: &Run) {
        self.note("device", &[u64::from(by.0), u64::from(run.node.0), run.id]);
        let storage = run.device == STORAGE;
        let mood = if storage { self.devices.storage } else { self.devices.power };
        let quick = if storage { 20 * MS } else { S };
        let after = self.random.below(quick);
        let limit = u64::try_from(run.limit.as_nanos()).unwrap_or(u64::MAX);
        let lies = self.mutation == Some(Mutation::TimeoutIsSuccess);
        let (incarnation, id) = (self.machines[&by].incarnation, run.id);
        let answer = |result| What::Answer { node: by, incarnation, id, result };
        match mood {
            Mood::Hangs if lies => self.push(after, answer(Ok(()))),
            Mood::Works => {
                self.push(after, What::Effect { by, incarnation, run: run.clone(), answer: after });
            }
            Mood::Late => self.push(after, What::Effect { by, incarnation, run: run.clone(), answer: limit }),
            Mood::Fails => self.push(after, answer(Err("no route to host".to_owned()))),
            Mood::Hangs => {}
        }
    }

    /// A device does what it was asked for, and says so later.
    pub(super) fn affect(&mut self, by: NodeId, incarnation: u64, run: &Run, answer: u64) {
        let (id, node) = (run.id, run.node);
        let storage = run.device == STORAGE;
        if storage && self.devices.refuses(&run.by) {
            let result = Err("this node is refused itself".to_owned());
            self.push(answer, What::Answer { node: by, incarnation, id, result });
            // So it learns that the other one goes on, as from a write; the engine tells it after the answer.
            self.push(answer + 1, What::Refused { node: by, incarnation, what: run.by.clone() });
            return;
        }
        if !storage && self.mutation == Some(Mutation::FalseSwitch) {
            self.push(answer, What::Answer { node: by, incarnation, id, result: Ok(()) });
            return;
        }
        let on = matches!(run.verb, Verb::On);
        // The storage answers when nothing of the node is on its way to the medium; a switch waits for the power to be gone.
        let drains = storage && !on && self.mutation != Some(Mutation::SkipDrain);
        let busy =
            self.devices.busy.get(&node).filter(|_| drains).map_or(0, |&b| b.saturating_sub(self.now()));
        let rest = if storage { 0 } else { POWER_REST };
        self.push(answer.max(busy).max(rest), What::Answer { node: by, incarnation, id, result: Ok(()) });
        if run.verb == Verb::Status {
            return;
        }
        self.note("effect", &[u64::from(node.0), u64::from(on), run.epoch.0]);
        if storage {
            if !on {
                let incarnation = run.incarnation.unwrap_or(Incarnation(u64::MAX));
                let last = self.until(node, incarnation, run.epoch);
                keep(&mut self.devices.closed, last);
            }
        } else if on {
            self.machine(node).powered = true;
            let after = 500 * MS + self.random.below(2 * S);
            self.push(after, What::Boot(node));
        } else {
            // It came back, and was let in, while the one who asked for this knew that it had asked.
            let asker = &self.machines[&by];
            let awake = asker.incarnation == incarnation && asker.paused <= self.now();
            let active = awake && asker.node.as_ref().is_some_and(Node::is_active);
            let knows = |since| active && asker.uses.is_some_and(|own| own < since);
            if self.machines[&node].uses.is_some_and(|since| since > run.epoch && knows(since)) {
                let text = format!("node {by} turns node {node} off, which is back and was let in");
                self.check(Err(Failure(text)));
            }
            self.crash(node);
            self.machine(node).powered = false;
            // I8.
            if self.machines.values().all(|m| !m.powered) {
                self.check(Err(Failure("the nodes have turned each other off".into())));
            }
        }
    }

    /// A node writes, where it may use the storage. One that is paused has written before.
    pub(super) fn write(&mut self, id: NodeId) {
        let machine = &self.machines[&id];
        let stops = machine.stops && self.mutation != Some(Mutation::KeepState);
        if let Some(life) = self.life(id).filter(|_| machine.paused <= self.now() && !stops) {
            let after = self.random.below(MS);
            self.push(after, What::Write(life));
        }
    }

    /// A write comes to the storage; where it is refused, the node knows that it was fenced.
    pub(super) fn written(&mut self, life: Life) {
        let id = life.node;
        if !self.devices.refuses(&life) {
            let takes = self.random.below(MEDIUM);
            self.devices.is_busy(id, self.time.now().as_nanos() + takes);
            self.push(takes, What::Reached(life));
        } else if self.life(id).as_ref() == Some(&life) {
            self.push(
                MS,
                What::Refused { node: id, incarnation: self.machines[&id].incarnation, what: life },
            );
        }
    }

    /// I5: a write is on the medium.
    pub(super) fn reached(&mut self, life: &Life) {
        if let Some(last) = self.devices.harmless.iter().find(|last| life.is_within(last)) {
            let text =
                format!("a write of life {life} reaches the medium, though all up to {last} were fenced");
            self.check(Err(Failure(text)));
        }
    }

    /// I3, I6: somebody takes a life for harmless.
    pub(super) fn is_fenced(
        &mut self,
        at: NodeId,
        node: NodeId,
        incarnation: Option<Incarnation>,
        epoch: Epoch,
    ) {
        self.note("fenced", &[u64::from(at.0), u64::from(node.0), epoch.0]);
        // Of one that was never seen, what there is now.
        let last =
            incarnation.map(|incarnation| self.until(node, incarnation, epoch)).or_else(|| self.life(node));
        let Some(last) = last else { return };
        let uses = self.life(node).filter(|life| life.is_within(&last));
        if let Some(uses) = uses.filter(|life| !self.devices.refuses(life)) {
            let text = format!("node {at} takes node {node} for fenced, whose life {uses} still writes");
            self.check(Err(Failure(text)));
        }
        keep(&mut self.devices.harmless, last);
    }
}
