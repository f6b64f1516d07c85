//! Volume groups: rgmanager's `lvm`, `LVM-activate`, `LVM` and `clvm`, implemented with the volume helper.
//!
//! The only metadata that a start changes is the group's owner. If one of the group's disks is missing, a start fails without changing
//! anything, unless `partial_activation` is set.

use std::time::{Duration, Instant};

use clvm_api::helper::{
    Activate, ActivationMode, ChangeTags, Deactivate, GetSystemId, GroupSummary, HelperError, InspectGroup,
    IsActive, IsIdleExclusive, Locking, Request, SetClusteredActive, StartLockspace, TakeOver, Volumes,
};
use ha_conf::rm::Operation;
use ha_engine::agents::parameters::{
    StepResult, config_error, error, flag, is_probe, meta, nonempty_parameter, required, roles_unsupported,
};
use ha_engine::agents::{
    AgentCall, AgentEnvironment, AgentOutcome, HEARTBEAT_LVM_AGENT, OcfCode, VolumeAgent, run_to_exit,
};

/// The agent, for the service manager.
pub const VOLUME_AGENT: VolumeAgent = VolumeAgent { run, activate_clustered_groups };

/// How long a shared activation waits for another node to convert its exclusive lock.
const SHARING_TIMEOUT: Duration = Duration::from_secs(15);
const SHARING_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The mechanism that keeps other nodes from using a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VgAccessMode {
    Lvmlockd,
    Clvmd,
    SystemId,
    Tagging,
}

impl VgAccessMode {
    fn of(group: &GroupSummary) -> VgAccessMode {
        match group.locking {
            Some(Locking::Clustered) => VgAccessMode::Clvmd,
            Some(Locking::Shared) => VgAccessMode::Lvmlockd,
            None if group.system_id.is_some() => VgAccessMode::SystemId,
            None => VgAccessMode::Tagging,
        }
    }
}

const ACCESS_MODES: [(&str, VgAccessMode); 4] = [
    ("lvmlockd", VgAccessMode::Lvmlockd),
    ("clvmd", VgAccessMode::Clvmd),
    ("system_id", VgAccessMode::SystemId),
    ("tagging", VgAccessMode::Tagging),
];

/// The agent whose parameters and conventions apply.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LvmDialect {
    LvmActivate,
    Rgmanager,
    /// The predecessor of LVM-activate. It has no access mode, and uses a tag only with `exclusive`.
    HeartbeatLvm,
}

struct LvmAgent<'a> {
    environment: &'a AgentEnvironment,
    call: &'a AgentCall,
    deadline: Instant,
    group: &'a str,
    volume: Option<&'a str>,
    dialect: LvmDialect,
}

/// Validates an LVM name or tag.
fn checked_name<'n>(label: &str, name: &'n str) -> StepResult<&'n str> {
    if name.starts_with('-') || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b"+_.-".contains(&b)) {
        return Err(config_error(format!(
            "invalid {label} '{name}': only letters, digits and +_.- are allowed"
        )));
    }
    Ok(name)
}

fn run(environment: &AgentEnvironment, call: &AgentCall, deadline: Instant) -> StepResult {
    let (dialect, group, volume) = match call.agent.as_str() {
        "lvm" => (LvmDialect::Rgmanager, "vg_name", "lv_name"),
        HEARTBEAT_LVM_AGENT => (LvmDialect::HeartbeatLvm, "volgrpname", "lvname"),
        _ => (LvmDialect::LvmActivate, "vgname", "lvname"),
    };

    let read = || {
        let volume = nonempty_parameter(call, volume).map(|word| checked_name(volume, word)).transpose()?;
        Ok(LvmAgent {
            environment,
            call,
            deadline,
            group: checked_name(group, required(call, group)?)?,
            volume,
            dialect,
        })
    };

    match (call.operation, read()) {
        (
            Operation::Promote
            | Operation::Demote
            | Operation::Notify
            | Operation::MigrateTo
            | Operation::MigrateFrom,
            _,
        ) => return Ok(roles_unsupported(call)),
        // A resource without a valid name can never have been started.
        (Operation::Stop, Err(_)) => {}
        (_, Err(reason)) => return Err(reason),
        (Operation::Start, Ok(volumes)) => volumes.start()?,
        (Operation::Stop, Ok(volumes)) => volumes.stop()?,
        (Operation::Monitor, Ok(volumes)) if volumes.is_active()? => {
            if is_probe(call) && volumes.needs_sharing()? {
                return Ok(AgentOutcome::of(OcfCode::NotRunning));
            }
        }
        (Operation::Monitor, Ok(_)) if is_probe(call) => return Ok(AgentOutcome::of(OcfCode::NotRunning)),
        (Operation::Monitor, Ok(volumes)) => {
            return Ok(AgentOutcome::because(
                OcfCode::NotRunning,
                &format!("{} is not active", volumes.volumes()),
            ));
        }
    }

    Ok(AgentOutcome::of(OcfCode::Ok))
}

fn send<R: Request>(
    environment: &AgentEnvironment,
    call: &AgentCall,
    deadline: Instant,
    request: R,
) -> StepResult<R::Reply> {
    let mut helper = environment.self_command(clvm_api::helper::COMMAND);
    let exit = run_to_exit(helper.arg(clvm_api::helper::argument(request)), call, deadline)?;

    clvm_api::helper::reply::<R>(&exit.out).map_err(|failure| match failure {
        HelperError::NoReply(_) => error(HelperError::NoReply(exit.output_tail().to_owned()).to_string()),
        _ => error(failure.to_string()),
    })
}

fn activate_clustered_groups(
    environment: &AgentEnvironment,
    call: &AgentCall,
    deadline: Instant,
) -> StepResult<()> {
    send(environment, call, deadline, SetClusteredActive { is_active: true })
}

impl LvmAgent<'_> {
    fn volumes(&self) -> Volumes {
        Volumes { group: self.group.to_owned(), volume: self.volume.map(str::to_owned) }
    }

    fn whole_group(&self) -> Volumes {
        Volumes { volume: None, ..self.volumes() }
    }

    fn send<R: Request>(&self, request: R) -> StepResult<R::Reply> {
        send(self.environment, self.call, self.deadline, request)
    }

    fn is_active(&self) -> StepResult<bool> {
        self.send(IsActive { volumes: self.volumes() })
    }

    fn inspect(&self) -> StepResult<GroupSummary> {
        self.send(InspectGroup { group: self.group.to_owned() })
    }

    /// Checks that `vg_access_mode` matches the group. The other agents take the mode from the group instead.
    fn check_access(&self, actual: VgAccessMode) -> StepResult<()> {
        if self.dialect != LvmDialect::LvmActivate {
            return Ok(());
        }

        let mode = required(self.call, "vg_access_mode")?;
        let expected = ACCESS_MODES.iter().find(|(_, access)| *access == actual).map_or("", |(mode, _)| mode);
        if mode != expected {
            return Err(config_error(format!(
                "vg_access_mode is '{mode}', but volume group {} requires {expected}",
                self.group
            )));
        }

        Ok(())
    }

    /// The ownership tag. rgmanager uses the node's name.
    fn tag(&self) -> StepResult<&str> {
        match self.dialect == LvmDialect::Rgmanager {
            true => checked_name(
                "node name",
                meta(self.call, "on_node").ok_or_else(|| error("the node's name is unknown"))?,
            ),
            false => checked_name("tag", nonempty_parameter(self.call, "tag").unwrap_or("pacemaker")),
        }
    }

    /// Returns the object to tag, and its current tags. For a single volume, rgmanager tags the volume instead of the group.
    fn tag_target(&self, group: GroupSummary) -> StepResult<(Volumes, Vec<String>)> {
        let Some(name) = self.volume.filter(|_| self.dialect == LvmDialect::Rgmanager) else {
            return Ok((self.whole_group(), group.tags));
        };

        match group.volumes.into_iter().find(|volume| volume.name == name) {
            Some(volume) => Ok((self.volumes(), volume.tags)),
            None => Err(error(format!("volume group {} has no volume {name}", self.group))),
        }
    }

    fn acquire_tag(&self, group: GroupSummary) -> StepResult<()> {
        let owner_tag = self.tag()?;
        let (target, tags) = self.tag_target(group)?;
        let (own, remove): (Vec<_>, Vec<_>) = tags.into_iter().partition(|tag| tag == owner_tag);
        let add = Vec::from_iter(own.is_empty().then(|| owner_tag.to_owned()));

        if add.is_empty() && remove.is_empty() {
            return Ok(());
        }
        self.send(ChangeTags { target, add, remove })
    }

    fn acquire_system_id(&self, group: GroupSummary) -> StepResult<()> {
        let Some(local_id) = self.send(GetSystemId {})? else {
            let reason = "this node has no system ID; set global/system_id_source in lvm.conf";
            return Err(AgentOutcome::because(OcfCode::InvalidParameter, reason));
        };
        let Some(owner) = group.system_id.filter(|owner| *owner != local_id) else { return Ok(()) };

        self.send(TakeOver { group: group.name, owner, allows_partial: !group.missing_pvs.is_empty() })
    }

    /// Whether this is the `LVM` agent without `exclusive`, which activates the group locally and uses no tag.
    fn is_local_activation(&self) -> StepResult<bool> {
        Ok(self.dialect == LvmDialect::HeartbeatLvm && !flag(self.call, "exclusive", false)?)
    }

    fn is_shared_mode(&self) -> StepResult<bool> {
        match nonempty_parameter(self.call, "activation_mode") {
            None | Some("exclusive") => Ok(false),
            Some("shared") => Ok(true),
            Some(other) => {
                Err(config_error(format!("invalid activation_mode '{other}': expected exclusive or shared")))
            }
        }
    }

    fn start(&self) -> StepResult<()> {
        let is_shared = self.is_shared_mode()?;
        let is_local = self.is_local_activation()?;
        let may_be_partial = flag(self.call, "partial_activation", false)?;

        let group = self.inspect()?;
        let access = VgAccessMode::of(&group);
        let is_partial = !group.missing_pvs.is_empty();
        self.check_access(access)?;
        if is_partial && !may_be_partial {
            return Err(error(format!(
                "a physical volume of {} is missing on this node: {}",
                self.group,
                group.missing_pvs.join(", ")
            )));
        }

        let is_clone = meta(self.call, "clone_max").is_some_and(|max| !["0", "1"].contains(&max));
        if group.locking.is_none() && (is_shared || is_clone) {
            return Err(config_error(format!(
                "{} cannot be active on several nodes because it does not use cluster locking",
                self.group
            )));
        }

        let tag = self.tag()?;
        let mode = match (access, is_shared) {
            (VgAccessMode::Clvmd | VgAccessMode::Tagging, _) if is_local => ActivationMode::Local,
            (VgAccessMode::Lvmlockd, _) if is_local && is_clone => ActivationMode::Shared,
            // A shared activation would include the nodes that do not run the clone.
            (VgAccessMode::Clvmd, true) => ActivationMode::Local,
            (VgAccessMode::Lvmlockd, true) => ActivationMode::Shared,
            (VgAccessMode::Clvmd | VgAccessMode::Lvmlockd, false) => ActivationMode::Exclusive,
            (VgAccessMode::SystemId, _) => self.acquire_system_id(group).map(|()| ActivationMode::Default)?,
            (VgAccessMode::Tagging, _) => {
                self.acquire_tag(group).map(|()| ActivationMode::Tagged(tag.to_owned()))?
            }
        };
        if access == VgAccessMode::Lvmlockd {
            self.send(StartLockspace { group: self.group.to_owned() })?;
        }

        let activate = || {
            self.send(Activate { volumes: self.volumes(), mode: mode.clone(), allows_partial: is_partial })
        };
        let notices = if is_shared && is_clone { self.activate_beside_peers(activate)? } else { activate()? };
        if !self.is_active()? {
            return Err(error(format!("no volume of {} is active. {notices}", self.volumes())));
        }
        Ok(())
    }

    /// A clone's instances start concurrently, so the node that created a volume may not have shared its lock yet.
    fn activate_beside_peers(&self, activate: impl Fn() -> StepResult<String>) -> StepResult<String> {
        let last_attempt =
            Instant::now() + SHARING_TIMEOUT.min(self.deadline.saturating_duration_since(Instant::now()) / 2);

        loop {
            let result = activate();
            if result.is_ok() || Instant::now() >= last_attempt {
                return result;
            }

            std::thread::sleep(SHARING_RETRY_DELAY);
        }
    }

    /// `lvcreate` activates a volume exclusively. If a probe took that for a running instance, no start would convert its lock.
    fn needs_sharing(&self) -> StepResult<bool> {
        Ok(matches!(self.is_shared_mode(), Ok(true))
            && self.send(IsIdleExclusive { volumes: self.volumes() })?)
    }

    fn stop(&self) -> StepResult<()> {
        if !self.is_active()? {
            return Ok(());
        }

        let result = self.send(Deactivate { volumes: self.volumes() });
        if self.is_active()? {
            return Err(result.err().unwrap_or_else(|| error(format!("{} is still active", self.volumes()))));
        }

        // Only warn. The next start takes over a leftover tag, and failing the stop because of lost disks would get the node fenced.
        if let Err(failed) = self.release_tag() {
            tracing::warn!(path = %self.volumes(), error = %failed.reason, "cannot release the ownership tag; it may still be set");
        }
        Ok(())
    }

    fn release_tag(&self) -> StepResult<()> {
        let group = self.inspect()?;
        if VgAccessMode::of(&group) != VgAccessMode::Tagging || self.is_local_activation()? {
            return Ok(());
        }

        let owner_tag = self.tag()?;
        let (target, tags) = self.tag_target(group)?;
        let is_needed = target.volume.is_none() && self.send(IsActive { volumes: self.whole_group() })?;

        if tags.iter().any(|tag| tag == owner_tag) && !is_needed {
            self.send(ChangeTags { target, add: Vec::new(), remove: vec![owner_tag.to_owned()] })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ha_engine::agents::Agents;

    use super::*;

    #[test]
    fn invalid_parameters_are_reported_and_do_not_fail_stop() {
        let agents = Agents::new(&base::Root::new("/nonexistent"), VOLUME_AGENT, Vec::new());

        for (agent, parameters, expected) in [
            ("ocf:plinth:LVM-activate", vec![], "missing required parameter vgname"),
            ("lvm", vec![("vg_name".to_owned(), "--all".to_owned())], "invalid vg_name '--all'"),
        ] {
            let run = |operation| {
                agents.run(&AgentCall {
                    resource: "r".into(),
                    agent: agent.into(),
                    operation,
                    parameters: parameters.clone(),
                    meta: Vec::new(),
                    interval_ms: 0,
                    timeout_ms: 20_000,
                })
            };

            let start = run(Operation::Start);
            assert!(start.code == OcfCode::NotConfigured && start.reason.contains(expected), "{start:?}");
            assert_eq!(run(Operation::Stop).code, OcfCode::Ok);
        }
    }
}
