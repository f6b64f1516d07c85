//! The resource agents that run inside the daemon: for a replica's role, a target and its LUNs.
//!
//! ```text
//!   replica promoted ─▶ target, closed ─▶ LUNs ─▶ the last LUN opens the target ─▶ address ─▶ old sessions are reset
//!                                                                                                  ▲
//!                          previous owner: its list of connections ── group "targets" ─────────────┘
//! ```

mod check;
mod configured;
mod connections;
mod parameters;
mod portals;
mod replica;
mod target;
mod tickle;

use std::sync::{Arc, Mutex, Weak};

use ha_agents::BuiltInAgent;
use ha_manager::agent::{AgentCall, AgentOutcome, OcfCode};

pub use self::check::check;
pub use self::connections::ask_away;
pub use self::replica::with_device;
use super::context::NodeContext;

/// The agent for a target that runs as a cluster service.
pub const TARGET_AGENT: &str = "ocf:plinth:iSCSITarget";
/// The agent for a LUN.
const LUN_AGENT: &str = "ocf:plinth:iSCSILogicalUnit";

/// Creates this node's built-in agents.
pub fn built_in(context: &Arc<NodeContext>) -> Vec<Arc<dyn BuiltInAgent>> {
    configured::announce(context);
    vec![Arc::new(StorageAgents { context: Arc::downgrade(context), targets: Mutex::default() })]
}

struct StorageAgents {
    context: Weak<NodeContext>,
    /// Held during any operation on a target or LUN, because whether a target is open depends on all of its LUNs.
    targets: Mutex<()>,
}

impl BuiltInAgent for StorageAgents {
    fn serves(&self, agent: &str) -> bool {
        [TARGET_AGENT, LUN_AGENT].contains(&agent) || super::replicas::services::AGENTS.contains(&agent)
    }

    fn run(&self, call: &AgentCall) -> AgentOutcome {
        let Some(context) = self.context.upgrade() else {
            return AgentOutcome::because(OcfCode::Error, "the daemon is ending");
        };
        let done = match call.agent.as_str() {
            TARGET_AGENT | LUN_AGENT => target::run(&context, call, &self.targets),
            _ => replica::run(&context, call),
        };
        done.unwrap_or_else(|failed| failed)
    }
}

/// A failure after which the same node may retry.
fn error(why: impl AsRef<str>) -> AgentOutcome {
    AgentOutcome::because(OcfCode::Error, why.as_ref())
}
