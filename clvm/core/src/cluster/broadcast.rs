//! The state machine that broadcasts requests to all nodes and collects their replies.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use ha_cluster::node::group::{GroupEvent, GroupMembers};

use crate::cluster::error::{BroadcastError, PENDING_REQUESTS_MAX};
use crate::cluster::message::{BroadcastMessage, VolumeTask};

/// The maximum length of the error message in a reply.
const ERROR_CHARACTERS_MAX: usize = 1000;

/// Identifies the request that a task belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BroadcastId {
    /// The node that sent the request.
    pub node: NodeId,
    incarnation: u64,
    number: u64,
}

/// An action for the caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BroadcastAction {
    /// Send this message to the process group.
    Send(Vec<u8>),
    /// Run this task, and then call [`Broadcaster::done`]. If there is no requester, no reply is expected.
    RunTask(Option<BroadcastId>, VolumeTask),
    /// The request with this number has completed. The list holds the nodes that failed, with their error messages.
    Completed(u64, Vec<(NodeId, String)>),
    /// Other nodes may now use the volumes without this node. Release all volumes, and then call [`ha_cluster::node::Node::released`].
    ReleaseVolumes(String),
}

#[derive(Debug, Default)]
struct PendingBroadcast {
    /// The nodes that have not replied. Empty until the request is delivered in the group's total order.
    missing: BTreeSet<NodeId>,
    node_errors: Vec<(NodeId, String)>,
}

/// One node's state in the broadcast protocol: its outstanding requests, the members, and the suspended VGs.
#[derive(Debug)]
pub struct Broadcaster {
    me: NodeId,
    /// Distinguishes this node's requests from those that it sent before it last joined.
    incarnation: u64,
    /// The number of this node's most recent request.
    last_number: u64,
    is_active: bool,
    members: BTreeSet<NodeId>,
    /// Nodes that have left but are not fenced yet, and so may still write.
    awaiting_fence: BTreeSet<NodeId>,
    pending_requests: BTreeMap<u64, PendingBroadcast>,
    /// The VGs with suspended volumes, and the node that suspended each.
    suspended: BTreeMap<String, NodeId>,
}

impl Broadcaster {
    /// Creates the state of a node that is joining. `incarnation` must differ each time the node joins.
    pub fn new(me: NodeId, incarnation: u64) -> Broadcaster {
        Broadcaster {
            me,
            incarnation,
            last_number: 0,
            is_active: false,
            members: BTreeSet::new(),
            awaiting_fence: BTreeSet::new(),
            pending_requests: BTreeMap::new(),
            suspended: BTreeMap::new(),
        }
    }

    /// Returns the nodes that share the volumes.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().copied()
    }

    /// Returns the nodes that a request is still waiting for.
    pub fn missing(&self, number: u64) -> Vec<NodeId> {
        self.pending_requests
            .get(&number)
            .map(|pending| pending.missing.iter().copied().collect())
            .unwrap_or_default()
    }

    /// Asks all nodes to run a task. Returns the request number, which [`BroadcastAction::Completed`] reports on completion.
    ///
    /// # Errors
    /// See [`BroadcastError`]. Nothing was sent.
    pub fn broadcast(&mut self, task: &VolumeTask) -> Result<(u64, BroadcastAction), BroadcastError> {
        if !self.is_active {
            return Err(BroadcastError::Inactive);
        }
        if self.pending_requests.len() == PENDING_REQUESTS_MAX {
            return Err(BroadcastError::TooManyPending);
        }

        let incarnation = self.incarnation;
        let number = self.last_number + 1;
        let bytes = BroadcastMessage::Request { incarnation, number, task: task.encode()? }.encode()?;
        self.last_number = number;
        self.pending_requests.insert(number, PendingBroadcast::default());

        Ok((number, BroadcastAction::Send(bytes)))
    }

    /// Builds the reply after this node has run a task, successfully or not.
    pub fn done(&self, requester: BroadcastId, result: Result<(), String>) -> Option<BroadcastAction> {
        let BroadcastId { node, incarnation, number } = requester;
        let error = result.err().map(|reason| reason.chars().take(ERROR_CHARACTERS_MAX).collect());
        let bytes = BroadcastMessage::Reply { to: node.0, incarnation, number, error }.encode().ok()?;
        self.members.contains(&self.me).then_some(BroadcastAction::Send(bytes))
    }

    /// Handles an event from the process group, and returns the resulting actions.
    pub fn handle_event(&mut self, event: &GroupEvent) -> Vec<BroadcastAction> {
        match event {
            GroupEvent::Members(members) => self.on_membership_change(members),
            GroupEvent::Active { .. } => {
                self.is_active = true;
                Vec::new()
            }
            GroupEvent::Suspended => {
                self.is_active = false;
                Vec::new()
            }
            GroupEvent::Message { from, bytes } => match BroadcastMessage::decode(bytes) {
                Some(message) => self.on_message(*from, message),
                None => Vec::new(),
            },
            GroupEvent::Fenced(incarnation) => self.on_fenced(incarnation.node),
            GroupEvent::Evicted { reason } | GroupEvent::Ended { reason } => self.handle_removal(reason),
        }
    }

    fn on_membership_change(&mut self, members: &GroupMembers) -> Vec<BroadcastAction> {
        self.members = members.all.iter().copied().collect();
        self.awaiting_fence.extend(&members.left);
        self.awaiting_fence.extend(members.awaiting_fence.iter().map(|incarnation| incarnation.node));
        Vec::new()
    }

    fn on_message(&mut self, from: NodeId, message: BroadcastMessage) -> Vec<BroadcastAction> {
        match message {
            BroadcastMessage::Request { incarnation, number, task } => {
                if (from, incarnation) == (self.me, self.incarnation)
                    && let Some(pending) = self.pending_requests.get_mut(&number)
                {
                    pending.missing = self.members.union(&self.awaiting_fence).copied().collect();
                }

                let requester = BroadcastId { node: from, incarnation, number };
                let Some(task) = VolumeTask::decode(&task) else {
                    let unsupported = "this node's Plinth release does not support the request".to_owned();
                    return self.done(requester, Err(unsupported)).into_iter().collect();
                };

                match &task {
                    VolumeTask::CheckSupport(_) => return self.done(requester, Ok(())).into_iter().collect(),
                    VolumeTask::Suspend { group, .. } => drop(self.suspended.insert(group.clone(), from)),
                    // Only the node that suspended a VG may resume it. A reload from a second node can arrive while the VG is
                    // suspended, if the second node had to defer that reload because it lost quorum. The suspending node's own reload
                    // will load both changes.
                    VolumeTask::Reload { group } => match self.suspended.get(group) {
                        // This node does not run its own reload. It can run the deferred one, which waits for the local change.
                        Some(node) if *node != from && *node == self.me => {}
                        Some(node) if *node != from => {
                            let deferred = format!(
                                "the change takes effect when node {node} has finished its own change"
                            );
                            return self.done(requester, Err(deferred)).into_iter().collect();
                        }
                        _ => drop(self.suspended.remove(group)),
                    },
                    _ => {}
                }

                vec![BroadcastAction::RunTask(Some(requester), task)]
            }
            BroadcastMessage::Reply { to, incarnation, number, error } => {
                if (to, incarnation) != (self.me.0, self.incarnation) {
                    return Vec::new();
                }

                if let Some(pending) = self.pending_requests.get_mut(&number)
                    && pending.missing.contains(&from)
                {
                    pending.node_errors.extend(error.map(|reason| (from, reason)));
                }

                self.stop_waiting_for(from, Some(number))
            }
        }
    }

    /// Stops waiting for `node` to reply to request number `only`, or to any request if `only` is `None`.
    fn stop_waiting_for(&mut self, node: NodeId, only: Option<u64>) -> Vec<BroadcastAction> {
        let mut actions = Vec::new();
        self.pending_requests.retain(|&number, pending| {
            let is_selected = only.is_none_or(|only| only == number);
            let is_last = is_selected && pending.missing.remove(&node) && pending.missing.is_empty();
            if is_last {
                actions.push(BroadcastAction::Completed(number, std::mem::take(&mut pending.node_errors)));
            }
            !is_last
        });
        actions
    }

    /// Stops waiting for a fenced node, and reloads the VGs that it left suspended.
    fn on_fenced(&mut self, node: NodeId) -> Vec<BroadcastAction> {
        self.awaiting_fence.remove(&node);
        if self.members.contains(&node) {
            // The event refers to an earlier incarnation of a current member. The node could rejoin only after that incarnation had
            // been fenced.
            return Vec::new();
        }

        let mut actions = self.stop_waiting_for(node, None);
        let orphaned = self
            .suspended
            .iter()
            .filter(|(_, suspended_by)| **suspended_by == node)
            .map(|(group, _)| group.clone());

        for group in orphaned.collect::<Vec<String>>() {
            self.suspended.remove(&group);
            actions.push(BroadcastAction::RunTask(None, VolumeTask::Reload { group }));
        }
        actions
    }

    /// Handles this node's removal from the group. No more replies will arrive.
    fn handle_removal(&mut self, reason: &str) -> Vec<BroadcastAction> {
        let pending_requests = std::mem::take(&mut self.pending_requests);
        let fail = |number| BroadcastAction::Completed(number, vec![(self.me, reason.to_owned())]);
        let mut actions: Vec<BroadcastAction> = pending_requests.into_keys().map(fail).collect();
        self.is_active = false;
        self.members = BTreeSet::new();
        self.awaiting_fence = BTreeSet::new();
        self.suspended.clear();
        actions.push(BroadcastAction::ReleaseVolumes(reason.to_owned()));
        actions
    }
}
