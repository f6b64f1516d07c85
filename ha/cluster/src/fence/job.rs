//! A job that fences one victim or unfences the local node. It tries the methods in order and runs each device once, with pauses
//! in between.
//!
//! ```text
//!   Pause(PostFail) ──▶ Ready ◀──▶ Pause(Delay)
//!                        │  ▲
//!                request ▼  │ success: next device ───▶ Finished
//!                  RequestPending
//!                        │ failure or timeout: next method, first device
//!                        ▼
//!                  Pause(Retry) ──▶ start over
//! ```

use std::time::Duration;

use base::{Mono, NodeId};

use crate::fence::plan::{DeviceStep, MethodPlan};
use crate::fence::state::MemberIncarnation;

/// The initial delay between rounds through all methods. It doubles after each round.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// The maximum delay between rounds.
const RETRY_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DelayReason {
    /// The node may still rejoin (`post_fail_delay`).
    PostFail,
    /// Other nodes have just joined, and the victim may be about to join too (`post_join_delay`).
    PostJoin,
    /// The device has a `delay`.
    Delay,
    /// An abandoned job's request may still power off the node. The request is not repeated, because a second request could power off
    /// the node after it has rejoined. A node that has rejoined is not admitted until this pause ends.
    RequestPending,
    /// Another member may still be turning the node's power supplies on one by one, so one supply could come on while this job
    /// turns another off.
    PoweringOn,
    /// All methods have failed.
    Retry,
    /// There is no usable method, so an operator must confirm.
    Manual,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobStage {
    Pause(Mono, DelayReason),
    /// The current step is ready to run.
    Ready,
    RequestPending {
        id: u64,
        until: Mono,
    },
    Finished,
}

#[derive(Clone, Debug)]
pub(crate) struct FenceJob {
    /// Whether the job unfences this node instead of fencing another.
    pub unfences: bool,
    /// The incarnation that a success applies to: the victim's incarnation when the method began.
    pub member_incarnation: Option<MemberIncarnation>,
    /// Whether the methods were chosen for a victim that has rejoined as a new incarnation.
    pub has_rejoined: bool,
    pub method_plans: Vec<MethodPlan>,
    pub method_index: usize,
    pub step: usize,
    pub stage: JobStage,
    pub rounds: u32,
    /// When the current method began.
    pub started_at: Mono,
    /// Whether the job has passed the steps that prove the fence. The remaining steps only restore power, which needs no quorum.
    pub is_proven: bool,
    /// Whether the job was abandoned, so that its remaining steps prove nothing.
    pub is_abandoned: bool,
}

/// An outstanding request to power off a node.
#[derive(Clone, Debug)]
pub(crate) struct PowerOffRequest {
    pub node: NodeId,
    /// The device acts by this time or not at all.
    pub until: Mono,
    /// The method that powers the node on again.
    pub power_on: Option<String>,
}

/// An abandoned request that may still succeed.
#[derive(Clone, Debug)]
pub(crate) struct AbandonedRequest {
    pub node: NodeId,
    pub member_incarnation: Option<MemberIncarnation>,
    pub by: String,
    pub started_at: Mono,
    pub power_on: Option<String>,
}

impl FenceJob {
    pub fn new(
        member_incarnation: Option<MemberIncarnation>,
        has_rejoined: bool,
        method_plans: Vec<MethodPlan>,
        stage: JobStage,
    ) -> Self {
        FenceJob {
            unfences: false,
            member_incarnation,
            has_rejoined,
            method_plans,
            method_index: 0,
            step: 0,
            stage,
            rounds: 0,
            started_at: Mono::ZERO,
            is_proven: false,
            is_abandoned: false,
        }
    }

    pub fn current(&self) -> Option<&MethodPlan> {
        self.method_plans.get(self.method_index)
    }

    pub fn next_step(&self) -> Option<&DeviceStep> {
        self.current().and_then(|plan| plan.steps.get(self.step))
    }

    /// Whether a device has been run and its method is unfinished. Such a method continues regardless of other events.
    pub fn is_method_in_progress(&self) -> bool {
        self.step > 0 || matches!(self.stage, JobStage::RequestPending { .. })
    }

    /// Returns the method that must restore the node's power if this job is dropped. Returns `None` unless the job has cut some or all
    /// of that power.
    pub fn power_restore_method(&self) -> Option<String> {
        let method_plan = self
            .current()
            .filter(|method_plan| !self.unfences && self.step > 0 && self.step < method_plan.steps.len())?;
        method_plan.power_on_method()
    }

    /// Whether the job is waiting for the result of request `id`.
    pub fn is_waiting_for(&self, id: u64) -> bool {
        matches!(self.stage, JobStage::RequestPending { id: pending_id, .. } if pending_id == id)
    }

    /// Enters the current step, starting with its delay.
    pub fn enter_step(&mut self, now: Mono) {
        self.stage = match self.next_step() {
            None => JobStage::Finished,
            Some(step) if step.delay > Duration::ZERO => {
                JobStage::Pause(now + step.delay, DelayReason::Delay)
            }
            Some(_) => JobStage::Ready,
        };
    }

    /// Records that the current step succeeded. Returns true if that proves the node fenced.
    pub fn succeed(&mut self, now: Mono) -> bool {
        let first_power_on_step =
            self.current().filter(|_| self.is_proven).map_or(0, |plan| plan.proof_steps);
        self.step = first_power_on_step.max(self.step + 1);

        let completes_proof =
            !self.is_proven && self.current().is_some_and(|plan| plan.proof_steps <= self.step);
        self.is_proven |= completes_proof;
        self.enter_step(now);

        completes_proof
    }

    /// Switches to restoring power, because the node is no longer a victim or quorum was lost. Does nothing and returns false if the
    /// method has several power supplies. With several supplies, this job could turn one on while another member turns off the rest,
    /// and that member would wrongly consider the node fenced.
    pub fn switch_to_power_restore(&mut self, now: Mono) -> bool {
        if self.current().is_none_or(|method_plan| method_plan.proof_steps > 1) {
            return false;
        }

        self.is_proven = true;
        self.is_abandoned = true;

        if !matches!(self.stage, JobStage::RequestPending { .. }) {
            self.step = self.current().map_or(0, |plan| plan.proof_steps);
            self.enter_step(now);
        }
        true
    }

    /// Records that the current method failed, and moves to the next method or to a retry pause.
    pub fn fail(&mut self, now: Mono) {
        self.method_index += 1;
        self.step = 0;

        if self.method_index < self.method_plans.len() {
            self.started_at = now;
            self.enter_step(now);
        } else {
            let pause = RETRY_MIN * (1 << self.rounds.min(6));
            self.rounds += 1;
            self.stage = JobStage::Pause(now + pause.min(RETRY_MAX), DelayReason::Retry);
        }
    }

    /// If the outstanding request is the last one needed to prove the fence, returns its ID and the details for reporting a late
    /// success.
    pub fn decisive_request(&self, node: NodeId, by: String) -> Option<(u64, AbandonedRequest)> {
        let JobStage::RequestPending { id, .. } = self.stage else { return None };
        let method_plan = self
            .current()
            .filter(|plan| !self.unfences && !self.is_proven && plan.proof_steps == self.step + 1)?;

        Some((
            id,
            AbandonedRequest {
                node,
                member_incarnation: self.member_incarnation,
                by,
                started_at: self.started_at,
                power_on: method_plan.power_on_method(),
            },
        ))
    }
}
