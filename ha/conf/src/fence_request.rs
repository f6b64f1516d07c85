//! Builds the request for a fence device from the device's parameters and the node-specific ones.

use std::time::Duration;

use crate::fence_agent::FenceAction;
use crate::{ClusterConf, ClusterNode, FenceDeviceError, Method, MethodDevice, Parameters};

/// The directories that are searched, in order, for an agent that is given without a path.
pub const AGENT_DIRS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/usr/local/sbin"];
/// The agent for Plinth storage. It blocks one incarnation of a node and does not affect the next.
pub const STORAGE_AGENT: &str = "fence_plinth";
/// The agent that uses SCSI persistent reservations.
pub const SCSI_AGENT: &str = "fence_scsi";
/// The agent for pools on Ceph. It records a fence there, and the pools blocklist the node's clients.
pub const CEPH_AGENT: &str = "fence_ceph";
/// Manual fencing: an operator confirms with `fence_ack_manual` that a node is off.
pub const MANUAL_AGENT: &str = "fence_manual";

/// An agent that is part of the daemon.
pub(crate) struct BuiltInFenceAgent {
    pub(crate) name: &'static str,
    /// Whether the agent cuts off a node's storage access instead of its power.
    is_storage_fencing: bool,
    /// The agent's parameters, and whether each is required.
    pub(crate) parameters: &'static [(&'static str, bool)],
}

/// The agents that are built into the daemon.
pub(crate) const BUILT_IN: [BuiltInFenceAgent; 3] = [
    BuiltInFenceAgent {
        name: CEPH_AGENT,
        is_storage_fencing: true,
        parameters: &[("image", true), ("object", true)],
    },
    BuiltInFenceAgent {
        name: STORAGE_AGENT,
        is_storage_fencing: true,
        parameters: &[("ipaddr", true), ("initiator", false)],
    },
    // The list includes the parameters of RHCS's fence_scsi program, which the daemon runs for kernel disks.
    BuiltInFenceAgent {
        name: SCSI_AGENT,
        is_storage_fencing: true,
        parameters: &[
            ("devices", false),
            ("key", false),
            ("aptpl", false),
            ("logfile", false),
            ("port", false),
        ],
    },
];

/// External agents that cut off a node's storage access and cannot reboot it (FenceAgentAPI.md: "Fabric fencing must never have a
/// reboot operation").
const FABRIC_AGENTS: [&str; 8] = [
    "fence_mpath",
    "fence_brocade",
    "fence_cisco_mds",
    "fence_ifmib",
    "fence_mcdata",
    "fence_sanbox2",
    "fence_vixel",
    "fence_gnbd",
];
/// The default timeout for an external agent, the same as pcmk_off_timeout's.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for fencing at Plinth storage.
const STORAGE_FENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Agent parameters, in seconds, whose values are added to [`AGENT_TIMEOUT`].
const TIMEOUT_PARAMETERS: [&str; 5] =
    ["timeout", "power_wait", "power_timeout", "login_timeout", "shell_timeout"];
/// The maximum time that [`TIMEOUT_PARAMETERS`] can add, in seconds. It is more than any device needs.
const EXTRA_TIMEOUT_MAX_S: u32 = 3600;

/// A request to a fence device, with its parameters resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FenceDeviceRequest {
    /// The agent's parameters, including `agent` but excluding the action and the delay.
    pub parameters: Parameters,
    /// `off`, `on` or `reboot`, if configured.
    pub action: Option<FenceAction>,
    /// How long to wait before running the agent.
    pub delay: Duration,
    /// The agent's timeout.
    pub limit: Duration,
    /// The part of the timeout that comes from parameters in cluster.conf.
    pub configured_extra_timeout: Duration,
}

/// How a device fences a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceKind {
    /// The device powers the node off, so it is safe to turn the node on again.
    Power,
    /// The device cuts off the node's storage access. The node may still be running, so only the node itself may turn the device
    /// on again.
    Fabric,
}

/// Returns the agent's name without any directory.
pub fn agent_name(parameters: &Parameters) -> &str {
    let agent = parameters.get("agent").map_or("", String::as_str);
    agent.rsplit('/').next().unwrap_or(agent)
}

/// Whether `agent` is a plain name or an absolute path.
pub fn is_valid_agent_name(agent: &str) -> bool {
    let name = agent.rsplit('/').next().unwrap_or_default();
    let is_plain = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
    is_plain && !name.starts_with('.') && (name == agent || agent.starts_with('/')) && !agent.contains("/../")
}

/// Whether `agent` cuts off a node's storage access instead of its power.
pub fn is_storage_fence_agent(agent: &str) -> bool {
    FABRIC_AGENTS.contains(&agent)
        || BUILT_IN.iter().any(|built_in| built_in.is_storage_fencing && built_in.name == agent)
}

/// Whether `agent` fences one incarnation of a node, so that the next one needs no unfencing. Its storage also refuses the requests of
/// a fenced incarnation.
pub fn fences_one_incarnation(agent: &str) -> bool {
    agent == STORAGE_AGENT || agent == CEPH_AGENT
}

/// Whether `agent` is the path of a built-in agent in one of [`AGENT_DIRS`], as RHCS files write it.
fn is_built_in_path(agent: &str) -> bool {
    let Some((dir, name)) = agent.rsplit_once('/') else { return false };
    AGENT_DIRS.contains(&dir) && BUILT_IN.iter().any(|built_in| built_in.name == name)
}

fn seconds(text: &str) -> Option<u32> {
    text.trim().trim_end_matches('s').parse::<u32>().ok()
}

impl ClusterConf {
    /// Whether a node is always powered off before its peer takes over. With `two_node`, a node gains quorum only by fencing the
    /// other one. If every method powers off its victim, a running node knows that its peer has not taken over, so it need not
    /// stop anything. Storage, fabric and manual fencing may leave the victim running.
    ///
    /// This check uses only the agents' names. Before a node fences its peer, the node also verifies that the agent's metadata does
    /// not describe a fabric agent.
    pub fn must_power_off_for_takeover(&self) -> bool {
        let mut devices = self.nodes.iter().flat_map(|node| &node.methods).flat_map(|method| &method.devices);
        self.cman.two_node
            && self.nodes.iter().all(|node| node.unfence.is_empty() && !node.methods.is_empty())
            && devices.all(|device| self.assumed_power_agent(device).is_some())
    }

    /// Like [`Self::must_power_off_for_takeover`], but an administrator may also be the one who confirms that the node is off.
    pub fn is_off_before_takeover(&self) -> bool {
        let is_manual =
            |device| self.parameters(device).is_ok_and(|parameters| agent_name(&parameters) == MANUAL_AGENT);
        let mut devices = self.nodes.iter().flat_map(|node| &node.methods).flat_map(|method| &method.devices);

        // With a mix, a node's peer would not verify that its agent controls power.
        self.must_power_off_for_takeover()
            || self.cman.two_node
                && self.nodes.iter().all(|node| node.unfence.is_empty())
                && devices.all(is_manual)
    }

    /// Returns the kind of fencing that cluster.conf declares for `device` on `node`. An `unfence` entry declares fabric fencing, and
    /// the action `reboot` or `on` in a method declares power fencing.
    pub fn declared_kind(&self, node: &ClusterNode, device: &str) -> Option<FenceKind> {
        if node.unfence.iter().any(|entry| entry.name == device) {
            return Some(FenceKind::Fabric);
        }

        let entries = node.methods.iter().flat_map(|method| &method.devices);
        let mut actions =
            entries.filter(|entry| entry.name == device).filter_map(|entry| self.request(entry).ok()?.action);
        actions
            .any(|action| matches!(action, FenceAction::On | FenceAction::Reboot))
            .then_some(FenceKind::Power)
    }

    /// Returns the agents that power off `node`, or `None` unless each of the node's methods has such an agent. Only the agents' names
    /// are checked, so the caller must confirm the result with the agents' metadata.
    pub fn assumed_power_agents(&self, node: &ClusterNode) -> Option<Vec<String>> {
        let of_method = |method: &Method| -> Vec<String> {
            method.devices.iter().filter_map(|device| self.assumed_power_agent(device)).collect()
        };
        let methods: Vec<Vec<String>> = node.methods.iter().map(of_method).collect();
        let all_control_power = !methods.is_empty() && methods.iter().all(|agents| !agents.is_empty());

        (all_control_power && node.unfence.is_empty()).then(|| methods.concat())
    }

    /// Returns the agent of `device`, or `None` if the agent's name shows that it does not control power.
    fn assumed_power_agent(&self, device: &MethodDevice) -> Option<String> {
        let mut parameters = self.parameters(device).ok()?;
        let name = agent_name(&parameters);
        if is_storage_fence_agent(name) || name == MANUAL_AGENT { None } else { parameters.remove("agent") }
    }

    /// Merges a fence device's parameters with the node-specific ones, which take precedence.
    pub fn parameters(&self, device: &MethodDevice) -> Result<Parameters, FenceDeviceError> {
        let known = self.devices.get(&device.name);
        let mut all = known.ok_or_else(|| FenceDeviceError::UnknownDevice(device.name.clone()))?.clone();
        all.extend(device.parameters.clone());

        let agent = all.get("agent").map_or("", String::as_str);
        if agent.is_empty() {
            return Err(FenceDeviceError::NoAgent(device.name.clone()));
        }
        if !is_valid_agent_name(agent) {
            return Err(FenceDeviceError::InvalidAgent(agent.into()));
        }

        if is_built_in_path(agent) {
            all.insert("agent".into(), agent_name(&all).to_owned());
        }
        Ok(all)
    }

    /// Builds the request for `device`, or explains why the device can never work.
    pub fn request(&self, device: &MethodDevice) -> Result<FenceDeviceRequest, FenceDeviceError> {
        let mut parameters = self.parameters(device)?;
        let name = &device.name;
        let option = parameters.remove("option");
        let given = parameters.remove("action").or(option).map(|a| a.trim().to_ascii_lowercase());
        let action = match given.as_deref() {
            None | Some("") => None,
            Some("off" | "disable") => Some(FenceAction::Off),
            Some("on" | "enable") => Some(FenceAction::On),
            Some("reboot") if is_storage_fence_agent(agent_name(&parameters)) => {
                return Err(FenceDeviceError::FabricReboot(name.clone()));
            }
            Some("reboot") => Some(FenceAction::Reboot),
            Some(other) => {
                return Err(FenceDeviceError::InvalidAction { device: name.clone(), action: other.into() });
            }
        };

        let delay = match parameters.remove("delay") {
            None => 0,
            Some(text) => seconds(&text)
                .ok_or_else(|| FenceDeviceError::InvalidDelay { device: name.clone(), delay: text })?,
        };

        // Leave non-numeric values for the agent to reject.
        let times = TIMEOUT_PARAMETERS.iter().filter_map(|time| seconds(parameters.get(*time)?));
        let extra_timeout = times.fold(0, u32::saturating_add).min(EXTRA_TIMEOUT_MAX_S);
        let extra_timeout = Duration::from_secs(extra_timeout.into());

        let limit = if fences_one_incarnation(agent_name(&parameters)) {
            STORAGE_FENCE_TIMEOUT
        } else {
            AGENT_TIMEOUT + extra_timeout
        };

        Ok(FenceDeviceRequest {
            parameters,
            action,
            delay: Duration::from_secs(delay.into()),
            limit,
            configured_extra_timeout: extra_timeout,
        })
    }
}
