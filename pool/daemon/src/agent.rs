//! The resource agent that runs a pool on a replica or a shared disk.

use std::time::Duration;

use ha_agents::BuiltInAgent;
use ha_conf::rm::Operation;
use ha_manager::agent::{AgentCall, AgentOutcome, OcfCode};
use ha_target::agents::{self, POOL_AGENT, value_in};
use pool_catalog::{ErrorKind, PoolResult};
use pool_client::operations::PoolKind;

use crate::config::config;
use crate::manager::PoolManager;
use crate::worker::WorkerState;

/// How long a running pool may try to reopen its replica before its monitor fails.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a shared disk, which reports an error only after its own timeouts.
const SHARED_REOPEN_TIMEOUT: Duration = Duration::from_secs(5);

impl PoolManager {
    fn run_agent(&self, call: &AgentCall) -> PoolResult<OcfCode> {
        agents::join_target_group(&(self.host()? as _)).map_err(|e| ErrorKind::Unavailable.error(e))?;
        self.router.start(&self.this)?;

        // Report a failure before the service manager times out.
        let timeout = Duration::from_millis(call.timeout_ms / 10 * 9);
        let name = value_in(&call.parameters, "pool").unwrap_or_default();
        let state = self
            .worker(name)
            .filter(|worker| worker.config().definition.kind.is_clustered())
            .map(|worker| worker.state());

        let reopen_timeout =
            value_in(&call.parameters, "uuid").map_or(REOPEN_TIMEOUT, |_| SHARED_REOPEN_TIMEOUT);

        match (call.operation, state) {
            (Operation::Start, _) => {
                let host = self.host()?;
                let mut config = config(&call.parameters)?;
                if config.definition.kind == PoolKind::Shared {
                    crate::shared_pools::check_fencing(
                        &host.cluster_conf().unwrap_or_default(),
                        &config.definition.device,
                    )?;
                    config.incarnation = host.cluster_incarnation();
                }

                self.forget_released(name)
                    .unwrap_or_else(|error| tracing::warn!(%error, "cannot update the list of local pools"));
                drop(self.start_worker(config)?.wait_until_online(timeout)?);
            }
            (Operation::Stop, Some(_)) => self.stop_worker(name, timeout)?,
            (Operation::Monitor, None | Some(WorkerState::Stopped)) => return Ok(OcfCode::NotRunning),
            (Operation::Monitor, Some(WorkerState::Offline(since, error)))
                if since.elapsed() > reopen_timeout =>
            {
                return Err(error);
            }
            (Operation::Monitor, Some(WorkerState::Draining(error))) => return Err(error),
            (Operation::Monitor | Operation::Stop, _) => {}
            _ => return Ok(OcfCode::Unimplemented),
        }

        Ok(OcfCode::Ok)
    }
}

impl BuiltInAgent for PoolManager {
    fn serves(&self, agent: &str) -> bool {
        agent == POOL_AGENT
    }

    fn run(&self, call: &AgentCall) -> AgentOutcome {
        match self.run_agent(call) {
            Ok(code) => AgentOutcome::of(code),
            Err(error) if error.kind == ErrorKind::Invalid => {
                AgentOutcome::because(OcfCode::NotConfigured, &error.message)
            }
            Err(error) => AgentOutcome::because(OcfCode::Error, &error.message),
        }
    }
}
