//! Fences a node that is not a member, at an operator's request. This is the usual way to test a power switch.
//!
//! Nothing waits for such a node to be fenced, so the members need not agree on anything. The node that received the request tries
//! each method once, and keeps the result in its own history.

use std::collections::BTreeMap;

use base::{Epoch, Mono, NodeId};

use crate::fence::context::Context;
use crate::fence::job::{DelayReason, FenceJob, JobStage};
use crate::fence::plan::{self, MethodPlan};
use crate::fence::power::PowerTracker;
use crate::fence::unfence::Unfencing;
use crate::fence::{FenceOutput, FenceRecord, FenceRefusal};

/// The requests in progress, and their results.
#[derive(Debug, Default)]
pub(crate) struct OfflineFencing {
    /// The jobs, each with the epoch at which it was requested. The storage needs that epoch because it must not refuse a node that
    /// joins later.
    jobs: BTreeMap<NodeId, (FenceJob, Epoch)>,
    /// The last result for each node, until the members record a newer one.
    results: BTreeMap<NodeId, FenceRecord>,
}

impl OfflineFencing {
    pub fn next_deadline(&self) -> Mono {
        let deadline = |(job, _): &(FenceJob, Epoch)| match job.stage {
            JobStage::Pause(until, _) | JobStage::RequestPending { until, .. } => until,
            JobStage::Ready | JobStage::Finished => Mono::NEVER,
        };
        self.jobs.values().map(deadline).min().unwrap_or(Mono::NEVER)
    }

    pub fn results(&self) -> impl Iterator<Item = &FenceRecord> {
        self.results.values()
    }

    /// Drops the result for `node`, because the members have recorded a newer one.
    pub fn forget_result(&mut self, node: NodeId) {
        self.results.remove(&node);
    }

    /// Starts to fence a node that has left or was already fenced.
    pub fn request(
        &mut self,
        cx: &mut Context<'_>,
        unfencing: &Unfencing,
        node: NodeId,
    ) -> Result<(), FenceRefusal> {
        let view =
            cx.agreement.view().filter(|_| !cx.agreement.is_in_race()).ok_or(FenceRefusal::NoQuorateView)?;
        if view.member(node).is_some() {
            return Err(FenceRefusal::Joining(cx.name(node)));
        }

        let mut method_plans = plan::fence_plans(cx.conf, node, false);
        let epoch = view.id.epoch;
        unfencing.reject_stale_key_methods(&mut method_plans);

        if method_plans.is_empty() {
            return Err(FenceRefusal::NoMember(cx.name(node)));
        }

        let mut job = FenceJob::new(None, false, method_plans, JobStage::Ready);
        job.started_at = cx.now;
        job.enter_step(cx.now);
        cx.out.log(format!("fencing node {:?} on request, although it is not a member", cx.name(node)));
        self.jobs.entry(node).or_insert((job, epoch));
        Ok(())
    }

    /// Runs the devices that are due, and fails those that have timed out.
    pub fn advance(&mut self, cx: &mut Context<'_>, power: &mut PowerTracker) {
        for node in self.jobs.keys().copied().collect::<Vec<_>>() {
            while let Some((job, _)) = self.jobs.get(&node) {
                match job.stage {
                    JobStage::Pause(until, _) | JobStage::RequestPending { until, .. } if cx.now < until => {
                        break;
                    }
                    JobStage::RequestPending { .. } => {
                        self.end_step(cx, power, node, Err("it timed out".into()));
                    }
                    JobStage::Pause(..) | JobStage::Ready | JobStage::Finished => {
                        self.run_step(cx, power, node);
                    }
                }
            }
        }
    }

    fn run_step(&mut self, cx: &mut Context<'_>, power: &mut PowerTracker, node: NodeId) {
        let may_run = cx.agreement.view().is_some_and(|v| v.quorate && v.member(node).is_none());
        let may_run = may_run && !cx.agreement.is_in_race();
        let Some((job, epoch)) = self.jobs.get_mut(&node) else { return };
        let Some(step) = job.next_step().filter(|_| may_run).cloned() else {
            let problem = job.current().and_then(|method_plan| method_plan.problem.clone());
            let error = problem.unwrap_or_else(|| "the node joined, or quorum was lost; try again".into());
            return self.end_step(cx, power, node, Err(error));
        };

        let id = cx.out.next_request_id();
        let limit = step.limit;
        job.stage = JobStage::RequestPending { id, until: cx.now + limit };

        cx.out.push(FenceOutput::Run {
            id,
            device: step.device,
            parameters: step.parameters,
            verb: step.verb,
            node,
            epoch: *epoch,
            incarnation: None,
            power: false,
            limit,
        });
    }

    /// Handles a device's result, if it belongs to an offline fence job.
    pub fn device_done(
        &mut self,
        cx: &mut Context<'_>,
        power: &mut PowerTracker,
        id: u64,
        result: &Result<(), String>,
    ) {
        if let Some((&node, _)) = self.jobs.iter().find(|(_, (job, _))| job.is_waiting_for(id)) {
            self.end_step(cx, power, node, result.clone());
        }
    }

    fn end_step(
        &mut self,
        cx: &mut Context<'_>,
        power: &mut PowerTracker,
        node: NodeId,
        result: Result<(), String>,
    ) {
        let local_name = cx.name(cx.me);
        let name = cx.name(node);
        let Some((job, _)) = self.jobs.get_mut(&node) else { return };
        let by = job
            .current()
            .map(|method_plan| format!("{local_name}, {} ({})", method_plan.name, method_plan.devices()));

        let took_ms = cx.ms_since(job.started_at);

        // The members power a node on again once `power` has reported it.
        let (has_ended, power_on) = if result.is_ok() {
            let is_fenced = job.succeed(cx.now);
            (is_fenced, job.current().and_then(MethodPlan::power_on_method).filter(|_| is_fenced))
        } else {
            let power_on = job.power_restore_method();
            job.fail(cx.now);
            (matches!(job.stage, JobStage::Pause(_, DelayReason::Retry)), power_on)
        };

        power.require_power_on(node, power_on);
        if !has_ended {
            return;
        }

        self.jobs.remove(&node);
        let error = result.err().map(|error| ha_conf::fence_agent::sanitize(&error));
        cx.out.log(match &error {
            None => format!("fence {name:?} success"),
            Some(error) => format!("fence {name:?} failed: {error}"),
        });

        self.results.insert(node, cx.device_record(node, by.unwrap_or_default(), error, took_ms));
    }
}
