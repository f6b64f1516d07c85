//! Planned restarts of a node's daemon, during which the node's host keeps its mounts.
//!
//! ```text
//!   Announce ─▶ Announced ─▶ Confirmed ─ the daemon leaves, and its successor joins ─▶ Resuming ─▶ End
//!                   └────────────┴───── timeout, or a successor without the state ─────────┴─▶ Failed ─▶ fenced
//! ```
//!
//! The daemon leaves cleanly, and its successor is a new incarnation. Between the two, the cluster has no record of what the host's
//! programs still rely on. The other nodes therefore grant nothing that could conflict with it for as long as a restart is recorded.
//!
//! Invariants:
//! * At most one node restarts at a time.
//! * When a node sees its restart confirmed, every member has seen it announced. A member acknowledges the confirmation only after
//!   it has delivered the announcement, because the confirmation is sent once the announcement is stable.
//! * A restart stays recorded until its node ends it or is fenced.
//! * A successor resumes only a restart that has been recorded without a gap, and that has not failed.

use base::{Incarnation, NodeId};
use serde::{Deserialize, Serialize};

use crate::fence::View;
use crate::fence::state::{AgreedFenceState, FenceBroadcast, FenceCause, FenceEffect, MemberIncarnation};

/// How far a restart has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartStage {
    /// Some members may not know of the restart yet.
    Announced,
    /// All members know of the restart, so the daemon may leave.
    Confirmed,
    /// This incarnation has the state that the daemon left.
    Resuming(Incarnation),
    /// The node is being fenced.
    Failed,
}

/// A restart that all members have recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restart {
    /// The restarting node.
    pub node: NodeId,
    /// How far the restart has come.
    pub stage: RestartStage,
    /// The incarnation that announced the restart.
    pub(crate) announcer: MemberIncarnation,
    pub(crate) timeout_ms: u32,
}

/// Why a restart cannot be announced.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestartRefusal {
    /// This node cannot use the cluster now.
    #[error("this node is not an active member of a quorate cluster: see `plinth cluster status`")]
    NotActive,
    /// Another node's restart has not ended.
    #[error("{0} is restarting: wait until it has finished")]
    Busy(String),
    /// The record of the restart would end with this node's daemon.
    #[error(
        "no other node is a member, so the next daemon could not prove that none has run meanwhile: start another node"
    )]
    Alone,
    /// A member would ignore the restart.
    #[error("another member runs release 0.4: upgrade it first")]
    OlderMember,
}

/// A broadcast about a restart. Each names the incarnation that announced it. Only releases from 0.5 on can decode these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RestartMessage {
    Announce {
        announcer: MemberIncarnation,
        timeout_ms: u32,
    },
    Confirm(Incarnation),
    /// Sent by the successor before each of its hellos.
    Resume {
        announcer: Incarnation,
        successor: Incarnation,
    },
    /// The sender has restored or discarded everything that its host had kept.
    End(Incarnation),
    /// Sent by another member.
    Fail(NodeId, Incarnation),
}

impl Restart {
    pub(crate) fn fail_message(&self) -> FenceBroadcast {
        FenceBroadcast::Restart(RestartMessage::Fail(self.node, self.announcer.incarnation))
    }
}

impl AgreedFenceState {
    /// The restart that this incarnation of `node` has announced, unless it has failed.
    fn pending_restart(&mut self, node: NodeId, announcer: Incarnation) -> Option<&mut Restart> {
        self.restart.as_mut().filter(|restart| {
            (restart.node, restart.announcer.incarnation) == (node, announcer)
                && restart.stage != RestartStage::Failed
        })
    }

    fn advance_restart(
        &mut self,
        node: NodeId,
        announcer: Incarnation,
        from: RestartStage,
        to: RestartStage,
    ) {
        if let Some(restart) = self.pending_restart(node, announcer).filter(|restart| restart.stage == from) {
            restart.stage = to;
        }
    }

    pub(super) fn apply_restart(
        &mut self,
        view: &View,
        from: NodeId,
        message: RestartMessage,
    ) -> Vec<FenceEffect> {
        match message {
            RestartMessage::Announce { announcer, timeout_ms } => {
                let is_usable = self
                    .members
                    .get(&from)
                    .is_some_and(|member| member.usable && member.member_incarnation == announcer);
                if is_usable && !self.victims.contains_key(&from) {
                    let stage = RestartStage::Announced;
                    self.restart.get_or_insert(Restart { node: from, stage, announcer, timeout_ms });
                }
            }
            RestartMessage::Confirm(announcer) => {
                self.advance_restart(from, announcer, RestartStage::Announced, RestartStage::Confirmed);
            }
            RestartMessage::Resume { announcer, successor } => {
                self.advance_restart(
                    from,
                    announcer,
                    RestartStage::Confirmed,
                    RestartStage::Resuming(successor),
                );
            }
            RestartMessage::End(announcer) => {
                // The record of a node that is being fenced ends with the fence.
                if self.pending_restart(from, announcer).is_some() && !self.victims.contains_key(&from) {
                    self.restart = None;
                }
            }
            RestartMessage::Fail(node, announcer) => {
                if self.pending_restart(node, announcer).is_some() {
                    let successor = self.members.get(&node).map(|member| member.member_incarnation);
                    return self.fail_restart(view, successor);
                }
            }
        }

        Vec::new()
    }

    /// Fails the restart of a node that has joined without the state that its daemon left.
    pub(super) fn check_successor(
        &mut self,
        view: &View,
        node: NodeId,
        joined: Incarnation,
    ) -> Vec<FenceEffect> {
        let is_abandoned = self.restart.is_some_and(|restart| {
            restart.node == node
                && ![RestartStage::Resuming(joined), RestartStage::Failed].contains(&restart.stage)
        });

        if is_abandoned { self.fail_restart(view, None) } else { Vec::new() }
    }

    /// Makes the restarting node a victim: its incarnation `latest`, or else the one that announced the restart.
    fn fail_restart(&mut self, view: &View, latest: Option<MemberIncarnation>) -> Vec<FenceEffect> {
        let Some(restart) = &mut self.restart else { return Vec::new() };
        restart.stage = RestartStage::Failed;

        let node = restart.node;
        let victim = latest.unwrap_or(restart.announcer);
        self.add_victim(node, Some(victim), FenceCause::Lost(view.id.epoch))
    }
}
