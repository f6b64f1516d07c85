//! Applies the health verdict to the outcomes of the built-in storage agents.
//!
//! A device that has *failed* returns errors, so its resource can be stopped and started again: the monitor fails immediately.
//!
//! A device that has *stalled* also blocks the stop, and a failed stop fences the node. That only helps if another node can take the
//! service over, so the monitor fails only then, and only after multipath or the replicator had time to work around the stall.

use std::sync::Arc;
use std::time::Duration;

use ha_agents::{AgentCall, AgentOutcome, OcfCode};
use ha_conf::rm::Operation;
use ha_manager::api::ExplainRequest;
use health::{FailureScope, ProbeReading, Verdict};
use replicator_wire::{DiskState, Role};

use crate::node::context::{NodeContext, names_of};
use crate::node::{attachments, replicas};

/// How long a stall must outlast its probe's timeout before a monitor fails.
const STALL_GRACE: Duration = Duration::from_secs(60);

/// Returns the review function for [`ha_agents::Agents::with_outcome_review`].
pub fn review(
    context: &Arc<NodeContext>,
) -> impl Fn(&AgentCall, AgentOutcome) -> AgentOutcome + Send + Sync + use<> {
    let context = Arc::downgrade(context);
    move |call, outcome| {
        let Some(context) = context.upgrade() else { return outcome };
        let names = || device_names(&context, call);
        judge(call, outcome, &health::verdict(), names, || can_fail_over(&context, call))
    }
}

/// Reviews one outcome. `names` returns the resource's devices and mount points; a name that ends with `/` matches everything
/// below it.
fn judge(
    call: &AgentCall,
    outcome: AgentOutcome,
    verdict: &Verdict,
    names: impl FnOnce() -> Vec<String>,
    can_fail_over: impl Fn() -> bool,
) -> AgentOutcome {
    // Also review starts. Otherwise, a successful start on a failed device and a failing monitor would alternate forever.
    let is_reviewed = matches!(call.operation, Operation::Start | Operation::Monitor);
    if !is_reviewed
        || !matches!(outcome.code, OcfCode::Ok | OcfCode::Promoted)
        || verdict.problems().next().is_none()
    {
        return outcome;
    }
    let names = names();
    let is_own = |reading: &&ProbeReading| {
        let FailureScope::Device(device) = &reading.subject.scope else { return false };
        names.iter().any(|name| device == name || name.ends_with('/') && device.starts_with(name))
    };
    let is_fatal = |reading: &&ProbeReading| {
        let is_long =
            reading.oldest_request.is_some_and(|age| age > reading.subject.stall_timeout + STALL_GRACE);
        reading.failure.is_some() || is_long && call.interval_ms > 0 && can_fail_over()
    };
    let Some(problem) = verdict.problems().filter(is_own).find(is_fatal) else { return outcome };
    let code = if outcome.code == OcfCode::Promoted { OcfCode::PromotedFailed } else { OcfCode::Error };
    AgentOutcome { promotion: outcome.promotion, ..AgentOutcome::because(code, &problem.to_string()) }
}

fn parameter<'a>(call: &'a AgentCall, names: &[&str]) -> Option<&'a str> {
    let given = call.parameters.iter().filter(|(name, _)| names.contains(&name.as_str()));
    given.map(|(_, value)| value.trim()).rfind(|value| !value.is_empty())
}

fn replicas(context: &NodeContext) -> Option<Vec<replicator_engine::api::ResourceStatus>> {
    replicas::replicator(context).map_or(Some(Vec::new()), |replicator| replicator.view())
}

/// The names under which probes report the devices that `call` uses. Empty for agents that are not built in.
fn device_names(context: &NodeContext, call: &AgentCall) -> Vec<String> {
    match call.agent.as_str() {
        "ocf:plinth:Filesystem" | "fs" | "clusterfs" => {
            let directory =
                parameter(call, &["directory", "mountpoint"]).map(|path| path.trim_end_matches('/'));
            let devices = parameter(call, &["device"]).map(|device| aliases(context, device));
            devices.into_iter().flatten().chain(directory.map(str::to_owned)).collect()
        }
        "ocf:plinth:iSCSILogicalUnit" => {
            let resolved = crate::node::ha_target::with_device(context, call).ok();
            parameter(resolved.as_ref().unwrap_or(call), &["path"])
                .map(|path| aliases(context, path))
                .unwrap_or_default()
        }
        "ocf:plinth:LVM-activate" | "lvm" => {
            let volume = parameter(call, &["lvname", "lv_name"]).unwrap_or_default();
            Vec::from_iter(
                parameter(call, &["vgname", "vg_name"]).map(|group| format!("/dev/{group}/{volume}")),
            )
        }
        "ocf:plinth:drbd" | "ocf:linbit:drbd" | "drbd" => {
            let name = parameter(call, &["drbd_resource", "resource"]);
            let own =
                replicas(context).into_iter().flatten().filter(|replica| Some(replica.name.as_str()) == name);
            own.flat_map(|replica| replica.volumes).map(|volume| volume.device).collect()
        }
        _ => Vec::new(),
    }
}

/// `device` and its registry names, even if it is given as an attached block device or a link to one.
fn aliases(context: &NodeContext, device: &str) -> Vec<String> {
    // Resolving any other path could block on the file system that has stalled.
    let path = device.starts_with("/dev/").then(|| std::fs::canonicalize(device).ok()).flatten();
    let attached = attachments::attached(context).map(|attached| attached.list()).unwrap_or_default();
    let name = attached.into_iter().find(|one| Some(&one.path) == path.as_ref()).map(|one| one.name);
    let name = name.unwrap_or_else(|| attachments::registered(context, device.to_owned()));
    names_of(&context.registry, &name).into_iter().chain([name, device.to_owned()]).collect()
}

/// Whether another node with current data would take over this node's part of the resource's service.
fn can_fail_over(context: &NodeContext, call: &AgentCall) -> bool {
    let has_current_peer = |volume: &replicator_engine::api::VolumeStatus| {
        volume.state.role != Role::Primary || volume.state.peer_disk == DiskState::UpToDate
    };
    let is_replicated =
        replicas(context).is_some_and(|all| all.iter().flat_map(|one| &one.volumes).all(has_current_peer));
    let me = call.meta.iter().find(|(name, _)| name == "on_node").map(|(_, node)| node.clone());
    let Some((runner, me)) = super::runner(context).zip(me).filter(|_| is_replicated) else { return false };
    let Ok(explained) =
        runner.explain(&ExplainRequest { service: call.resource.clone(), without: Vec::new() })
    else {
        return false;
    };
    let after_fence = explained.deaths.iter().find(|(node, _)| *node == me);
    after_fence.is_some_and(|(_, after)| {
        after.planned.iter().any(|spot| !explained.explanation.planned.contains(spot))
    })
}

#[cfg(test)]
mod tests {
    use health::ProbeSubject;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn code(
        operation: Operation,
        name: &str,
        reading: (Option<Duration>, Option<&str>),
        can_fail_over: bool,
    ) -> OcfCode {
        let scope = FailureScope::Device("/dev/vg/lv".into());
        let subject =
            ProbeSubject { name: "the volume".into(), scope, stall_timeout: TIMEOUT, remedy: String::new() };
        let readings =
            vec![ProbeReading { subject, oldest_request: reading.0, failure: reading.1.map(Into::into) }];
        let call = AgentCall {
            operation,
            resource: "r".into(),
            agent: "fs".into(),
            parameters: Vec::new(),
            meta: Vec::new(),
            timeout_ms: 1000,
            interval_ms: u64::from(operation == Operation::Monitor),
        };
        judge(
            &call,
            AgentOutcome::of(OcfCode::Ok),
            &Verdict { readings },
            || vec![name.into()],
            || can_fail_over,
        )
        .code
    }

    #[test]
    fn failed_device_fails_monitor_and_start_but_never_stop() {
        let failed = (None, Some("it was replaced"));
        for name in ["/dev/vg/lv", "/dev/vg/"] {
            assert_eq!(code(Operation::Monitor, name, failed, false), OcfCode::Error);
            assert_eq!(code(Operation::Start, name, failed, false), OcfCode::Error);
            assert_eq!(code(Operation::Stop, name, failed, false), OcfCode::Ok);
        }
        assert_eq!(code(Operation::Monitor, "/dev/vg/l", failed, true), OcfCode::Ok);
    }

    #[test]
    fn stall_fails_monitor_only_after_grace_and_if_another_node_can_take_over() {
        let (short, long) = ((Some(TIMEOUT + STALL_GRACE), None), (Some(TIMEOUT + 2 * STALL_GRACE), None));
        assert_eq!(code(Operation::Monitor, "/dev/vg/lv", short, true), OcfCode::Ok);
        assert_eq!(code(Operation::Monitor, "/dev/vg/lv", long, false), OcfCode::Ok);
        assert_eq!(code(Operation::Monitor, "/dev/vg/lv", long, true), OcfCode::Error);
    }
}
