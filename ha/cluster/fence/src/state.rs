//! The fencing state that all members share. It changes only through messages delivered in total order, never through one node's
//! observations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Epoch, Incarnation, NODES_MAX, NodeId};
use serde::{Deserialize, Serialize};

use crate::{FenceRecord, MemberStanding, View};

/// The maximum number of records in the fence history.
pub(crate) const HISTORY_MAX: usize = 128;

/// One period of a node's membership. A node that discards its state begins a new one without restarting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct MemberIncarnation {
    pub incarnation: Incarnation,
    /// The epoch of the view in which the node joined.
    pub since: Epoch,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FenceMember {
    #[serde(rename = "life")]
    pub member_incarnation: MemberIncarnation,
    /// Whether the member has received the shared state.
    pub synced: bool,
    /// Whether the member has been unfenced, and so could cause damage from now on.
    pub usable: bool,
}

/// Why a node must be fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FenceCause {
    /// The node left uncleanly, and has been missing since the view with this epoch.
    Lost(Epoch),
    /// The node has not been seen since the cluster started.
    #[serde(rename = "Unseen")]
    NeverJoined,
    /// `fence_node` was run on the given node.
    Requested(NodeId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FenceVictim {
    /// The incarnation to fence, together with all earlier ones. `None` if the node was never seen.
    #[serde(rename = "life")]
    pub member_incarnation: Option<MemberIncarnation>,
    pub cause: FenceCause,
    /// The member that fences the victim.
    #[serde(rename = "carrier")]
    pub executor: Option<NodeId>,
    /// The number of failed attempts.
    pub failed: u32,
    /// The reason for the last failure.
    pub last: Option<String>,
    /// Whether the victim has rejoined as a new incarnation.
    #[serde(rename = "back")]
    pub has_rejoined: bool,
}

/// A node that was powered off and must be powered on again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PoweredOffNode {
    #[serde(rename = "carrier")]
    pub executor: NodeId,
    pub method: String,
}

/// A joining incarnation, and the nodes that it has seen leave uncleanly.
pub(crate) type Hello = (MemberIncarnation, Vec<(NodeId, Incarnation)>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AgreedFenceState {
    pub members: BTreeMap<NodeId, FenceMember>,
    pub victims: BTreeMap<NodeId, FenceVictim>,
    #[serde(rename = "asleep")]
    pub powered_off: BTreeMap<NodeId, PoweredOffNode>,
    /// The nodes that have been members since the cluster started.
    #[serde(rename = "seen")]
    pub ever_joined: BTreeSet<NodeId>,
    /// Whether startup fencing has decided about the nodes that were never seen.
    #[serde(rename = "screened")]
    pub is_startup_checked: bool,
    pub history: VecDeque<FenceRecord>,
}

/// A broadcast in the group `fence`. A message that carries an epoch is valid only in that view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FenceBroadcast {
    /// The sender has joined without state. `failed` lists the nodes that it has seen leave uncleanly since it joined.
    Hello {
        epoch: Epoch,
        incarnation: Incarnation,
        #[serde(rename = "gone")]
        failed: Vec<(NodeId, Incarnation)>,
    },
    /// The shared state as of the hello from `to`.
    State { epoch: Epoch, to: NodeId, shared: Box<AgreedFenceState> },
    /// These incarnations are gone. Each one's flag is true if it announced a clean leave. In a fence race, a node that was never
    /// unfenced becomes a victim too, because it could also fence its peer and continue.
    Lost {
        epoch: Epoch,
        #[serde(rename = "lives")]
        incarnations: Vec<(NodeId, MemberIncarnation, bool)>,
        race: bool,
    },
    /// These nodes have not joined since the cluster started.
    #[serde(rename = "Unseen")]
    NeverJoined(Vec<NodeId>),
    /// The sender takes on fencing this victim.
    #[serde(rename = "Begin")]
    Claim {
        node: NodeId,
        #[serde(rename = "life")]
        member_incarnation: Option<MemberIncarnation>,
    },
    /// A method failed.
    Failed {
        #[serde(rename = "life")]
        member_incarnation: Option<MemberIncarnation>,
        record: FenceRecord,
    },
    /// The node is proven fenced. `power_on` names the method that was used, if it also powers the node on again.
    Done {
        #[serde(rename = "life")]
        member_incarnation: Option<MemberIncarnation>,
        record: FenceRecord,
        #[serde(rename = "wake")]
        power_on: Option<String>,
    },
    /// The sender takes over powering the node on from the member that was responsible.
    #[serde(rename = "Wake")]
    PowerOn(NodeId),
    /// The node has been powered on, or cannot be.
    #[serde(rename = "Awake")]
    PoweredOn(NodeId),
    /// A request to fence the node, whatever its state.
    Request {
        node: NodeId,
        #[serde(rename = "life")]
        member_incarnation: MemberIncarnation,
    },
    /// The sender has been unfenced.
    Usable(MemberIncarnation),
    /// The sender has released everything and is leaving.
    Leave(MemberIncarnation),
    /// A switch powered off the node at the sender's request, and nobody is restoring power with that method. The sender will do
    /// so.
    #[serde(rename = "Off")]
    PoweredOff { node: NodeId, method: String },
    /// The sender has run the `unfence` devices of this configuration. It does not change [`AgreedFenceState`], because earlier releases log
    /// and ignore it.
    Unfenced {
        #[serde(rename = "life")]
        member_incarnation: MemberIncarnation,
        config_version: u64,
    },
    /// The disks that `node` has logged in to. Like `Unfenced`, it does not change [`AgreedFenceState`].
    Disks { node: NodeId, disks: BTreeSet<u64> },
}

impl FenceBroadcast {
    pub fn encode(&self) -> Vec<u8> {
        let encoded = postcard::to_stdvec(self);
        debug_assert!(encoded.is_ok(), "serializing into a vector cannot fail");
        encoded.unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Option<FenceBroadcast> {
        match postcard::take_from_bytes::<FenceBroadcast>(bytes) {
            Ok((broadcast, [])) => Some(broadcast.readable()),
            _ => None,
        }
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
    pub fn genesis(hellos: &BTreeMap<NodeId, Hello>, epoch: Epoch) -> Self {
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

    /// Whether the member's entry describes the incarnation that is in this view. A fresh member has no valid entry until it
    /// sends its hello, even if it had one before.
    pub fn is_in_view(&self, view: &View, id: NodeId) -> bool {
        let (Some(known), Some(m)) = (self.members.get(&id), view.member(id)) else { return false };
        let current =
            m.standing == MemberStanding::Continuing || known.member_incarnation.since == view.id.epoch;
        m.standing != MemberStanding::Stale
            && m.incarnation == known.member_incarnation.incarnation
            && current
    }

    /// Returns the members that can execute fencing in this view, sorted by ID. Members that are victims themselves are included
    /// only if no others are left.
    pub fn eligible_executors(&self, view: &View) -> Vec<NodeId> {
        let all = self.members.iter().filter(|(id, known)| known.synced && self.is_in_view(view, **id));
        let all: Vec<NodeId> = all.map(|(&id, _)| id).collect();
        let non_victims: Vec<NodeId> = all.iter().copied().filter(|&id| !self.is_fence_target(id)).collect();
        if non_victims.is_empty() { all } else { non_victims }
    }

    /// Whether the member's current incarnation must be fenced.
    pub fn is_fence_target(&self, id: NodeId) -> bool {
        let member_incarnation = self.members.get(&id).map(|k| k.member_incarnation);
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
                (victim.member_incarnation, victim.cause) = (member_incarnation, cause);
            }
            victim.has_rejoined = false;
            return Vec::new();
        }
        self.powered_off.remove(&node);
        let target = FenceVictim {
            member_incarnation,
            cause,
            executor: None,
            failed: 0,
            last: None,
            has_rejoined: false,
        };
        self.victims.insert(node, target);
        vec![FenceEffect::Victim(node)]
    }

    /// Removes `node` as the carrier of all victims.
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
                self.hello(view, from, MemberIncarnation { incarnation, since: epoch })
            }
            FenceBroadcast::State { epoch, to, .. } => {
                let known = self.members.get_mut(&to).filter(|k| k.member_incarnation.since == epoch);
                if let Some(known) = known.filter(|_| epoch == view.id.epoch) {
                    known.synced = true;
                }
                Vec::new()
            }
            FenceBroadcast::Lost { epoch, incarnations, race } => {
                let events = self.apply_lost(epoch, incarnations, race);
                self.assign_executor(view, from, events)
            }
            FenceBroadcast::NeverJoined(nodes) if !self.is_startup_checked => {
                self.is_startup_checked = true;
                let missing: Vec<NodeId> =
                    nodes.into_iter().take(NODES_MAX).filter(|n| !self.ever_joined.contains(n)).collect();
                let lose = |n| self.add_victim(n, None, FenceCause::NeverJoined);
                let events = missing.into_iter().flat_map(lose).collect();
                self.assign_executor(view, from, events)
            }
            FenceBroadcast::NeverJoined(_)
            | FenceBroadcast::Unfenced { .. }
            | FenceBroadcast::Disks { .. } => Vec::new(),
            FenceBroadcast::Claim { node, member_incarnation } => {
                self.apply_claim(view, from, node, member_incarnation)
            }
            FenceBroadcast::Failed { member_incarnation, record } => {
                let Some(victim) =
                    self.victims.get_mut(&record.node).filter(|v| v.member_incarnation == member_incarnation)
                else {
                    return Vec::new();
                };
                victim.failed = victim.failed.saturating_add(1);
                victim.last = record.error.clone();
                self.add_to_history(record.clone());
                vec![FenceEffect::Failed(record)]
            }
            FenceBroadcast::Done { member_incarnation, record, power_on } => {
                self.done(from, member_incarnation, record, power_on)
            }
            FenceBroadcast::PowerOn(node) => {
                let eligible_executors = self.eligible_executors(view);
                let powered_off =
                    self.powered_off.get_mut(&node).filter(|a| !eligible_executors.contains(&a.executor));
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
                self.request(view, from, node, member_incarnation)
            }
            FenceBroadcast::Usable(member_incarnation) => {
                let known = self
                    .members
                    .get_mut(&from)
                    .filter(|k| k.member_incarnation == member_incarnation && !k.usable);
                let was_admitted = known.map(|k| k.usable = true).is_some();
                if was_admitted { vec![FenceEffect::Unfenced(from, member_incarnation)] } else { Vec::new() }
            }
            FenceBroadcast::Leave(member_incarnation) => {
                if self.members.get(&from).is_some_and(|k| k.member_incarnation == member_incarnation) {
                    self.members.remove(&from);
                    self.clear_executor(from);
                }
                vec![FenceEffect::Released(from)]
            }
        }
    }

    fn hello(
        &mut self,
        view: &View,
        from: NodeId,
        member_incarnation: MemberIncarnation,
    ) -> Vec<FenceEffect> {
        let present =
            view.active_members().any(|m| m.id == from && m.incarnation == member_incarnation.incarnation);
        let known = self.members.get(&from).copied();
        if member_incarnation.since != view.id.epoch
            || !present
            || known.is_some_and(|k| k.member_incarnation == member_incarnation)
        {
            return Vec::new();
        }
        self.members.insert(from, FenceMember { member_incarnation, synced: false, usable: false });
        self.ever_joined.insert(from);
        self.clear_executor(from);
        let old = known.filter(|k| k.usable);
        let events = old
            .map(|k| self.add_victim(from, Some(k.member_incarnation), FenceCause::Lost(view.id.epoch)))
            .unwrap_or_default();
        if let Some(victim) = self.victims.get_mut(&from) {
            victim.has_rejoined = true;
        }
        events
    }

    fn apply_lost(
        &mut self,
        epoch: Epoch,
        incarnations: Vec<(NodeId, MemberIncarnation, bool)>,
        race: bool,
    ) -> Vec<FenceEffect> {
        let mut events = Vec::new();
        for (node, member_incarnation, clean) in incarnations {
            let known =
                self.members.get(&node).copied().filter(|k| k.member_incarnation == member_incarnation);
            if known.is_none() && !race {
                continue;
            }
            self.members.remove(&node);
            self.clear_executor(node);
            if let Some(victim) = self.victims.get_mut(&node).filter(|_| !clean) {
                victim.has_rejoined = false;
            }
            // A node that was never unfenced cannot cause any damage.
            if !clean && (race || known.is_some_and(|k| k.usable)) {
                events.extend(self.add_victim(node, Some(member_incarnation), FenceCause::Lost(epoch)));
            }
        }
        events
    }

    /// Makes the first member that reports a lost node its carrier.
    fn assign_executor(
        &mut self,
        view: &View,
        from: NodeId,
        mut events: Vec<FenceEffect>,
    ) -> Vec<FenceEffect> {
        for event in events.clone() {
            if let FenceEffect::Victim(node) = event {
                let member_incarnation = self.victims.get(&node).and_then(|v| v.member_incarnation);
                events.extend(self.apply_claim(view, from, node, member_incarnation));
            }
        }
        events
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
        // A node never fences itself, only the remains of its earlier incarnation.
        let itself = from == node && !victim.has_rejoined;
        if victim.executor.is_some_and(|c| eligible_executors.contains(&c))
            || !eligible_executors.contains(&from)
            || itself
        {
            return Vec::new();
        }
        victim.executor = Some(from);
        vec![FenceEffect::Claimed(node, from)]
    }

    fn done(
        &mut self,
        from: NodeId,
        member_incarnation: Option<MemberIncarnation>,
        record: FenceRecord,
        power_on: Option<String>,
    ) -> Vec<FenceEffect> {
        let node = record.node;
        let later = self.victims.get(&node).is_some_and(|v| v.member_incarnation > member_incarnation);
        if let Some(method) = power_on.filter(|_| !later) {
            self.powered_off.insert(node, PoweredOffNode { executor: from, method });
        }
        // Fencing an earlier incarnation does not end a later one, and no incarnation is fenced twice.
        if later || !self.victims.contains_key(&node) {
            return Vec::new();
        }
        self.victims.remove(&node);
        if self.members.get(&node).is_some_and(|k| Some(k.member_incarnation) <= member_incarnation) {
            self.members.remove(&node);
            self.clear_executor(node);
        }
        self.add_to_history(record.clone());
        vec![FenceEffect::Fenced(member_incarnation, record)]
    }

    fn request(
        &mut self,
        view: &View,
        from: NodeId,
        node: NodeId,
        member_incarnation: MemberIncarnation,
    ) -> Vec<FenceEffect> {
        let has_other_executor =
            self.eligible_executors(view).iter().any(|&id| id != node && !self.is_fence_target(id));
        if !has_other_executor
            || self.members.get(&node).is_none_or(|k| k.member_incarnation != member_incarnation)
        {
            return Vec::new();
        }
        self.add_victim(node, Some(member_incarnation), FenceCause::Requested(from))
    }
}
