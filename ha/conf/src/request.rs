//! What a fence device is asked for, by its own parameters and those that a node has for it.

use std::time::Duration;

use crate::agent::Action;
use crate::findings::shown;
use crate::{ClusterConf, ClusterNode, Method, MethodDevice, Parameters};

/// Where agents are looked for that are given by their name, in this order.
pub const AGENT_FOLDERS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/usr/local/sbin"];
/// The storage itself: it refuses one life of a node, and the next one is not hurt.
pub const STORAGE: &str = "fence_plinth";
/// Persistent reservations.
pub const RESERVATIONS: &str = "fence_scsi";
/// A person, who says with `fence_ack_manual` that a node is off.
pub const PERSON: &str = "fence_manual";

/// An agent that is part of the daemon.
pub(crate) struct BuiltIn {
    pub(crate) name: &'static str,
    /// Whether it cuts a node off from storage, and leaves its power alone.
    cuts_off: bool,
    /// Its parameters, and whether it needs them.
    pub(crate) parameters: &'static [(&'static str, bool)],
}

/// All of them.
pub(crate) const BUILT_IN: [BuiltIn; 2] = [
    BuiltIn { name: STORAGE, cuts_off: true, parameters: &[("ipaddr", true), ("initiator", false)] },
    // With the parameters of RHCS's program, too: it is run for disks of the kernel.
    BuiltIn {
        name: RESERVATIONS,
        cuts_off: true,
        parameters: &[
            ("devices", false),
            ("key", false),
            ("aptpl", false),
            ("logfile", false),
            ("port", false),
        ],
    },
];

/// Programs that cut a node off from storage, and know no reboot (FenceAgentAPI.md: "Fabric fencing must never have a reboot
/// operation").
const CUT_OFF: [&str; 8] = [
    "fence_mpath",
    "fence_brocade",
    "fence_cisco_mds",
    "fence_ifmib",
    "fence_mcdata",
    "fence_sanbox2",
    "fence_vixel",
    "fence_gnbd",
];
/// How long a program may take where the file says nothing (pcmk_off_timeout's default).
const PROGRAM_LIMIT: Duration = Duration::from_secs(60);
/// How long the storage may take.
const STORAGE_LIMIT: Duration = Duration::from_secs(10);
/// Times that agents are told, seconds: what they need comes on top of [`PROGRAM_LIMIT`].
const TIMES: [&str; 5] = ["timeout", "power_wait", "power_timeout", "login_timeout", "shell_timeout"];
/// More than any device needs.
const TIME_MAX_S: u32 = 3600;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// What the agent is told, without what is said below. `agent` is among them.
    pub parameters: Parameters,
    /// `off`, `on` or `reboot`, where it is given.
    pub action: Option<Action>,
    /// To be waited for before.
    pub delay: Duration,
    /// How long the agent may take.
    pub limit: Duration,
    /// So much of it is what the file gives it.
    pub more: Duration,
}

/// The name of an agent that is given by its name or its path.
pub fn agent_name(parameters: &Parameters) -> &str {
    let agent = parameters.get("agent").map_or("", String::as_str);
    agent.rsplit('/').next().unwrap_or(agent)
}

/// Whether `agent` can be one: a name, or a whole path.
pub fn is_agent(agent: &str) -> bool {
    let name = agent.rsplit('/').next().unwrap_or_default();
    let plain = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
    plain && !name.starts_with('.') && (name == agent || agent.starts_with('/')) && !agent.contains("/../")
}

/// Whether it cuts a node off from storage, and leaves its power alone.
pub fn cuts_off(agent: &str) -> bool {
    CUT_OFF.contains(&agent) || BUILT_IN.iter().any(|built_in| built_in.cuts_off && built_in.name == agent)
}

/// Part of the daemon, also where a file of RHCS gives the path of the program.
fn is_built_in(agent: &str) -> bool {
    let Some((folder, name)) = agent.rsplit_once('/') else { return false };
    AGENT_FOLDERS.contains(&folder) && BUILT_IN.iter().any(|built_in| built_in.name == name)
}

fn seconds(text: &str) -> Option<u32> {
    text.trim().trim_end_matches('s').parse::<u32>().ok()
}

impl ClusterConf {
    /// With `two_node`, a node gains quorum only by fencing the other one. If every method turns its victim off, a node that still
    /// runs has not been taken over, so it need not stop anything. Storage, fabric and manual fencing may leave it running.
    ///
    /// This goes by names. Before it fences, a node checks that the agent does not describe itself as a fabric agent.
    pub fn is_turned_off_before_takeover(&self) -> bool {
        let mut devices = self.nodes.iter().flat_map(|node| &node.methods).flat_map(|method| &method.devices);
        self.cman.two_node
            && self.nodes.iter().all(|node| node.unfence.is_empty() && !node.methods.is_empty())
            && devices.all(|device| self.assumed_switch(device).is_some())
    }

    /// The agents that turn `node` off, if each of its methods has one. This goes by names, so their metadata must confirm it.
    pub fn assumed_switches(&self, node: &ClusterNode) -> Option<Vec<String>> {
        let of_method = |method: &Method| -> Vec<String> {
            method.devices.iter().filter_map(|device| self.assumed_switch(device)).collect()
        };
        let methods: Vec<Vec<String>> = node.methods.iter().map(of_method).collect();
        let has_switches = !methods.is_empty() && methods.iter().all(|agents| !agents.is_empty());
        (has_switches && node.unfence.is_empty()).then(|| methods.concat())
    }

    /// The agent of `device`, unless its name shows that it does not control power.
    fn assumed_switch(&self, device: &MethodDevice) -> Option<String> {
        let mut parameters = self.parameters(device).ok()?;
        let name = agent_name(&parameters);
        if cuts_off(name) || name == PERSON { None } else { parameters.remove("agent") }
    }

    /// All parameters of a device for a node: its own win over those of the fence device.
    pub fn parameters(&self, device: &MethodDevice) -> Result<Parameters, String> {
        let known = self.devices.get(&device.name);
        let mut all =
            known.ok_or_else(|| format!("no fence device {:?} is configured", device.name))?.clone();
        all.extend(device.parameters.clone());
        let agent = all.get("agent").map_or("", String::as_str);
        if agent.is_empty() {
            return Err(format!("fence device {:?} has no agent", device.name));
        }
        if !is_agent(agent) {
            return Err(format!(
                "agent {}: a name such as fence_apc, or a whole path is right",
                shown(agent)
            ));
        }
        if is_built_in(agent) {
            all.insert("agent".into(), agent_name(&all).to_owned());
        }
        Ok(all)
    }

    /// What `device` is asked for; or why it never does anything.
    pub fn request(&self, device: &MethodDevice) -> Result<Request, String> {
        let mut parameters = self.parameters(device)?;
        let name = &device.name;
        let option = parameters.remove("option");
        let given = parameters.remove("action").or(option).map(|a| a.trim().to_ascii_lowercase());
        let action = match given.as_deref() {
            None | Some("") => None,
            Some("off" | "disable") => Some(Action::Off),
            Some("on" | "enable") => Some(Action::On),
            Some("reboot") if cuts_off(agent_name(&parameters)) => {
                return Err(format!("{name} cuts off from storage and has no reboot: use off"));
            }
            Some("reboot") => Some(Action::Reboot),
            Some(other) => return Err(format!("action {} of {name}: off, on or reboot it is", shown(other))),
        };
        let delay = match parameters.remove("delay") {
            None => 0,
            Some(text) => {
                seconds(&text).ok_or_else(|| format!("delay {} of {name}: seconds", shown(&text)))?
            }
        };
        // What is no number is for the agent to complain about.
        let times = TIMES.iter().filter_map(|time| seconds(parameters.get(*time)?));
        let more = times.fold(0, u32::saturating_add).min(TIME_MAX_S);
        let more = Duration::from_secs(more.into());
        let limit = if agent_name(&parameters) == STORAGE { STORAGE_LIMIT } else { PROGRAM_LIMIT + more };
        Ok(Request { parameters, action, delay: Duration::from_secs(delay.into()), limit, more })
    }
}
