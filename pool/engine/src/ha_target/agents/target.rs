//! The agents for a target and its LUNs.
//!
//! A target opens only when it has all LUNs that cluster.conf assigns to it. Otherwise, an initiator that logged in too early
//! would treat a missing disk as removed. A running target stays open when a LUN is added, and when a LUN stops because it was
//! removed from cluster.conf.

use std::sync::{Arc, Mutex};

use base::lock;
use base::text::same_name;
use ha_conf::rm::Operation;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};
use target_config::service_targets::{ServiceTargetOp, ServiceTargetView};
use target_engine::tgtd::TargetHandle;

use super::configured::ConfiguredTargets;
use super::host::refresh_targets;
use super::parameters::{self, ParameterError};
use super::{TARGET_AGENT, TargetHost, connections, error, portals, replica};

/// A target in this node's target engine. The target may not exist yet.
struct ManagedTarget<'a> {
    host: &'a dyn TargetHost,
    daemon: TargetHandle,
    name: &'a str,
    configured: &'a ConfiguredTargets,
}

/// Runs a call of either agent while holding `operation_lock`.
pub fn run(
    host: &Arc<dyn TargetHost>,
    call: &AgentCall,
    operation_lock: &Mutex<()>,
) -> Result<AgentOutcome, AgentOutcome> {
    let not_configured =
        |cause: ParameterError| AgentOutcome::because(OcfCode::NotConfigured, &cause.to_string());
    let configured = refresh_targets(&**host);

    // Even a node that runs no target must receive the connection lists.
    connections::listen(host).map_err(error)?;
    let is_target = call.agent == TARGET_AGENT;
    let name = parameters::required(call, if is_target { "iqn" } else { "target_iqn" });
    let lun = if is_target { Ok(0) } else { parameters::lun(call) };

    let code_if_absent = match call.operation {
        Operation::Stop => Some(OcfCode::Ok),
        Operation::Monitor => Some(OcfCode::NotRunning),
        Operation::Start => None,
        Operation::Promote
        | Operation::Demote
        | Operation::Notify
        | Operation::MigrateTo
        | Operation::MigrateFrom => return Err(AgentOutcome::of(OcfCode::Unimplemented)),
    };

    // A resource without a valid name never ran. Its stop must succeed, because a failed stop gets the node fenced.
    let (name, lun) = match (name, lun, code_if_absent) {
        (Ok(name), Ok(lun), _) => (name, lun),
        (.., Some(code)) => return Ok(AgentOutcome::of(code)),
        (Err(cause), ..) | (_, Err(cause), _) => return Err(not_configured(cause)),
    };

    let start = match call.operation {
        Operation::Start if is_target => {
            let mut target = parameters::target(call).map_err(not_configured)?;
            if parameters::is_clone(call) {
                (target.portals, target.remote_portals) =
                    portals::split_local_remote_portals(&target.portals, portals::is_local).map_err(error)?;
            }

            Some(ServiceTargetOp::Target(Box::new(target)))
        }
        Operation::Start => {
            let call = replica::with_device(&host.replicas(), call)?;
            Some(ServiceTargetOp::EnsureLun(Box::new(parameters::lun_spec(&call).map_err(not_configured)?)))
        }
        _ => None,
    };

    let _guard = lock(operation_lock);
    if start.is_some() {
        Arc::clone(host).start_target_engine().map_err(|e| error(format!("{e:#}")))?;
    }

    let Some(daemon) = host.target_engine() else {
        return code_if_absent.map(AgentOutcome::of).ok_or_else(|| error("the target engine has stopped"));
    };

    let served = ManagedTarget { host: &**host, daemon, name, configured: &configured };
    match (start, call.operation) {
        (Some(operation), _) => served.serve(&operation).and_then(|()| served.open_if_all_luns_present())?,
        (None, Operation::Stop) if is_target => {
            served.close().and_then(|()| served.serve(&ServiceTargetOp::NoTarget))?;
        }
        (None, Operation::Stop) => served.stop_lun(lun)?,
        (None, _) if served.view().is_some_and(|view| is_target || view.units.contains_key(&lun)) => {
            // The LUN that the target was waiting for may have been removed from cluster.conf.
            if call.interval_ms > 0 {
                served.open_if_all_luns_present()?;
            }
        }
        (None, _) => return Ok(AgentOutcome::of(OcfCode::NotRunning)),
    }

    Ok(AgentOutcome::of(OcfCode::Ok))
}

impl ManagedTarget<'_> {
    fn view(&self) -> Option<ServiceTargetView> {
        self.daemon.service_targets().into_iter().find(|view| same_name(&view.target.name, self.name))
    }

    fn serve(&self, operation: &ServiceTargetOp) -> Result<(), AgentOutcome> {
        self.daemon.serve(self.name, operation).map_err(|refusal| error(refusal.detail))
    }

    fn open_if_all_luns_present(&self) -> Result<(), AgentOutcome> {
        let Some(view) = self.view().filter(|view| !view.is_open) else { return Ok(()) };
        let needed = self.configured.luns(self.name);
        if needed.is_some_and(|needed| needed.iter().all(|lun| view.units.contains_key(lun))) {
            // A clone's addresses do not move, so no other node inherits stale connections from it.
            if view.target.remote_portals.is_empty() {
                connections::before_open(self.host, &view.target.name);
            }

            self.serve(&ServiceTargetOp::Open)?;
            tracing::info!(target = %self.name, luns = view.units.len(), "opened the target for logins");
        }

        Ok(())
    }

    fn close(&self) -> Result<(), AgentOutcome> {
        if let Some(view) = self.view().filter(|view| view.is_open) {
            tracing::info!(target = %self.name, "closing the target and resetting its sessions");
            connections::before_close(self.host, &view.target.name);
        }
        self.serve(&ServiceTargetOp::Closed)
    }

    fn stop_lun(&self, lun: u64) -> Result<(), AgentOutcome> {
        if !self.view().is_some_and(|view| view.units.contains_key(&lun)) {
            return Ok(());
        }

        let is_unconfigured = self.configured.luns(self.name).is_some_and(|needed| !needed.contains(&lun));
        if !is_unconfigured {
            self.close()?;
        }

        self.serve(&ServiceTargetOp::RemoveLun(lun))
    }
}
