//! Lists the agents installed on a node and reads their metadata.

use std::collections::BTreeSet;
use std::path::Path;

use base::Root;

use crate::agents::description::{
    BUILT_IN, DescribeError, PROVIDER, describe_by_name, has_ocf_program, is_program, ocf_agent_dir,
};
use crate::agents::kind::{HEARTBEAT_SCRIPT_DIR, INIT_SCRIPT_DIR, is_name};
use crate::agents::metadata::OcfMetadata;
use crate::agents::{stock, systemd};

/// The stock agents whose scripts are never used.
const ALWAYS_BUILT_IN: [&str; 2] = ["ocf:linbit:drbd", "ocf:pacemaker:controld"];

/// The supported agent standards.
pub fn standards() -> &'static [&'static str] {
    &["heartbeat", "lsb", "ocf", "service", "systemd"]
}

fn entries(directory: &Path, matches: fn(&Path) -> bool) -> impl Iterator<Item = String> + use<> {
    let all = std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .filter(move |entry| matches(&entry.path()));
    all.filter_map(|entry| entry.file_name().into_string().ok()).filter(|name| is_name(name))
}

/// The providers and names of the stock agents that work without their scripts.
fn stock_agents() -> impl Iterator<Item = (&'static str, &'static str)> {
    stock::names().chain(ALWAYS_BUILT_IN).filter_map(|agent| agent.strip_prefix("ocf:")?.split_once(':'))
}

/// Whether `agent` is a program or a unit on this node, as opposed to being only built in.
pub fn is_installed(root: &Root, agent: &str) -> bool {
    match agent.split(':').collect::<Vec<_>>()[..] {
        [standard, name] => list(root, standard, None).iter().any(|installed| installed == name),
        _ => has_ocf_program(root, agent),
    }
}

/// The OCF agent providers, sorted.
pub fn providers(root: &Root) -> Vec<String> {
    let built_in = stock_agents().map(|(provider, _)| provider).chain([PROVIDER]).map(str::to_owned);
    let all: BTreeSet<String> = entries(&ocf_agent_dir(root), Path::is_dir).chain(built_in).collect();
    all.into_iter().collect()
}

/// The sorted names of a standard's agents. For OCF, `provider` restricts the list to one provider.
pub fn list(root: &Root, standard: &str, provider: Option<&str>) -> Vec<String> {
    let mut all = BTreeSet::new();
    let is_wanted = |name: &String| standard == "ocf" && provider.is_none_or(|wanted| wanted == name);
    for provider in providers(root).into_iter().filter(is_wanted) {
        all.extend(entries(&ocf_agent_dir(root).join(&provider), is_program));
        all.extend(stock_agents().filter(|(of, _)| *of == provider).map(|(_, name)| name.to_owned()));

        if provider == PROVIDER {
            all.extend(
                BUILT_IN.iter().map(|(name, _)| *name).chain(["Filesystem", "drbd"]).map(str::to_owned),
            );
        }
    }

    if standard == "heartbeat" {
        all.extend(entries(&root.join(HEARTBEAT_SCRIPT_DIR), is_program));
    }

    if matches!(standard, "lsb" | "service") {
        all.extend(entries(&root.join(INIT_SCRIPT_DIR), is_program));
    }

    if matches!(standard, "systemd" | "service") {
        let units =
            systemd::UNIT_DIRS.iter().flat_map(|directory| entries(&root.join(directory), Path::is_file));
        all.extend(units.filter_map(|unit| match unit.rsplit_once('.')? {
            (name, "service") => Some(name.to_owned()),
            (_, "socket" | "mount" | "timer" | "path") => Some(unit),
            _ => None,
        }));
    }

    all.into_iter().collect()
}

/// Returns the metadata of `agent`, which is named as in a `primitive`.
pub fn describe(root: &Root, agent: &str) -> Result<OcfMetadata, DescribeError> {
    stock::find(agent).map_or_else(|| describe_by_name(root, agent), |agent| agent.describe(root))
}
