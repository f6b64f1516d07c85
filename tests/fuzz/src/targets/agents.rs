//! What resource agents say of themselves: any text is read or refused.

use ha_agents::Metadata;

use crate::Target;

/// The output of `meta-data`.
pub const TARGET: Target =
    Target { name: "agents", about: "the descriptions of resource agents", input_bytes_max: 8192, run };

fn run(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    match Metadata::parse(&text) {
        Ok(agent) => assert!(agent.parameters.len() + agent.actions.len() <= text.matches("name").count()),
        Err(why) => assert!(!why.is_empty()),
    }
}
