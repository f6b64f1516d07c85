//! Derives from the configuration which devices run, with which actions and in which order.

use std::time::Duration;

use base::NodeId;
use ha_conf::fence_agent::FenceAction;
use ha_conf::{
    ClusterConf, ClusterNode, FenceDeviceError, MethodDevice, Parameters, STORAGE_AGENT, agent_name,
    fences_one_incarnation, is_storage_fence_agent,
};

use crate::fence::DeviceAction;

/// The default timeout for a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(20);
/// The head start of the lower-numbered of two nodes if no `delay` is configured.
pub(crate) const RACE_HEAD_START: Duration = Duration::from_secs(5);
/// A node that has stalled for this long may resume just as its peer is powering it off.
pub const STALL_THRESHOLD: Duration = Duration::from_millis(2500);

/// One request to one device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeviceStep {
    pub device: String,
    pub parameters: Parameters,
    pub verb: DeviceAction,
    /// The delay before the request.
    pub delay: Duration,
    pub limit: Duration,
}

/// A fence method as a sequence of steps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MethodPlan {
    pub name: String,
    pub steps: Vec<DeviceStep>,
    /// The number of steps that must succeed to prove the fence. The later steps power the fenced node on again.
    pub proof_steps: usize,
    /// Why the method cannot work.
    pub problem: Option<String>,
}

impl DeviceStep {
    /// Whether the step affects whichever incarnation is running at the time. Plinth storage, in contrast, refuses a specific
    /// incarnation.
    pub fn hits_any_incarnation(&self) -> bool {
        matches!(self.verb, DeviceAction::Off | DeviceAction::Reboot)
            && !fences_one_incarnation(agent_name(&self.parameters))
    }
}

impl MethodPlan {
    /// Whether a success powers the node off, instead of only cutting it off from storage. A device that is also among the node's
    /// `unfence` devices is assumed to only cut the node off. For other agents of unknown type, the metadata is checked when they run
    /// ([`crate::fence::FenceOutput::Run`]).
    pub fn powers_node_off(&self, unfence: &[MethodDevice]) -> bool {
        let unfences = |s: &DeviceStep| unfence.iter().any(|d| d.name == s.device);
        self.steps
            .iter()
            .take(self.proof_steps)
            .all(|s| !is_storage_fence_agent(agent_name(&s.parameters)) && !unfences(s))
    }

    /// Returns the method's name if it powers the node on again.
    pub fn power_on_method(&self) -> Option<String> {
        (self.proof_steps < self.steps.len()).then(|| self.name.clone())
    }

    /// Returns the longest timeout among the method's devices.
    pub fn max_wait(&self) -> Duration {
        self.steps.iter().map(|s| s.limit).max().unwrap_or_default()
    }

    pub fn devices(&self) -> String {
        let mut names: Vec<&str> = Vec::new();
        for step in self.steps.iter().take(self.proof_steps) {
            if !names.contains(&step.device.as_str()) {
                names.push(&step.device);
            }
        }

        names.join(", ")
    }
}

/// Why a method can never fence its node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MethodError {
    #[error(transparent)]
    Device(#[from] FenceDeviceError),
    #[error("no device in this method powers off or isolates the node")]
    NoOffAction,
    #[error("no fence method is configured, so fencing would wait for fence_ack_manual")]
    NoMethod,
    #[error("this method has no device")]
    NoDevice,
    #[error("this method is manual, so fencing would wait for fence_ack_manual")]
    Manual,
}

/// Builds a device's step. The flag in the result is true if the action was configured explicitly.
fn device_step(
    conf: &ClusterConf,
    name: &str,
    device: &MethodDevice,
    verb: Option<DeviceAction>,
) -> Result<(DeviceStep, bool), MethodError> {
    let mut request = conf.request(device)?;
    let configured_action = request.action.filter(|_| verb.is_none()).map(|action| match action {
        FenceAction::On => DeviceAction::On,
        FenceAction::Reboot => DeviceAction::Reboot,
        _ => DeviceAction::Off,
    });

    request.parameters.entry("nodename".into()).or_insert_with(|| name.to_owned());
    let default_action = if is_storage_fence_agent(agent_name(&request.parameters)) {
        DeviceAction::Off
    } else {
        DeviceAction::Reboot
    };

    let verb = verb.or(configured_action).unwrap_or(default_action);
    let delay = if verb == DeviceAction::On { Duration::ZERO } else { request.delay };
    let limit = if verb == DeviceAction::Status {
        STATUS_TIMEOUT + request.configured_extra_timeout
    } else {
        request.limit
    };

    let step = DeviceStep { device: device.name.clone(), parameters: request.parameters, verb, delay, limit };
    Ok((step, configured_action.is_some()))
}

/// Builds a method's steps. A reboot that was not configured explicitly becomes an `off` step for each device, followed by an `on`
/// step for each. The node counts as fenced once the last supply is off, without waiting for the remaining steps.
fn plan_method(
    conf: &ClusterConf,
    node: &ClusterNode,
    method: &ha_conf::Method,
) -> Result<MethodPlan, MethodError> {
    let mut steps = Vec::new();
    let mut power_on = Vec::new();

    for device in &method.devices {
        conf.fence_request(node, device)?;
        let (mut step, is_action_configured) = device_step(conf, &node.name, device, None)?;
        if step.verb == DeviceAction::Reboot && (!is_action_configured || method.devices.len() > 1) {
            step.verb = DeviceAction::Off;
            power_on.push(DeviceStep { verb: DeviceAction::On, delay: Duration::ZERO, ..step.clone() });
        }

        steps.push(step);
    }

    steps.append(&mut power_on);
    let proof_steps = steps.iter().rposition(|s| s.verb != DeviceAction::On).map(|n| n + 1);
    let proof_steps = proof_steps.ok_or(MethodError::NoOffAction)?;
    Ok(MethodPlan { name: method.name.clone(), steps, proof_steps, problem: None })
}

/// Returns a node's methods in order, excluding manual ones. If the node has rejoined as a new incarnation, returns only the
/// methods that cannot harm that incarnation.
pub(crate) fn fence_plans(conf: &ClusterConf, node: NodeId, has_rejoined: bool) -> Vec<MethodPlan> {
    let Some(node) = conf.node(node) else { return Vec::new() };
    let is_applicable = |m: &&ha_conf::Method| {
        let is_storage = |d| conf.parameters(d).is_ok_and(|p| fences_one_incarnation(agent_name(&p)));
        conf.is_automatic(m) && (!has_rejoined || m.devices.iter().all(is_storage))
    };

    let methods = node.methods.iter().filter(is_applicable);
    let unusable = |name: &str, problem| MethodPlan {
        name: name.to_owned(),
        problem: Some(problem),
        ..MethodPlan::default()
    };

    methods
        .map(|m| plan_method(conf, node, m).unwrap_or_else(|error| unusable(&m.name, error.to_string())))
        .collect()
}

/// Whether `method_plans` contact only the witness of a two-node cluster, and name no initiator other than Plinth's own.
pub(crate) fn uses_only_witness(conf: &ClusterConf, method_plans: &[MethodPlan]) -> bool {
    let host = |server: &String| ha_conf::server(server.trim()).map(|(host, _)| host.to_owned());
    let witness = conf.quorumd.as_ref().and_then(|quorumd| quorumd.witness.as_ref()).and_then(host);
    let targets_witness = |step: &DeviceStep| {
        agent_name(&step.parameters) == STORAGE_AGENT
            && !step.parameters.contains_key("initiator")
            && step.parameters.get("ipaddr").and_then(host) == witness
    };

    conf.nodes.len() == 2
        && witness.is_some()
        && method_plans.iter().flat_map(|method_plan| &method_plan.steps).all(targets_witness)
}

/// Builds the steps for a node's `unfence` devices. Plinth storage needs none, because it refuses incarnations instead of nodes.
pub(crate) fn unfence_plan(conf: &ClusterConf, node: NodeId) -> MethodPlan {
    let Some(node) = conf.node(node) else { return MethodPlan::default() };
    let mut method_plan = MethodPlan { name: "unfence".into(), ..MethodPlan::default() };

    for device in &node.unfence {
        match device_step(conf, &node.name, device, Some(DeviceAction::On)) {
            Ok((step, _)) => method_plan.steps.push(step),
            Err(error) => return MethodPlan { problem: Some(error.to_string()), ..MethodPlan::default() },
        }
    }

    method_plan.proof_steps = method_plan.steps.len();
    method_plan
}

/// Returns the head start that `me` gives its peer in a two-node cluster. Both nodes stay quorate when they lose contact. The node
/// with the higher ID should lose the race, so it waits and lets its peer fence first. A node that has stalled also waits, because its
/// peer may already be fencing it.
///
/// A configured `delay`, even of 0, replaces this rule. Storage fencing needs no delay, because the storage rejects requests from
/// a node that it has fenced.
pub(crate) fn race_head_start(conf: &ClusterConf, me: NodeId, victim: NodeId, has_stalled: bool) -> Duration {
    let devices = || conf.nodes.iter().flat_map(|n| &n.methods).flat_map(|m| &m.devices);
    let has_delay = devices().any(|d| conf.parameters(d).is_ok_and(|p| p.contains_key("delay")));
    let is_storage_only =
        devices().all(|d| conf.parameters(d).is_ok_and(|p| fences_one_incarnation(agent_name(&p))));
    if !conf.cman.two_node || has_delay || is_storage_only {
        return Duration::ZERO;
    }

    RACE_HEAD_START * (u32::from(me > victim) + u32::from(has_stalled))
}

/// One check of a drill: the node, the method, the device, and its step or configuration error.
pub(crate) type PlannedCheck = (NodeId, String, String, Result<DeviceStep, MethodError>);

/// Builds a status request for every device of every node.
pub(crate) fn drill(conf: &ClusterConf) -> Vec<PlannedCheck> {
    let mut checks = Vec::new();
    for node in &conf.nodes {
        if node.methods.is_empty() {
            checks.push((node.id, String::new(), String::new(), Err(MethodError::NoMethod)));
        }
        for method in &node.methods {
            let error = match method.devices.is_empty() {
                true => Some(MethodError::NoDevice),
                false if !conf.is_automatic(method) => Some(MethodError::Manual),
                false => plan_method(conf, node, method).err(),
            };

            let mut checked: Vec<&MethodDevice> = Vec::new();
            for device in &method.devices {
                let is_same_outlet = |d: &&MethodDevice| {
                    d.name == device.name && outlet_parameters(d) == outlet_parameters(device)
                };
                if checked.iter().any(is_same_outlet) {
                    continue;
                }

                checked.push(device);
                let step = match &error {
                    Some(error) => Err(error.clone()),
                    None => device_step(conf, &node.name, device, Some(DeviceAction::Status)).map(|s| s.0),
                };

                checks.push((node.id, method.name.clone(), device.name.clone(), step));
            }

            if let (true, Some(error)) = (method.devices.is_empty(), error) {
                checks.push((node.id, method.name.clone(), String::new(), Err(error)));
            }
        }
    }

    checks
}

/// Returns the attributes that distinguish two outlets of one device.
fn outlet_parameters(device: &MethodDevice) -> Parameters {
    let identifies_outlet =
        |(key, _): &(&String, &String)| !matches!(key.as_str(), "action" | "option" | "delay");
    device.parameters.iter().filter(identifies_outlet).map(|(k, v)| (k.clone(), v.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans the fencing of a node that has one method with one device.
    fn method_plans(device: &str, node: &str) -> Vec<MethodPlan> {
        let text = format!(
            "<cluster name=\"c\" config_version=\"1\"><clusternodes><clusternode name=\"a\" nodeid=\"1\"><fence><method name=\"m\">\
             <device name=\"d\" {node}/></method></fence></clusternode></clusternodes><fencedevices><fencedevice name=\"d\" {device}/>\
             </fencedevices></cluster>"
        );
        fence_plans(&ha_conf::parse(&text).unwrap(), NodeId(1), false)
    }

    #[test]
    fn device_steps_follow_rhcs_configuration() {
        let steps = |device, node| -> Vec<(DeviceAction, u64)> {
            method_plans(device, node)[0].steps.iter().map(|s| (s.verb, s.limit.as_secs())).collect()
        };
        assert_eq!(steps("agent=\"fence_apc\"", ""), [(DeviceAction::Off, 60), (DeviceAction::On, 60)]);
        assert_eq!(steps("agent=\"fence_apc\"", "action=\"Reboot\""), [(DeviceAction::Reboot, 60)]);
        assert_eq!(
            steps("agent=\"fence_kdump\" timeout=\"120\"", "option=\"OFF\""),
            [(DeviceAction::Off, 180)]
        );
        assert_eq!(
            steps("agent=\"fence_apc\" power_wait=\"5s\" login_timeout=\"x\"", "action=\"off\""),
            [(DeviceAction::Off, 65)]
        );
        assert_eq!(steps("agent=\"/opt/fence_brocade\"", ""), [(DeviceAction::Off, 60)]);

        let agent = |device| method_plans(device, "")[0].steps[0].parameters["agent"].clone();
        assert_eq!(agent("agent=\"/usr/local/sbin/fence_of_us\""), "/usr/local/sbin/fence_of_us");
        assert_eq!(agent("agent=\"/sbin/fence_scsi\""), "fence_scsi", "built into the daemon");
        assert_eq!(method_plans("agent=\"fence_manual\"", ""), [], "manual fencing has no automatic method");
    }
}
