//! Connects the HA target's resource agents (pool_engine::ha_target::agents) to the target engine, the cluster and the attachments.

use std::path::PathBuf;
use std::sync::Arc;

use ha_engine::agents::BuiltInAgent;
use ha_services::manager::agent::{AgentCall, AgentOutcome};
pub use pool_engine::ha_target::agents::TARGET_AGENT;
use pool_engine::ha_target::agents::{self, AgentState, ConnectionAddresses, TargetHost};
use replicator_engine::daemon::{HostError, ReplicaHost};
use target_engine::ServiceTargets;
use target_engine::tgtd::TargetHandle;

use super::context::NodeContext;
use super::running::target::RunningTarget;
use super::running::{attachments, cluster};
use super::subsystem::Subsystem;
use super::target::Target;

/// Creates this node's built-in agents for replicas, targets and LUNs.
pub fn built_in(context: &Arc<NodeContext>) -> Vec<Arc<dyn BuiltInAgent>> {
    let host: Arc<dyn TargetHost> = Arc::<NodeContext>::clone(context);
    agents::built_in(&host)
}

/// [`agents::check`], with the signature that the service manager requires.
pub fn check(old: &str, new: &str) -> Result<(), String> {
    agents::check(old, new).map_err(|e| e.to_string())
}

/// [`agents::drain`], with the signature that the load balancer requires.
pub fn drain_connections(context: &NodeContext, connections: &[ConnectionAddresses]) -> Result<(), String> {
    agents::drain(context, connections).map_err(|e| e.to_string())
}

/// Returns `call` with any `/dev/drbd/by-res` name in `path` replaced by the device's name.
pub fn with_device(context: &NodeContext, call: &AgentCall) -> Result<AgentCall, AgentOutcome> {
    agents::with_device(&context.replicas(), call)
}

/// The end of drbdadm's output, which has the cause and the failed command. Warnings precede those.
fn last_failure(output: &str) -> anyhow::Error {
    let lines = Vec::from_iter(output.lines());

    anyhow::anyhow!(lines[lines.len().saturating_sub(2)..].join("; "))
}

impl TargetHost for NodeContext {
    fn adjust_replica(&self, resource: &str, file: String) -> anyhow::Result<()> {
        replicator_cli::admin::adjust(&self.root, resource, file)
            .map_err(|error| last_failure(&error.message))
    }

    fn attach_replica_disk(&self, resource: &str, volume: u16, file: String) -> anyhow::Result<()> {
        replicator_cli::admin::attach(&self.root, resource, volume, file)
            .map_err(|error| last_failure(&error.message))
    }

    fn connect_replica(&self, resource: &str, file: String) -> anyhow::Result<()> {
        replicator_cli::admin::connect(&self.root, resource, file)
            .map_err(|error| last_failure(&error.message))
    }

    fn agent_state(&self) -> Arc<AgentState> {
        self.state()
    }

    fn cluster_conf(&self) -> Option<String> {
        cluster::configuration(self)
    }

    fn service_targets(&self) -> Arc<ServiceTargets> {
        self.state()
    }

    fn target_engine(&self) -> Option<TargetHandle> {
        self.state::<RunningTarget>().handle()
    }

    fn start_target_engine(self: Arc<Self>) -> anyhow::Result<()> {
        if !Target.is_running(&self) {
            Target.start(&self)?;
            self.clear_stopped(Target.name());
        }
        Ok(())
    }

    fn can_attach(&self) -> bool {
        attachments::manager(self).is_some()
    }

    fn attach(&self, device: &str) -> Result<PathBuf, HostError> {
        let manager = attachments::manager(self).ok_or("cannot attach devices on this node")?;
        Ok(manager.attach(device, attach::AttachOptions::default())?.path)
    }
}
