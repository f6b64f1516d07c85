//! The work of the member that fences a victim (the victim's executor), and of each node that unfences itself.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Epoch, Mono, NodeId};
use ha_conf::FenceDaemon;

use crate::fence::agreement::Agreement;
use crate::fence::context::Context;
use crate::fence::delays::FenceDelays;
use crate::fence::job::{DelayReason, FenceJob, JobStage, PowerOffRequest};
use crate::fence::plan::{self, MethodPlan};
use crate::fence::power::PowerTracker;
use crate::fence::state::{AgreedFenceState, FenceBroadcast, FenceCause, FenceVictim, MemberIncarnation};
use crate::fence::unfence::Unfencing;
use crate::fence::{DeviceAction, FenceOutput, FenceProof, LoneStartPolicy};

/// The maximum length of a device's error message.
const ERROR_CHARS_MAX: usize = 300;

/// Runs this node's jobs, at most one for each node.
#[derive(Debug, Default)]
pub(crate) struct Executor {
    jobs: BTreeMap<NodeId, FenceJob>,
    pub delays: FenceDelays,
    pub power: PowerTracker,
    pub unfencing: Unfencing,
}

impl Executor {
    pub fn jobs(&self) -> &BTreeMap<NodeId, FenceJob> {
        &self.jobs
    }

    pub fn drop_job(&mut self, node: NodeId) {
        self.jobs.remove(&node);
    }

    /// Discards the jobs that have not run a device yet, so that they are planned again. The other jobs finish first.
    pub fn drop_unstarted_jobs(&mut self) {
        self.jobs.retain(|_, job| job.is_method_in_progress() || job.is_proven);
    }

    /// Runs the steps that are due. Restoring power needs no quorum.
    pub fn advance_all(&mut self, cx: &mut Context<'_>) {
        let is_operational = cx.agreement.is_operational();
        let ready = self.jobs.iter().filter(|(_, job)| is_operational || job.is_proven);

        for node in ready.map(|(&node, _)| node).collect::<Vec<_>>() {
            self.advance(cx, node);
        }
    }

    pub fn next_deadline(&self, is_operational: bool) -> Mono {
        let jobs = self.jobs.values().map(|job| match job.stage {
            JobStage::RequestPending { until, .. } => until,
            JobStage::Pause(until, _) if is_operational => until,
            _ => Mono::NEVER,
        });

        jobs.fold(self.power.next_deadline(), Mono::min)
    }

    /// Starts this node's unfencing, unless it is running or its result is being broadcast.
    fn unfence(&mut self, cx: &mut Context<'_>, member_incarnation: MemberIncarnation) {
        let is_result = |broadcast: &FenceBroadcast| match broadcast {
            FenceBroadcast::Usable(reported)
            | FenceBroadcast::Unfenced { member_incarnation: reported, .. } => {
                *reported == member_incarnation
            }
            _ => false,
        };

        if !cx.out.is_in_flight(is_result)
            && !self.jobs.contains_key(&cx.me)
            && let Some(job) = self.unfencing.begin(cx, member_incarnation)
        {
            self.jobs.insert(cx.me, job);
        }
    }

    /// Starts and drops jobs to match the shared state.
    pub fn reconcile(&mut self, cx: &mut Context<'_>) {
        let Some(shared) = cx.agreement.shared() else { return };
        let AgreedFenceState { members, victims, powered_off, .. } = shared;
        let me = cx.me;
        let is_assigned_here = |v: &FenceVictim| v.executor == Some(me);

        let is_obsolete = |node: &NodeId, job: &FenceJob| {
            !victims.contains_key(node) && !job.unfences && job.is_method_in_progress()
        };
        let obsolete: Vec<NodeId> =
            self.jobs.iter().filter(|(n, job)| is_obsolete(n, job)).map(|(&n, _)| n).collect();

        for node in obsolete {
            self.track_abandoned_request(cx, node);
        }

        let powers_on = |node: &NodeId| powered_off.get(node).is_some_and(|entry| entry.executor == me);
        let to_unfence = members
            .get(&me)
            .filter(|member| !victims.contains_key(&me) && self.unfencing.is_needed(cx.agreement, member));

        self.jobs.retain(|node, job| {
            let is_needed = match victims.get(node) {
                _ if job.unfences => {
                    to_unfence.is_some_and(|member| Some(member.member_incarnation) == job.member_incarnation)
                }
                Some(v) if is_assigned_here(v) && job.is_proven => {
                    !job.is_abandoned && v.member_incarnation <= job.member_incarnation
                }
                Some(v) if is_assigned_here(v) => {
                    job.is_method_in_progress() || job.has_rejoined == v.has_rejoined
                }
                Some(_) => false,
                // Only the steps that power the node on again remain.
                None if !job.is_proven && job.is_method_in_progress() => job.switch_to_power_restore(cx.now),
                None => job.is_proven,
            };

            let is_resolved = !victims.contains_key(node) && !powers_on(node);
            let is_retained = is_needed && !(job.stage == JobStage::Finished && is_resolved);
            self.power.require_power_on(*node, job.power_restore_method().filter(|_| !is_retained));
            is_retained
        });

        for (&node, victim) in victims.iter().filter(|(_, v)| is_assigned_here(v)) {
            if !self.jobs.contains_key(&node) && !cx.out.is_proof_in_flight(node) {
                self.start_fence_job(cx, node, victim);
            }
        }

        for (&node, powered_off_node) in powered_off.iter().filter(|(node, _)| powers_on(node)) {
            if !self.jobs.contains_key(&node) {
                self.start_power_on_job(cx, node, &powered_off_node.method);
            }
        }

        self.power.report_left_powered_off(cx, |node| self.jobs.contains_key(node));

        // A node does not start using storage while it is only running a fence race.
        if let Some(member) = to_unfence.filter(|member| member.synced && !cx.agreement.is_in_race()) {
            self.unfence(cx, member.member_incarnation);
        }
    }

    fn start_fence_job(&mut self, cx: &mut Context<'_>, node: NodeId, victim: &FenceVictim) {
        let mut method_plans = plan::fence_plans(cx.conf, node, victim.has_rejoined);
        if let Some(until) = self
            .power
            .power_off_pending_until(cx, node)
            .filter(|_| method_plans.is_empty() && victim.has_rejoined)
        {
            let stage = JobStage::Pause(until, DelayReason::RequestPending);
            self.jobs.insert(node, FenceJob::new(victim.member_incarnation, true, method_plans, stage));
            return;
        }

        if method_plans.is_empty() && victim.has_rejoined {
            let by = "it rejoined without state".to_owned();
            let record = cx.success_record(node, FenceProof::Returned, by, self.delays.waited_ms(cx, node));
            cx.out.send_broadcast(FenceBroadcast::Done {
                member_incarnation: victim.member_incarnation,
                record,
                power_on: None,
            });

            return;
        }

        let max_wait = cx.agreement.lone_start().map(|policy| lone_start_wait(cx.conf.fence_daemon, policy));
        if max_wait.is_some() {
            // Keep only the methods that cut power, because the peer in a two-node cluster may stay quorate until it is off.
            let unfence = cx.conf.node(node).map(|n| n.unfence.as_slice()).unwrap_or_default();
            method_plans
                .retain(|method_plan| max_wait.flatten().is_some() && method_plan.powers_node_off(unfence));
        }

        self.unfencing.reject_stale_key_methods(&mut method_plans);

        if let Some(member_incarnation) = victim.member_incarnation {
            let lost_at = self.delays.known_since(cx, node);
            self.unfencing.delay_for_pending_unfence(
                cx,
                (node, member_incarnation),
                lost_at,
                &mut method_plans,
            );
        }

        let stage = match victim.cause {
            _ if method_plans.is_empty() => {
                let name = cx.name(node);
                let reason = match max_wait {
                    None => format!("no fence method is configured for {name:?}"),
                    Some(None) => format!("waiting for {name}, which is absent and may still be running"),
                    Some(_) => format!("{name} is absent and has no fence method that powers it off"),
                };

                cx.out.log(format!(
                    "{reason}; make sure that it is powered off, then run: fence_ack_manual {name}"
                ));

                JobStage::Pause(Mono::NEVER, DelayReason::Manual)
            }
            FenceCause::NeverJoined => match max_wait {
                Some(max_wait) => {
                    JobStage::Pause(cx.now + max_wait.unwrap_or_default(), DelayReason::PostJoin)
                }
                None => self.delays.startup_fence_delay(cx, node, victim.has_rejoined),
            },
            FenceCause::Lost(_) => self.delays.lost_node_delay(cx, node, victim.has_rejoined),
            FenceCause::Requested(_) => JobStage::Pause(cx.now, DelayReason::PostFail),
        };

        if !matches!(victim.cause, FenceCause::Requested(_)) {
            let head_start = self.delays.head_start(cx, node);
            for step in method_plans.iter_mut().filter_map(|planned| planned.steps.first_mut()) {
                step.delay += head_start;
            }
        }

        self.jobs
            .insert(node, FenceJob::new(victim.member_incarnation, victim.has_rejoined, method_plans, stage));
    }

    /// Starts a job that powers a fenced node on again. This is needed if another member did not finish powering it on, or if quorum
    /// was lost between the power-off and the power-on.
    fn start_power_on_job(&mut self, cx: &mut Context<'_>, node: NodeId, method: &str) {
        let method_plan =
            plan::fence_plans(cx.conf, node, false).into_iter().find(|candidate| candidate.name == method);
        match method_plan.filter(|candidate| candidate.proof_steps < candidate.steps.len()) {
            Some(method_plan) => {
                let mut job = FenceJob::new(None, false, vec![method_plan], JobStage::Ready);
                job.step = job.method_plans[0].proof_steps;
                job.started_at = cx.now;
                job.is_proven = true;
                job.is_abandoned = true;
                self.jobs.insert(node, job);
            }
            None => {
                self.power.settle_power_on(node, method.to_owned());
                cx.out.send_broadcast(FenceBroadcast::PoweredOn(node));
            }
        }
    }

    /// Runs a job's next step, if it is due.
    fn advance(&mut self, cx: &mut Context<'_>, node: NodeId) {
        let now = cx.now;
        // The loop is bounded, because each iteration starts a method, ends a delay, or skips a method that cannot work.
        while let Some(job) = self.jobs.get_mut(&node) {
            match job.stage {
                JobStage::Pause(until, _) if now < until => return,
                JobStage::Pause(_, DelayReason::Delay | DelayReason::PoweringOn) => {
                    job.stage = JobStage::Ready;
                }
                JobStage::Pause(_, DelayReason::RequestPending) if !job.method_plans.is_empty() => {
                    job.stage = JobStage::Ready;
                }
                JobStage::Pause(_, pause @ (DelayReason::PostFail | DelayReason::PostJoin)) => {
                    job.started_at = now;
                    job.enter_step(now);
                    log_fence_start(cx, node, pause);
                }
                JobStage::Pause(
                    _,
                    DelayReason::Retry | DelayReason::Manual | DelayReason::RequestPending,
                ) => {
                    let rounds = job.rounds;
                    self.jobs.remove(&node);
                    self.reconcile(cx);

                    if let Some(job) = self.jobs.get_mut(&node) {
                        job.rounds = rounds;
                    }
                }
                JobStage::Ready => {
                    let is_unstarted = job.step == 0 && !job.is_proven;
                    if is_unstarted && !job.unfences && cx.out.is_proof_in_flight(node) {
                        return;
                    }

                    let power_off_pending_until = self.power.power_off_pending_until(cx, node);
                    let Some(job) = self.jobs.get_mut(&node) else { return };
                    let has_multiple_steps =
                        job.current().is_some_and(|method_plan| method_plan.proof_steps > 1);
                    let max_wait =
                        job.method_plans.iter().map(MethodPlan::max_wait).max().unwrap_or_default();
                    let power_on_done_at =
                        self.power.last_powering_on(node).map_or(now, |seen_at| seen_at + max_wait);

                    if let Some(until) = power_off_pending_until.filter(|_| is_unstarted && !job.unfences) {
                        job.stage = JobStage::Pause(until, DelayReason::RequestPending);
                    } else if is_unstarted && has_multiple_steps && !job.unfences && now < power_on_done_at {
                        job.stage = JobStage::Pause(power_on_done_at, DelayReason::PoweringOn);
                    } else if !(is_unstarted && is_rejoining(cx.agreement, node)) {
                        self.run_device_step(cx, node);
                    }

                    return;
                }
                JobStage::Finished => match job.current().and_then(|method_plan| method_plan.problem.clone())
                {
                    Some(problem) => self.handle_step_failure(cx, node, &problem),
                    None if job.unfences => return,
                    None => {
                        let powered_off =
                            cx.agreement.shared().is_some_and(|s| s.powered_off.contains_key(&node));
                        if powered_off {
                            cx.out.send_broadcast(FenceBroadcast::PoweredOn(node));
                        }

                        return;
                    }
                },
                JobStage::RequestPending { .. } => return,
            }
        }
    }

    fn run_device_step(&mut self, cx: &mut Context<'_>, node: NodeId) {
        let victim = cx.agreement.shared().and_then(|s| s.victims.get(&node));
        let member = cx.agreement.shared().and_then(|s| s.members.get(&node));
        let member_incarnation = victim.map(|v| v.member_incarnation);
        let view_epoch = cx.agreement.view().map(|v| v.id.epoch).unwrap_or_default();

        let epoch = match (victim, member) {
            (Some(v), Some(rejoined)) if v.has_rejoined => {
                Epoch(rejoined.member_incarnation.since.0.saturating_sub(1))
            }
            (None, Some(member)) => member.member_incarnation.since,
            _ => view_epoch,
        };

        let incarnation = match victim {
            Some(v) => v.member_incarnation.map(|member_incarnation| member_incarnation.incarnation),
            None => member.map(|entry| entry.member_incarnation.incarnation),
        };

        let Some(job) = self.jobs.get_mut(&node) else { return };
        let Some(step) = job.next_step().cloned() else { return };

        if job.step == 0 {
            job.member_incarnation = member_incarnation.unwrap_or(job.member_incarnation);
        }

        if step.verb == DeviceAction::On && !job.unfences {
            self.power.record_powering_on(cx.now, [node]);
            let method = job.current().map(|method_plan| method_plan.name.clone()).unwrap_or_default();
            self.power.settle_power_on(node, method);
        }

        let id = cx.out.next_request_id();
        let until = cx.now + step.limit;
        job.stage = JobStage::RequestPending { id, until };

        if step.hits_any_incarnation() {
            let power_on = job.current().and_then(MethodPlan::power_on_method);
            self.power.begin_power_off(id, PowerOffRequest { node, until, power_on });
        }

        // After a lone start, or if a takeover requires power-off, the victim may keep its services running, so fabric fencing is
        // not enough.
        let must_be_off = cx.agreement.lone_start().is_some() || cx.conf.must_power_off_for_takeover();
        let power = must_be_off && matches!(step.verb, DeviceAction::Off | DeviceAction::Reboot);
        let device = step.device;
        let parameters = step.parameters;
        let verb = step.verb;
        let limit = step.limit;
        let run = FenceOutput::Run { id, device, parameters, verb, node, epoch, incarnation, power, limit };

        cx.out.push(run);
    }

    /// Accepts a victim's return as the proof of its fence, if request `id` is only for the witness. See
    /// [`crate::fence::Fence::unused_storage_unreachable`].
    pub fn waive_witness_request(&mut self, cx: &mut Context<'_>, id: u64) {
        let is_unnecessary = |(node, job): &(&NodeId, &FenceJob)| {
            let victim = cx.agreement.shared().and_then(|shared| shared.victims.get(node));
            let has_rejoined = job.has_rejoined
                && victim.is_some_and(|victim| {
                    victim.has_rejoined && victim.member_incarnation == job.member_incarnation
                });

            job.is_waiting_for(id) && has_rejoined && plan::uses_only_witness(cx.conf, &job.method_plans)
        };

        let unnecessary =
            self.jobs.iter().find(is_unnecessary).map(|(&node, job)| (node, job.member_incarnation));
        if let Some((node, member_incarnation)) =
            unnecessary.filter(|_| cx.agreement.is_operational() && !cx.agreement.is_in_race())
        {
            self.jobs.remove(&node);
            let by = "it rejoined without state, and the witness is unreachable".to_owned();
            let record = cx.success_record(node, FenceProof::Returned, by, self.delays.waited_ms(cx, node));
            cx.out.send_broadcast(FenceBroadcast::Done { member_incarnation, record, power_on: None });
        }
    }

    /// Handles a device's result, if it belongs to a job or to an abandoned request.
    pub fn device_done(&mut self, cx: &mut Context<'_>, id: u64, result: Result<(), String>) {
        if let Some(request) = self.power.end_power_off(id) {
            if let Some(job) = self.jobs.get_mut(&request.node)
                && matches!(job.stage, JobStage::Pause(_, DelayReason::RequestPending))
            {
                job.stage = JobStage::Pause(cx.now, DelayReason::RequestPending);
            }

            let continues = self.jobs.get(&request.node).is_some_and(|job| job.is_waiting_for(id));
            if result.is_ok() && !continues {
                self.power.record_powered_off(request);
            }
        }

        self.power.end_abandoned(cx, id, result.is_ok());

        if let Some((&node, _)) = self.jobs.iter().find(|(_, job)| job.is_waiting_for(id)) {
            match result {
                Ok(()) => self.handle_step_success(cx, node),
                Err(reason) => self.handle_step_failure(cx, node, &reason),
            }
        }

        self.power.report_late_successes(cx);
    }

    fn handle_step_success(&mut self, cx: &mut Context<'_>, node: NodeId) {
        let by = self.describe_method(cx.agreement, node);
        let Some(job) = self.jobs.get_mut(&node) else { return };
        if !job.succeed(cx.now) {
            return;
        }

        let unfences = job.unfences;
        let member_incarnation = job.member_incarnation;
        let started_at = job.started_at;
        let power_on = job.current().and_then(MethodPlan::power_on_method);

        if unfences {
            if let Some(member_incarnation) = member_incarnation {
                self.jobs.remove(&cx.me);
                self.unfencing.report_success(cx, member_incarnation);
            }
            return;
        }

        let took_ms = cx.ms_since(started_at);
        let record = cx.success_record(node, FenceProof::Devices, by, took_ms);
        cx.out.send_broadcast(FenceBroadcast::Done { member_incarnation, record, power_on });
    }

    /// Describes the fencing node, and the job's current method and devices.
    pub fn describe_method(&self, agreement: &Agreement, node: NodeId) -> String {
        let method_plan = self.jobs.get(&node).and_then(FenceJob::current);
        method_plan
            .map(|plan| format!("{}, {} ({})", agreement.name(agreement.me()), plan.name, plan.devices()))
            .unwrap_or_default()
    }

    fn handle_step_failure(&mut self, cx: &mut Context<'_>, node: NodeId, reason: &str) {
        let by = self.describe_method(cx.agreement, node);
        let name = cx.name(node);
        let Some(job) = self.jobs.get_mut(&node) else { return };
        let device = job.next_step().map(|s| format!("{}: ", s.device)).unwrap_or_default();
        let reason: String = format!("{device}{reason}").chars().take(ERROR_CHARS_MAX).collect();

        if job.is_proven {
            // The node is fenced but stays off, which an operator has to investigate.
            let is_power_on_step = job.next_step().is_some_and(|s| s.verb == DeviceAction::On);
            job.succeed(cx.now);

            if is_power_on_step {
                cx.out.log(format!(
                    "{name:?} may still be powered off: it could not be powered on again: {reason}"
                ));
            }

            return;
        }

        let took_ms = cx.ms_since(job.started_at);
        let member_incarnation = job.member_incarnation;
        let unfences = job.unfences;
        self.power.require_power_on(node, job.power_restore_method());
        job.fail(cx.now);

        if unfences {
            cx.out.log(format!("unfence {name:?} failed: {reason}"));
            self.unfencing.record_failure(reason);
            return;
        }

        let record = cx.device_record(node, by, Some(reason), took_ms);
        cx.out.send_broadcast(FenceBroadcast::Failed { member_incarnation, record });
    }

    /// Times out overdue device requests. A timeout counts as a failure, regardless of what the device does later.
    pub fn expire(&mut self, cx: &mut Context<'_>) {
        self.power.expire(cx);

        let timed_out = self
            .jobs
            .iter()
            .filter(|(_, j)| matches!(j.stage, JobStage::RequestPending { until, .. } if until <= cx.now));

        for node in timed_out.map(|(&node, _)| node).collect::<Vec<_>>() {
            self.track_abandoned_request(cx, node);
            let limit = self.jobs.get(&node).and_then(FenceJob::next_step).map_or(0, |s| s.limit.as_secs());
            self.handle_step_failure(cx, node, &format!("timed out after {limit} s"));
        }
    }

    fn track_abandoned_request(&mut self, cx: &Context<'_>, node: NodeId) {
        let by = self.describe_method(cx.agreement, node);
        let abandoned = self.jobs.get(&node).and_then(|j| j.decisive_request(node, by));
        if let Some((id, abandoned)) = abandoned {
            self.power.track_abandoned(id, abandoned);
        }
    }

    /// Abandons the jobs after loss of quorum. The outcome of a running request stays unknown until its device reports a result.
    pub fn abandon(&mut self, cx: &Context<'_>) {
        for node in self.jobs.keys().copied().collect::<Vec<_>>() {
            self.track_abandoned_request(cx, node);
        }

        self.jobs.retain(|_, job| !job.unfences && (job.is_proven || job.is_method_in_progress()));
        self.jobs.retain(|node, job| {
            let continues = job.is_proven || job.switch_to_power_restore(cx.now);
            self.power.require_power_on(*node, job.power_restore_method().filter(|_| !continues));
            continues
        });
    }
}

/// Returns how long a node that starts alone waits for its peer in addition to `post_join_delay`.
fn lone_start_wait(daemon: FenceDaemon, policy: LoneStartPolicy) -> Option<Duration> {
    policy.max_wait.filter(|_| !daemon.clean_start && daemon.post_join_delay != FenceDaemon::FOREVER)
}

/// Whether a victim is back in the view but has not announced its incarnation yet. It is not fenced in the meantime.
fn is_rejoining(agreement: &Agreement, node: NodeId) -> bool {
    let (Some(shared), Some(view)) = (agreement.shared(), agreement.view()) else { return true };
    view.active_members().any(|m| m.id == node) && !shared.is_in_view(view, node)
}

fn log_fence_start(cx: &mut Context<'_>, node: NodeId, pause: DelayReason) {
    let name = cx.name(node);
    let Some(victim) = cx.agreement.shared().and_then(|s| s.victims.get(&node)) else { return };
    let post_fail = cx.conf.fence_daemon.post_fail_delay;
    let post_join = cx.conf.fence_daemon.post_join_delay;

    let reason = match victim.cause {
        FenceCause::Requested(by) => {
            format!("fencing of {name} was requested manually on {}", cx.name(by))
        }
        FenceCause::Lost(_) if pause == DelayReason::PostFail => {
            format!("{name} not a cluster member after {post_fail} sec post_fail_delay")
        }
        _ => format!("{name} not a cluster member after {post_join} sec post_join_delay"),
    };

    cx.out.log(reason);
    cx.out.log(format!("fencing node {name:?}"));
}
