//! Unfencing: a node runs its `unfence` devices before it is used, and again when cluster.conf changes them.
//!
//! In the second case the node is already writing. If it were fenced while it registers with a disk, the registration could arrive
//! after the fence and undo it. So until the node reports that it has finished, those devices fence it only after its own request
//! must have timed out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};
use ha_conf::{ClusterConf, RESERVATIONS, agent_name};

use crate::job::{FenceJob, Pause, Stage};
use crate::plan::{self, Step, Way};
use crate::state::{Known, Life, Word};
use crate::{Cx, Fence, Verb};

/// Changes of members' `unfence` devices. Nodes apply a configuration at different times, so a report can precede its change.
#[derive(Debug, Default)]
pub(crate) struct Unfencing {
    /// The `config_version` that last changed a member's devices.
    required: BTreeMap<NodeId, (Life, u64)>,
    /// The `config_version` whose devices a member has run.
    reported: BTreeMap<NodeId, (Life, u64)>,
    /// The `fence_scsi` steps of earlier configurations. A member may still be registered by them while a change is pending.
    replaced: BTreeMap<NodeId, Vec<Step>>,
    /// The `config_version` of this node's current attempt.
    attempt: u64,
    /// Why this node's last attempt failed.
    pub error: Option<String>,
}

impl Unfencing {
    pub fn report(&mut self, node: NodeId, life: Life, config_version: u64) {
        self.reported.insert(node, (life, config_version));
    }

    /// Whether the member's devices have changed since it last ran them.
    pub fn is_pending(&self, node: NodeId, life: Life) -> bool {
        let required = self.required.get(&node).filter(|(of, _)| *of == life);
        required.is_some_and(|required| self.reported.get(&node) < Some(required))
    }
}

/// Makes each `fence_scsi` device of `way` also remove the keys that `replaced` registered.
fn remove_replaced_keys(way: &mut Way, replaced: &[Step]) {
    let old_keys: BTreeSet<_> = replaced.iter().map(|old| old.parameters.get("key")).collect();
    // Backwards, so that an insertion does not move the steps that are still to be visited.
    for at in (0..way.proof).rev() {
        let removal = Step { delay: Duration::ZERO, ..way.steps[at].clone() };
        if removal.verb != Verb::Off || agent_name(&removal.parameters) != RESERVATIONS {
            continue;
        }
        for key in old_keys.iter().filter(|key| **key != removal.parameters.get("key")) {
            let mut step = removal.clone();
            step.parameters.remove("key");
            step.parameters.extend(key.map(|key| ("key".to_owned(), key.clone())));
            way.steps.insert(at + 1, step);
            way.proof += 1;
        }
    }
}

impl Fence {
    /// Records whose devices differ in `next`, the configuration that is about to be applied.
    pub(crate) fn note_unfence_changes(&mut self, next: &ClusterConf) {
        // A node can fall back to an earlier version if the cluster refuses its file.
        self.unfencing.required.values_mut().for_each(|(_, version)| *version = next.version.min(*version));
        for (&node, known) in self.shared.iter().flat_map(|shared| &shared.members) {
            let (way, before) = (plan::unfencing(next, node), plan::unfencing(&self.conf, node));
            if way.steps.is_empty() && way.fault.is_none() {
                self.unfencing.required.remove(&node);
            } else if way != before {
                if !self.unfencing.is_pending(node, known.life) {
                    self.unfencing.replaced.remove(&node);
                }
                let replaced = self.unfencing.replaced.entry(node).or_default();
                for step in before.steps {
                    if agent_name(&step.parameters) == RESERVATIONS && !replaced.contains(&step) {
                        replaced.push(step);
                    }
                }
                self.unfencing.required.insert(node, (known.life, next.version));
            }
        }
    }

    /// Whether this node, described by `known`, has to run its devices.
    pub(crate) fn needs_unfencing(&self, known: &Known) -> bool {
        !known.usable || !self.is_in_race() && self.unfencing.is_pending(self.me, known.life)
    }

    /// Starts this node's unfencing, unless it is running or its result is being broadcast.
    pub(crate) fn unfence(&mut self, cx: Cx, life: Life) {
        let is_result =
            |word: &Word| matches!(word, Word::Usable(of) | Word::Unfenced { life: of, .. } if *of == life);
        if self.flight.iter().any(is_result) || self.jobs.contains_key(&self.me) {
            return;
        }
        self.unfencing.attempt = self.conf.version;
        let way = plan::unfencing(&self.conf, self.me);
        if way.steps.is_empty() && way.fault.is_none() {
            self.report_unfenced(life);
        } else {
            let job = FenceJob::new(Some(life), false, vec![way], 0, Stage::Pause(cx.now, Pause::PostFail));
            self.jobs.insert(self.me, FenceJob { unfences: true, ..job });
        }
    }

    /// Tells the members that this node's devices have succeeded.
    pub(crate) fn report_unfenced(&mut self, life: Life) {
        self.unfencing.error = None;
        self.jobs.remove(&self.me);
        if self.unfencing.is_pending(self.me, life) {
            self.say(Word::Unfenced { life, config_version: self.unfencing.attempt });
        }
        self.say(Word::Usable(life));
    }

    /// Delays the methods that a registration of the victim, lost at `lost`, could still undo.
    pub(crate) fn outwait_unfencing(
        &self,
        cx: Cx,
        (node, life): (NodeId, Life),
        lost: Mono,
        ways: &mut [Way],
    ) {
        if !self.unfencing.is_pending(node, life) {
            return;
        }
        let unfence = plan::unfencing(&self.conf, node);
        let delay: Duration = (lost + unfence.patience()).since(cx.now);
        for way in ways {
            remove_replaced_keys(way, self.unfencing.replaced.get(&node).map_or(&[], Vec::as_slice));
            let mut steps = way.steps.iter_mut();
            if let Some(step) = steps.find(|step| unfence.steps.iter().any(|on| on.device == step.device)) {
                step.delay += delay;
            }
        }
    }

    /// Why this node's `unfence` devices fail, while it keeps trying them.
    pub fn unfence_error(&self) -> Option<&str> {
        let known = self.shared.as_ref()?.members.get(&self.me)?;
        self.unfencing.error.as_deref().filter(|_| self.needs_unfencing(known))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conf(fenced: &str, registered: &str) -> ClusterConf {
        let text = format!(
            "<cluster name='c' config_version='1'><clusternodes><clusternode name='a' nodeid='1'>\
             <fence><method name='m'><device name='lun' {fenced}/></method></fence>\
             <unfence><device name='lun' action='on' {registered}/></unfence></clusternode></clusternodes>\
             <fencedevices><fencedevice name='lun' agent='fence_scsi'/></fencedevices></cluster>"
        );
        ha_conf::parse(&text).unwrap()
    }

    #[test]
    fn method_fails_if_its_key_is_not_the_registered_one() {
        let fails = |fenced, registered| {
            plan::fencing(&conf(fenced, registered), NodeId(1), false)[0].fault.is_some()
        };
        assert!(fails("", "key='a3'") && fails("key='a3'", "") && fails("key='a3'", "key='a4'"));
        assert!(!fails("", "") && !fails("key='0x0A3'", "key='a3'"));
    }

    #[test]
    fn old_key_is_removed_from_every_device_of_a_method() {
        let two_devices = |key: &str| {
            let mut conf = conf(key, key);
            conf.devices.insert("lun2".into(), conf.devices["lun"].clone());
            let node = &mut conf.nodes[0];
            for devices in [&mut node.methods[0].devices, &mut node.unfence] {
                devices.push(ha_conf::MethodDevice { name: "lun2".into(), ..devices[0].clone() });
            }
            conf
        };
        let mut way = plan::fencing(&two_devices("key='b'"), NodeId(1), false).remove(0);
        remove_replaced_keys(&mut way, &plan::unfencing(&two_devices("key='a'"), NodeId(1)).steps);
        let removals: Vec<_> =
            way.steps[..way.proof].iter().map(|step| (&*step.device, &*step.parameters["key"])).collect();
        assert_eq!(removals, [("lun", "b"), ("lun", "a"), ("lun2", "b"), ("lun2", "a")]);
    }

    #[test]
    fn fence_during_a_key_change_removes_the_old_key_too() {
        for (old, expected) in
            [("key='a'", &[Some("b"), Some("a")][..]), ("", &[Some("b"), None]), ("key='b'", &[Some("b")])]
        {
            let mut way = plan::fencing(&conf("key='b'", "key='b'"), NodeId(1), false).remove(0);
            remove_replaced_keys(&mut way, &plan::unfencing(&conf(old, old), NodeId(1)).steps);
            let keys: Vec<_> =
                way.steps.iter().map(|step| step.parameters.get("key").map(String::as_str)).collect();
            assert_eq!((&keys[..], way.proof), (expected, expected.len()));
        }
    }
}
