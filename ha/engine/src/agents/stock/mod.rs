//! Stock agents that have a built-in replacement, and the choice between the replacement and the agent's script.
//!
//! - Whichever of the two started an instance, or found it running, keeps it until it stops. Otherwise an upgrade, or the
//!   installation of a package, could make a running resource look stopped. Earlier releases also set the script's marker.
//! - If the script is not installed, the replacement runs.
//! - An installed script runs unless it cannot do the job on this node.

pub mod host;
mod ping;
mod placeholders;
mod portblock;

use std::time::Instant;

use base::Root;
use ha_conf::rm::Operation;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};

use self::host::{HostProgram, find_program};
use crate::agents::description::{DescribeError, describe_by_name, has_ocf_program};
use crate::agents::metadata::OcfMetadata;
use crate::agents::parameters::{StepResult, config_error, error, flag, instance, nonempty_parameter};
use crate::agents::start_marker::StartMarker;
use crate::agents::{AgentBackends, scripts, volume_agent};

/// Parameters that the cluster or the OCF shell functions read, and that no metadata lists.
const UNLISTED_PARAMETERS: [&str; 3] = ["OCF_CHECK_LEVEL", "trace_ra", "trace_file"];

/// The built-in implementation of a stock agent.
#[derive(Clone, Copy)]
enum Replacement {
    /// This agent of the provider `plinth`.
    Plinth(&'static str),
    Lvm,
    Lvmlockd,
    Clvm,
    Portblock,
    Ping,
    Dummy,
    Stateful,
}

/// When the replacement runs although the script is installed.
#[derive(Clone, Copy)]
enum Precedence {
    Never,
    /// For GFS2, unless the kernel's GFS2 is in use.
    ForGfs2,
    /// Unless lvm2 can activate the volume group.
    ForPlinthVolumes,
    /// Unless dlm_controld is running.
    WithoutKernelDlm,
    /// If it supports all of the resource's parameters.
    IfSupported,
    /// If [`crate::agents::BuiltInAgent::replaces_script`] says so.
    ForPlinthTargets,
}

/// A stock agent that has a built-in replacement.
pub struct StockAgent {
    name: &'static str,
    replacement: Replacement,
    precedence: Precedence,
}

const fn agent(name: &'static str, replacement: Replacement, precedence: Precedence) -> StockAgent {
    StockAgent { name, replacement, precedence }
}

const STOCK_AGENTS: &[StockAgent] = {
    use Precedence::{ForGfs2, ForPlinthTargets, ForPlinthVolumes, IfSupported, Never, WithoutKernelDlm};
    use Replacement::{Clvm, Dummy, Lvm, Lvmlockd, Ping, Plinth, Portblock, Stateful};

    &[
        agent("ocf:heartbeat:IPaddr2", Plinth("ocf:plinth:IPaddr2"), Never),
        agent("ocf:heartbeat:Filesystem", Plinth("ocf:plinth:Filesystem"), ForGfs2),
        agent("ocf:heartbeat:LVM-activate", Plinth("ocf:plinth:LVM-activate"), ForPlinthVolumes),
        agent("ocf:heartbeat:iSCSITarget", Plinth("ocf:plinth:iSCSITarget"), ForPlinthTargets),
        agent("ocf:heartbeat:iSCSILogicalUnit", Plinth("ocf:plinth:iSCSILogicalUnit"), ForPlinthTargets),
        agent(volume_agent::HEARTBEAT_LVM_AGENT, Lvm, ForPlinthVolumes),
        agent("ocf:heartbeat:lvmlockd", Lvmlockd, WithoutKernelDlm),
        agent("ocf:heartbeat:clvm", Clvm, WithoutKernelDlm),
        // Version 4.12 of the script does not recognize its own rule in the output of iptables 1.8.9, and never unblocks the port.
        agent("ocf:heartbeat:portblock", Portblock, IfSupported),
        agent("ocf:heartbeat:Dummy", Dummy, Never),
        agent("ocf:pacemaker:Dummy", Dummy, Never),
        agent("ocf:pacemaker:Stateful", Stateful, Never),
        agent("ocf:pacemaker:ping", Ping, Never),
        agent("ocf:pacemaker:pingd", Ping, Never),
    ]
};

pub fn find(name: &str) -> Option<&'static StockAgent> {
    STOCK_AGENTS.iter().find(|agent| agent.name == name)
}

pub fn names() -> impl Iterator<Item = &'static str> {
    STOCK_AGENTS.iter().map(|agent| agent.name)
}

/// The agent of the provider `plinth` that has the same job and parameters as `agent`, or else `agent` itself.
pub fn plinth_equivalent(agent: &str) -> &str {
    match find(agent).map(|stock| stock.replacement) {
        Some(Replacement::Plinth(name)) => name,
        _ => agent,
    }
}

impl Precedence {
    /// A sentence for the description of an installed script.
    fn description(self) -> Option<&'static str> {
        Some(match self {
            Precedence::Never => return None,
            Precedence::ForGfs2 => "For fstype=gfs2, plinthd runs its built-in agent instead of this script.",
            Precedence::ForPlinthVolumes => {
                "plinthd runs its built-in agent instead of this script, unless the lvm command is lvm2's and can activate the group."
            }
            Precedence::WithoutKernelDlm => {
                "plinthd does the locking and runs its built-in agent instead of this script, unless dlm_controld is running."
            }
            Precedence::IfSupported => {
                "plinthd runs its built-in agent instead of this script, unless the resource has a parameter that only the script supports."
            }
            Precedence::ForPlinthTargets => {
                "plinthd runs its built-in agent instead of this script if the implementation's tool is not installed, and for a tgt \
                 target without tid."
            }
        })
    }
}

impl StockAgent {
    /// The script's metadata if the script is installed, and otherwise the replacement's.
    pub fn describe(&self, root: &Root) -> Result<OcfMetadata, DescribeError> {
        if !has_ocf_program(root, self.name) {
            return self.replacement_metadata(root);
        }

        let mut metadata = describe_by_name(root, self.name)?;
        metadata.long.extend(self.precedence.description().map(|sentence| format!("\n\n{sentence}")));
        Ok(metadata)
    }

    fn replacement_metadata(&self, root: &Root) -> Result<OcfMetadata, DescribeError> {
        let xml = match self.replacement {
            Replacement::Plinth(name) => return describe_by_name(root, name),
            Replacement::Lvm => include_str!("../../../metadata/LVM.xml"),
            Replacement::Lvmlockd => include_str!("../../../metadata/lvmlockd.xml"),
            Replacement::Clvm => include_str!("../../../metadata/clvm.xml"),
            Replacement::Portblock => include_str!("../../../metadata/portblock.xml"),
            Replacement::Ping => include_str!("../../../metadata/ping.xml"),
            Replacement::Dummy => include_str!("../../../metadata/Dummy.xml"),
            Replacement::Stateful => include_str!("../../../metadata/Stateful.xml"),
        };

        let metadata = OcfMetadata::parse(xml).map_err(|e| DescribeError::Metadata(self.name.into(), e))?;
        Ok(OcfMetadata { name: self.name.rsplit(':').next().unwrap_or_default().into(), ..metadata })
    }

    /// The first parameter that the replacement does not support. An empty or false value requests nothing.
    fn unsupported_parameter<'c>(&self, root: &Root, call: &'c AgentCall) -> StepResult<Option<&'c str>> {
        let supported = self.replacement_metadata(root).map_err(error)?.parameters;
        let requested = call
            .parameters
            .iter()
            .filter(|(_, value)| !value.is_empty() && base::parse_bool(value) != Some(false));

        Ok(requested.map(|(name, _)| name.as_str()).find(|name| {
            !UNLISTED_PARAMETERS.contains(name) && supported.iter().all(|parameter| parameter.name != *name)
        }))
    }

    fn has_precedence(&self, backends: &AgentBackends, call: &AgentCall) -> StepResult<bool> {
        let root = &backends.agent_environment.root;
        let parameter = |name| nonempty_parameter(call, name).unwrap_or_default();
        let is_supported = || self.unsupported_parameter(root, call).map(|found| found.is_none());
        Ok(match self.precedence {
            Precedence::Never => false,
            Precedence::ForGfs2 => {
                parameter("fstype") == "gfs2"
                    && !host::has_kernel_dlm(root)
                    && !host::has_kernel_gfs2_at(parameter("directory"))
            }
            Precedence::ForPlinthVolumes => {
                let lacks_locks = matches!(parameter("vg_access_mode"), "lvmlockd" | "clvmd")
                    && !host::has_lvm_lock_daemon(root);
                lacks_locks
                    || match find_program("lvm") {
                        HostProgram::Missing => true,
                        HostProgram::Plinth => is_supported()?,
                        HostProgram::Other => false,
                    }
            }
            Precedence::WithoutKernelDlm => !host::has_kernel_dlm(root),
            Precedence::IfSupported => is_supported()?,
            Precedence::ForPlinthTargets => backends.built_in.iter().any(|agent| agent.replaces_script(call)),
        })
    }

    /// Runs either the script or the replacement.
    pub(crate) fn run(&self, backends: &AgentBackends, call: &AgentCall, deadline: Instant) -> StepResult {
        let root = &backends.agent_environment.root;
        let marker = StartMarker::of_replacement(root, &instance(call));
        let is_replaced = marker.is()
            || !StartMarker::of(root, call).is()
                && (!has_ocf_program(root, self.name) || self.has_precedence(backends, call)?);
        if !is_replaced {
            return run_script(backends, call, deadline);
        }

        // A replacement has no use for notifications, and no state to transfer in a migration.
        let operation = match call.operation {
            Operation::Notify => return Ok(AgentOutcome::of(OcfCode::Ok)),
            Operation::MigrateTo => Operation::Stop,
            Operation::MigrateFrom => Operation::Start,
            _ => call.operation,
        };

        let call = &AgentCall { operation, ..call.clone() };
        scripts::run_with_marker(&marker, call, || {
            if call.operation == Operation::Start
                && let Some(name) = self.unsupported_parameter(root, call)?
            {
                return Err(config_error(format!(
                    "the built-in {} does not support the parameter {name}",
                    self.name
                )));
            }
            self.run_replacement(backends, call, deadline)
        })
    }

    fn run_replacement(&self, backends: &AgentBackends, call: &AgentCall, deadline: Instant) -> StepResult {
        let environment = &backends.agent_environment;
        match self.replacement {
            Replacement::Plinth(name) => {
                Ok(backends.run_by_name(&AgentCall { agent: name.into(), ..call.clone() }, deadline))
            }
            Replacement::Lvm => (backends.volumes.run)(environment, call, deadline),
            Replacement::Lvmlockd => scripts::service(environment, call),
            Replacement::Clvm => {
                if call.operation == Operation::Start && flag(call, "activate_vgs", true)? {
                    (backends.volumes.activate_clustered_groups)(environment, call, deadline)?;
                }
                scripts::service(environment, call)
            }
            Replacement::Portblock => portblock::run(environment, call, deadline),
            Replacement::Ping => ping::run(environment, call, deadline),
            Replacement::Dummy => placeholders::dummy(environment, call),
            Replacement::Stateful => placeholders::stateful(environment, call),
        }
    }
}

fn run_script(backends: &AgentBackends, call: &AgentCall, deadline: Instant) -> StepResult {
    if !matches!(call.operation, Operation::Start | Operation::Stop) {
        return Ok(backends.run_by_name(call, deadline));
    }

    for agent in &backends.built_in {
        agent.prepare_script(call)?;
    }

    let outcome = backends.run_by_name(call, deadline);
    if outcome.code == OcfCode::Ok {
        for agent in &backends.built_in {
            agent.finish_script(call);
        }
    }

    Ok(outcome)
}
