//! Queries and human-readable explanations of the fencing state.

use std::collections::{BTreeMap, BTreeSet};

use base::{Epoch, Mono, NodeId, NodeIncarnation, shell_command};
use ha_conf::ClusterConf;

use super::Fence;
use crate::fence::drill::Drill;
use crate::fence::job::{DelayReason, JobStage};
use crate::fence::state::{AgreedFenceState, FenceCause, FenceVictim, MemberIncarnation};
use crate::fence::{Cx, FenceProof, FenceRecord, Registrations, VictimStatus, plan};

impl Fence {
    /// Returns the nodes that still have to be fenced.
    pub fn victims(&self, cx: Cx) -> Vec<VictimStatus> {
        let victims = self.agreement.shared().into_iter().flat_map(|s| &s.victims);
        victims
            .map(|(&node, v)| VictimStatus {
                node,
                state: self.describe_victim(cx, node, v),
                attempts: v.failed_attempts,
            })
            .collect()
    }

    /// Returns the bounded fence history, oldest first.
    pub fn history(&self) -> Vec<FenceRecord> {
        self.agreement
            .shared()
            .into_iter()
            .flat_map(|s| &s.history)
            .chain(self.offline.results())
            .cloned()
            .collect()
    }

    /// Whether no fencing is pending: every node that failed or was absent at startup has joined or has been fenced.
    pub fn is_settled(&self) -> bool {
        self.agreement.shared().is_some_and(|s| s.is_startup_checked && s.victims.is_empty())
    }

    /// Whether `node` has been a member since the cluster started. True while the agreed state is unknown.
    pub fn has_been_member(&self, node: NodeId) -> bool {
        self.agreement.agreed_state().is_none_or(|(shared, _)| shared.ever_joined.contains(&node))
    }

    /// Whether the node may be used: it has been unfenced and is not a victim.
    pub fn is_usable(&self, node: NodeId) -> bool {
        let usable = |s: &AgreedFenceState| {
            s.members.get(&node).is_some_and(|member| member.usable) && !s.victims.contains_key(&node)
        };
        self.agreement.shared().is_some_and(usable)
    }

    /// Whether a node is in the view without an incarnation. A fenced node stays there until it has discarded its state. This also holds
    /// for a new member until its hello is delivered.
    pub fn is_fenced_member(&self, node: NodeId) -> bool {
        self.agreement
            .agreed_state()
            .is_some_and(|(shared, view)| view.member(node).is_some() && !shared.members.contains_key(&node))
    }

    /// Returns a member's current incarnation, if that incarnation is known to all members and has not been fenced. The results of
    /// this method and of [`Fence::awaiting_fence`] change only with delivered messages and quorate views. All members therefore get
    /// the same result at the same position in the total order.
    pub fn live_incarnation(&self, node: NodeId) -> Option<NodeIncarnation> {
        let (shared, view) = self.agreement.agreed_state()?;
        let member = shared.members.get(&node).filter(|_| shared.is_in_view(view, node))?;
        (!self.agreement.has_ended(node, member.member_incarnation))
            .then(|| self.to_node_incarnation(node, member.member_incarnation))
    }

    /// Returns the nodes that were in use and are not yet proven fenced, each with the last incarnation that may still be writing.
    pub fn awaiting_fence(&self) -> BTreeMap<NodeId, NodeIncarnation> {
        let Some((shared, _)) = self.agreement.agreed_state() else { return BTreeMap::new() };
        let lost = shared
            .members
            .iter()
            .filter(|(id, member)| member.usable && self.live_incarnation(**id).is_none());

        let lost = lost.map(|(&id, member)| (id, member.member_incarnation));
        let victims =
            shared.victims.iter().filter_map(|(&id, victim)| Some((id, victim.member_incarnation?)));
        let mut awaiting = BTreeMap::new();

        for (id, member_incarnation) in lost.chain(victims) {
            let last = awaiting.entry(id).or_insert(member_incarnation);
            *last = member_incarnation.max(*last);
        }

        awaiting
            .into_iter()
            .map(|(id, member_incarnation)| (id, self.to_node_incarnation(id, member_incarnation)))
            .collect()
    }

    /// Whether startup fencing has finished. Until then, a node that no member has seen may still be running from before the
    /// cluster started.
    pub fn is_startup_fencing_done(&self) -> bool {
        self.agreement.is_startup_fencing_done()
    }

    /// Returns the nodes that may have used groups before this node could join them, and that have not been fenced since. The set is
    /// empty if the nodes started together.
    pub fn predecessors(&self) -> BTreeSet<NodeId> {
        self.admission.predecessors(&self.agreement)
    }

    /// The reported disks of the other members, and of the nodes that are not fenced yet.
    pub fn other_disks(&self) -> BTreeMap<NodeId, BTreeSet<u64>> {
        self.disks.of_others(&self.agreement)
    }

    /// Returns a member, or a victim that is not fenced yet, whose `fence_scsi` key differs in `next`. Such a configuration must
    /// be refused.
    pub fn node_with_changed_key(&self, next: &ClusterConf) -> Option<NodeId> {
        self.executor.unfencing.node_with_changed_key(&self.agreement, next)
    }

    /// Returns the state of the registrations with `disks`, for a request about `target`.
    pub fn registrations(&self, target: NodeId, disks: &[&str]) -> Registrations {
        let registrations = self.executor.unfencing.registrations(&self.agreement, target, disks);
        Registrations { other_disks: self.other_disks(), ..registrations }
    }

    /// Returns the reason why this node's `unfence` devices fail, while it keeps retrying them.
    pub fn unfence_error(&self) -> Option<&str> {
        self.executor.unfencing.error(&self.agreement)
    }

    /// Returns the numbers of finished and total checks, if a drill is running.
    pub fn drill_progress(&self) -> Option<(usize, usize)> {
        self.drill.as_ref().map(Drill::progress)
    }

    /// Converts an incarnation to the form that storage uses.
    fn to_node_incarnation(&self, node: NodeId, member_incarnation: MemberIncarnation) -> NodeIncarnation {
        let MemberIncarnation { incarnation, since: epoch } = member_incarnation;
        NodeIncarnation { cluster: self.agreement.conf().name.clone(), node, incarnation, epoch }
    }

    /// Returns the epoch at which a known member's incarnation joined, which is the epoch that it presents to storage.
    pub fn since(&self, node: NodeId) -> Option<Epoch> {
        Some(self.agreement.shared()?.members.get(&node)?.member_incarnation.since)
    }

    fn describe_victim(&self, cx: Cx, node: NodeId, victim: &FenceVictim) -> String {
        let activity = self.describe_activity(cx, node, victim);
        match &victim.last_error {
            Some(error) => format!("{activity}; last failure: {error}"),
            None => activity,
        }
    }

    fn describe_activity(&self, cx: Cx, node: NodeId, victim: &FenceVictim) -> String {
        let name = self.agreement.name(node);
        if !self.agreement.is_operational() {
            return "waiting for quorum; fencing requires a quorate view".into();
        }

        if plan::fence_plans(self.agreement.conf(), node, victim.has_rejoined).is_empty()
            && !victim.has_rejoined
        {
            return format!(
                "waiting for manual confirmation because no fence method is configured; once it is powered off, run fence_ack_manual {name}"
            );
        }

        let Some(executor) = victim.executor else { return "waiting for a member to start fencing".into() };
        let Some(job) = self.executor.jobs().get(&node) else {
            return format!("being fenced by {}", self.agreement.name(executor));
        };

        let seconds_until = |until: Mono| until.since(cx.now).as_secs_f32().ceil();
        match job.stage {
            JobStage::Pause(until, DelayReason::PostFail) => {
                format!("waiting {} s more for it to rejoin (post_fail_delay)", seconds_until(until))
            }
            JobStage::Pause(until, DelayReason::PostJoin) if self.agreement.lone_start().is_some() => {
                format!("waiting {} s more for it to join", seconds_until(until))
            }
            JobStage::Pause(until, DelayReason::PostJoin) if victim.cause == FenceCause::NeverJoined => {
                format!(
                    "waiting {} s more for it to join; if it is powered off, run fence_ack_manual {name}",
                    seconds_until(until)
                )
            }
            JobStage::Pause(until, DelayReason::PostJoin) => {
                format!(
                    "waiting {} s more for it to rejoin, because other nodes just did (post_join_delay)",
                    seconds_until(until)
                )
            }
            JobStage::Pause(until, DelayReason::Delay) => {
                let device = job.next_step().map_or("", |s| &s.device);
                format!("waiting {} s more before running {device} (delay)", seconds_until(until))
            }
            JobStage::Pause(until, DelayReason::RequestPending) => {
                format!(
                    "waiting up to {} s for an earlier fence device request to complete",
                    seconds_until(until)
                )
            }
            JobStage::Pause(until, DelayReason::PoweringOn) => {
                format!(
                    "waiting {} s because the power-on after the previous fence may still be in progress",
                    seconds_until(until)
                )
            }
            JobStage::Pause(_, DelayReason::Manual) => {
                format!(
                    "waiting for manual confirmation; once it is powered off, run fence_ack_manual {name}"
                )
            }
            JobStage::Pause(until, DelayReason::Retry) => {
                format!("all fence methods failed; retrying in {} s", seconds_until(until))
            }
            JobStage::RequestPending { until, .. } => {
                let device = job.next_step().map_or("", |s| &s.device);
                format!(
                    "waiting for {device} for up to {} s: {}",
                    seconds_until(until),
                    self.executor.describe_method(&self.agreement, node)
                )
            }
            JobStage::Ready | JobStage::Finished => {
                format!("being fenced by {}", self.agreement.name(executor))
            }
        }
    }

    /// Explains why a node was fenced, is being fenced, or was not fenced, as a list of sentences.
    pub fn explain(&self, cx: Cx, node: NodeId) -> Vec<String> {
        let name = self.agreement.name(node);
        let Some(shared) = self.agreement.shared() else {
            return vec![format!(
                "This node has not joined a quorate view, so it does not know whether {name} was fenced."
            )];
        };

        let mut lines = Vec::new();
        let member = shared.members.get(&node);

        match shared.victims.get(&node) {
            Some(victim) => {
                lines.push(match victim.cause {
                    FenceCause::Lost(epoch) => format!(
                        "{name} left the cluster uncleanly (missing since epoch {epoch}) and may still be writing."
                    ),
                    FenceCause::NeverJoined => format!(
                        "{name} has not been seen since the cluster started, and may still be running from before."
                    ),
                    FenceCause::Requested(by) => format!("Fencing of {name} was requested on {}.", self.agreement.name(by)),
                });

                if victim.has_rejoined {
                    lines.push(
                        "It has rejoined as a new incarnation, so only the old incarnation is being fenced, at the storage.".into(),
                    );
                }

                lines.push(format!("It is not fenced yet: {}.", self.describe_victim(cx, node, victim)));
            }
            None if shared.restart.is_some_and(|restart| restart.node == node) => {
                lines.push(format!(
                    "{name} is restarting its daemon, and is fenced if it does not resume in time."
                ));
            }
            None if member.is_some_and(|entry| entry.usable) => {
                lines.push(format!("{name} is an active member and does not need to be fenced."));
            }
            None if member.is_some() => {
                lines.push(format!("{name} is a member and is waiting to be unfenced by its devices."));
            }
            None if !shared.ever_joined.contains(&node) && self.agreement.conf().fence_daemon.clean_start => {
                lines.push(format!(
                    "{name} has never been seen and is assumed to be powered off (clean_start)."
                ));
            }
            None if !shared.ever_joined.contains(&node) && !shared.is_startup_checked => {
                let delay = self.agreement.conf().fence_daemon.post_join_delay;
                lines.push(format!(
                    "{name} has not been seen yet; it has {delay} s to join (post_join_delay)."
                ));
                lines.push(format!(
                    "If it is powered off, run `{}` to skip the wait.",
                    shell_command!("fence_ack_manual {}", name)
                ));
            }
            None => lines.push(format!("{name} is not a member and does not need to be fenced.")),
        }

        match self.history().iter().rfind(|r| r.node == node) {
            Some(r) if r.success && r.proof == FenceProof::Returned => {
                lines.push(format!("The last fence was averted: {}.", r.by));
            }
            Some(r) if r.success => {
                lines.push(format!("It was last fenced by {}, in {} ms.", r.by, r.took_ms));
            }
            Some(r) => {
                let reason = r.error.as_deref().unwrap_or("no reason given");
                lines.push(format!("The last attempt, by {}, failed: {reason}.", r.by));
            }
            None if member.is_none() && !shared.victims.contains_key(&node) => {
                lines.push("It was not fenced because it left cleanly or was never admitted.".into());
            }
            None => {}
        }

        lines
    }
}
