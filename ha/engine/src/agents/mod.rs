//! Resource agents, which start, monitor and stop one resource on this node.
//!
//! ```text
//!   call ─▶ its resource's lock ─▶ a thread ─┬─▶ built-in agents: the daemon's subsystems, address, volume group
//!                                            └─▶ a program: OCF, LSB, systemctl, rgmanager's scripts, `plinth ocf-filesystem`
//! ```
//!
//! - A call returns on time, whatever its agent does. A call that times out keeps its resource locked until the
//!   agent finishes, so a stop never reports success while a start could still succeed.
//! - The daemon makes no system call that could wait for a device that it serves. Child processes handle mounts and volume
//!   groups.
//! - A stock agent's name selects either its script or a built-in replacement (`stock`).
//! - Anything that an agent starts outlives the daemon.

mod address;
mod catalog;
mod description;
mod environment;
mod filesystem;
mod heartbeat;
mod instance_lock;
mod kind;
mod metadata;
mod mysql;
pub mod parameters;
mod process;
mod scripts;
mod start_marker;
mod stock;
mod sys;
mod systemd;
mod volume_agent;

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

pub use address::links_without_carrier;
pub use address::locality::AddressLocality;
use base::Root;
pub use catalog::{describe, is_installed, list, providers, standards};
pub use description::DescribeError;
pub use environment::{AgentEnvironment, ProgramExit, run_to_exit};
use ha_conf::rm::Operation;
pub use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};
pub use metadata::{MetadataError, OcfAction, OcfMetadata, OcfParameter};
use runtime::task;
pub use start_marker::StartMarker;
pub use stock::host::{HostProgram, find_program};
pub use stock::plinth_equivalent;
pub use volume_agent::{HEARTBEAT_LVM_AGENT, VolumeAgent};

use crate::agents::address::AddressAgent;
use crate::agents::instance_lock::InstanceLocks;
use crate::agents::kind::AgentKind;

/// A call returns at most this long after its timeout.
const TIMEOUT_GRACE: Duration = Duration::from_millis(1500);
/// Longer timeouts are clamped to this value.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The poll interval while a start waits for a prerequisite.
const PREREQUISITE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// An agent that is built into the daemon.
pub trait BuiltInAgent: Send + Sync {
    /// Whether this agent implements [`AgentCall::agent`].
    fn serves(&self, agent: &str) -> bool;
    /// Runs `call` on a dedicated thread. Calls for the same instance never run concurrently.
    fn run(&self, call: &AgentCall) -> AgentOutcome;
    /// Whether this agent takes a call for a stock iSCSI agent, although the stock agent's script is installed.
    fn replaces_script(&self, _call: &AgentCall) -> bool {
        false
    }
    /// Prepares the daemon before the script of a stock agent starts or stops a resource.
    fn prepare_script(&self, _call: &AgentCall) -> Result<(), AgentOutcome> {
        Ok(())
    }
    /// Reports that the script of a stock agent has successfully started or stopped a resource.
    fn finish_script(&self, _call: &AgentCall) {}
}

/// All agents of a node.
pub struct Agents {
    backends: Arc<AgentBackends>,
    instance_locks: Arc<InstanceLocks>,
    is_prerequisite_pending: Box<dyn Fn(&AgentCall) -> bool + Send + Sync>,
    review: OutcomeHook,
}

type OutcomeHook = Box<dyn Fn(&AgentCall, AgentOutcome) -> AgentOutcome + Send + Sync>;

struct AgentBackends {
    built_in: Vec<Arc<dyn BuiltInAgent>>,
    volumes: VolumeAgent,
    addresses: AddressAgent,
    agent_environment: AgentEnvironment,
}

impl Agents {
    /// Creates the agents. Those in `built_in` take precedence over all others.
    pub fn new(root: &Root, volumes: VolumeAgent, built_in: Vec<Arc<dyn BuiltInAgent>>) -> Agents {
        sys::cloexec_inherited_fds();
        let backends = AgentBackends {
            built_in,
            volumes,
            addresses: AddressAgent::default(),
            agent_environment: AgentEnvironment::new(root),
        };

        Agents {
            backends: Arc::new(backends),
            instance_locks: Arc::default(),
            is_prerequisite_pending: Box::new(|_| false),
            review: Box::new(|_, outcome| outcome),
        }
    }

    /// Delays each start while `is_prerequisite_pending` returns true, for at most half of the start's timeout.
    #[must_use]
    pub fn with_start_delay(
        self,
        is_prerequisite_pending: impl Fn(&AgentCall) -> bool + Send + Sync + 'static,
    ) -> Agents {
        Agents { is_prerequisite_pending: Box::new(is_prerequisite_pending), ..self }
    }

    /// Passes every outcome through `review`, which knows more about the resource's devices than its agent does.
    #[must_use]
    pub fn with_outcome_review(
        self,
        review: impl Fn(&AgentCall, AgentOutcome) -> AgentOutcome + Send + Sync + 'static,
    ) -> Agents {
        Agents { review: Box::new(review), ..self }
    }

    /// Gives scripts the block devices that they expect in /dev. `attach` gets a device's name and a time limit.
    #[must_use]
    pub fn with_attacher(
        self,
        attach: impl Fn(&str, Duration) -> Result<(), String> + Send + Sync + 'static,
    ) -> Agents {
        self.backends.agent_environment.attacher.get_or_init(|| Box::new(attach));
        self
    }

    /// Runs the agent and waits for it, for at most the call's timeout plus a short grace period.
    pub fn run(&self, call: &AgentCall) -> AgentOutcome {
        (self.review)(call, self.run_agent(call))
    }

    fn run_agent(&self, call: &AgentCall) -> AgentOutcome {
        let timeout = Duration::from_millis(call.timeout_ms).min(TIMEOUT_MAX);
        let started = Instant::now();
        let Some(guard) = self.instance_locks.acquire(parameters::instance(call), timeout) else {
            return AgentOutcome::because(OcfCode::TimedOut, "an earlier call of the agent is still running");
        };

        while call.operation == Operation::Start
            && started.elapsed() < timeout / 2
            && (self.is_prerequisite_pending)(call)
        {
            std::thread::sleep(PREREQUISITE_POLL_INTERVAL);
        }

        // Round down, so that a brief wait does not change the timeout that agents see.
        let waited_ms = started.elapsed().as_millis() as u64 / 100 * 100;
        let call = AgentCall { timeout_ms: call.timeout_ms.saturating_sub(waited_ms), ..call.clone() };
        let backends = self.backends.clone();
        let deadline = started + timeout;
        let (sender, receiver) = sync_channel(1);

        let work = move || {
            let outcome = backends.run(&call, deadline);
            drop(guard);
            // The receiver is gone if the call has timed out.
            let _ = sender.send(outcome);
        };
        if let Err(e) = task::detach("agent", work) {
            return AgentOutcome::because(
                OcfCode::Error,
                &format!("cannot start a thread for the agent: {e}"),
            );
        }

        match receiver.recv_timeout((timeout + TIMEOUT_GRACE).saturating_sub(started.elapsed())) {
            Ok(outcome) => outcome,
            Err(RecvTimeoutError::Timeout) => {
                AgentOutcome::because(OcfCode::TimedOut, "the agent is still running")
            }
            Err(RecvTimeoutError::Disconnected) => {
                AgentOutcome::because(OcfCode::Error, "the agent panicked")
            }
        }
    }

    /// Renews address leases and sends the announcements that are due. Call this about every 250 ms while the node holds a valid
    /// cluster lease.
    pub fn renew(&self) {
        self.backends.addresses.renew();
    }

    /// Restarts the announcement schedule of every address at the next renewal. Call this when the network may have changed.
    pub fn announce(&self) {
        self.backends.addresses.announce();
    }
}

impl AgentBackends {
    fn run(&self, call: &AgentCall, deadline: Instant) -> AgentOutcome {
        match stock::find(&call.agent) {
            Some(agent) => agent.run(self, call, deadline).unwrap_or_else(|outcome| outcome),
            None => self.run_by_name(call, deadline),
        }
    }

    /// Runs exactly the agent that `call` names, without considering a replacement.
    fn run_by_name(&self, call: &AgentCall, deadline: Instant) -> AgentOutcome {
        if let Some(agent) = self.built_in.iter().find(|agent| agent.serves(&call.agent)) {
            return agent.run(call);
        }

        let environment = &self.agent_environment;
        let result = match AgentKind::of(&environment.root, &call.agent) {
            Err(e) => scripts::handle_missing_agent(environment, call, &e.to_string()),
            Ok(AgentKind::Address) => self.addresses.run(call),
            Ok(AgentKind::Filesystem) => filesystem::run(environment, call, deadline),
            Ok(AgentKind::Volumes) => (self.volumes.run)(environment, call, deadline),
            Ok(AgentKind::Service) => scripts::service(environment, call),
            Ok(AgentKind::Script) => scripts::script(environment, call, deadline),
            Ok(AgentKind::Program(_, script)) if mysql::replaces(&environment.root, &script, call) => {
                mysql::run(environment, call, deadline)
            }
            Ok(AgentKind::Program(convention, path)) => {
                scripts::run(environment, convention, &path, call, deadline)
            }
            Ok(AgentKind::SystemdUnit(unit)) => systemd::run(environment, &unit, call, deadline),
        };

        result.unwrap_or_else(|outcome| outcome)
    }
}
