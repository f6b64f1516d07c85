//! The fencing state that all members share. It changes only through messages delivered in total order, never through one node's
//! observations.

pub(crate) mod restart;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Epoch, Incarnation, NODES_MAX, NodeId};
use ha_conf::fence_agent::sanitize;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::fence::state::restart::{Restart, RestartMessage};
use crate::fence::{FenceRecord, MemberStanding, View};

/// The maximum number of records in the fence history.
pub(crate) const HISTORY_MAX: usize = 128;

/// One period of a node's membership. A node that discards its state begins a new period without restarting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct MemberIncarnation {
    pub incarnation: Incarnation,
    /// The epoch of the view in which the node joined.
    pub since: Epoch,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FenceMember {
    pub member_incarnation: MemberIncarnation,
    /// Whether the member has received the shared state.
    pub synced: bool,
    /// Whether the member has been unfenced, and so may write to shared storage.
    pub usable: bool,
}

/// Why a node must be fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FenceCause {
    /// The node left uncleanly, and has been missing since the view with this epoch.
    Lost(Epoch),
    /// The node has not been seen since the cluster started.
    NeverJoined,
    /// `fence_node` was run on the given node.
    Requested(NodeId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FenceVictim {
    /// The incarnation to fence, together with all earlier ones. `None` if the node was never seen.
    pub member_incarnation: Option<MemberIncarnation>,
    pub cause: FenceCause,
    /// The member that fences the victim.
    pub executor: Option<NodeId>,
    pub failed_attempts: u32,
    /// The reason for the last failure.
    pub last_error: Option<String>,
    /// Whether the victim has rejoined as a new incarnation.
    pub has_rejoined: bool,
}

/// A node that was powered off and must be powered on again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PoweredOffNode {
    pub executor: NodeId,
    pub method: String,
}

/// A joining incarnation, and the nodes that it has seen leave uncleanly.
pub(crate) type Hello = (MemberIncarnation, Vec<(NodeId, Incarnation)>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AgreedFenceState {
    pub members: BTreeMap<NodeId, FenceMember>,
    pub victims: BTreeMap<NodeId, FenceVictim>,
    pub powered_off: BTreeMap<NodeId, PoweredOffNode>,
    /// The nodes that have been members since the cluster started.
    pub ever_joined: BTreeSet<NodeId>,
    /// Whether startup fencing has decided which of the nodes that never joined must be fenced.
    pub is_startup_checked: bool,
    pub history: VecDeque<FenceRecord>,
    /// Release 0.4 must be able to decode this state, so a restart travels in [`FenceBroadcast::StateDuringRestart`].
    #[serde(skip)]
    pub restart: Option<Restart>,
}

/// A broadcast in the group `fence`. A message that carries an epoch is valid only in that view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FenceBroadcast {
    /// The sender has joined without state. `failed` lists the nodes that it has seen leave uncleanly since it joined.
    Hello {
        epoch: Epoch,
        incarnation: Incarnation,
        failed: Vec<(NodeId, Incarnation)>,
    },
    /// A snapshot of the shared state, taken when the hello from `to` was delivered.
    State {
        epoch: Epoch,
        to: NodeId,
        shared: Box<AgreedFenceState>,
    },
    /// These incarnations have left the view. The flag in each entry is true if the node announced a clean leave. `race` is set in a
    /// fence race. A lost node then becomes a victim even if it was never unfenced, because it too could fence its peer and continue.
    Lost {
        epoch: Epoch,
        incarnations: Vec<(NodeId, MemberIncarnation, bool)>,
        race: bool,
    },
    /// These nodes have not joined since the cluster started.
    NeverJoined(Vec<NodeId>),
    /// The sender volunteers to fence this victim.
    Claim {
        node: NodeId,
        member_incarnation: Option<MemberIncarnation>,
    },
    /// A method failed.
    Failed {
        member_incarnation: Option<MemberIncarnation>,
        record: FenceRecord,
    },
    /// The node is proven fenced. If the method that fenced the node also powers it on again, `power_on` names that method.
    Done {
        member_incarnation: Option<MemberIncarnation>,
        record: FenceRecord,
        power_on: Option<String>,
    },
    /// The sender takes over the task of powering the node on, which belonged to another member.
    PowerOn(NodeId),
    /// The node has been powered on, or cannot be.
    PoweredOn(NodeId),
    /// A request to fence the node, whatever its state.
    Request {
        node: NodeId,
        member_incarnation: MemberIncarnation,
    },
    /// The sender has been unfenced.
    Usable(MemberIncarnation),
    /// The sender has released everything and is leaving.
    Leave(MemberIncarnation),
    /// A power switch turned the node off at the sender's request, and no member is powering it on again with `method`. The sender
    /// will do so.
    PoweredOff {
        node: NodeId,
        method: String,
    },
    /// The sender has run the `unfence` devices of `config_version`. This message does not change [`AgreedFenceState`].
    Unfenced {
        member_incarnation: MemberIncarnation,
        config_version: u64,
    },
    /// The disks that `node` has logged in to. Like `Unfenced`, this message does not change [`AgreedFenceState`].
    Disks {
        node: NodeId,
        disks: BTreeSet<u64>,
    },
    Restart(RestartMessage),
    /// The encoding of a `State` that has a restart. A node of release 0.4 cannot decode it, so it is not admitted in that view.
    StateDuringRestart {
        epoch: Epoch,
        to: NodeId,
        shared: Box<AgreedFenceState>,
        restart: Restart,
    },
}

impl FenceBroadcast {
    pub fn encode(&self) -> Vec<u8> {
        if let FenceBroadcast::State { epoch, to, shared } = self
            && let Some(restart) = shared.restart
        {
            let shared = shared.clone();
            return codec::encode(&FenceBroadcast::StateDuringRestart {
                epoch: *epoch,
                to: *to,
                shared,
                restart,
            });
        }

        codec::encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Option<FenceBroadcast> {
        let broadcast = match codec::decode(bytes)? {
            FenceBroadcast::StateDuringRestart { epoch, to, mut shared, restart } => {
                shared.restart = Some(restart);
                FenceBroadcast::State { epoch, to, shared }
            }
            broadcast => broadcast,
        };

        Some(broadcast.sanitized())
    }

    /// Removes terminal control sequences from the text in a received message. That text is displayed to users, and may contain
    /// anything that a switch returned.
    fn sanitized(mut self) -> FenceBroadcast {
        let sanitize_record = |record: &mut FenceRecord| {
            record.by = sanitize(&record.by);
            record.error = record.error.as_deref().map(sanitize);
        };

        match &mut self {
            FenceBroadcast::Failed { record, .. } | FenceBroadcast::Done { record, .. } => {
                sanitize_record(record);
            }
            FenceBroadcast::State { shared, .. } => {
                shared.history.iter_mut().for_each(sanitize_record);
                for v in shared.victims.values_mut() {
                    v.last_error = v.last_error.as_deref().map(sanitize);
                }
            }
            _ => {}
        }

        self
    }
}

/// An effect of applying a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FenceEffect {
    Victim(NodeId),
    Claimed(NodeId, NodeId),
    Failed(FenceRecord),
    Fenced(Option<MemberIncarnation>, FenceRecord),
    Unfenced(NodeId, MemberIncarnation),
    Released(NodeId),
}

impl AgreedFenceState {
    /// Creates the initial state, when all members have just joined.
    pub fn initial(hellos: &BTreeMap<NodeId, Hello>, epoch: Epoch) -> Self {
        let mut shared = AgreedFenceState::default();
        for (&id, (member_incarnation, _)) in hellos {
            shared.members.insert(
                id,
                FenceMember { member_incarnation: *member_incarnation, synced: true, usable: false },
            );
            shared.ever_joined.insert(id);
        }

        for &(node, incarnation) in hellos.values().flat_map(|h| &h.1) {
            let present = shared.members.get(&node);
            if present.is_none() && shared.victims.len() < NODES_MAX {
                shared.ever_joined.insert(node);
                shared.add_victim(
                    node,
                    Some(MemberIncarnation { incarnation, since: Epoch(0) }),
                    FenceCause::Lost(epoch),
                );
            }
        }

        shared
    }

    /// Whether the member's entry describes the incarnation that is in this view. For a fresh member, an entry from before its hello
    /// is not valid.
    pub fn is_in_view(&self, view: &View, id: NodeId) -> bool {
        let (Some(entry), Some(in_view)) = (self.members.get(&id), view.member(id)) else { return false };
        let is_current =
            in_view.standing == MemberStanding::Continuing || entry.member_incarnation.since == view.id.epoch;
        in_view.standing != MemberStanding::Stale
            && in_view.incarnation == entry.member_incarnation.incarnation
            && is_current
    }

    /// Returns the members that can execute fencing in this view, sorted by ID. Members that are victims themselves are included
    /// only if no others are left.
    pub fn eligible_executors(&self, view: &View) -> Vec<NodeId> {
        let all = self.members.iter().filter(|(id, member)| member.synced && self.is_in_view(view, **id));
        let all: Vec<NodeId> = all.map(|(&id, _)| id).collect();
        let non_victims: Vec<NodeId> = all.iter().copied().filter(|&id| !self.is_fence_target(id)).collect();
        if non_victims.is_empty() { all } else { non_victims }
    }

    /// Whether the member's current incarnation must be fenced.
    pub fn is_fence_target(&self, id: NodeId) -> bool {
        let member_incarnation = self.members.get(&id).map(|member| member.member_incarnation);
        self.victims
            .get(&id)
            .is_some_and(|v| v.member_incarnation.is_some() && v.member_incarnation >= member_incarnation)
    }

    fn add_victim(
        &mut self,
        node: NodeId,
        member_incarnation: Option<MemberIncarnation>,
        cause: FenceCause,
    ) -> Vec<FenceEffect> {
        if let Some(victim) = self.victims.get_mut(&node) {
            if member_incarnation > victim.member_incarnation {
                victim.member_incarnation = member_incarnation;
                victim.cause = cause;
            }

            victim.has_rejoined = false;
            return Vec::new();
        }

        self.powered_off.remove(&node);
        let new_victim = FenceVictim {
            member_incarnation,
            cause,
            executor: None,
            failed_attempts: 0,
            last_error: None,
            has_rejoined: false,
        };

        self.victims.insert(node, new_victim);
        vec![FenceEffect::Victim(node)]
    }

    /// Unassigns `node` from every victim that it is responsible for fencing.
    fn clear_executor(&mut self, node: NodeId) {
        for victim in self.victims.values_mut().filter(|v| v.executor == Some(node)) {
            victim.executor = None;
        }
    }

    fn add_to_history(&mut self, record: FenceRecord) {
        self.history.push_back(record);
        while self.history.len() > HISTORY_MAX {
            self.history.pop_front();
        }
    }

    /// Applies a message. The result is the same on every member.
    pub fn apply(&mut self, view: &View, from: NodeId, broadcast: FenceBroadcast) -> Vec<FenceEffect> {
        match broadcast {
            FenceBroadcast::Hello { epoch, incarnation, .. } => {
                self.apply_hello(view, from, MemberIncarnation { incarnation, since: epoch })
            }
            FenceBroadcast::State { epoch, to, .. } => {
                let member =
                    self.members.get_mut(&to).filter(|entry| entry.member_incarnation.since == epoch);
                if let Some(member) = member.filter(|_| epoch == view.id.epoch) {
                    member.synced = true;
                }
                Vec::new()
            }
            FenceBroadcast::Lost { epoch, incarnations, race } => {
                let effects = self.apply_lost(epoch, incarnations, race);
                self.assign_executor(view, from, effects)
            }
            FenceBroadcast::NeverJoined(nodes) if !self.is_startup_checked => {
                self.is_startup_checked = true;
                let missing: Vec<NodeId> =
                    nodes.into_iter().take(NODES_MAX).filter(|n| !self.ever_joined.contains(n)).collect();
                let add_victim = |n| self.add_victim(n, None, FenceCause::NeverJoined);
                let effects = missing.into_iter().flat_map(add_victim).collect();

                self.assign_executor(view, from, effects)
            }
            FenceBroadcast::NeverJoined(_)
            | FenceBroadcast::Unfenced { .. }
            | FenceBroadcast::Disks { .. }
            | FenceBroadcast::StateDuringRestart { .. } => Vec::new(),
            FenceBroadcast::Restart(message) => self.apply_restart(view, from, message),
            FenceBroadcast::Claim { node, member_incarnation } => {
                self.apply_claim(view, from, node, member_incarnation)
            }
            FenceBroadcast::Failed { member_incarnation, record } => {
                let Some(victim) =
                    self.victims.get_mut(&record.node).filter(|v| v.member_incarnation == member_incarnation)
                else {
                    return Vec::new();
                };

                victim.failed_attempts = victim.failed_attempts.saturating_add(1);
                victim.last_error = record.error.clone();
                self.add_to_history(record.clone());

                vec![FenceEffect::Failed(record)]
            }
            FenceBroadcast::Done { member_incarnation, record, power_on } => {
                self.apply_done(from, member_incarnation, record, power_on)
            }
            FenceBroadcast::PowerOn(node) => {
                let eligible_executors = self.eligible_executors(view);
                let powered_off = self
                    .powered_off
                    .get_mut(&node)
                    .filter(|entry| !eligible_executors.contains(&entry.executor));

                if let Some(powered_off) = powered_off.filter(|_| eligible_executors.contains(&from)) {
                    powered_off.executor = from;
                }
                Vec::new()
            }
            FenceBroadcast::PoweredOn(node) => {
                self.powered_off.remove(&node);
                Vec::new()
            }
            FenceBroadcast::PoweredOff { node, method } => {
                if !self.victims.contains_key(&node) {
                    self.powered_off.entry(node).or_insert(PoweredOffNode { executor: from, method });
                }
                Vec::new()
            }
            FenceBroadcast::Request { node, member_incarnation } => {
                self.apply_request(view, from, node, member_incarnation)
            }
            FenceBroadcast::Usable(member_incarnation) => {
                let member = self
                    .members
                    .get_mut(&from)
                    .filter(|entry| entry.member_incarnation == member_incarnation && !entry.usable);

                let was_admitted = member.map(|entry| entry.usable = true).is_some();
                if was_admitted { vec![FenceEffect::Unfenced(from, member_incarnation)] } else { Vec::new() }
            }
            FenceBroadcast::Leave(member_incarnation) => {
                if self.members.get(&from).is_some_and(|entry| entry.member_incarnation == member_incarnation)
                {
                    self.members.remove(&from);
                    self.clear_executor(from);
                }
                vec![FenceEffect::Released(from)]
            }
        }
    }

    fn apply_hello(
        &mut self,
        view: &View,
        from: NodeId,
        member_incarnation: MemberIncarnation,
    ) -> Vec<FenceEffect> {
        let is_in_view =
            view.active_members().any(|m| m.id == from && m.incarnation == member_incarnation.incarnation);
        let member = self.members.get(&from).copied();
        if member_incarnation.since != view.id.epoch
            || !is_in_view
            || member.is_some_and(|entry| entry.member_incarnation == member_incarnation)
        {
            return Vec::new();
        }

        self.members.insert(from, FenceMember { member_incarnation, synced: false, usable: false });
        self.ever_joined.insert(from);
        self.clear_executor(from);

        let previous = member.filter(|entry| entry.usable);
        let mut effects = previous
            .map(|entry| {
                self.add_victim(from, Some(entry.member_incarnation), FenceCause::Lost(view.id.epoch))
            })
            .unwrap_or_default();

        effects.extend(self.check_successor(view, from, member_incarnation.incarnation));
        if let Some(victim) = self.victims.get_mut(&from) {
            victim.has_rejoined = true;
        }
        effects
    }

    fn apply_lost(
        &mut self,
        epoch: Epoch,
        incarnations: Vec<(NodeId, MemberIncarnation, bool)>,
        race: bool,
    ) -> Vec<FenceEffect> {
        let mut effects = Vec::new();
        for (node, member_incarnation, left_cleanly) in incarnations {
            let member = self
                .members
                .get(&node)
                .copied()
                .filter(|entry| entry.member_incarnation == member_incarnation);
            if member.is_none() && !race {
                continue;
            }

            self.members.remove(&node);
            self.clear_executor(node);

            if let Some(victim) = self.victims.get_mut(&node).filter(|_| !left_cleanly) {
                victim.has_rejoined = false;
            }

            // A node that was never unfenced cannot have written anything.
            if !left_cleanly && (race || member.is_some_and(|entry| entry.usable)) {
                effects.extend(self.add_victim(node, Some(member_incarnation), FenceCause::Lost(epoch)));
            }
        }

        effects
    }

    /// Makes the first member that reports a lost node responsible for fencing that node.
    fn assign_executor(
        &mut self,
        view: &View,
        from: NodeId,
        mut effects: Vec<FenceEffect>,
    ) -> Vec<FenceEffect> {
        for effect in effects.clone() {
            if let FenceEffect::Victim(node) = effect {
                let member_incarnation = self.victims.get(&node).and_then(|v| v.member_incarnation);
                effects.extend(self.apply_claim(view, from, node, member_incarnation));
            }
        }
        effects
    }

    fn apply_claim(
        &mut self,
        view: &View,
        from: NodeId,
        node: NodeId,
        member_incarnation: Option<MemberIncarnation>,
    ) -> Vec<FenceEffect> {
        let eligible_executors = self.eligible_executors(view);
        let Some(victim) = self.victims.get_mut(&node).filter(|v| v.member_incarnation == member_incarnation)
        else {
            return Vec::new();
        };

        // A node never fences its current incarnation, but it may fence an earlier one.
        let is_self_fence = from == node && !victim.has_rejoined;
        if victim.executor.is_some_and(|executor| eligible_executors.contains(&executor))
            || !eligible_executors.contains(&from)
            || is_self_fence
        {
            return Vec::new();
        }

        victim.executor = Some(from);
        vec![FenceEffect::Claimed(node, from)]
    }

    fn apply_done(
        &mut self,
        from: NodeId,
        member_incarnation: Option<MemberIncarnation>,
        record: FenceRecord,
        power_on: Option<String>,
    ) -> Vec<FenceEffect> {
        let node = record.node;
        let has_later_victim =
            self.victims.get(&node).is_some_and(|v| v.member_incarnation > member_incarnation);
        if let Some(method) = power_on.filter(|_| !has_later_victim) {
            self.powered_off.insert(node, PoweredOffNode { executor: from, method });
        }

        // Fencing an earlier incarnation does not end a later one, and no incarnation is fenced twice.
        if has_later_victim || !self.victims.contains_key(&node) {
            return Vec::new();
        }

        self.victims.remove(&node);
        self.restart.take_if(|restart| restart.node == node);
        if self.members.get(&node).is_some_and(|member| Some(member.member_incarnation) <= member_incarnation)
        {
            self.members.remove(&node);
            self.clear_executor(node);
        }

        self.add_to_history(record.clone());
        vec![FenceEffect::Fenced(member_incarnation, record)]
    }

    fn apply_request(
        &mut self,
        view: &View,
        from: NodeId,
        node: NodeId,
        member_incarnation: MemberIncarnation,
    ) -> Vec<FenceEffect> {
        let has_other_executor =
            self.eligible_executors(view).iter().any(|&id| id != node && !self.is_fence_target(id));
        if !has_other_executor
            || self.members.get(&node).is_none_or(|member| member.member_incarnation != member_incarnation)
        {
            return Vec::new();
        }

        self.add_victim(node, Some(member_incarnation), FenceCause::Requested(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fence::FenceProof;

    /// Switch output also arrives from other members, which may run a release that does not sanitize it.
    #[test]
    fn fence_output_from_peers_is_sanitized() {
        let record = |text: &str| FenceRecord {
            node: NodeId(2),
            master: NodeId(3),
            unix: 1,
            proof: FenceProof::Devices,
            by: "web3, power (apc)".into(),
            success: false,
            error: Some(text.into()),
            took_ms: 1,
        };

        let bad = record("\u{1b}[2Jred\u{7}\nfence web2 success");
        let good = record("red; fence web2 success");
        let failed = |record| FenceBroadcast::Failed { member_incarnation: None, record };
        assert_eq!(FenceBroadcast::decode(&failed(bad.clone()).encode()), Some(failed(good.clone())));

        let state = |record| {
            let shared =
                AgreedFenceState { history: VecDeque::from([record]), ..AgreedFenceState::default() };
            FenceBroadcast::State { epoch: Epoch(1), to: NodeId(1), shared: Box::new(shared) }
        };

        assert_eq!(FenceBroadcast::decode(&state(bad).encode()), Some(state(good)));
    }
}
