//! Simulated fence devices, and checks that each fence was justified.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Epoch, Incarnation, NodeId};
use ha_cluster::fence::{DeviceAction, MemberStanding};
use ha_conf::{ClusterConf, ClusterNode, Cman, Method, MethodDevice, Parameters};
use world::RandomExt;

use super::{InboxEntry, MS, Mutation, S, SimEvent, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceBehavior {
    Succeeds,
    Fails,
    Hangs,
    /// The device acts, but replies only after the timeout.
    Late,
}

fn parameters(pairs: &[(&str, &str)]) -> Parameters {
    pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
}

fn device(name: &str, pairs: &[(&str, &str)]) -> MethodDevice {
    MethodDevice { name: name.into(), parameters: parameters(pairs) }
}

/// Builds one of three kinds of cluster: with storage fencing followed by power fencing, with two power supplies, or with one power
/// supply.
pub fn conf(n: u32, kind: u64) -> ClusterConf {
    let mut devices = BTreeMap::from([("san".to_owned(), parameters(&[("agent", "fence_plinth")]))]);
    for supply in ["a", "b"] {
        devices.insert(format!("apc-{supply}"), parameters(&[("agent", "fence_apc")]));
    }

    devices.insert("ipmi".into(), parameters(&[("agent", "fence_ipmilan")]));
    let node = |id: u32| {
        let port = id.to_string();
        let one = |name: &str, device| Method { name: name.into(), devices: vec![device] };
        let outlet = |name| device(name, &[("port", &port)]);
        let both = Method { name: "power".into(), devices: vec![outlet("apc-a"), outlet("apc-b")] };

        let methods = match kind {
            0 => vec![one("storage", device("san", &[])), one("ipmi", outlet("ipmi"))],
            1 => vec![both, one("ipmi", outlet("ipmi"))],
            _ => vec![one("ipmi", outlet("ipmi"))],
        };

        let unfence = if kind == 0 { vec![device("san", &[])] } else { Vec::new() };
        let name = format!("web{id}");
        ClusterNode { methods, unfence, ..ClusterNode::new(id, &name) }
    };

    ClusterConf {
        name: "mycluster".into(),
        version: 1,
        nodes: (1..=n).map(node).collect(),
        devices,
        cman: Cman { two_node: n == 2, ..Cman::default() },
        ..ClusterConf::default()
    }
}

impl World {
    #[allow(clippy::too_many_arguments)]
    pub fn run_device(
        &mut self,
        by: NodeId,
        id: u64,
        device: &str,
        verb: DeviceAction,
        node: NodeId,
        epoch: Epoch,
        limit: Duration,
    ) {
        let member_incarnation = self.nodes[&by].member_incarnation;
        let refused = device == "san" && {
            let admitted_epoch =
                self.nodes[&by].admitted_epoch.or(self.nodes[&by].state_epoch).map_or(0, |e| e.0);
            self.refused.get(&by).is_some_and(|&r| admitted_epoch <= r)
        };

        let on = match verb {
            DeviceAction::Off => false,
            DeviceAction::On => true,
            DeviceAction::Status => {
                self.time.after(MS, SimEvent::Reply { to: by, member_incarnation, id, result: Ok(()) });
                return;
            }
            DeviceAction::Reboot => panic!("no device is configured to reboot"),
        };

        let behavior = self.behaviors.get(device).copied().unwrap_or(DeviceBehavior::Succeeds);
        let latency_max = if device == "san" { 20 * MS } else { 3 * S };
        let effect_delay = self.random.time(Duration::ZERO, latency_max);
        let reply_delay = effect_delay + self.random.time(Duration::ZERO, latency_max);
        let reports_false_success = self.mutation == Mutation::TimeoutIsSuccess;
        let mut reply = |after, result| {
            self.time.after(after, SimEvent::Reply { to: by, member_incarnation, id, result });
        };

        match behavior {
            _ if refused => reply(reply_delay, Err("the storage refuses the requesting node".to_owned())),
            DeviceBehavior::Succeeds => reply(reply_delay, Ok(())),
            DeviceBehavior::Fails => reply(reply_delay, Err("no route to host".to_owned())),
            DeviceBehavior::Late => reply(limit + reply_delay, Ok(())),
            DeviceBehavior::Hangs if reports_false_success => reply(limit - MS, Ok(())),
            DeviceBehavior::Hangs => {}
        }

        if refused {
            // The refusal tells the node that the others continued without it, even if none of them is left.
            self.discard_state(by, false);
        }

        if on && device != "san" && behavior != DeviceBehavior::Succeeds {
            self.stuck_off.insert(node);
        }

        if !refused && matches!(behavior, DeviceBehavior::Succeeds | DeviceBehavior::Late) {
            if !on {
                self.assert_fence_justified(by, node, device);
                if device != "san" {
                    self.powered_off.entry(node).or_default().push((by, member_incarnation));
                }
            }
            self.time.after(
                effect_delay,
                SimEvent::Effect { device: device.to_owned(), node, on, epoch: epoch.0 },
            );
        }
    }

    /// Checks that a node does not fence a peer that, as far as it can know, is healthy and in the same view.
    fn assert_fence_justified(&mut self, by: NodeId, node: NodeId, device: &str) {
        self.off_requests += 1;
        let view = self.nodes[&by].view.as_ref();
        let healthy = view.and_then(|v| v.members.iter().find(|m| m.id == node));
        let healthy = healthy.is_some_and(|m| {
            m.standing == MemberStanding::Continuing && self.nodes[&node].admitted_epoch.is_some()
        });

        let has_rejoined = view
            .is_some_and(|v| v.members.iter().any(|m| m.id == node && m.standing == MemberStanding::Fresh));
        let is_notified = self.time.now() > self.view_installed_at + S && self.nodes[&by].inbox.is_empty();
        let is_requested = self.operator_requests.contains(&node);

        assert!(
            is_requested || !(has_rejoined && is_notified && device == "ipmi"),
            "{by} powers off {node}, which has rejoined"
        );

        let has_current_view =
            !self.nodes[&by].inbox.iter().any(|entry| matches!(entry, InboxEntry::View(_)));
        assert!(
            !(healthy && has_current_view) || is_requested || device == "san",
            "{by} powers off {node}, which is healthy"
        );
    }

    pub fn apply_device_action(&mut self, device: &str, node: NodeId, on: bool, epoch: u64) {
        match device {
            "san" if !on => {
                let refused = self.refused.entry(node).or_default();
                *refused = epoch.max(*refused);
                self.schedule_within(5 * S, SimEvent::Write(node));
                return;
            }
            "san" => return,
            "apc-a" => self.node(node).power[0] = on,
            "apc-b" => self.node(node).power[1] = on,
            _ => self.node(node).is_chassis_on = on,
        }
        if on {
            let after = self.random.time(S, 11 * S);
            self.time.after(after, SimEvent::Boot(node));
        } else if !self.nodes[&node].is_powered() && self.nodes[&node].state_machine.is_some() {
            self.proven.insert((node, self.nodes[&node].member_incarnation));
            self.crash(node);
        }
    }

    pub fn assert_fenced(
        &mut self,
        at: NodeId,
        node: NodeId,
        incarnation: Option<Incarnation>,
        epoch: Epoch,
    ) {
        self.fenced += 1;
        let victim = &self.nodes[&node];
        let refused = self.refused.get(&node).copied().unwrap_or(0);
        let writing_epoch = victim.admitted_epoch.filter(|e| e.0 > refused);

        // Check the incarnation that the fence names, or any incarnation if no member saw the node. Ignore an incarnation that was
        // admitted later.
        let targeted = writing_epoch.filter(|&e| incarnation.is_none() || e <= epoch);
        let is_already_reported = self.nodes.values().any(|n| n.fenced.contains(&(node, epoch)));
        assert!(
            is_already_reported || targeted.is_none(),
            "{at}: {node} is reported as fenced, but can still write"
        );

        self.node(at).fenced.insert((node, epoch));
        self.ended.insert((node, epoch));
    }
}
