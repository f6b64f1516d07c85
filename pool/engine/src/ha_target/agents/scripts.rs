//! Whether the installed scripts of the stock agents can run a target on this node.

use ha_conf::rm::Resource;
use ha_engine::agents::{HostProgram, find_program};

use super::parameters::value_in;
use super::{POOL_AGENT, TARGET_AGENT};

/// The stock agent for a target.
pub const STOCK_TARGET_AGENT: &str = "ocf:heartbeat:iSCSITarget";
/// The stock agent for a LUN.
pub const STOCK_LUN_AGENT: &str = "ocf:heartbeat:iSCSILogicalUnit";
/// Each implementation with its tool, in the order in which the scripts look for a default.
const IMPLEMENTATIONS: [(&str, &str); 4] =
    [("iet", "ietadm"), ("tgt", "tgtadm"), ("lio", "lio_node"), ("lio-t", "targetcli")];

type Parameters = [(String, String)];

pub fn has_program(name: &str) -> bool {
    match find_program(name) {
        HostProgram::Missing => false,
        // The scripts for LIO also need its configfs, which Plinth's targetcli does not provide.
        HostProgram::Plinth => name != "targetcli",
        HostProgram::Other => true,
    }
}

/// The implementation that a script would use, or `None` if its tool is missing.
pub fn implementation(parameters: &Parameters, has_program: fn(&str) -> bool) -> Option<&'static str> {
    let requested = value_in(parameters, "implementation");
    let is_usable = |(name, tool): &(&str, &str)| requested.is_none_or(|r| r == *name) && has_program(tool);
    IMPLEMENTATIONS.into_iter().find(is_usable).map(|(name, _)| name)
}

fn is_runnable_with(parameters: &Parameters, has_program: fn(&str) -> bool) -> bool {
    implementation(parameters, has_program)
        .is_some_and(|name| name != "tgt" || value_in(parameters, "tid").is_some())
}

/// Whether the stock script could run a target with these parameters on this node, if it is installed.
pub fn script_can_run(parameters: &Parameters) -> bool {
    is_runnable_with(parameters, has_program)
}

/// Whether `resource` is a target that the built-in agent runs on this node.
pub fn is_built_in_target(root: &base::Root, resource: &Resource) -> bool {
    [TARGET_AGENT, POOL_AGENT].contains(&resource.agent.as_str())
        || resource.agent == STOCK_TARGET_AGENT
            && !(ha_engine::agents::is_installed(root, STOCK_TARGET_AGENT)
                && script_can_run(&resource.parameters))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_needs_its_tool_and_tgt_also_needs_a_tid() {
        let can_run = |words: &str, has_program| {
            let pairs = words.split(' ').filter_map(|word| word.split_once('='));
            is_runnable_with(
                &Vec::from_iter(pairs.map(|(name, value)| (name.into(), value.into()))),
                has_program,
            )
        };

        let only_tgt: fn(&str) -> bool = |tool| tool == "tgtadm";
        let with_lio: fn(&str) -> bool = |tool| tool == "tgtadm" || tool == "targetcli";
        assert!(can_run("tid=1", only_tgt) && can_run("implementation=tgt tid=1", with_lio));
        assert!(can_run("implementation=lio-t", with_lio) && can_run("", |tool| tool == "targetcli"));
        assert!(!can_run("implementation=lio-t tid=1", only_tgt) && !can_run("tid=1", |_| false));
        assert!(!can_run("", with_lio) && !can_run("implementation=tgt", only_tgt));
    }
}
