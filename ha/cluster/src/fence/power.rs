//! Tracks what power switches may still do to a node, and which nodes must be powered on again. These facts outlive the job that
//! caused them.

use std::collections::{BTreeMap, BTreeSet};

use base::{Mono, NodeId};

use crate::fence::FenceProof;
use crate::fence::context::Context;
use crate::fence::job::{AbandonedRequest, PowerOffRequest};
use crate::fence::state::{AgreedFenceState, FenceBroadcast};

/// The maximum number of abandoned device requests whose late result is still awaited. The oldest is dropped first.
const ABANDONED_REQUESTS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct PowerTracker {
    /// The outstanding device requests that may still power off a node.
    power_off_requests: BTreeMap<u64, PowerOffRequest>,
    abandoned_requests: BTreeMap<u64, AbandonedRequest>,
    /// Abandoned requests that succeeded late. Each success is held back while another request may still power off the node.
    deferred_successes: BTreeMap<NodeId, AbandonedRequest>,
    /// The nodes that an abandoned method has powered off, each with the method's name. This includes nodes that lost only one of
    /// several power supplies. The same method powers the node on again, regardless of how the fence is eventually completed.
    pending_power_on: BTreeSet<(NodeId, String)>,
    /// For each node, the last time that it was seen in the shared list of nodes to power on again.
    power_on_seen_at: BTreeMap<NodeId, Mono>,
}

impl PowerTracker {
    pub fn adopt_state(&mut self, now: Mono, shared: &AgreedFenceState) {
        self.power_on_seen_at = shared.powered_off.keys().map(|&id| (id, now)).collect();
    }

    /// Forgets the late successes, which prove nothing in a new state. Power must still be restored.
    pub fn discard_state(&mut self) {
        self.abandoned_requests.clear();
        self.deferred_successes.clear();
    }

    /// Records that some member may be powering these nodes on now.
    pub fn record_powering_on(&mut self, now: Mono, nodes: impl IntoIterator<Item = NodeId>) {
        self.power_on_seen_at.extend(nodes.into_iter().map(|node| (node, now)));
    }

    pub fn last_powering_on(&self, node: NodeId) -> Option<Mono> {
        self.power_on_seen_at.get(&node).copied()
    }

    /// Records that `method`, if there is one, must power the node on again.
    pub fn require_power_on(&mut self, node: NodeId, method: Option<String>) {
        self.pending_power_on.extend(method.map(|method| (node, method)));
    }

    /// Records that `method` is powering the node on, or cannot do so.
    pub fn settle_power_on(&mut self, node: NodeId, method: String) {
        self.pending_power_on.remove(&(node, method));
    }

    pub fn begin_power_off(&mut self, id: u64, request: PowerOffRequest) {
        self.power_off_requests.insert(id, request);
    }

    pub fn end_power_off(&mut self, id: u64) -> Option<PowerOffRequest> {
        self.power_off_requests.remove(&id)
    }

    /// Keeps a request that no job waits for any more, because its success would still prove the fence.
    pub fn track_abandoned(&mut self, id: u64, abandoned: AbandonedRequest) {
        self.abandoned_requests.insert(id, abandoned);
        while self.abandoned_requests.len() > ABANDONED_REQUESTS_MAX {
            self.abandoned_requests.pop_first();
        }
    }

    /// Handles the result of request `id`, if it was abandoned.
    pub fn end_abandoned(&mut self, cx: &mut Context<'_>, id: u64, has_succeeded: bool) {
        if let Some(abandoned) = self.abandoned_requests.remove(&id).filter(|_| has_succeeded) {
            self.report_late_success(cx, &abandoned);
        }
    }

    /// Assumes that each overdue request has powered its node off.
    pub fn expire(&mut self, cx: &mut Context<'_>) {
        self.power_off_requests.retain(|_, request| {
            let is_overdue = request.until <= cx.now;
            if is_overdue {
                self.pending_power_on.extend(request.power_on.take().map(|method| (request.node, method)));
            }
            !is_overdue
        });

        self.report_late_successes(cx);
    }

    pub fn next_deadline(&self) -> Mono {
        self.power_off_requests.values().map(|request| request.until).min().unwrap_or(Mono::NEVER)
    }

    /// Returns the time until which an earlier device request may still power off the node.
    pub fn power_off_pending_until(&self, cx: &Context<'_>, node: NodeId) -> Option<Mono> {
        self.power_off_requests
            .values()
            .filter(|request| request.node == node && cx.now < request.until)
            .map(|request| request.until)
            .max()
    }

    /// Reports the nodes that this node powered off and that nobody is powering on again. That happens if the fence was eventually
    /// completed by a method that does not control power.
    pub fn report_left_powered_off(&self, cx: &mut Context<'_>, has_job: impl Fn(&NodeId) -> bool) {
        let Some(shared) = cx.agreement.shared() else { return };
        let is_handled = |node: &NodeId| {
            shared.victims.contains_key(node)
                || shared.powered_off.contains_key(node)
                || has_job(node)
                || self.power_off_pending_until(cx, *node).is_some()
        };

        let unhandled = self.pending_power_on.iter().filter(|(node, _)| !is_handled(node));
        let broadcast = |(node, method): &(NodeId, String)| FenceBroadcast::PoweredOff {
            node: *node,
            method: method.clone(),
        };

        let broadcasts: Vec<FenceBroadcast> = unhandled.map(broadcast).collect();
        for broadcast in broadcasts {
            cx.out.send_broadcast(broadcast);
        }
    }

    /// Cancels all attempts to power the node on, because an operator has confirmed that it is off and may be working on it.
    pub fn cancel_power_on(&mut self, node: NodeId) {
        self.pending_power_on.retain(|(powered_off, _)| *powered_off != node);

        for request in self.power_off_requests.values_mut().filter(|pending| pending.node == node) {
            request.power_on = None;
        }

        let all_abandoned = self.abandoned_requests.values_mut().chain(self.deferred_successes.values_mut());
        for abandoned in all_abandoned.filter(|abandoned| abandoned.node == node) {
            abandoned.power_on = None;
        }
    }

    /// Records that a power switch has turned the node off, or may have.
    pub fn record_powered_off(&mut self, request: PowerOffRequest) {
        self.require_power_on(request.node, request.power_on);
    }

    pub fn report_late_successes(&mut self, cx: &mut Context<'_>) {
        for (_, abandoned) in std::mem::take(&mut self.deferred_successes) {
            self.report_late_success(cx, &abandoned);
        }
    }

    /// Reports a late success, but only once no switch can still power off the node. Otherwise the node could rejoin, be admitted,
    /// and then lose power.
    fn report_late_success(&mut self, cx: &mut Context<'_>, abandoned: &AbandonedRequest) {
        if self.power_off_pending_until(cx, abandoned.node).is_some() {
            self.deferred_successes.insert(abandoned.node, abandoned.clone());
            return;
        }

        self.require_power_on(abandoned.node, abandoned.power_on.clone());
        let took_ms = cx.ms_since(abandoned.started_at);
        let record = cx.success_record(
            abandoned.node,
            FenceProof::Devices,
            format!("{}, completed late", abandoned.by),
            took_ms,
        );

        cx.out.send_broadcast(FenceBroadcast::Done {
            member_incarnation: abandoned.member_incarnation,
            record,
            power_on: abandoned.power_on.clone(),
        });
    }
}
