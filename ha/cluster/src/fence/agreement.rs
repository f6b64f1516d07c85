//! This node's copy of the shared state, the view in which it is valid, and how a joining node obtains it.

use std::collections::{BTreeMap, BTreeSet};

use base::{Epoch, Incarnation, Mono, NodeId};
use ha_conf::ClusterConf;

use crate::fence::outbox::Outbox;
use crate::fence::state::restart::RestartMessage;
use crate::fence::state::{AgreedFenceState, FenceBroadcast, FenceEffect, Hello, MemberIncarnation};
use crate::fence::{LoneStartPolicy, MemberStanding, View};

/// The maximum number of messages that a joining node buffers until it has the shared state.
const BACKLOG_MAX: usize = 4096;

/// The join progress of a node that does not have the shared state yet.
#[derive(Debug, Default)]
struct JoinProgress {
    /// Whether this node has sent its hello in this view.
    is_hello_sent: bool,
    /// The hellos received in this view.
    received: BTreeMap<NodeId, Hello>,
    /// The messages delivered since this node's own hello.
    backlog: Option<Vec<(NodeId, FenceBroadcast)>>,
    /// The nodes that have left uncleanly since this node joined.
    failed: BTreeSet<(NodeId, Incarnation)>,
}

/// A fence race, in which this node of a two-node cluster continues alone to fence its peer. Holds the state that both nodes had
/// agreed on before the race.
#[derive(Debug)]
struct FenceRace {
    shared: Option<AgreedFenceState>,
    last_quorate_view: Option<View>,
    /// Messages that were sent before the nodes lost contact, and are delivered when they reconnect.
    received: Vec<(NodeId, Vec<u8>)>,
}

/// The state that a joining node adopts, and the messages that it must apply to that state.
pub(crate) type InitialState = (AgreedFenceState, Vec<(NodeId, FenceBroadcast)>);

/// What this node has agreed on with the other members. The other parts only read it.
#[derive(Debug)]
pub(crate) struct Agreement {
    me: NodeId,
    conf: ClusterConf,
    view: Option<View>,
    /// The last quorate view. Messages are applied in this view until the next quorate view, even if inquorate views come in between.
    last_quorate_view: Option<View>,
    race: Option<FenceRace>,
    /// Set if the fence race began because this node started alone.
    lone_start: Option<LoneStartPolicy>,
    /// Whether the view is about to be replaced, so that no new work may start.
    interrupted: bool,
    group: BTreeSet<NodeId>,
    join_progress: JoinProgress,
    /// The state that all members share. `None` until this node has received it.
    shared: Option<AgreedFenceState>,
    /// When this node received the shared state.
    synced_at: Mono,
    /// For each node that has rejoined without state, the incarnation that this ended. The shared state lists that incarnation until
    /// the node's hello is delivered, which may be several views later.
    ended: BTreeMap<NodeId, MemberIncarnation>,
    /// The incarnation whose restart this node continues.
    predecessor: Option<Incarnation>,
}

impl Agreement {
    pub fn new(me: NodeId, conf: ClusterConf) -> Agreement {
        Agreement {
            me,
            conf,
            view: None,
            last_quorate_view: None,
            race: None,
            lone_start: None,
            interrupted: true,
            group: BTreeSet::new(),
            join_progress: JoinProgress::default(),
            shared: None,
            synced_at: Mono::ZERO,
            ended: BTreeMap::new(),
            predecessor: None,
        }
    }

    pub fn me(&self) -> NodeId {
        self.me
    }

    pub fn conf(&self) -> &ClusterConf {
        &self.conf
    }

    pub fn view(&self) -> Option<&View> {
        self.view.as_ref()
    }

    pub fn last_quorate_view(&self) -> Option<&View> {
        self.last_quorate_view.as_ref()
    }

    pub fn shared(&self) -> Option<&AgreedFenceState> {
        self.shared.as_ref()
    }

    pub fn synced_at(&self) -> Mono {
        self.synced_at
    }

    pub fn lone_start(&self) -> Option<LoneStartPolicy> {
        self.lone_start
    }

    /// In a fence race, returns the epoch of the last view that contained both nodes.
    pub fn race_since(&self) -> Option<Epoch> {
        Some(self.race.as_ref()?.last_quorate_view.as_ref().map(|view| view.id.epoch).unwrap_or_default())
    }

    /// Whether `node` has rejoined without state since it had this incarnation.
    pub fn has_ended(&self, node: NodeId, member_incarnation: MemberIncarnation) -> bool {
        self.ended.get(&node) == Some(&member_incarnation)
    }

    pub fn is_in_race(&self) -> bool {
        self.race.is_some()
    }

    /// Returns the agreed state and its view. This excludes what the node has learned in a fence race, which it may have to
    /// discard.
    pub fn agreed_state(&self) -> Option<(&AgreedFenceState, &View)> {
        let (shared, view) = match &self.race {
            Some(race) => (&race.shared, &race.last_quorate_view),
            None => (&self.shared, &self.last_quorate_view),
        };
        shared.as_ref().zip(view.as_ref())
    }

    /// Whether new work may start: the view is quorate, and this node takes part in it and has not been fenced.
    pub fn is_operational(&self) -> bool {
        let is_member = self.shared.as_ref().is_some_and(|s| s.members.contains_key(&self.me));
        is_member && !self.interrupted && self.view.as_ref().is_some_and(|v| v.quorate)
    }

    pub fn name(&self, node: NodeId) -> String {
        self.conf.node_name(node)
    }

    /// Marks this node as continuing, so that it keeps the state that it has built since it started alone.
    fn continue_standalone(&mut self, view: &mut View) {
        let lone_start = self.lone_start.take();
        if let ([local_member], true) = (&mut view.members[..], lone_start.is_some() && self.shared.is_some())
        {
            local_member.standing = MemberStanding::Continuing;
        }
    }

    /// Sends the hello once all members can receive it. A node that is in the view but not yet in the group would miss it.
    pub fn send_hello(&mut self, out: &mut Outbox) {
        let Some(view) = self.view.as_ref().filter(|v| v.quorate && !self.interrupted) else { return };
        let is_group_complete = view.active_members().all(|m| self.group.contains(&m.id));
        let me = view.active_members().find(|m| m.id == self.me);
        if let (Some(me), true, false, None) =
            (me, is_group_complete, self.join_progress.is_hello_sent, &self.shared)
        {
            if let Some(announcer) = self.predecessor {
                let resume = RestartMessage::Resume { announcer, successor: me.incarnation };
                out.send_broadcast(FenceBroadcast::Restart(resume));
            }

            let failed = self.join_progress.failed.iter().copied().collect();
            let broadcast =
                FenceBroadcast::Hello { epoch: view.id.epoch, incarnation: me.incarnation, failed };
            self.join_progress.is_hello_sent = true;
            out.send_broadcast(broadcast);
        }
    }

    /// Reports the nodes that have joined without state between the previous quorate view and the one that was just installed.
    pub fn record_fresh_members(&mut self, nodes: &BTreeSet<NodeId>) {
        let members = self.shared.iter().flat_map(|shared| &shared.members);
        // This node keeps the state that it has built since it started alone.
        let ended = members.filter(|(id, _)| **id != self.me && nodes.contains(id));
        self.ended.extend(ended.map(|(&id, member)| (id, member.member_incarnation)));
    }

    /// Whether startup fencing has finished. Until then, a node that no member has seen may still be running from before the
    /// cluster started.
    pub fn is_startup_fencing_done(&self) -> bool {
        let is_done = |s: &AgreedFenceState| {
            s.is_startup_checked && s.victims.values().all(|v| v.member_incarnation.is_some())
        };
        self.shared.as_ref().is_some_and(is_done)
    }

    pub fn set_conf(&mut self, conf: ClusterConf) {
        self.conf = conf;
    }

    pub fn set_predecessor(&mut self, announcer: Incarnation) {
        self.predecessor = Some(announcer);
    }

    pub fn set_group(&mut self, members: &[NodeId]) {
        self.group = members.iter().copied().collect();
    }

    pub fn interrupt(&mut self) {
        self.interrupted = true;
    }

    /// Begins a fence race, unless one is running, and prepares `view` for [`Agreement::enter_view`].
    pub fn begin_race(&mut self, view: &mut View, lone_start: Option<LoneStartPolicy>) {
        if lone_start.is_some() {
            self.group = BTreeSet::from([self.me]);
            self.continue_standalone(view);
        }

        self.lone_start = lone_start;
        self.race.get_or_insert_with(|| FenceRace {
            shared: self.shared.clone(),
            last_quorate_view: self.last_quorate_view.clone(),
            received: Vec::new(),
        });
    }

    /// Holds a message back if a fence race is running. Returns whether it did.
    pub fn defer_during_race(&mut self, from: NodeId, bytes: &[u8]) -> bool {
        self.race.as_mut().map(|race| race.received.push((from, bytes.to_vec()))).is_some()
    }

    /// Prepares `view` for [`Agreement::enter_view`]. A quorate view ends a fence race. Returns the messages that the race held back.
    pub fn end_race(&mut self, view: &mut View) -> Vec<(NodeId, Vec<u8>)> {
        self.continue_standalone(view);
        let Some(race) = self.race.take_if(|_| view.quorate) else { return Vec::new() };

        if view.active_members().any(|m| m.id != self.me && m.standing == MemberStanding::Continuing) {
            self.shared = race.shared;
            self.last_quorate_view = race.last_quorate_view;
        }

        race.received
    }

    /// Whether this node keeps its state in `view`.
    pub fn continues_in(&self, view: &View) -> bool {
        view.member(self.me).is_some_and(|m| m.standing == MemberStanding::Continuing)
    }

    pub fn discard_state(&mut self) {
        if self.shared.take().is_some() {
            self.predecessor = None;
            self.join_progress.failed.clear();
        }

        self.ended.clear();
    }

    pub fn enter_view(&mut self, view: View) {
        if view.quorate && self.shared.is_none() {
            self.join_progress
                .failed
                .extend(view.left.iter().filter(|(id, _)| !view.left_cleanly.contains(id)));
        }

        if view.quorate || !self.continues_in(&view) {
            let failed = std::mem::take(&mut self.join_progress.failed);
            self.join_progress = JoinProgress { failed, ..JoinProgress::default() };
        }

        // A fresh member is not in the group yet, even if an earlier incarnation was. Groups change only with quorate views.
        if view.quorate && self.race.is_none() {
            self.group
                .retain(|&id| view.member(id).is_some_and(|m| m.standing == MemberStanding::Continuing));
        }

        self.interrupted = false;
        if view.quorate {
            self.last_quorate_view = Some(view.clone());
        }

        self.view = Some(view);
    }

    /// Applies a message to the shared state.
    pub fn apply(&mut self, view: &View, from: NodeId, broadcast: FenceBroadcast) -> Vec<FenceEffect> {
        self.shared.as_mut().map(|shared| shared.apply(view, from, broadcast)).unwrap_or_default()
    }

    /// Returns the shared state if `joining` lacks it, and this node is the member that must send it.
    pub fn state_to_send(&self, view: &View, joining: NodeId) -> Option<&AgreedFenceState> {
        let shared = self.shared.as_ref()?;
        let is_synced = shared.members.get(&joining).is_some_and(|member| member.synced);
        let has_state = |id: &NodeId| {
            self.ended.get(id) != shared.members.get(id).map(|member| &member.member_incarnation)
        };

        (!is_synced && shared.eligible_executors(view).into_iter().find(has_state) == Some(self.me))
            .then_some(shared)
    }

    /// Handles a message while this node does not have the shared state yet. Returns that state once it is known.
    pub fn handle_while_joining(
        &mut self,
        view: &View,
        from: NodeId,
        broadcast: FenceBroadcast,
    ) -> Option<InitialState> {
        let join = &mut self.join_progress;
        match broadcast {
            FenceBroadcast::Hello { epoch, incarnation, ref failed } if epoch == view.id.epoch => {
                join.received.insert(from, (MemberIncarnation { incarnation, since: epoch }, failed.clone()));

                if from == self.me {
                    join.backlog = Some(Vec::new());
                } else if let Some(backlog) = &mut join.backlog {
                    backlog.push((from, broadcast));
                }

                // If every member has sent a hello, none of them has existing state.
                let are_all_new = view.active_members().all(|m| join.received.contains_key(&m.id));
                are_all_new.then(|| (AgreedFenceState::initial(&join.received, epoch), Vec::new()))
            }
            FenceBroadcast::State { epoch, to, shared } if (epoch, to) == (view.id.epoch, self.me) => {
                let mut backlog = join.backlog.take()?;

                // The other members apply this message too, and so mark this node as synced.
                backlog.push((from, FenceBroadcast::State { epoch, to, shared: Box::default() }));
                Some((*shared, backlog))
            }
            broadcast => {
                join.backlog.as_mut()?.push((from, broadcast));
                None
            }
        }
    }

    /// Drops a backlog that has grown too long.
    pub fn limit_backlog(&mut self, out: &mut Outbox) {
        if self.join_progress.backlog.take_if(|backlog| backlog.len() > BACKLOG_MAX).is_some() {
            out.log("no member sent the fencing state before the message backlog overflowed; waiting for the next view".into());
        }
    }

    pub fn adopt_state(&mut self, now: Mono, shared: AgreedFenceState) {
        self.join_progress.failed.clear();
        self.synced_at = now;
        self.shared = Some(shared);
    }
}
