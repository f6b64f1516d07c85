//! Unfencing: a node runs its `unfence` devices before it is used, and again when cluster.conf changes them.
//!
//! In the second case, the node is already writing. If the node were fenced while it registers with a disk, the registration could
//! arrive after the fence and undo the fence. A node may also fail before it reports that unfencing has finished. A fence through the
//! same devices then waits until the node's unfence request has timed out.
//!
//! `fence_scsi` succeeds even if the key to remove is not registered, so all nodes must agree on each other's keys. A node therefore
//! uses that agent only once it has the cluster's configuration. A new configuration cannot change the key of a node that may be
//! running.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};
use ha_conf::{ClusterConf, ReservationKeys, SCSI_AGENT, agent_name};

use crate::fence::agreement::Agreement;
use crate::fence::context::Context;
use crate::fence::job::{DelayReason, FenceJob, JobStage};
use crate::fence::plan::{self, MethodPlan};
use crate::fence::state::{FenceBroadcast, FenceMember, MemberIncarnation};

/// Which nodes have registered their `fence_scsi` keys.
///
/// A node that is absent at startup may be running with an earlier configuration, and using a key that now belongs to another node.
/// When the new owner registers, it removes all earlier registrations of that key. Only then is it safe for a fence to leave the key
/// on the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registrations {
    /// Whether this node has not been unfenced yet, so that it has no I/O in flight.
    pub is_joining: bool,
    /// Whether startup fencing has not finished yet.
    pub is_starting: bool,
    /// In a startup fence: the other nodes that are not members.
    pub absent: Vec<NodeId>,
    /// In a startup fence: the members that have not registered with the disks.
    pub unregistered: Vec<NodeId>,
    /// In a startup fence: whether a member has not been unfenced yet, so that it may still log in to more disks.
    pub awaits_member: bool,
    /// The IDs of the disks that the other nodes have logged in to (see [`crate::fence::Fence::other_disks`]).
    pub other_disks: BTreeMap<NodeId, BTreeSet<u64>>,
}

/// Tracks changes to members' `unfence` devices. Nodes apply a configuration at different times, so a member may report that it has
/// run the new devices before this node has seen the change.
#[derive(Debug, Default)]
pub(crate) struct Unfencing {
    /// The `config_version` that last changed a member's devices.
    required: BTreeMap<NodeId, (MemberIncarnation, u64)>,
    /// The `config_version` whose devices a member has run.
    reported: BTreeMap<NodeId, (MemberIncarnation, u64)>,
    /// Each node's keys in the most recent earlier configuration that gave the node any keys. They are retained because removing a
    /// device from the configuration does not remove its registration from the disk.
    earlier_keys: BTreeMap<NodeId, ReservationKeys>,
    /// Whether this node's configuration may differ from the cluster's.
    is_conf_in_doubt: bool,
    /// The startup fences that were in progress when this incarnation joined, each with its number of failed attempts at that time.
    earlier_fences: Option<(MemberIncarnation, BTreeMap<NodeId, u32>)>,
    /// The `config_version` of this node's current attempt.
    attempt_version: u64,
    /// Why this node's last attempt failed.
    error: Option<String>,
}

impl Unfencing {
    pub fn record_report(
        &mut self,
        node: NodeId,
        member_incarnation: MemberIncarnation,
        config_version: u64,
    ) {
        self.reported.insert(node, (member_incarnation, config_version));
    }

    /// Whether the member's devices have changed since it last ran them.
    fn is_pending(&self, node: NodeId, member_incarnation: MemberIncarnation) -> bool {
        let required = self.required.get(&node).filter(|(recorded, _)| *recorded == member_incarnation);
        required.is_some_and(|required| self.reported.get(&node) < Some(required))
    }

    /// Returns a member, or a victim that is not fenced yet, whose `fence_scsi` key differs in `next`. Such a configuration must
    /// be refused.
    pub fn node_with_changed_key(&self, agreement: &Agreement, next: &ClusterConf) -> Option<NodeId> {
        let shared = agreement.shared()?;
        shared.members.keys().chain(shared.victims.keys()).copied().find(|&node| {
            let keys = agreement.conf().reservation_keys(node);
            let keys = keys.as_ref().or(self.earlier_keys.get(&node));
            keys.is_some_and(|keys| keys.fence_key_differs(next, node))
        })
    }

    /// Returns the state of the registrations with `disks`, for a request about `target`. `other_disks` is left empty.
    pub fn registrations(&self, agreement: &Agreement, target: NodeId, disks: &[&str]) -> Registrations {
        let local_member = agreement.shared().and_then(|shared| shared.members.get(&agreement.me()));
        let is_joining = !local_member.is_some_and(|member| member.usable);
        let is_starting = !agreement.is_startup_fencing_done();

        let mut registrations = Registrations { is_joining, is_starting, ..Registrations::default() };

        let Some(shared) = agreement.shared().filter(|shared| !shared.ever_joined.contains(&target)) else {
            return registrations;
        };

        for node in agreement.conf().nodes.iter().filter(|node| node.id != target) {
            let Some(member) = shared.members.get(&node.id) else {
                registrations.absent.push(node.id);
                continue;
            };

            let is_unfenced = member.usable && !self.is_pending(node.id, member.member_incarnation);
            registrations.awaits_member |= !is_unfenced;

            if !is_unfenced || !agreement.conf().registers_with(node, disks) {
                registrations.unregistered.push(node.id);
            }
        }

        registrations
    }

    /// Sets whether this node's configuration is known to be the cluster's. Returns whether that has changed.
    pub fn set_conf_agreed(&mut self, agreement: &Agreement, is_agreed: bool) -> bool {
        if !is_agreed {
            self.record_keys(agreement);
        }

        std::mem::replace(&mut self.is_conf_in_doubt, !is_agreed) == is_agreed
    }

    /// Remembers the current keys, but only if this node's configuration is known to be the cluster's.
    fn record_keys(&mut self, agreement: &Agreement) {
        if agreement.shared().is_some() && !self.is_conf_in_doubt {
            let keys = agreement
                .conf()
                .nodes
                .iter()
                .filter_map(|node| Some((node.id, agreement.conf().reservation_keys(node.id)?)));
            self.earlier_keys.extend(keys);
        }
    }

    /// Records the members whose devices differ in `next`, the configuration that is about to be applied.
    pub fn record_changes(&mut self, agreement: &Agreement, next: &ClusterConf) {
        // A node can fall back to an earlier version if the cluster refuses its file.
        for (_, version) in self.required.values_mut() {
            *version = next.version.min(*version);
        }

        self.record_keys(agreement);
        self.earlier_keys.retain(|node, _| next.node(*node).is_some());

        for (&node, member) in agreement.shared().into_iter().flat_map(|shared| &shared.members) {
            let method_plan = plan::unfence_plan(next, node);
            let before = plan::unfence_plan(agreement.conf(), node);

            if method_plan.steps.is_empty() && method_plan.problem.is_none() {
                self.required.remove(&node);
            } else if method_plan != before {
                self.required.insert(node, (member.member_incarnation, next.version));
            }
        }
    }

    /// Whether this node, described by `member`, has to run its devices.
    pub fn is_needed(&self, agreement: &Agreement, member: &FenceMember) -> bool {
        !member.usable
            || !agreement.is_in_race() && self.is_pending(agreement.me(), member.member_incarnation)
    }

    /// Returns the reason why this node's `unfence` devices fail, while it keeps retrying them.
    pub fn error(&self, agreement: &Agreement) -> Option<&str> {
        let member = agreement.shared()?.members.get(&agreement.me())?;
        self.error.as_deref().filter(|_| self.is_needed(agreement, member))
    }

    /// Marks the `fence_scsi` methods as unusable while this node's configuration is in doubt, because they could remove the wrong
    /// key.
    pub fn reject_stale_key_methods(&self, method_plans: &mut [MethodPlan]) {
        for method_plan in method_plans
            .iter_mut()
            .filter(|method_plan| self.is_conf_in_doubt && uses_reservations(method_plan))
        {
            let problem = "this node does not have the cluster's cluster.conf yet, so its fence_scsi keys may be wrong; if this \
                         persists, stop plinthd on this node so that another member fences";
            *method_plan = MethodPlan {
                name: method_plan.name.clone(),
                problem: Some(problem.into()),
                ..MethodPlan::default()
            };
        }
    }

    /// Whether a startup fence attempt that began while this node was absent may still be running. That attempt would remove this
    /// node's key.
    fn awaits_startup_fence(&mut self, cx: &Context<'_>, member_incarnation: MemberIncarnation) -> bool {
        let victims = cx.agreement.shared().into_iter().flat_map(|shared| &shared.victims);
        let fences: BTreeMap<NodeId, u32> = victims
            .filter(|(_, victim)| victim.member_incarnation.is_none())
            .filter(|(node, _)| plan::fence_plans(cx.conf, **node, false).iter().any(uses_reservations))
            .map(|(&node, victim)| (node, victim.failed_attempts))
            .collect();

        let earlier = &mut self.earlier_fences;
        earlier.take_if(|(recorded, _)| *recorded != member_incarnation);

        let (_, earlier) = earlier.get_or_insert_with(|| (member_incarnation, fences.clone()));
        earlier.iter().any(|(node, failed)| fences.get(node) == Some(failed))
    }

    /// Delays the methods that a pending registration by the victim could still undo. The victim was lost at time `lost_at`.
    pub fn delay_for_pending_unfence(
        &self,
        cx: &Context<'_>,
        (node, member_incarnation): (NodeId, MemberIncarnation),
        lost_at: Mono,
        method_plans: &mut [MethodPlan],
    ) {
        if !self.is_pending(node, member_incarnation) {
            return;
        }

        let unfence = plan::unfence_plan(cx.conf, node);
        let delay: Duration = (lost_at + unfence.max_wait()).since(cx.now);

        for method_plan in method_plans {
            let mut steps = method_plan.steps.iter_mut();
            if let Some(step) = steps.find(|step| unfence.steps.iter().any(|on| on.device == step.device)) {
                step.delay += delay;
            }
        }
    }

    /// Begins an attempt to unfence this node. Returns the job to run, or `None` if there is no device or the attempt must wait.
    pub fn begin(&mut self, cx: &mut Context<'_>, member_incarnation: MemberIncarnation) -> Option<FenceJob> {
        self.attempt_version = cx.conf.version;
        let method_plan = plan::unfence_plan(cx.conf, cx.me);
        if method_plan.steps.is_empty() && method_plan.problem.is_none() {
            self.report_success(cx, member_incarnation);
            return None;
        }

        let must_wait = uses_reservations(&method_plan)
            && (self.awaits_startup_fence(cx, member_incarnation) || self.is_conf_in_doubt);
        let stage = JobStage::Pause(cx.now, DelayReason::PostFail);
        let job = FenceJob::new(Some(member_incarnation), false, vec![method_plan], stage);

        (!must_wait).then_some(FenceJob { unfences: true, ..job })
    }

    /// Tells the members that this node's `unfence` devices have succeeded.
    pub fn report_success(&mut self, cx: &mut Context<'_>, member_incarnation: MemberIncarnation) {
        self.error = None;

        if self.is_pending(cx.me, member_incarnation) {
            cx.out.send_broadcast(FenceBroadcast::Unfenced {
                member_incarnation,
                config_version: self.attempt_version,
            });
        }

        cx.out.send_broadcast(FenceBroadcast::Usable(member_incarnation));
    }

    pub fn record_failure(&mut self, reason: String) {
        self.error = Some(reason);
    }
}

fn uses_reservations(method_plan: &MethodPlan) -> bool {
    method_plan.steps.iter().any(|step| agent_name(&step.parameters) == SCSI_AGENT)
}

/// Whether any node is fenced or unfenced with `fence_scsi`.
pub(crate) fn has_reservation_methods(conf: &ClusterConf) -> bool {
    let method_plans =
        |node| plan::fence_plans(conf, node, false).into_iter().chain([plan::unfence_plan(conf, node)]);
    conf.nodes
        .iter()
        .flat_map(|node| method_plans(node.id))
        .any(|method_plan| uses_reservations(&method_plan))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conf(fenced: &str, registered: &str) -> ClusterConf {
        let text = format!(
            "<cluster name='c' config_version='1'><clusternodes><clusternode name='a' nodeid='1'>\
             <fence><method name='m'><device name='lun' {fenced}/></method></fence>\
             <unfence><device name='lun' action='on' {registered}/></unfence></clusternode></clusternodes>\
             <fencedevices><fencedevice name='lun' agent='fence_scsi'/></fencedevices></cluster>"
        );
        ha_conf::parse(&text).unwrap()
    }

    #[test]
    fn other_keys_include_those_of_methods() {
        let keys = |fenced, registered| conf(fenced, registered).other_reservation_keys(NodeId(2));
        assert_eq!(keys("", ""), [(NodeId(1), None)]);
        assert_eq!(keys("key='a3'", ""), [(NodeId(1), None), (NodeId(1), Some("a3".into()))]);
        assert_eq!(conf("", "").other_reservation_keys(NodeId(1)), []);
    }

    #[test]
    fn method_fails_if_its_key_is_not_the_registered_one() {
        let fails = |fenced, registered| {
            plan::fence_plans(&conf(fenced, registered), NodeId(1), false)[0].problem.is_some()
        };
        assert!(fails("", "key='a3'") && fails("key='a3'", "") && fails("key='a3'", "key='a4'"));
        assert!(!fails("", "") && !fails("key='0x0A3'", "key='a3'"));
    }
}
