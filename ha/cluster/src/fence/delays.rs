//! How long this node waits before it runs a victim's fence devices, and the local observations that decide it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Mono, NodeId};

use crate::fence::context::Context;
use crate::fence::job::{DelayReason, JobStage};
use crate::fence::state::AgreedFenceState;
use crate::fence::{SlowStartReason, View, plan};

#[derive(Debug, Default)]
pub(crate) struct FenceDelays {
    /// When this node learned of each victim.
    victim_known_since: BTreeMap<NodeId, Mono>,
    /// When the lease of each lost node expires. Until then, the node may not know that it was declared lost.
    lease_expiries: BTreeMap<NodeId, Mono>,
    /// Set when returning nodes restore quorum. Holds the time at which quorum returned, and the former members that are still
    /// missing. Those members may be about to return too.
    awaited_members: Option<(Mono, BTreeSet<NodeId>)>,
    /// The nodes that may merely be slow if they are missing at cluster startup.
    slow_starts: BTreeMap<NodeId, SlowStartReason>,
    /// When this node last resumed after a stall.
    resumed_from_stall_at: Option<Mono>,
}

impl FenceDelays {
    pub fn adopt_state(&mut self, now: Mono, shared: &AgreedFenceState) {
        self.victim_known_since = shared.victims.keys().map(|&id| (id, now)).collect();
    }

    pub fn discard_state(&mut self) {
        self.victim_known_since.clear();
        self.awaited_members = None;
    }

    pub fn record_victim(&mut self, now: Mono, node: NodeId) {
        self.victim_known_since.insert(node, now);
    }

    pub fn record_fenced(&mut self, node: NodeId) {
        self.victim_known_since.remove(&node);
    }

    pub fn resumed_from_stall(&mut self, now: Mono) {
        self.resumed_from_stall_at = Some(now);
    }

    /// Returns when this node learned that `node` is a victim.
    pub fn known_since(&self, cx: &Context<'_>, node: NodeId) -> Mono {
        self.victim_known_since.get(&node).copied().unwrap_or(cx.now)
    }

    pub fn waited_ms(&self, cx: &Context<'_>, node: NodeId) -> u64 {
        cx.ms_since(self.known_since(cx, node))
    }

    /// Tracks the former members that are still missing when quorum returns. A healing network does not reconnect all nodes at
    /// the same moment, and the first ones may already form a quorum.
    pub fn track_missing_members(&mut self, cx: &Context<'_>, view: &View) {
        let (Some(before), Some(shared)) = (cx.agreement.view(), cx.agreement.shared()) else { return };
        let has_new_member = view.members.iter().any(|m| before.member(m.id).is_none());
        if view.quorate && !before.quorate && has_new_member {
            self.awaited_members = Some((cx.now, shared.members.keys().copied().collect()));
        }

        if let Some((_, missing)) = &mut self.awaited_members {
            missing.retain(|&id| view.member(id).is_none());
        }
    }

    pub fn record_peer_lease(&mut self, node: NodeId, until: Mono) {
        self.lease_expiries.insert(node, until);
    }

    pub fn expect(&mut self, node: NodeId, reason: SlowStartReason) {
        self.slow_starts
            .entry(node)
            .and_modify(|existing| *existing = reason.max(*existing))
            .or_insert(reason);
    }

    /// Returns the pause before fencing a node that was absent at startup.
    pub fn startup_fence_delay(&self, cx: &mut Context<'_>, node: NodeId, has_rejoined: bool) -> JobStage {
        let since = self.known_since(cx, node);
        let waits = !has_rejoined && cx.conf.fence_daemon.post_join_delay > 0;
        let Some(&slow_start) =
            self.slow_starts.get(&node).filter(|reason| waits && since + reason.max_wait() > cx.now)
        else {
            return JobStage::Pause(cx.now, DelayReason::PostJoin);
        };

        let name = cx.name(node);
        let reason = slow_start.description();
        let seconds = slow_start.max_wait().as_secs();
        cx.out.log(format!(
            "waiting {seconds} s longer for {name}, which may still be starting because {reason}; if it is powered off, run: \
             fence_ack_manual {name}"
        ));

        JobStage::Pause(since + slow_start.max_wait(), DelayReason::PostJoin)
    }

    /// Returns the deadline for `node` to rejoin, if other nodes have just returned and `node` may be about to return too.
    fn rejoin_deadline(&self, cx: &Context<'_>, node: NodeId) -> Option<Mono> {
        let (since, _) = self.awaited_members.as_ref().filter(|(_, missing)| missing.contains(&node))?;
        Some(*since + Duration::from_secs(cx.conf.fence_daemon.post_join_delay.into()))
    }

    /// Returns the pause before fencing a node that was lost.
    pub fn lost_node_delay(&self, cx: &Context<'_>, node: NodeId, has_rejoined: bool) -> JobStage {
        let post_fail = Duration::from_secs(cx.conf.fence_daemon.post_fail_delay.into());
        let lease_expiry = self.lease_expiries.get(&node).copied().unwrap_or_default();
        let begin = lease_expiry.max(self.known_since(cx, node) + post_fail);

        match self.rejoin_deadline(cx, node).filter(|&until| until > begin) {
            Some(until) if !has_rejoined => JobStage::Pause(until, DelayReason::PostJoin),
            _ => JobStage::Pause(begin, DelayReason::PostFail),
        }
    }

    /// Returns the head start that `node` gets if both nodes try to fence each other.
    pub fn head_start(&self, cx: &Context<'_>, node: NodeId) -> Duration {
        let has_stalled =
            self.resumed_from_stall_at.is_some_and(|at| cx.now.since(at) < plan::RACE_HEAD_START);

        // The other node may be turning this one off right now.
        let is_fence_target = cx.agreement.shared().is_some_and(|shared| shared.is_fence_target(cx.me));
        plan::race_head_start(cx.conf, cx.me, node, has_stalled || is_fence_target)
    }
}
