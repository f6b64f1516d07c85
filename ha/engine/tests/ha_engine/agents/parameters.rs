//! Every parameter that a built-in agent accepts is read by it, or listed in the manual as having no effect.

use base::Root;
use ha_conf::rm::ResourceType;

const MANUAL: &str = include_str!("../../../../../docs/reference/resource-agents.md");
const ADDRESS: &str = include_str!("../../../src/agents/address/spec.rs");
const FILESYSTEM: &str = include_str!("../../../src/agents/filesystem.rs");
const VOLUMES: &str = include_str!("../../../../../clvm/engine/src/daemon/agent.rs");
const TARGET: &str = include_str!("../../../../../pool/engine/src/ha_target/agents/parameters.rs");

#[test]
fn every_parameter_is_read_or_documented_as_ignored() {
    let (_, table) = MANUAL.split_once("## Parameters without effect").unwrap();
    let mut unread = Vec::new();

    for (agent, source) in [
        ("ip", ADDRESS),
        ("IPaddr2", ADDRESS),
        ("fs", FILESYSTEM),
        ("clusterfs", FILESYSTEM),
        ("netfs", FILESYSTEM),
        ("lvm", VOLUMES),
        ("LVM-activate", VOLUMES),
        ("iSCSITarget", TARGET),
        ("iSCSILogicalUnit", TARGET),
    ] {
        let names: Vec<String> =
            match ha_engine::agents::describe(&Root::new("/"), &format!("ocf:plinth:{agent}")) {
                Ok(metadata) => metadata.parameters.into_iter().map(|parameter| parameter.name).collect(),
                Err(_) => ResourceType::of(agent)
                    .attributes()
                    .filter(|name| *name != "name")
                    .map(str::to_owned)
                    .collect(),
            };

        assert!(!names.is_empty(), "{agent}");
        let rows: String = table.lines().filter(|row| row.contains(&format!("`{agent}`"))).collect();

        // The target's agent builds the CHAP parameter names from a `{direction}` placeholder, so expand it for both directions.
        let source =
            ["incoming", "outgoing"].map(|direction| source.replace("{direction}", direction)).concat();
        let is_unread =
            |name: &&String| !source.contains(&format!("\"{name}\"")) && !rows.contains(&format!("`{name}`"));

        unread.extend(names.iter().filter(is_unread).map(|name| format!("{agent} {name}")));
    }

    assert_eq!(unread, [""; 0]);
}
