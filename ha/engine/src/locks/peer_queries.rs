//! Diagnostic queries between lock managers. Only a master knows all locks of a resource, and only a process's own node knows its
//! name.

use base::{Mono, NodeId};
use ha_locks::{GrantBlocker, Holder};
use serde::{Deserialize, Serialize};

use crate::locks::api::{LockParty, LockspaceStatus, LockspaceWaits, ResourceContention};
use crate::locks::driver::Driver;
use crate::locks::processes;

/// The maximum number of processes in one query.
const PROCESSES_MAX: usize = 1000;
/// The maximum number of holders, and of waiters, listed for one resource, so that a reply fits in one message.
const PARTIES_MAX: usize = 200;
/// The maximum number of resources in a member's reply to `Explain`.
const CONTENDED_MAX: usize = 20;
/// The maximum number of holders, and of waiters, listed for each resource in a reply to `Explain`.
const CONTENDERS_MAX: usize = 10;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum PeerQuery {
    /// The holders and waiters of a resource, as far as the queried node knows.
    #[serde(rename = "Why")]
    Contention { lockspace: String, name: String },
    /// The names of these processes.
    Commands(Vec<u32>),
    /// The waits on all resources that the queried node masters.
    Explain { lockspace: String },
    /// The lockspaces that the queried node has joined.
    Spaces,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerReply {
    #[serde(rename = "Why")]
    Contention(Option<ResourceContention>),
    Commands(Vec<String>),
    Explain(Option<LockspaceWaits>),
    Spaces(Vec<LockspaceStatus>),
}

impl Driver {
    /// Answers a query from this node's local state.
    pub fn handle_query(&mut self, now: Mono, query: PeerQuery) -> PeerReply {
        match query {
            PeerQuery::Contention { lockspace, name } => {
                PeerReply::Contention(self.resource_contention(now, &lockspace, &name))
            }
            PeerQuery::Commands(pids) => {
                PeerReply::Commands(pids.into_iter().take(PROCESSES_MAX).map(processes::command).collect())
            }
            PeerQuery::Explain { lockspace } => PeerReply::Explain(self.explain(now, lockspace)),
            PeerQuery::Spaces => PeerReply::Spaces(self.lockspaces()),
        }
    }

    /// The status of this node's lockspaces.
    pub fn lockspaces(&mut self) -> Vec<LockspaceStatus> {
        let all: Vec<(String, u32, ha_locks::MembershipChange)> =
            self.dlm.list().into_iter().map(|(name, id, change)| (name.to_owned(), id, change)).collect();
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect::<Vec<u32>>();

        let describe = |(name, id, change): (String, u32, ha_locks::MembershipChange)| {
            let counts = self.dlm.lockspace(&name).map_or((0, 0, 0), |space| space.counts());
            LockspaceStatus {
                is_joined: self.spaces.get(&name).is_some_and(|space| space.is_joined),
                is_quorate: self.spaces.get(&name).is_some_and(|space| space.is_quorate),
                name,
                id,
                members: ids(&change.members),
                joined: change.joined,
                removed: change.removed,
                failed: change.failed,
                changes: change.sequence,
                fencing: ids(&change.fencing),
                locks: counts.0,
                local_locks: counts.1,
                resources: counts.2,
            }
        };

        all.into_iter().map(describe).collect()
    }

    /// What this node knows about a resource, or `None` if it has not joined the lockspace.
    pub fn resource_contention(
        &mut self,
        now: Mono,
        lockspace: &str,
        name: &str,
    ) -> Option<ResourceContention> {
        Some(to_resource_contention(
            &self.dlm.lockspace(lockspace)?.contention_report(now, name.as_bytes()),
            PARTIES_MAX,
        ))
    }

    fn explain(&mut self, now: Mono, lockspace: String) -> Option<LockspaceWaits> {
        let space = self.dlm.lockspace(&lockspace)?;
        let names = space.contended();
        let describe = |name: &ha_locks::ResourceName| {
            (
                name.to_string(),
                to_resource_contention(&space.contention_report(now, name.as_bytes()), CONTENDERS_MAX),
            )
        };

        let mut blockers = space.recovery_blockers(now);
        blockers.extend(space.change().fencing.into_iter().map(GrantBlocker::Fencing));
        Some(LockspaceWaits {
            recovery_blockers: blockers.iter().map(describe_blocker).collect(),
            contended: names.iter().take(CONTENDED_MAX).map(describe).collect(),
            omitted: names.len().saturating_sub(CONTENDED_MAX),
            deadlocks: self.log.deadlocks(&lockspace),
            unresponsive: Vec::new(),
            lockspace,
        })
    }
}

fn describe_blocker(blocker: &GrantBlocker) -> String {
    match blocker {
        GrantBlocker::Quorum => "quorum: this partition has no valid lease".to_owned(),
        GrantBlocker::LockReport(node) => format!("the lock report from node {node}"),
        GrantBlocker::Fencing(node) => format!(
            "the fencing of node {node}, which has failed and may hold the lock; `fence_ack_manual` confirms that it is powered off"
        ),
    }
}

fn to_resource_contention(report: &ha_locks::ContentionReport, limit: usize) -> ResourceContention {
    ResourceContention {
        master: report.master.0,
        holders: report.holders.iter().take(limit).map(to_lock_party).collect(),
        waiters: report.waiters.iter().take(limit).map(to_lock_party).collect(),
        blockers: report.blockers.iter().map(describe_blocker).collect(),
        is_partial: false,
        omitted: report.holders.len().saturating_sub(limit) + report.waiters.len().saturating_sub(limit),
    }
}

/// Converts a holder for a report. The process name is left empty.
pub(crate) fn to_lock_party(holder: &Holder) -> LockParty {
    let &Holder { node: NodeId(node), pid, lock, mode, requested, age, is_awaiting_fence, is_orphan } =
        holder;
    let command = String::new();
    let seconds = age.as_secs_f64();

    LockParty { node, pid, command, lock, mode, requested, seconds, is_awaiting_fence, is_orphan }
}
