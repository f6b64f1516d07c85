//! A node's membership in named groups, on which the lock manager, services and replicas are built.
//!
//! ```text
//!   Node::join ──▶ Members, Active ──▶ Node::send ──▶ Message: delivered to every member in the same total order
//!                     │      │
//!                     │      └── no quorum ──▶ Suspended ──▶ Active again, or Evicted ──▶ Node::released ──▶ Members, without state
//!                     └── a member departs ──▶ Members ─ ─ ─ ─ ─▶ Fenced: its resources may be taken over
//! ```
//!
//! From the time they join, all members receive the same [`GroupEvent::Members`], [`GroupEvent::Fenced`] and
//! [`GroupEvent::Message`] events in the same order. A state that changes only through these events is therefore the same
//! everywhere, and needs no leader. A member that joins later gets that state in a message from the existing members.
//! `tests/group.rs` builds a three-node lock in this way, which survives the failure of its holder.
//!
//! *The lease.* A node may act (write to shared storage, grant a lock, reply to a client) from [`GroupEvent::Active`] to
//! [`GroupEvent::Suspended`], and at any moment only until [`crate::node::Node::lease_expiry`]. This lease runs from the last heartbeat
//! that every other member is known to have received, and expires before any of them can declare the node dead. It therefore also
//! covers a node that was paused, and one that receives but cannot send. A node that is left out of a view even though its
//! heartbeats arrive stops when it learns of that view. No fence device is run against it until its lease must have expired.
//!
//! *Takeover.* Another node's resources may be taken over at [`GroupEvent::Fenced`], never earlier, because a departed node may still
//! write. The event follows immediately if the member left voluntarily, and after fencing if it was lost. Each event names an
//! incarnation, which need not have been in the group. All members receive the same events, because the events are derived from the
//! agreed fencing state. [`GroupMembers::awaiting_fence`] lists the incarnations for which the event is still pending.
//!
//! *Admission.* A node becomes a member once it has been unfenced and its earlier incarnations are fenced. Until then,
//! [`crate::node::Node::join`] and the node's messages wait. At cluster startup, every missing node must be fenced first, because it
//! may still be running from before.
//!
//! *Leaving.* A node that leaves the cluster emits [`GroupEvent::Ended`], and waits until the users of its groups have released their
//! resources and left. Only then do the other nodes learn that they may take over. Until then, the users may still act and send,
//! so that they can flush and hand over.
//!
//! *Messages* pass through every node of the view, whichever groups the node has joined. Each message starts with its format version
//! ([`VERSION`]). A node that runs a release without groups stores and forwards the messages, but is a member of no group. The other
//! nodes' groups work as if that node were absent, and none of their resources can move to it. A message with an unknown version is
//! not delivered. A later release may use a new version once all members have announced support for it.

use std::collections::{BTreeMap, VecDeque};

use base::{Epoch, NODES_MAX, NodeId, NodeIncarnation};
use bytes::Bytes;

/// The message format version. A message consists of this byte followed by the sender's payload.
pub const VERSION: u8 = 1;
/// The maximum number of groups on one node.
pub const GROUPS_MAX: usize = 64;
/// The maximum size of a message.
pub const MESSAGE_BYTES_MAX: usize = 128 * 1024;
/// The maximum total size of a node's undelivered messages, across all its groups.
pub const IN_FLIGHT_BYTES_MAX: usize = 512 * 1024;
/// The maximum number of a node's undelivered group messages. The limit leaves capacity for fencing and cluster.conf.
pub const IN_FLIGHT_MAX: usize = crate::membership::PENDING_MAX / 2;
// All nodes may send to all others at the same moment, and the link queues must hold all those messages.
const _: () = assert!(IN_FLIGHT_BYTES_MAX * NODES_MAX * 2 <= crate::link::QUEUE_BYTES_MAX);

/// An event that a group member receives. Events arrive in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupEvent {
    /// The group's membership has changed.
    Members(GroupMembers),
    /// A member, which may be this node, has sent a message to the group.
    Message {
        /// The sender.
        from: NodeId,
        /// The payload.
        bytes: Bytes,
    },
    /// This incarnation of a node and all earlier ones can no longer use their resources, which may now be taken over. The event
    /// repeats if a fence race fences the same incarnation again.
    Fenced(NodeIncarnation),
    /// This node may act. The event is repeated for each quorate view.
    Active {
        /// The incarnation that this node presents to storage.
        incarnation: NodeIncarnation,
        /// The epoch of the view.
        epoch: Epoch,
    },
    /// This node must not act until the next [`GroupEvent::Active`]. It keeps the resources that it holds.
    Suspended,
    /// Other nodes may take over this node's resources. The member must stop using them immediately, release them, and confirm
    /// that ([`crate::node::Node::released`]). It then rejoins without them.
    Evicted {
        /// A human-readable reason.
        reason: String,
    },
    /// The last event. The member must release whatever it still holds and then leave the group ([`crate::node::Node::leave_group`]),
    /// after which this node leaves the cluster. A member that was not evicted may still send, and may act until
    /// [`crate::node::Node::lease_expiry`].
    Ended {
        /// A human-readable reason.
        reason: String,
    },
}

/// A group's membership after a change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupMembers {
    /// The position in the total order, which is the same on all members. Each join has its own position. A reply to a joining node
    /// includes this position, so that a reply to an earlier join of the same node is not mistaken for the current one.
    pub position: u64,
    /// All members, sorted by ID.
    pub all: Vec<NodeId>,
    /// The incarnations that joined, without any earlier state.
    pub joined: Vec<NodeIncarnation>,
    /// The nodes that left and may still act. [`GroupEvent::Fenced`] follows for each.
    pub left: Vec<NodeId>,
    /// The last incarnation that may still act, for each node that was lost or is being fenced. This includes nodes that were not in
    /// the group. [`GroupEvent::Fenced`] follows for each.
    pub awaiting_fence: Vec<NodeIncarnation>,
}

/// Why a node cannot join a group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupJoinError {
    /// The name is empty, too long, or reserved by the node itself.
    #[error(
        "invalid group name {0:?}: it must be 1 to {max} bytes long and not reserved for internal use",
        max = crate::membership::GROUP_BYTES_MAX
    )]
    Name(String),
    /// The node is already a member, or its previous membership has not ended yet.
    #[error("this node has already joined group {0}")]
    Joined(String),
    /// The node is already in [`GROUPS_MAX`] groups.
    #[error("this node has already joined the maximum of {GROUPS_MAX} groups")]
    TooMany,
    /// The node is leaving the cluster, so the new member would only be told to release its resources.
    #[error("this node is leaving the cluster")]
    Leaving,
}

/// Why a message was not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupSendError {
    /// Too many messages are in flight. Retry after one has been delivered.
    #[error("this node has too many undelivered messages")]
    Full,
    /// The message exceeds the maximum size.
    #[error("message of {0} bytes exceeds the limit of {MESSAGE_BYTES_MAX}")]
    TooLong(usize),
    /// The node is not a member, or was evicted.
    #[error("this node is not in the group")]
    NoMember,
    /// The request timed out, but the message may still be sent.
    #[error("the cluster thread did not answer in time; the message may still be sent")]
    TimedOut,
}

/// The agreed fencing state, which is the same on all members at the same position in the total order.
pub(crate) trait Fencing {
    /// Returns a member's current incarnation, if it is known and has not ended.
    fn live_incarnation(&self, node: NodeId) -> Option<NodeIncarnation>;
    /// Returns the nodes that may still write to shared storage, each with the last incarnation that may do so.
    fn awaiting_fence(&self) -> BTreeMap<NodeId, NodeIncarnation>;
}

impl Fencing for crate::fence::Fence {
    fn live_incarnation(&self, node: NodeId) -> Option<NodeIncarnation> {
        crate::fence::Fence::live_incarnation(self, node)
    }

    fn awaiting_fence(&self) -> BTreeMap<NodeId, NodeIncarnation> {
        crate::fence::Fence::awaiting_fence(self)
    }
}

/// A pending group operation for the membership layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PendingGroupOp {
    Join,
    Send(Vec<u8>),
    Leave,
}

#[derive(Debug, Default)]
struct JoinedGroup {
    /// The members and their incarnations.
    members: BTreeMap<NodeId, NodeIncarnation>,
    /// The epoch at which this incarnation joined, and the view's epoch. Set once the user has been told that it may act.
    active: Option<(Epoch, Epoch)>,
    /// Whether the user was evicted and has not released its resources yet.
    is_release_pending: bool,
    /// Whether the user has been told that the group has ended.
    ended: bool,
    /// Whether the user has left. The entry is removed once the other members know.
    is_leaving: bool,
}

/// All groups that have been joined through [`crate::node::Node::join`] on this node.
#[derive(Debug)]
pub(crate) struct Groups {
    me: NodeId,
    all: BTreeMap<String, JoinedGroup>,
    /// The pending operations, in request order.
    pending_ops: VecDeque<(String, PendingGroupOp)>,
    /// The incarnations that may still write to shared storage, as all members have agreed.
    awaiting_fence: BTreeMap<NodeId, NodeIncarnation>,
    /// The number and total size of this node's undelivered messages.
    in_flight: (usize, usize),
    pending_events: Vec<(String, GroupEvent)>,
}

impl Groups {
    /// Creates an empty set of groups.
    pub fn new(me: NodeId) -> Self {
        let (all, pending_ops, awaiting_fence, pending_events) = Default::default();
        Groups { me, all, pending_ops, awaiting_fence, in_flight: (0, 0), pending_events }
    }

    /// Joins a group. Its events follow.
    pub fn join(&mut self, group: &str) -> Result<(), GroupJoinError> {
        if group.is_empty() || group.len() > crate::membership::GROUP_BYTES_MAX {
            return Err(GroupJoinError::Name(group.to_owned()));
        }
        if self.all.contains_key(group) {
            return Err(GroupJoinError::Joined(group.to_owned()));
        }
        if self.all.len() >= GROUPS_MAX {
            return Err(GroupJoinError::TooMany);
        }

        self.all.insert(group.to_owned(), JoinedGroup::default());
        self.pending_ops.push_back((group.to_owned(), PendingGroupOp::Join));
        Ok(())
    }

    /// Whether no group is in use.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the names of the groups that have a user.
    pub fn in_use(&self) -> impl Iterator<Item = &str> {
        self.all.iter().filter(|(_, g)| !g.is_leaving).map(|(name, _)| name.as_str())
    }

    /// Leaves a group because its user has gone.
    pub fn leave(&mut self, group: &str) {
        let Some(entry) = self.all.get_mut(group).filter(|g| !g.is_leaving) else { return };
        entry.is_leaving = true;
        entry.is_release_pending = false;

        let is_pending_join = |(name, operation): &(String, PendingGroupOp)| {
            name == group && *operation == PendingGroupOp::Join
        };
        if self.pending_ops.iter().any(is_pending_join) {
            // The join was never announced.
            self.drop_pending_group_ops(group);
            self.all.remove(group);
        } else {
            self.pending_ops.push_back((group.to_owned(), PendingGroupOp::Leave));
        }
    }

    fn drop_pending_group_ops(&mut self, group: &str) {
        let in_flight = &mut self.in_flight;
        self.pending_ops.retain(|(name, operation)| {
            if let PendingGroupOp::Send(bytes) = operation
                && name == group
            {
                *in_flight = (in_flight.0.saturating_sub(1), in_flight.1.saturating_sub(bytes.len()));
            }
            name != group
        });
    }

    /// Returns the next operation for the membership layer. A node that is not `admitted` yet joins no group.
    pub fn next_op(&mut self, admitted: bool) -> Option<(String, PendingGroupOp)> {
        let must_wait = self
            .pending_ops
            .front()
            .is_none_or(|(_, operation)| !admitted && *operation == PendingGroupOp::Join);
        if must_wait { None } else { self.pending_ops.pop_front() }
    }

    /// Requeues an operation that the membership layer has no capacity for yet.
    pub fn requeue(&mut self, operation: (String, PendingGroupOp)) {
        self.pending_ops.push_front(operation);
    }

    pub fn has_no_pending_ops(&self) -> bool {
        self.pending_ops.is_empty()
    }

    /// Queues a message in its wire format.
    pub fn send(&mut self, group: &str, message: &[u8]) -> Result<(), GroupSendError> {
        if self.all.get(group).is_none_or(|g| g.is_leaving || g.is_release_pending) {
            return Err(GroupSendError::NoMember);
        }
        if message.len() > MESSAGE_BYTES_MAX {
            return Err(GroupSendError::TooLong(message.len()));
        }

        let count = self.in_flight.0 + 1;
        let bytes = self.in_flight.1 + message.len() + 1;
        if count > IN_FLIGHT_MAX || bytes > IN_FLIGHT_BYTES_MAX {
            return Err(GroupSendError::Full);
        }

        self.in_flight = (count, bytes);
        self.pending_ops.push_back((group.to_owned(), PendingGroupOp::Send([&[VERSION], message].concat())));
        Ok(())
    }

    /// Handles a delivered message. Returns false if its version is unknown.
    pub fn delivered(&mut self, group: &str, from: NodeId, bytes: Vec<u8>) -> bool {
        if from == self.me {
            let (count, total_bytes) = self.in_flight;
            self.in_flight = (count.saturating_sub(1), total_bytes.saturating_sub(bytes.len()));
        }

        let is_known_version = bytes.first() == Some(&VERSION);
        let receives_events = |g: &&JoinedGroup| g.receives_events(self.me) && g.members.contains_key(&from);
        if is_known_version && self.all.get(group).filter(receives_events).is_some() {
            let bytes = Bytes::from(bytes).slice(1..);
            self.pending_events.push((group.to_owned(), GroupEvent::Message { from, bytes }));
        }

        is_known_version
    }

    /// Handles a group membership change from the membership layer.
    pub fn handle_membership_change(
        &mut self,
        fencing: &impl Fencing,
        position: u64,
        group: &str,
        all: &[NodeId],
        (joined, departed): (&[NodeId], &[NodeId]),
    ) {
        let Some(entry) = self.all.get_mut(group) else { return };
        if entry.is_leaving && departed.contains(&self.me) && !joined.contains(&self.me) {
            self.all.remove(group);
            return;
        }

        let left: Vec<NodeIncarnation> = departed.iter().filter_map(|id| entry.members.remove(id)).collect();

        // A joining node learns of all existing members.
        let new = if joined.contains(&self.me) { all } else { joined };
        entry.members.extend(new.iter().filter_map(|&id| Some((id, fencing.live_incarnation(id)?))));

        let joined = joined.iter().filter_map(|id| entry.members.get(id).cloned()).collect();
        entry.emit_events(
            (self.me, group, position),
            (joined, left),
            (&[], &self.awaiting_fence),
            &mut self.pending_events,
        );
    }

    /// Handles a possible change in the fencing state.
    pub fn handle_fencing_change(&mut self, fencing: &impl Fencing, position: u64) {
        let before = std::mem::replace(&mut self.awaiting_fence, fencing.awaiting_fence());
        let fenced: Vec<NodeIncarnation> =
            before.into_values().filter(|l| !self.awaiting_fence.contains_key(&l.node)).collect();

        for (name, group) in &mut self.all {
            // A fenced member's node may still be in the view. It is discarding its state, and storage refuses it.
            let is_live = |incarnation: &NodeIncarnation| {
                fencing.live_incarnation(incarnation.node).as_ref() == Some(incarnation)
            };
            let left: Vec<NodeIncarnation> =
                group.members.values().filter(|incarnation| !is_live(incarnation)).cloned().collect();

            group.members.retain(|_, incarnation| !left.contains(incarnation));
            group.emit_events(
                (self.me, name, position),
                (Vec::new(), left),
                (&fenced, &self.awaiting_fence),
                &mut self.pending_events,
            );
        }
    }

    /// Tells the groups whether the node may act. If it may, `epochs` holds the epoch at which its incarnation joined and the view's
    /// epoch.
    pub fn set_active(&mut self, epochs: Option<(Epoch, Epoch)>, incarnation: impl Fn() -> NodeIncarnation) {
        for (name, group) in &mut self.all {
            let epochs = epochs.filter(|_| group.receives_events(self.me) && !group.is_release_pending);
            if group.active == epochs {
                continue;
            }

            group.active = epochs;
            let event = epochs.map_or(GroupEvent::Suspended, |(_, epoch)| GroupEvent::Active {
                incarnation: incarnation(),
                epoch,
            });

            if !(group.is_leaving || group.ended) {
                self.pending_events.push((name.clone(), event));
            }
        }
    }

    /// Tells the groups that other nodes may take over this node's resources.
    pub fn evict(&mut self, reason: &str) {
        for (name, group) in self.all.iter_mut().filter(|(_, g)| !g.is_leaving) {
            group.is_release_pending = true;
            group.active = None;

            if !group.ended {
                self.pending_events.push((name.clone(), GroupEvent::Evicted { reason: reason.to_owned() }));
            }
        }
    }

    /// Records that a group's user has released its resources.
    pub fn release(&mut self, group: &str) {
        if let Some(g) = self.all.get_mut(group) {
            g.is_release_pending = false;
        }
    }

    /// Whether any evicted user has not released its resources yet.
    pub fn is_release_pending(&self) -> bool {
        self.all.values().any(|g| g.is_release_pending)
    }

    /// Prepares to rejoin without state. Undelivered messages are lost, and groups that were being left are dropped.
    pub fn reset(&mut self) {
        self.in_flight = (0, 0);
        self.awaiting_fence.clear();
        self.all.retain(|_, group| !group.is_leaving);

        for group in self.all.values_mut() {
            *group = JoinedGroup { ended: group.ended, ..JoinedGroup::default() };
        }

        self.pending_ops = self.all.keys().map(|name| (name.clone(), PendingGroupOp::Join)).collect();
    }

    /// Tells the users to release their resources and leave, because the node is about to leave the cluster.
    pub fn end_all(&mut self, reason: &str) {
        for (name, group) in self.all.iter_mut().filter(|(_, g)| !(g.is_leaving || g.ended)) {
            group.ended = true;
            group.active = None;
            self.pending_events.push((name.clone(), GroupEvent::Ended { reason: reason.to_owned() }));
        }
    }

    pub fn take_pending_events(&mut self) -> Vec<(String, GroupEvent)> {
        std::mem::take(&mut self.pending_events)
    }
}

impl JoinedGroup {
    /// Whether the user still wants events, and this node is a member.
    fn receives_events(&self, me: NodeId) -> bool {
        !(self.is_leaving || self.ended) && self.members.contains_key(&me)
    }

    /// Emits the membership change, followed by `Fenced` for everything in `fenced` and for each departed member that is not in
    /// `awaiting_fence`.
    fn emit_events(
        &self,
        (me, name, position): (NodeId, &str, u64),
        (joined, left): (Vec<NodeIncarnation>, Vec<NodeIncarnation>),
        (fenced, awaiting_fence): (&[NodeIncarnation], &BTreeMap<NodeId, NodeIncarnation>),
        events: &mut Vec<(String, GroupEvent)>,
    ) {
        if !self.receives_events(me) {
            return;
        }

        if !(joined.is_empty() && left.is_empty()) {
            let all = self.members.keys().copied().collect();
            let awaiting_fence = awaiting_fence.values().cloned().collect();
            let left = left.iter().map(|l| l.node).collect();
            let members = GroupMembers { position, all, joined, left, awaiting_fence };

            events.push((name.to_owned(), GroupEvent::Members(members)));
        }

        let left = left.iter().filter(|l| !awaiting_fence.contains_key(&l.node) && !fenced.contains(l));
        events.extend(
            fenced
                .iter()
                .chain(left)
                .map(|incarnation| (name.to_owned(), GroupEvent::Fenced(incarnation.clone()))),
        );
    }
}

#[cfg(test)]
mod tests {
    use base::Incarnation;

    use super::*;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const THIRD: NodeId = NodeId(3);
    const POSITION: u64 = 7;

    #[derive(Clone, Default)]
    struct FakeFencing {
        live_incarnations: BTreeMap<NodeId, NodeIncarnation>,
        awaiting_fence: BTreeMap<NodeId, NodeIncarnation>,
    }

    impl Fencing for FakeFencing {
        fn live_incarnation(&self, node: NodeId) -> Option<NodeIncarnation> {
            self.live_incarnations.get(&node).cloned()
        }
        fn awaiting_fence(&self) -> BTreeMap<NodeId, NodeIncarnation> {
            self.awaiting_fence.clone()
        }
    }

    fn incarnation_of(node: NodeId, epoch: u64) -> NodeIncarnation {
        NodeIncarnation { cluster: "c".into(), node, incarnation: Incarnation(1), epoch: Epoch(epoch) }
    }

    impl FakeFencing {
        fn all() -> FakeFencing {
            let live_incarnations = [ME, OTHER, THIRD].map(|id| (id, incarnation_of(id, 1))).into();
            FakeFencing { live_incarnations, ..FakeFencing::default() }
        }

        /// Marks the node as lost, so that it may still write.
        fn mark_failed(&mut self, node: NodeId) {
            self.awaiting_fence
                .extend(self.live_incarnations.remove(&node).map(|incarnation| (node, incarnation)));
        }
    }

    fn members(
        all: &[NodeId],
        joined: &[NodeId],
        left: &[NodeId],
        awaiting_fence: &[NodeIncarnation],
    ) -> GroupEvent {
        let joined = joined.iter().map(|&id| incarnation_of(id, 1)).collect();
        let [all, left] = [all, left].map(<[NodeId]>::to_vec);
        GroupEvent::Members(GroupMembers {
            position: POSITION,
            all,
            joined,
            left,
            awaiting_fence: awaiting_fence.to_vec(),
        })
    }

    fn events(groups: &mut Groups) -> Vec<GroupEvent> {
        groups.take_pending_events().into_iter().map(|(_, event)| event).collect()
    }

    /// Joins node `me` to the group as the last member of `all`.
    fn join_as_last_member(fencing: &FakeFencing, me: NodeId, all: &[NodeId]) -> Groups {
        let mut groups = Groups::new(me);
        groups.handle_fencing_change(fencing, POSITION);
        groups.join("g").unwrap();
        assert_eq!(
            (groups.next_op(false), groups.next_op(true)),
            (None, Some(("g".into(), PendingGroupOp::Join)))
        );

        groups.handle_membership_change(fencing, POSITION, "g", all, (&[me], &[]));
        let awaiting_fence: Vec<NodeIncarnation> = fencing.awaiting_fence.values().cloned().collect();
        assert_eq!(events(&mut groups), [members(all, &[me], &[], &awaiting_fence)]);
        groups
    }

    #[test]
    fn joining_member_sees_the_same_pending_fences() {
        let mut fencing = FakeFencing::all();
        let mut old = join_as_last_member(&fencing, ME, &[ME, OTHER]);
        fencing.mark_failed(OTHER);
        old.handle_fencing_change(&fencing, POSITION);
        old.handle_membership_change(&fencing, POSITION, "g", &[ME], (&[], &[OTHER]));
        assert_eq!(events(&mut old), [members(&[ME], &[], &[OTHER], &[incarnation_of(OTHER, 1)])]);

        let mut new = join_as_last_member(&fencing, THIRD, &[ME, THIRD]);
        old.handle_membership_change(&fencing, POSITION, "g", &[ME, THIRD], (&[THIRD], &[]));
        assert_eq!(events(&mut old), [members(&[ME, THIRD], &[THIRD], &[], &[incarnation_of(OTHER, 1)])]);

        fencing.awaiting_fence.clear();
        for groups in [&mut old, &mut new] {
            groups.handle_fencing_change(&fencing, POSITION);
            assert_eq!(events(groups), [GroupEvent::Fenced(incarnation_of(OTHER, 1))]);
            groups.handle_fencing_change(&fencing, POSITION);
            assert_eq!(events(groups), [], "once");
        }
    }

    #[test]
    fn fenced_incarnation_is_excluded_while_its_node_still_runs() {
        let mut fencing = FakeFencing::all();
        let mut old = join_as_last_member(&fencing, ME, &[ME, OTHER]);

        // The node is being fenced manually, and is still running.
        fencing.awaiting_fence.insert(OTHER, incarnation_of(OTHER, 1));
        old.handle_fencing_change(&fencing, POSITION);
        assert_eq!(events(&mut old), []);

        fencing = FakeFencing { awaiting_fence: BTreeMap::new(), ..fencing };
        fencing.live_incarnations.remove(&OTHER);
        old.handle_fencing_change(&fencing, POSITION);
        assert_eq!(
            events(&mut old),
            [members(&[ME], &[], &[OTHER], &[]), GroupEvent::Fenced(incarnation_of(OTHER, 1))]
        );

        old.delivered("g", OTHER, vec![VERSION, 7]);
        assert_eq!(events(&mut old), [], "a message from a fenced incarnation is dropped");

        // The membership layer lists the node in the group until it has rejoined.
        let mut new = Groups::new(THIRD);
        new.join("g").unwrap();
        new.handle_membership_change(&fencing, POSITION, "g", &[ME, OTHER, THIRD], (&[THIRD], &[]));
        assert_eq!(events(&mut new), [members(&[ME, THIRD], &[THIRD], &[], &[])]);

        old.handle_membership_change(&fencing, POSITION, "g", &[ME], (&[], &[OTHER]));
        assert_eq!(events(&mut old), []);
    }

    #[test]
    fn cleanly_leaving_member_needs_no_fencing() {
        let fencing = FakeFencing::all();
        let mut groups = join_as_last_member(&fencing, ME, &[ME, OTHER]);
        groups.handle_membership_change(&fencing, POSITION, "g", &[ME], (&[], &[OTHER]));
        assert_eq!(
            events(&mut groups),
            [members(&[ME], &[], &[OTHER], &[]), GroupEvent::Fenced(incarnation_of(OTHER, 1))]
        );
    }

    #[test]
    fn send_limits_are_enforced_and_unknown_versions_are_rejected() {
        let mut groups = join_as_last_member(&FakeFencing::all(), ME, &[ME, OTHER]);
        assert_eq!(groups.send("h", b"1"), Err(GroupSendError::NoMember));

        let long = vec![0; MESSAGE_BYTES_MAX + 1];
        assert_eq!(groups.send("g", &long), Err(GroupSendError::TooLong(long.len())));

        let accepted = std::iter::from_fn(|| groups.send("g", &long[1..]).ok()).count();
        assert_eq!((accepted, groups.send("g", &long[1..])), (3, Err(GroupSendError::Full)));

        let Some((_, PendingGroupOp::Send(bytes))) = groups.next_op(false) else {
            panic!("expected a pending Send")
        };

        assert!(groups.delivered("g", ME, bytes));
        assert_eq!(events(&mut groups).len(), 1);
        assert!(groups.send("g", &long[1..]).is_ok());
        assert!(!groups.delivered("g", OTHER, vec![VERSION + 1, 1]));
        assert!(!groups.delivered("g", OTHER, Vec::new()));
        assert_eq!(events(&mut groups), []);
    }

    #[test]
    fn pending_group_operations_are_sent_in_order() {
        let mut groups = Groups::new(ME);
        groups.join("g").unwrap();
        groups.send("g", b"1").unwrap();
        groups.leave("g");
        assert!(
            groups.is_empty() && groups.has_no_pending_ops() && groups.in_flight == (0, 0),
            "the join was never announced"
        );

        groups.join("g").unwrap();
        groups.send("g", b"1").unwrap();
        assert_eq!(groups.next_op(true), Some(("g".into(), PendingGroupOp::Join)));

        groups.leave("g");
        assert_eq!(groups.join("g"), Err(GroupJoinError::Joined("g".into())));

        let pending_ops = [groups.next_op(false), groups.next_op(false), groups.next_op(false)];
        assert_eq!(
            pending_ops[..2],
            [
                Some(("g".into(), PendingGroupOp::Send(vec![VERSION, b'1']))),
                Some(("g".into(), PendingGroupOp::Leave))
            ]
        );
        assert_eq!(pending_ops[2], None);
    }

    #[test]
    fn evicted_node_rejoins_after_all_groups_are_released() {
        let fencing = FakeFencing::all();
        let mut groups = join_as_last_member(&fencing, ME, &[ME]);
        let local = || incarnation_of(ME, 1);
        let epochs = Some((Epoch(1), Epoch(3)));

        groups.set_active(epochs, local);
        groups.set_active(epochs, local);
        groups.evict("it was fenced");
        groups.set_active(None, local);

        let evicted = GroupEvent::Evicted { reason: "it was fenced".into() };
        assert_eq!(
            events(&mut groups),
            [GroupEvent::Active { incarnation: local(), epoch: Epoch(3) }, evicted]
        );
        assert!(groups.is_release_pending() && groups.send("g", b"1") == Err(GroupSendError::NoMember));

        groups.release("g");
        assert!(!groups.is_release_pending());

        groups.reset();
        assert_eq!(
            groups.next_op(true),
            Some(("g".into(), PendingGroupOp::Join)),
            "the node rejoins as a new member"
        );

        groups.handle_membership_change(&fencing, POSITION, "g", &[ME], (&[ME], &[]));
        groups.set_active(epochs, local);
        assert_eq!(events(&mut groups).len(), 2);
    }
}
