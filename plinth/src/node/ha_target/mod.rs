//! The resource agents that run inside the daemon: for a replica's role, a target and its LUNs.
//!
//! ```text
//!   replica promoted ─▶ target, closed ─▶ LUNs ─▶ the last LUN opens the target ─▶ address ─▶ old sessions are reset
//!                                                                                                  ▲
//!                          previous owner: its list of connections ── group "targets" ─────────────┘
//! ```

mod check;
mod configured;
mod parameters;
mod portals;
mod replica;
mod sessions;
mod target;
mod tickle;

use std::sync::{Arc, Mutex, Weak};

use ha_agents::BuiltIn;
use ha_manager::agent::{Call, Code, Outcome};

pub use self::check::check;
pub use self::replica::with_device;
pub use self::sessions::ask_away;
use super::context::Context;

/// The agent for a target that runs as a cluster service.
pub const TARGET: &str = "ocf:plinth:iSCSITarget";
/// The agent for a LUN.
const UNIT: &str = "ocf:plinth:iSCSILogicalUnit";

/// Creates this node's built-in agents.
pub fn built_in(context: &Arc<Context>) -> Vec<Arc<dyn BuiltIn>> {
    configured::announce(context);
    vec![Arc::new(Agents { context: Arc::downgrade(context), targets: Mutex::default() })]
}

struct Agents {
    context: Weak<Context>,
    /// Held during any operation on a target or LUN, because whether a target is open depends on all of its LUNs.
    targets: Mutex<()>,
}

impl BuiltIn for Agents {
    fn serves(&self, agent: &str) -> bool {
        [TARGET, UNIT].contains(&agent) || replica::AGENTS.contains(&agent)
    }

    fn run(&self, call: &Call) -> Outcome {
        let Some(context) = self.context.upgrade() else {
            return Outcome::because(Code::Error, "the daemon is ending");
        };
        let done = match call.agent.as_str() {
            TARGET | UNIT => target::run(&context, call, &self.targets),
            _ => replica::run(&context, call),
        };
        done.unwrap_or_else(|failed| failed)
    }
}

/// A failure after which the same node may retry.
fn error(why: impl AsRef<str>) -> Outcome {
    Outcome::because(Code::Error, why.as_ref())
}
