//! Fuzzes resource agent metadata. Any text must be parsed or rejected.

use ha_engine::agents::OcfMetadata;

use crate::FuzzTarget;

/// The input is the output of `meta-data`.
pub const TARGET: FuzzTarget =
    FuzzTarget { name: "agent-metadata", description: "resource agent metadata", input_bytes_max: 8192, run };

fn run(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    match OcfMetadata::parse(&text) {
        Ok(agent) => assert!(agent.parameters.len() + agent.actions.len() <= text.matches("name").count()),
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}
