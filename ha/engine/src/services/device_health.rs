//! Applies the health verdict to the outcomes of the built-in storage agents.
//!
//! A device that has *failed* returns errors, so its resource can still be stopped and started again. The monitor therefore fails
//! immediately.
//!
//! A device that has *stalled* also blocks the stop, and a failed stop fences the node. Fencing helps only if another node can
//! take the service over. The monitor therefore fails only if such a node exists, and only after multipath or the replicator has
//! had time to work around the stall.

use std::time::Duration;

use ha_conf::rm::Operation;
use ha_services::manager::api::ExplainRequest;
use runtime::health::{FailureScope, ProbeReading, Verdict};

use crate::agents::{AgentCall, AgentOutcome, OcfCode};
use crate::services::Runner;

/// How long a stall must outlast its probe's timeout before a monitor fails.
const STALL_GRACE: Duration = Duration::from_secs(60);

/// Turns a successful outcome into a failure if one of the resource's devices is unhealthy. `names` returns the resource's
/// devices and mount points; a name that ends with `/` matches everything below it.
pub fn review_outcome(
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
    let is_resource_device = |reading: &&ProbeReading| {
        let FailureScope::Device(device) = &reading.subject.scope else { return false };
        names.iter().any(|name| device == name || name.ends_with('/') && device.starts_with(name))
    };

    let is_fatal = |reading: &&ProbeReading| {
        let is_long =
            reading.oldest_request.is_some_and(|age| age > reading.subject.stall_timeout + STALL_GRACE);
        reading.failure.is_some() || is_long && call.interval_ms > 0 && can_fail_over()
    };

    let Some(problem) = verdict.problems().filter(is_resource_device).find(is_fatal) else { return outcome };
    let code = if outcome.code == OcfCode::Promoted { OcfCode::PromotedFailed } else { OcfCode::Error };
    AgentOutcome { promotion: outcome.promotion, ..AgentOutcome::because(code, &problem.to_string()) }
}

impl Runner {
    /// Whether another node would take over this node's part of the service that `call` belongs to, if this node were fenced.
    pub fn has_failover_target(&self, call: &AgentCall) -> bool {
        let Some((_, me)) = call.meta.iter().find(|(name, _)| name == "on_node") else { return false };
        let request = ExplainRequest { service: call.resource.clone(), without: Vec::new() };
        let Ok(explained) = self.explain(&request) else { return false };
        let after_fence = explained.failover_plans.iter().find(|(node, _)| node == me);

        after_fence.is_some_and(|(_, after)| {
            after.planned.iter().any(|placement| !explained.explanation.planned.contains(placement))
        })
    }
}

#[cfg(test)]
mod tests {
    use runtime::health::ProbeSubject;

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

        let readings = vec![ProbeReading {
            subject,
            oldest_request: reading.0,
            failure: reading.1.map(Into::into),
            storage: Vec::new(),
        }];

        let call = AgentCall {
            operation,
            resource: "r".into(),
            agent: "fs".into(),
            parameters: Vec::new(),
            meta: Vec::new(),
            timeout_ms: 1000,
            interval_ms: u64::from(operation == Operation::Monitor),
        };

        review_outcome(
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
        let short = (Some(TIMEOUT + STALL_GRACE), None);
        let long = (Some(TIMEOUT + 2 * STALL_GRACE), None);
        assert_eq!(code(Operation::Monitor, "/dev/vg/lv", short, true), OcfCode::Ok);
        assert_eq!(code(Operation::Monitor, "/dev/vg/lv", long, false), OcfCode::Ok);
        assert_eq!(code(Operation::Monitor, "/dev/vg/lv", long, true), OcfCode::Error);
    }
}
