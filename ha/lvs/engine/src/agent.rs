//! The resource agent `ocf:plinth:LVS`. Its start operation waits until this node's director is ready, so that virtual addresses
//! ordered after it do not receive connections too early.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Root;
use ha_conf::rm::Operation;
use ha_engine::agents::{AgentCall, AgentOutcome, BuiltInAgent, OcfCode, StartMarker};

use crate::Engine;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The built-in resource agent `ocf:plinth:LVS`.
pub struct LvsAgent {
    /// The configuration root.
    pub root: Root,
    /// Returns the load balancer engine, or `None` if it has not started yet.
    pub engine: Box<dyn Fn() -> Option<Arc<Engine>> + Send + Sync>,
}

impl LvsAgent {
    /// Waits until the director is running and, if `until_ready` is set, until it is ready.
    fn wait(&self, call: &AgentCall, until_ready: bool) -> Result<(), AgentOutcome> {
        let began = Instant::now();
        let limit = Duration::from_millis(call.timeout_ms);
        while began.elapsed() < limit {
            if let Some(engine) = (self.engine)() {
                if let Some(reason) = engine.not_forwarding_reason() {
                    return Err(AgentOutcome::because(OcfCode::Error, &reason));
                }
                if !until_ready || engine.is_ready() {
                    return Ok(());
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }

        Err(AgentOutcome::because(
            OcfCode::Error,
            "timed out waiting for the initial connection sync from the other directors",
        ))
    }
}

impl BuiltInAgent for LvsAgent {
    fn serves(&self, agent: &str) -> bool {
        agent == "ocf:plinth:LVS"
    }

    fn run(&self, call: &AgentCall) -> AgentOutcome {
        let started = StartMarker::of(&self.root, call);
        let result = match call.operation {
            Operation::Start => self.wait(call, true).and_then(|()| started.set(true)),
            Operation::Stop => started.set(false),
            Operation::Monitor if started.is() => self.wait(call, false),
            Operation::Monitor => Err(AgentOutcome::of(OcfCode::NotRunning)),
            _ => Err(AgentOutcome::because(
                OcfCode::Unimplemented,
                "only start, monitor and stop are supported",
            )),
        };

        result.err().unwrap_or(AgentOutcome::of(OcfCode::Ok))
    }
}
