//! The resource agents that run inside the daemon: for a replica's role, a target and its LUNs.
//!
//! ```text
//!   replica promoted ─▶ target, closed ─▶ LUNs ─▶ the last LUN opens the target ─▶ address ─▶ old sessions are reset
//!                                                                                                  ▲
//!                          previous owner: its list of connections ── group "targets" ─────────────┘
//! ```

mod check;
mod configured;
mod connection_tracker;
mod connections;
mod host;
mod hung_disks;
mod parameters;
mod portals;
mod replica;
mod scripts;
mod stock;
mod target;
mod tickle;

use std::fmt::Display;
use std::sync::{Arc, Mutex, Weak};

use ha_engine::agents::BuiltInAgent;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};
use replicator_engine::daemon::services;

pub use self::check::{InvalidResource, check};
pub use self::connections::{DrainError, before_close, before_open, drain};
pub use self::host::{AgentState, TargetHost};
pub use self::hung_disks::StopSupervisor;
pub use self::parameters::value_in;
pub use self::portals::read as read_portals;
pub use self::replica::with_device;
pub use self::scripts::is_built_in_target;
pub use self::tickle::ConnectionAddresses;

/// The agent for a target that runs as a cluster service.
pub const TARGET_AGENT: &str = "ocf:plinth:iSCSITarget";
/// The agent for a LUN.
pub const LUN_AGENT: &str = "ocf:plinth:iSCSILogicalUnit";

/// The agent for a storage pool, which has its own target. pool/engine implements it.
pub const POOL_AGENT: &str = "ocf:plinth:pool";

/// Prepares this node to take over targets: it learns their names, and receives their connection lists.
pub fn join_target_group(host: &Arc<dyn TargetHost>) -> std::io::Result<()> {
    host::refresh_targets(&**host);
    connections::listen(host)
}

/// Creates this node's built-in agents.
pub fn built_in(host: &Arc<dyn TargetHost>) -> Vec<Arc<dyn BuiltInAgent>> {
    host::refresh_targets(&**host);
    vec![Arc::new(StorageAgents { host: Arc::downgrade(host), targets: Mutex::default() })]
}

struct StorageAgents {
    host: Weak<dyn TargetHost>,
    /// Held during any operation on a target or LUN, because whether a target is open depends on all of its LUNs.
    targets: Mutex<()>,
}

impl BuiltInAgent for StorageAgents {
    fn serves(&self, agent: &str) -> bool {
        [TARGET_AGENT, LUN_AGENT].contains(&agent) || services::AGENTS.contains(&agent)
    }

    fn run(&self, call: &AgentCall) -> AgentOutcome {
        let Some(host) = self.host.upgrade() else {
            return AgentOutcome::because(OcfCode::Error, "the daemon is shutting down");
        };

        let result = match call.agent.as_str() {
            TARGET_AGENT | LUN_AGENT => target::run(&host, call, &self.targets),
            _ => replica::run(&host, call),
        };

        result.unwrap_or_else(|failed| failed)
    }

    fn replaces_script(&self, call: &AgentCall) -> bool {
        // While the daemon shuts down, `run` reports the error.
        self.host.upgrade().is_none_or(|host| stock::replaces_script(&*host, call))
    }

    fn prepare_script(&self, call: &AgentCall) -> Result<(), AgentOutcome> {
        match self.host.upgrade() {
            Some(host) => stock::prepare_script(host, call),
            // A failed stop would get the node fenced.
            None if call.operation == ha_conf::rm::Operation::Stop => Ok(()),
            None => Err(error("the daemon is shutting down")),
        }
    }

    fn finish_script(&self, call: &AgentCall) {
        if let Some(host) = self.host.upgrade() {
            stock::finish_script(&*host, call);
        }
    }
}

/// A failure after which the same node may retry.
fn error(reason: impl Display) -> AgentOutcome {
    AgentOutcome::because(OcfCode::Error, &reason.to_string())
}
