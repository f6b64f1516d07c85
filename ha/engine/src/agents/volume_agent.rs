//! The agent for volume groups. The volume manager supplies it, because the cluster knows nothing about the storage above it.

use std::time::Instant;

use ha_services::manager::agent::AgentCall;

use crate::agents::environment::AgentEnvironment;
use crate::agents::parameters::{StepResult, error};

/// The predecessor of `LVM-activate`.
pub const HEARTBEAT_LVM_AGENT: &str = "ocf:heartbeat:LVM";

/// The volume manager's entry points. Each must return by the given time.
#[derive(Clone, Copy)]
pub struct VolumeAgent {
    /// Runs a call of rgmanager's `lvm`, of `LVM-activate` or of `LVM`.
    pub run: fn(&AgentEnvironment, &AgentCall, Instant) -> StepResult,
    /// Autoactivates the volumes of all clustered groups on this node, as the start of `clvm` does.
    pub activate_clustered_groups: fn(&AgentEnvironment, &AgentCall, Instant) -> StepResult<()>,
}

impl VolumeAgent {
    /// For a program without a volume manager. Every call fails.
    pub const NONE: VolumeAgent = VolumeAgent { run: refuse, activate_clustered_groups: refuse };
}

fn refuse<T>(_: &AgentEnvironment, _: &AgentCall, _: Instant) -> StepResult<T> {
    Err(error("this program has no volume manager"))
}
