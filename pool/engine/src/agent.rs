//! The resource agent that runs a pool on a replica or a shared disk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ha_conf::rm::Operation;
use ha_engine::agents::BuiltInAgent;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};
use pool_api::operations::PoolKind;
use pool_catalog::{ErrorKind, PoolResult};

use crate::config::config;
use crate::ha_target::agents::{self, POOL_AGENT, StopSupervisor, TargetHost, value_in};
use crate::manager::PoolManager;
use crate::worker::WorkerState;

/// How long a running pool may try to reopen its replica before its monitor fails.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a shared disk, which reports an error only after its own timeouts.
const SHARED_REOPEN_TIMEOUT: Duration = Duration::from_secs(5);

impl PoolManager {
    /// Every node probes a pool, so each one learns its target's name, without delaying a failover.
    fn record_target(&self, call: &AgentCall) {
        let recorded = config(&call.parameters).and_then(|config| {
            crate::claims::target_names::record(self.host()?.root(), &config.definition.target)
                .map_err(|e| ErrorKind::Storage.error(e))
        });

        // A full system disk must not keep the pool offline.
        if let Err(error) = recorded {
            tracing::warn!(%error, "cannot record the name of a pool's target");
        }
    }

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

        if call.operation == Operation::Monitor && state.is_none() {
            self.record_target(call);
        }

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
                self.wait_for_start(&*self.start_worker(config)?, timeout)?;
            }
            (Operation::Stop, Some(_)) => {
                let replica = self.worker(name).map(|worker| worker.config().definition);
                let replica = replica.filter(|pool| pool.kind == PoolKind::Replicated);
                let host = self.host()? as Arc<dyn TargetHost>;
                let now = Instant::now();

                let _supervisor =
                    replica.map(|pool| StopSupervisor::start(&host, &pool.device, now..now + timeout));
                self.stop_worker(name, timeout)?;
            }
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
        let monitored = value_in(&call.parameters, "pool").filter(|_| call.operation == Operation::Monitor);
        if let Some(reason) = monitored.and_then(|name| self.leave_if_cut_off(&*self.worker(name)?)) {
            // After this code, the cluster does not try to restart the pool on the same node.
            return AgentOutcome::because(OcfCode::NotInstalled, &reason.message);
        }

        match self.run_agent(call) {
            Ok(code) => AgentOutcome::of(code),
            Err(error) if error.kind == ErrorKind::Invalid => {
                AgentOutcome::because(OcfCode::NotConfigured, &error.message)
            }
            Err(error) => AgentOutcome::because(OcfCode::Error, &error.message),
        }
    }
}
