//! Maps Pacemaker's fence devices, which list the nodes that they fence, to the fence devices of cluster.conf.

use std::time::Duration;

use base::Root;
use ha_cluster::node::api::{FenceDomain, NodeRequest};
use ha_conf::draft::{Draft, Element};
use ha_conf::fence_agent::{FenceAction, FenceAgentMetadata};
use ha_conf::{AgentProbe, ClusterConf, ClusterNode, FenceDeviceRequest};
use ha_engine::cluster::operations::{AcknowledgeFence, FenceNode, GetClusterStatus, GetFenceStatus};
use runtime::control::CallError;
use tool::{LONG_REQUEST_TIMEOUT, SHORT_REQUEST_TIMEOUT};

use crate::arguments::{NameValuePairs, assign, attributes, take_pair, value_of};
use crate::attempt::CommandAttempt;
use crate::error::{Result, plural, quoted, refuse, refuse_all};
use crate::live_cluster::DEFAULT_WAIT_TIMEOUT;
use crate::session::Session;

/// The device parameters that the daemon itself uses, regardless of the agent.
const DAEMON_PARAMETERS: [&str; 3] = ["action", "delay", "timeout"];
/// Pacemaker's name for `delay`. It may have a value for each node.
const PCMK_DELAY_BASE: &str = "pcmk_delay_base";

/// The distinct ports in a node's `<device>` entries for one fence device.
fn ports(entries: &[&Element]) -> Vec<String> {
    let mut all: Vec<String> = Vec::new();
    for port in entries.iter().filter_map(|entry| entry.get("port").or(entry.get("plug"))) {
        if all.iter().all(|other| other != port) {
            all.push(port.into());
        }
    }
    all
}

/// The nodes that a device fences, each with its comma-separated ports. The port list is empty if the only port is the node's name.
fn fenced_hosts(conf: &Draft, name: &str) -> NameValuePairs {
    let host = |(node, entries): (&str, Vec<&Element>)| {
        (node.to_owned(), Some(ports(&entries).join(",")).filter(|ports| ports != node).unwrap_or_default())
    };
    conf.fenced_by(name).into_iter().map(host).collect()
}

/// The parameters of a device, as Pacemaker would express them.
pub fn parameters(conf: &Draft, name: &str) -> NameValuePairs {
    let mut all = conf.device(name).map(|device| attributes(device, &["name", "agent"])).unwrap_or_default();
    let hosts = fenced_hosts(conf, name);
    let delay = |(node, entries): (&str, Vec<&Element>)| {
        Some(format!("{node}:{}", entries.iter().find_map(|entry| entry.get("delay"))?))
    };
    let delays: Vec<String> = conf.fenced_by(name).into_iter().filter_map(delay).collect();

    let mapped = hosts.iter().filter(|(_, port)| !port.is_empty());
    let map: Vec<String> = mapped.map(|(node, port)| format!("{node}:{port}")).collect();

    if !delays.is_empty() {
        all.push((PCMK_DELAY_BASE.into(), delays.join(";")));
    }

    if map.len() < hosts.len() {
        all.push((
            "pcmk_host_list".into(),
            hosts.iter().map(|(node, _)| &**node).collect::<Vec<_>>().join(","),
        ));
    }

    if !map.is_empty() {
        all.push(("pcmk_host_map".into(), map.join(";")));
    }
    all
}

/// Converts a Pacemaker duration to whole seconds, the unit of a device's `delay`.
fn seconds(time: &str) -> Result<String> {
    match ha_conf::rm::duration_ms(time) {
        _ if time.is_empty() => Ok(String::new()),
        Some(ms) => Ok(ms.div_ceil(1000).to_string()),
        None => refuse(format!(
            "invalid duration '{time}' in {PCMK_DELAY_BASE}: expected a value such as 5s or NODE:5s;NODE:0"
        )),
    }
}

impl CommandAttempt<'_> {
    /// Creates a device with `agent`, or changes the existing device.
    pub fn set_stonith(
        &mut self,
        name: &str,
        agent: &str,
        given: NameValuePairs,
        mut meta: NameValuePairs,
        has_ops: bool,
    ) -> Result {
        let unfences = match take_pair(&mut meta, "provides").as_deref() {
            None | Some("") => false,
            Some("unfencing") => true,
            Some(other) => {
                return refuse(format!("invalid value '{other}' for provides: expected 'unfencing'"));
            }
        };

        if let Some((name, _)) = meta.first() {
            return refuse(format!(
                "meta attribute {name} is not supported: a fence device does not run as a resource"
            ));
        }

        if has_ops {
            self.report
                .warn_omitted("ignoring op: it has no effect on a fence device; use `plinth fence --drill` to test the devices");
        }

        self.set_device(name, agent, given, unfences)
    }

    /// Sets a device's agent, parameters and nodes, and validates them. `unfences` means that the device is also used for
    /// unfencing.
    fn set_device(&mut self, name: &str, agent: &str, mut given: NameValuePairs, unfences: bool) -> Result {
        let hosts = self.hosts(name, &mut given)?;
        let delays = self.delays(name, &mut given)?;
        let action = take_pair(&mut given, "pcmk_reboot_action");
        given.extend(action.map(|action| ("action".into(), action)));

        for (ignored, _) in given.extract_if(.., |(name, _)| name.starts_with("pcmk_")) {
            self.report.warn_omitted(format!(
                "ignoring {ignored}: it has no effect; fencing is controlled by fence_daemon and the device's settings"
            ));
        }

        let device = self.conf.device_mut(name);
        device.set("agent", agent);
        assign(device, &given, &["name", "agent"])?;

        let mut errors = Vec::new();
        let metadata = match self.host.fence_agent(agent) {
            AgentProbe::Metadata(metadata) => Some(metadata),
            AgentProbe::NoMetadata => None,
            AgentProbe::Missing(reason) => {
                self.report_forceable(
                    format!(
                        "Agent 'stonith:{agent}' is not installed or does not provide valid metadata: {reason}"
                    ),
                    &mut errors,
                );
                None
            }
        };

        let unfences = unfences
            || self.conf.unfences(name)
            || metadata
                .as_ref()
                .is_some_and(|metadata| metadata.actions.iter().any(|a| a.name == "on" && a.automatic));

        // As in Pacemaker, an agent that needs a plug is given the node's name.
        let has_shared_port =
            self.conf.device(name).is_some_and(|device| device.get("port").or(device.get("plug")).is_some());
        let wants_port = !has_shared_port
            && metadata.as_ref().is_some_and(|metadata| {
                metadata.parameters.iter().any(|p| p.name == "plug" || (p.name == "port" && p.required))
            });

        self.set_fenced_hosts(name, &hosts, wants_port, unfences)?;
        delays.map_or(Ok(()), |delays| self.set_fence_delays(name, &delays))?;

        if let Some(metadata) = metadata {
            self.check_device(name, &metadata, &given, &mut errors);
        }

        if errors.is_empty() {
            self.check_requests(name, &mut errors)?;
        }

        refuse_all(errors)
    }

    /// Sets the nodes that a device fences. A node's settings for the device stay unchanged, unless its port changes.
    fn set_fenced_hosts(
        &mut self,
        name: &str,
        hosts: &NameValuePairs,
        wants_port: bool,
        unfences: bool,
    ) -> Result {
        let begins_unfencing = unfences && !self.conf.unfences(name);
        for node in self.node_names() {
            let Some(wanted) = value_of(hosts, &node) else {
                self.conf.remove_device_from_node(&node, name);
                continue;
            };

            let entries = self.conf.fenced_by(name).into_iter().find(|(fenced_node, _)| *fenced_node == node);
            let entries = entries.map(|(_, entries)| entries).unwrap_or_default();
            let current = ports(&entries);
            let has_plug = entries.iter().any(|entry| entry.get("plug").is_some());
            let is_same = !entries.is_empty()
                && (current.join(",") == wanted || (wanted.is_empty() && current == [&*node]));

            let port = match current.len() {
                _ if is_same && !begins_unfencing => continue,
                2.. => {
                    return refuse(format!(
                        "{node} uses several ports ({}) of '{name}', each in a separate entry; edit cluster.conf to change them",
                        current.join(", ")
                    ));
                }
                _ if is_same => current.concat(),
                _ if wanted.is_empty() && wants_port => node.clone(),
                _ => wanted.to_owned(),
            };

            self.conf.set_node_fence_device(
                &node,
                name,
                &[(if has_plug { "plug" } else { "port" }, &port)],
                unfences,
            );
        }

        Ok(())
    }

    /// If `pcmk_delay_base` has changed, returns its per-node delays. A delay for all nodes stays in `given`.
    fn delays(&self, name: &str, given: &mut NameValuePairs) -> Result<Option<NameValuePairs>> {
        let Some(time) = take_pair(given, PCMK_DELAY_BASE) else { return Ok(None) };
        if value_of(&parameters(&self.conf, name), PCMK_DELAY_BASE) == Some(&time) {
            return Ok(None);
        }

        let is_map = time.contains(':');
        let for_all = seconds(if is_map { "" } else { &time })?;
        if !for_all.is_empty() || value_of(given, "delay").is_none() {
            given.push(("delay".into(), for_all));
        }

        let parse_entry = |entry: &str| {
            let (node, time) = entry.split_once(':').unwrap_or((entry, ""));
            Ok((self.node(node)?, seconds(time)?))
        };

        time.split([';', ' ', '\t'])
            .filter(|entry| is_map && !entry.is_empty())
            .map(parse_entry)
            .collect::<Result<_>>()
            .map(Some)
    }

    fn set_fence_delays(&mut self, name: &str, delays: &NameValuePairs) -> Result {
        let hosts = fenced_hosts(&self.conf, name);
        if let Some((node, _)) = delays.iter().find(|(node, _)| value_of(&hosts, node).is_none()) {
            return refuse(format!("{PCMK_DELAY_BASE} names {node}, which '{name}' does not fence"));
        }

        for (node, _) in &hosts {
            self.conf.set_node_fence_device(
                node,
                name,
                &[("delay", value_of(delays, node).unwrap_or_default())],
                false,
            );
        }

        Ok(())
    }

    fn node_names(&self) -> Vec<String> {
        self.conf.nodes().map(|node| node.text("name").to_owned()).collect()
    }

    /// Returns the nodes that the device should fence, each with its port, if any. If `given` omits `pcmk_host_list` or
    /// `pcmk_host_map`, the omitted parameter keeps its current value.
    fn hosts(&self, name: &str, given: &mut NameValuePairs) -> Result<NameValuePairs> {
        let [list, map] = ["pcmk_host_list", "pcmk_host_map"].map(|name| take_pair(given, name));
        take_pair(given, "pcmk_host_check");

        let all: NameValuePairs = self.node_names().into_iter().map(|node| (node, String::new())).collect();
        let current = fenced_hosts(&self.conf, name);
        if list.is_none() && map.is_none() {
            return Ok(if self.conf.device(name).is_some() { current } else { all });
        }

        let mut hosts: NameValuePairs =
            current.iter().filter(|(_, port)| map.is_none() && !port.is_empty()).cloned().collect();

        for entry in map.unwrap_or_default().split([';', ' ', '\t']).filter(|entry| !entry.is_empty()) {
            let Some((node, port)) = entry.split_once([':', '=']) else {
                return refuse(format!(
                    "'{entry}' in pcmk_host_map has no port: expected NODE:PORT;NODE:PORT"
                ));
            };
            hosts.push((self.node(node)?, port.into()));
        }

        // Keep the current host list, unless the device fences all nodes, which is equivalent to having no list.
        if list.is_none() && current != all {
            let is_emptied = hosts.is_empty();
            let listed = current.into_iter().filter(|(_, port)| port.is_empty() || is_emptied);
            hosts.extend(listed.map(|(node, _)| (node, String::new())));
        }

        for node in list.unwrap_or_default().split([',', ';', ' ', '\t']).filter(|node| !node.is_empty()) {
            hosts.push((self.node(node)?, String::new()));
        }

        Ok(if hosts.is_empty() { all } else { hosts })
    }

    /// Checks that the daemon can build a request for the device. Otherwise the error would show only when a node fails.
    fn check_requests(&mut self, name: &str, errors: &mut Vec<String>) -> Result {
        let Ok(conf) = ha_conf::parse(&self.conf.text()?) else { return Ok(()) };
        let entries = conf.nodes.iter().flat_map(|node| &node.methods).flat_map(|method| &method.devices);
        if let Some(reason) =
            entries.filter(|entry| entry.name == name).find_map(|entry| conf.request(entry).err())
        {
            self.report_forceable(format!("'{name}' would never be able to fence: {reason}"), errors);
        }

        Ok(())
    }

    fn check_device(
        &mut self,
        name: &str,
        agent: &FenceAgentMetadata,
        given: &NameValuePairs,
        errors: &mut Vec<String>,
    ) {
        let is_known = |name: &str| {
            DAEMON_PARAMETERS.contains(&name)
                || agent.parameters.iter().any(|p| p.name.replace('-', "_") == name.replace('-', "_"))
        };

        let unknown: Vec<&str> = given
            .iter()
            .filter(|(name, value)| !value.is_empty() && !is_known(name))
            .map(|(name, _)| name.as_str())
            .collect();

        if !unknown.is_empty() {
            let allowed = quoted(agent.parameters.iter().map(|parameter| parameter.name.as_str()));
            self.report_forceable(
                format!(
                    "invalid stonith option{} {}, allowed options are: {allowed}",
                    plural(unknown.len()),
                    quoted(unknown)
                ),
                errors,
            );
        }

        let mut all: ha_conf::Parameters = parameters(&self.conf, name).into_iter().collect();
        all.extend(["port", "plug"].map(|of_node| (of_node.to_owned(), String::new())));
        all.extend(
            self.conf.fenced_by(name).into_iter().flat_map(|(_, entries)| attributes(entries[0], &[])),
        );

        let missing = agent.missing(&all);
        if !missing.is_empty() {
            let s = plural(missing.len());
            let are = if missing.len() == 1 { "is" } else { "are" };
            self.report_forceable(
                format!("required stonith option{s} {} {are} missing", quoted(missing)),
                errors,
            );
        }
    }
}

/// Why a node was not fenced.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("node '{0}' does not exist")]
    UnknownNode(String),
    #[error("unable to fence '{0}': no device is configured to fence it")]
    NoDevice(String),
    #[error("unable to fence '{0}': {1}")]
    Failed(String, String),
    #[error(
        "unable to fence '{0}': timed out waiting for a result; run `fence_tool ls` to see what fencing is waiting for"
    )]
    TimedOut(String),
}

/// Requests that a node be fenced, and waits for the first result. The cluster keeps trying after a failure or a timeout.
pub fn fence_node(root: &Root, name: &str, timeout: Duration) -> Result<(), FenceError> {
    let cluster = tool::query::<GetClusterStatus>(root)?;
    let node = cluster.nodes.iter().find(|node| base::text::same_name(&node.name, name));
    let node = node.ok_or_else(|| FenceError::UnknownNode(name.into()))?;
    if node.methods.is_empty() {
        return Err(FenceError::NoDevice(name.into()));
    }

    let last = || -> Result<_, CallError> {
        let domain: FenceDomain = tool::request::<GetFenceStatus>(root, &(), SHORT_REQUEST_TIMEOUT)?;
        Ok(domain.history.into_iter().rfind(|record| record.node == node.id))
    };
    let before = last()?;
    tool::request::<FenceNode>(root, &NodeRequest { node: node.name.clone() }, LONG_REQUEST_TIMEOUT)?;

    let new_record = || last().map(|last| last.filter(|record| Some(record) != before.as_ref()));
    match tool::wait_for(Some(timeout), new_record)? {
        Some(record) if record.success => Ok(()),
        Some(record) => Err(FenceError::Failed(name.into(), record.error.unwrap_or(record.by))),
        None => Err(FenceError::TimedOut(name.into())),
    }
}

/// Whether a fence leaves `node` off, or cut off from its storage, whichever method succeeds.
pub fn stays_off(conf: &ClusterConf, node: &ClusterNode) -> bool {
    let is_off = |request: FenceDeviceRequest| match request.action {
        None => ha_conf::is_storage_fence_agent(ha_conf::agent_name(&request.parameters)),
        Some(action) => action == FenceAction::Off,
    };

    let methods = node.methods.iter().filter(|method| conf.is_automatic(method));
    methods.flat_map(|method| &method.devices).all(|device| conf.request(device).is_ok_and(is_off))
}

impl Session<'_, '_> {
    /// Fences a node, and reports the result.
    pub fn fence(&mut self, name: &str) -> Result {
        match fence_node(&self.t.root, name, DEFAULT_WAIT_TIMEOUT) {
            Ok(()) => {
                self.report.add_message(format!("Node: {name} fenced"));
                Ok(())
            }
            Err(FenceError::Call(error)) => Err(error.into()),
            Err(error) => refuse(error.to_string()),
        }
    }

    /// Asks the user for confirmation, unless the command is forced.
    pub fn confirm_unless_forced(&mut self, prompt: &str) -> Result {
        self.require_live_cluster()?;
        let is_yes = |reply: String| ["y", "yes"].contains(&reply.to_lowercase().as_str());
        if self.options.force || self.t.prompt(&format!("{prompt} [y/N] ")).is_some_and(is_yes) {
            Ok(())
        } else {
            refuse("Canceled")
        }
    }

    /// Confirms manually that a node is off.
    pub fn confirm_fenced(&mut self, name: &str) -> Result {
        self.confirm_unless_forced(&format!(
            "If {name} is still running and can access its disks, confirming will destroy data. Is it powered off?"
        ))?;

        tool::request::<AcknowledgeFence>(
            &self.t.root,
            &NodeRequest { node: name.into() },
            LONG_REQUEST_TIMEOUT,
        )?;

        self.report.add_message(format!("Node: {name} confirmed fenced"));
        Ok(())
    }
}
