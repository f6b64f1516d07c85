//! The status and statistics of a node.

use std::time::Duration;

use base::Histogram;
use gfs2_formats::journal::SystemFiles;

use super::glocks::GlockEntry;
use super::{MountState, Node};
use crate::fs::{Glock, GlockMode, QuotaMode};

/// Statistics since the file system was mounted.
#[derive(Clone, Debug, Default)]
pub struct NodeStatistics {
    /// The number of metadata blocks read because of cache misses.
    pub blocks_read: u64,
    /// The number of committed transactions.
    pub commits: u64,
    /// The number of checkpoints.
    pub checkpoints: u64,
    /// The number of requests to the lock manager.
    pub requests: u64,
    /// How often a glock was released.
    pub releases: u64,
    /// The number of journals replayed.
    pub replays: u64,
    /// How long operations waited for glocks.
    pub wait_times: Histogram,
    /// The first corruption that did not withdraw the mount.
    pub corruption: Option<String>,
}

/// The status of a glock on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GlockView {
    /// The glock.
    pub glock: Glock,
    /// The mode that the node holds, and for how long it has held it.
    pub held: Option<(GlockMode, Duration)>,
    /// The mode that the node is waiting for, and for how long it has waited.
    pub requested: Option<(GlockMode, Duration)>,
    /// The mode that another node is waiting for.
    pub demote_request: Option<GlockMode>,
    /// The number of operations that are waiting for the glock.
    pub waiters: u32,
    /// How often the node has released the glock.
    pub releases: u32,
}

/// The status of a mount.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The ID of the node's journal.
    pub jid: Option<usize>,
    /// The used and total numbers of blocks in that journal.
    pub journal: (usize, usize),
    /// The reason for a withdraw.
    pub withdrawn: Option<String>,
    /// This node has frozen the file system.
    pub is_frozen: bool,
    /// What blocks new glock grants, if anything.
    pub blocked_by: Option<String>,
    /// The quota mode.
    pub quotas: QuotaMode,
    /// The number of glocks that the node tracks.
    pub glocks: usize,
    /// The number of cached metadata blocks.
    pub cached: usize,
    /// The number of files that the kernel references, and the number of opens.
    pub files: (usize, u64),
    /// Statistics since the file system was mounted.
    pub counts: NodeStatistics,
}

impl Node {
    /// Calls `read` with the superblock, geometry, resource groups and system files.
    pub fn system<T>(&self, read: impl FnOnce(&SystemFiles) -> T) -> T {
        read(self.fs.borrow().system())
    }

    /// Describes what prevents requested glocks from being granted, other than their current holders.
    pub fn blocked_by(&self) -> Option<String> {
        let recovery = self.recovery.borrow();
        let now = self.host.now();
        let describe = |(node, since): &(_, _)| {
            format!("node {node}, which failed {} s ago", now.since(*since).as_secs())
        };
        let unfenced: Vec<String> = recovery.awaiting_fence.iter().map(describe).collect();

        Some(match recovery.recovering_journal {
            _ if self.is_shared() && self.check_mounted().is_ok() && !self.host.has_lease() => {
                "quorum: this node has no valid lease (`cman_tool status`)".into()
            }
            _ if !unfenced.is_empty() => {
                format!("the fencing of {} (`fence_tool ls`)", unfenced.join(", and of "))
            }
            Some(jid) => format!("the replay of journal {jid}"),
            None if recovery.blocks_grants() => {
                let seconds = now.since(recovery.since).as_secs();
                format!(
                    "another node that has been checking journals or adding resource groups for {seconds} s"
                )
            }
            None if self.peek(Glock::Freeze, |entry| entry.waiters > 0) => {
                "a thaw (`gfs2_tool unfreeze`)".into()
            }
            None => return None,
        })
    }

    /// Why the mount was withdrawn, if it was.
    pub fn withdrawn(&self) -> Option<String> {
        match &*self.state.borrow() {
            MountState::Withdrawn(reason) => Some(reason.clone()),
            _ => None,
        }
    }

    /// The age of the oldest glock request that an operation waits for. Waiting for a thaw does not count.
    pub fn longest_glock_wait(&self) -> Option<Duration> {
        let glocks = self.glocks.borrow();
        let awaited =
            glocks.entries.iter().filter(|(glock, entry)| entry.waiters > 0 && **glock != Glock::Freeze);
        awaited.filter_map(|(_, entry)| entry.requested).map(|(_, since)| self.host.now().since(since)).max()
    }

    /// The mount's current status.
    pub fn status(&self) -> NodeStatus {
        let fs = self.fs.borrow();
        let files = self.files.borrow();
        NodeStatus {
            jid: self.recovery.borrow().jid,
            journal: fs.journal_usage(),
            withdrawn: self.withdrawn(),
            is_frozen: self.is_frozen.get(),
            blocked_by: self.blocked_by(),
            quotas: fs.options().quotas,
            glocks: self.glocks.borrow().entries.len(),
            cached: fs.cached(),
            files: (
                files.referenced.len(),
                files.referenced.values().map(|state| u64::from(state.opens)).sum(),
            ),
            counts: self.counts.borrow().clone(),
        }
    }

    /// The glocks that `predicate` accepts, sorted.
    pub fn glocks(&self, predicate: impl Fn(&GlockView) -> bool) -> Vec<GlockView> {
        let now = self.host.now();
        let view = |(glock, entry): (&Glock, &GlockEntry)| GlockView {
            glock: *glock,
            held: entry.held.map(|mode| (mode, now.since(entry.since))),
            requested: entry.requested.map(|(mode, since)| (mode, now.since(since))),
            demote_request: entry.demote_request,
            waiters: entry.waiters,
            releases: entry.migrations.0,
        };

        let mut all: Vec<GlockView> =
            self.glocks.borrow().entries.iter().map(view).filter(predicate).collect();
        all.sort_by_key(|view| view.glock);
        all
    }
}
