//! The agents for a target and its LUNs.
//!
//! A target opens only when it has all LUNs that cluster.conf assigns to it. An initiator that logged in earlier would treat a
//! missing disk as removed. Adding a LUN to a running target does not close it, nor does stopping a LUN that was removed from the
//! file.

use std::sync::{Arc, Mutex};

use base::lock;
use base::text::same_name;
use ha_conf::rm::Operation;
use ha_manager::agent::{Call, Code, Outcome};
use target_control::served::{Serve, ServedView};
use target_daemon::tgtd::Handle;

use super::configured::{self, Configured};
use super::{TARGET, error, parameters, portals, replica, sessions};
use crate::node::context::Context;
use crate::node::part::Part;
use crate::node::target::{Running, Target};

/// A target of this node's engine, which may not exist yet.
struct Served<'a> {
    context: &'a Arc<Context>,
    daemon: Handle,
    name: &'a str,
    configured: &'a Configured,
}

/// Runs a call of either agent while holding `alone`.
pub fn run(context: &Arc<Context>, call: &Call, alone: &Mutex<()>) -> Result<Outcome, Outcome> {
    let wrong = |why: String| Outcome::because(Code::NotConfigured, &why);
    let configured = configured::announce(context);
    // Even a node that runs no target must receive the connection lists.
    sessions::listen(context).map_err(|e| error(e.to_string()))?;
    let is_target = call.agent == TARGET;
    let name = parameters::required(call, if is_target { "iqn" } else { "target_iqn" });
    let lun = if is_target { Ok(0) } else { parameters::lun(call) };
    let nothing = match call.operation {
        Operation::Stop => Some(Code::Ok),
        Operation::Monitor => Some(Code::NotRunning),
        Operation::Start => None,
        Operation::Promote | Operation::Demote => return Err(Outcome::of(Code::Unimplemented)),
    };
    // A resource without a valid name never ran. Its stop must succeed, because a failed stop gets the node fenced.
    let (name, lun) = match (name, lun, nothing) {
        (Ok(name), Ok(lun), _) => (name, lun),
        (.., Some(code)) => return Ok(Outcome::of(code)),
        (Err(why), ..) | (_, Err(why), _) => return Err(wrong(why)),
    };
    let start = match call.operation {
        Operation::Start if is_target => {
            let mut target = parameters::target(call).map_err(wrong)?;
            if parameters::is_clone(call) {
                (target.portals, target.portals_elsewhere) =
                    portals::here_and_elsewhere(&target.portals, portals::is_here).map_err(error)?;
            }
            Some(Serve::Target(Box::new(target)))
        }
        Operation::Start => {
            let call = replica::with_device(context, call)?;
            Some(Serve::Unit(Box::new(parameters::unit(&call).map_err(wrong)?)))
        }
        _ => None,
    };
    let _alone = lock(alone);
    if start.is_some() && !Target.is_running(context) {
        Target.start(context).map_err(|e| error(format!("{e:#}")))?;
        context.set_running(Target.name());
    }
    let Some(daemon) = context.state::<Running>().handle() else {
        return nothing.map(Outcome::of).ok_or_else(|| error("the target's engine has ended"));
    };
    let served = Served { context, daemon, name, configured: &configured };
    match (start, call.operation) {
        (Some(what), _) => served.serve(&what).and_then(|()| served.open_if_whole())?,
        (None, Operation::Stop) if is_target => {
            served.close().and_then(|()| served.serve(&Serve::NoTarget))?;
        }
        (None, Operation::Stop) => served.stop_unit(lun)?,
        (None, _) if served.view().is_some_and(|view| is_target || view.units.contains_key(&lun)) => {
            // The LUN that the target was waiting for may have been removed from cluster.conf.
            if call.interval_ms > 0 {
                served.open_if_whole()?;
            }
        }
        (None, _) => return Ok(Outcome::of(Code::NotRunning)),
    }
    Ok(Outcome::of(Code::Ok))
}

impl Served<'_> {
    fn view(&self) -> Option<ServedView> {
        self.daemon.served().into_iter().find(|view| same_name(&view.target.name, self.name))
    }

    fn serve(&self, what: &Serve) -> Result<(), Outcome> {
        self.daemon.serve(self.name, what).map_err(|refusal| error(refusal.detail))
    }

    fn open_if_whole(&self) -> Result<(), Outcome> {
        let Some(view) = self.view().filter(|view| !view.is_open) else { return Ok(()) };
        let needed = self.configured.units(self.name);
        if needed.is_some_and(|needed| needed.iter().all(|lun| view.units.contains_key(lun))) {
            // A clone's addresses do not move, so no other node inherits stale connections from it.
            if view.target.portals_elsewhere.is_empty() {
                sessions::opens(self.context, &view.target.name);
            }
            self.serve(&Serve::Open)?;
            tracing::info!("{}: open, with {} units", self.name, view.units.len());
        }
        Ok(())
    }

    fn close(&self) -> Result<(), Outcome> {
        if let Some(view) = self.view().filter(|view| view.is_open) {
            tracing::info!("{}: closed; its sessions are reset", self.name);
            sessions::closes(self.context, &view.target.name);
        }
        self.serve(&Serve::Closed)
    }

    fn stop_unit(&self, lun: u64) -> Result<(), Outcome> {
        if !self.view().is_some_and(|view| view.units.contains_key(&lun)) {
            return Ok(());
        }
        let is_given_up = self.configured.units(self.name).is_some_and(|needed| !needed.contains(&lun));
        if !is_given_up {
            self.close()?;
        }
        self.serve(&Serve::NoUnit(lun))
    }
}
