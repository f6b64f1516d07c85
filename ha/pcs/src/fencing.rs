//! pacemaker's fence devices, which say whom they fence, as those of cluster.conf.

use std::time::Instant;

use ha_conf::Known;
use ha_conf::agent::Metadata;
use ha_conf::draft::Draft;
use ha_node::api::{FenceDomain, Whom};
use serde_json::{Value, json};
use tool::{PAUSE, QUICK, SLOW};

use crate::error::{NOT_RUNNING, Result, plural, quoted, refuse, refuse_all};
use crate::running::LONG;
use crate::session::Session;
use crate::words::{Pairs, assign, attributes, take, value_of};
use crate::work::Work;

/// What the daemon itself takes from a device, whatever its agent is.
const OWN: [&str; 3] = ["action", "delay", "timeout"];
/// pacemaker's names for two of these.
const RENAMED: [(&str, &str); 2] = [("pcmk_delay_base", "delay"), ("pcmk_reboot_action", "action")];

/// The parameters of a device as pacemaker would have them.
pub fn parameters(conf: &Draft, name: &str) -> Pairs {
    let mut all = conf.device(name).map(|device| attributes(device, &["name", "agent"])).unwrap_or_default();
    let nodes = conf.fenced_by(name);
    let port = |(node, used): &(&str, &ha_conf::draft::Element)| {
        used.get("port").or(used.get("plug")).filter(|port| port != node).map(|port| format!("{node}:{port}"))
    };
    let map: Vec<String> = nodes.iter().filter_map(port).collect();
    if map.len() < nodes.len() {
        all.push((
            "pcmk_host_list".into(),
            nodes.iter().map(|(node, _)| *node).collect::<Vec<_>>().join(","),
        ));
    }
    if !map.is_empty() {
        all.push(("pcmk_host_map".into(), map.join(";")));
    }
    all
}

impl Work<'_> {
    /// Makes a device of `agent`, or changes the one that is there.
    pub fn set_stonith(
        &mut self,
        name: &str,
        agent: &str,
        given: Pairs,
        mut meta: Pairs,
        has_ops: bool,
    ) -> Result {
        let unfences = take(&mut meta, "provides").is_some_and(|what| what == "unfencing");
        if let Some((name, _)) = meta.first() {
            return refuse(format!(
                "a fence device is no resource that runs somewhere: it has no meta attribute {name}"
            ));
        }
        if has_ops {
            self.report.warn("op has no effect, and is left out: `plinth fence --drill` tries the devices");
        }
        self.set_device(name, agent, given, unfences)
    }

    /// `unfences`: nodes are let in by it.
    fn set_device(&mut self, name: &str, agent: &str, mut given: Pairs, unfences: bool) -> Result {
        let is_new = self.conf.device(name).is_none();
        let hosts = self.hosts(&mut given)?;
        for (theirs, ours) in RENAMED {
            given.iter_mut().filter(|(name, _)| name == theirs).for_each(|(name, _)| *name = ours.into());
        }
        for (idle, _) in given.extract_if(.., |(name, _)| name.starts_with("pcmk_")) {
            self.report.warn(format!(
                "{idle} has no effect, and is left out: nodes are fenced as fence_daemon and the device say"
            ));
        }
        let device = self.conf.device_mut(name);
        device.set("agent", agent);
        assign(device, &given, &["name", "agent"])?;
        let mut errors = Vec::new();
        let told = match self.around.fence_agent(agent) {
            Known::Told(metadata) => Some(metadata),
            Known::Silent => None,
            Known::Missing(why) => {
                self.doubt(
                    format!(
                        "Agent 'stonith:{agent}' is not installed or does not provide valid metadata: {why}"
                    ),
                    &mut errors,
                );
                None
            }
        };
        let unfences = unfences
            || self.conf.unfences(name)
            || told.as_ref().is_some_and(|told| told.actions.iter().any(|a| a.name == "on" && a.automatic));
        let all: Vec<String> = self.conf.nodes().map(|node| node.text("name").to_owned()).collect();
        // As pacemaker does, an agent that wants to know a plug is told the node's name.
        let shared =
            self.conf.device(name).is_some_and(|device| device.get("port").or(device.get("plug")).is_some());
        let wants_port = !shared
            && told.as_ref().is_some_and(|told| {
                told.parameters.iter().any(|p| p.name == "plug" || (p.name == "port" && p.required))
            });
        if let Some(hosts) =
            hosts.or_else(|| is_new.then(|| all.iter().map(|node| (node.clone(), String::new())).collect()))
        {
            for node in &all {
                match value_of(&hosts, node) {
                    None => self.conf.spare(node, name),
                    Some("") => self.conf.fence_by(
                        node,
                        name,
                        &[("port", if wants_port { node } else { "" })],
                        unfences,
                    ),
                    Some(port) => self.conf.fence_by(node, name, &[("port", port)], unfences),
                }
            }
        }
        if let Some(told) = told {
            self.check_device(name, &told, &given, &mut errors);
        }
        refuse_all(errors)
    }

    /// The nodes of `pcmk_host_list` and `pcmk_host_map`, each with its port or none; none where neither is given.
    fn hosts(&self, given: &mut Pairs) -> Result<Option<Pairs>> {
        let [list, map] = ["pcmk_host_list", "pcmk_host_map"]
            .map(|name| take(given, name).filter(|value| !value.is_empty()));
        take(given, "pcmk_host_check");
        if list.is_none() && map.is_none() {
            return Ok(None);
        }
        let mut hosts = Pairs::new();
        for entry in map.unwrap_or_default().split([';', ' ', '\t']).filter(|entry| !entry.is_empty()) {
            let Some((node, port)) = entry.split_once([':', '=']) else {
                return refuse(format!(
                    "'{entry}' in pcmk_host_map has no port; NODE:PORT;NODE:PORT is right"
                ));
            };
            hosts.push((self.node(node)?, port.into()));
        }
        for node in list.unwrap_or_default().split([',', ';', ' ', '\t']).filter(|node| !node.is_empty()) {
            hosts.push((self.node(node)?, String::new()));
        }
        Ok(Some(hosts))
    }

    fn check_device(&mut self, name: &str, agent: &Metadata, given: &Pairs, errors: &mut Vec<String>) {
        let knows = |name: &str| {
            OWN.contains(&name)
                || agent.parameters.iter().any(|p| p.name.replace('-', "_") == name.replace('-', "_"))
        };
        let unknown: Vec<&str> = given
            .iter()
            .filter(|(name, value)| !value.is_empty() && !knows(name))
            .map(|(name, _)| name.as_str())
            .collect();
        if !unknown.is_empty() {
            let allowed = quoted(agent.parameters.iter().map(|parameter| parameter.name.as_str()));
            self.doubt(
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
        all.extend(self.conf.fenced_by(name).into_iter().flat_map(|(_, used)| attributes(used, &[])));
        let missing = agent.missing(&all);
        if !missing.is_empty() {
            let (s, are) = (plural(missing.len()), if missing.len() == 1 { "is" } else { "are" });
            self.doubt(format!("required stonith option{s} {} {are} missing", quoted(missing)), errors);
        }
    }
}

impl Session<'_, '_> {
    /// Has a node fenced, and waits for the first thing that comes of it.
    pub fn fence(&mut self, name: &str) -> Result {
        let cluster = self.cluster()?.ok_or_else(|| NOT_RUNNING.to_owned())?;
        let node = cluster.nodes.iter().find(|node| base::text::same_name(&node.name, name));
        let node = node.ok_or_else(|| format!("node '{name}' does not exist"))?;
        if node.methods.is_empty() {
            return refuse(format!("unable to fence '{name}': no device fences it"));
        }
        let last = |session: &Self| -> Result<_> {
            let domain: FenceDomain = session.t.ask("fence.status", &json!({}), QUICK)?;
            Ok(domain.history.into_iter().rfind(|record| record.node == node.id))
        };
        let (before, begin) = (last(self)?, Instant::now());
        self.t.ask::<Value>("fence.node", &Whom { node: node.name.clone() }, SLOW)?;
        while begin.elapsed() < LONG {
            match last(self)?.filter(|record| Some(record) != before.as_ref()) {
                Some(record) if record.success => {
                    self.report.say(format!("Node: {name} fenced"));
                    return Ok(());
                }
                Some(record) => {
                    return refuse(format!("unable to fence '{name}': {}", record.why.unwrap_or(record.by)));
                }
                None => std::thread::sleep(PAUSE),
            }
        }
        refuse(format!(
            "unable to fence '{name}': nothing has come of it; `fence_tool ls` shows what it waits for"
        ))
    }

    /// Asks, unless it is forced.
    pub fn consent(&mut self, question: &str) -> Result {
        self.in_earnest()?;
        let is_yes = |answer: String| ["y", "yes"].contains(&answer.to_lowercase().as_str());
        if self.mode.force || self.t.answer(&format!("{question} [y/N] ")).is_some_and(is_yes) {
            Ok(())
        } else {
            refuse("Canceled")
        }
    }

    /// Says that a node is off.
    pub fn confirm(&mut self, name: &str) -> Result {
        self.consent(&format!(
            "Where {name} still runs and reaches its disks, this destroys data. Is it off?"
        ))?;
        self.t.ask::<Value>("fence.acknowledge", &Whom { node: name.into() }, SLOW)?;
        self.report.say(format!("Node: {name} confirmed fenced"));
        Ok(())
    }
}
