//! What a node tells of itself.

use std::time::Duration;

use base::Histogram;
use gfs2_core::{Glock, Mode, Quotas};
use gfs2_journal::System;

use crate::glocks::Entry;
use crate::node::{Node, State};

/// What has happened since the mount.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// Blocks of metadata that were not in memory.
    pub blocks_read: u64,
    /// Transactions.
    pub commits: u64,
    /// Times that they were brought to their places.
    pub checkpoints: u64,
    /// Questions to the lock manager.
    pub requests: u64,
    /// Glocks that were given up.
    pub moves: u64,
    /// Journals that were replayed.
    pub replays: u64,
    /// How long operations waited for glocks.
    pub waits: Histogram,
}

/// A glock on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GlockView {
    /// Which.
    pub glock: Glock,
    /// What the node has, and for how long.
    pub held: Option<(Mode, Duration)>,
    /// What it waits for, and for how long.
    pub asked: Option<(Mode, Duration)>,
    /// What another node waits for.
    pub wanted: Option<Mode>,
    /// Operations that wait for it.
    pub waiters: u32,
    /// How often it was given up.
    pub moves: u32,
}

/// A mount.
#[derive(Clone, Debug)]
pub struct Status {
    /// Its journal.
    pub jid: Option<usize>,
    /// Blocks of that which are in use, and all of them.
    pub journal: (usize, usize),
    /// Why it was withdrawn.
    pub withdrawn: Option<String>,
    /// This node has frozen it.
    pub is_frozen: bool,
    /// What new glocks wait for.
    pub waits_for: Option<String>,
    /// What quotas do.
    pub quotas: Quotas,
    /// Glocks that it has an entry for.
    pub glocks: usize,
    /// Blocks of metadata in memory.
    pub cached: usize,
    /// Files that the kernel knows, and how often they are open.
    pub files: (usize, u64),
    /// See there.
    pub counts: Counts,
}

impl Node {
    /// What the file system is made of.
    pub fn system<T>(&self, look: impl FnOnce(&System) -> T) -> T {
        look(self.fs.borrow().system())
    }

    /// Why glocks that are asked for may not come, beside their holders.
    pub fn waits_for(&self) -> Option<String> {
        let (recovery, now) = (self.recovery.borrow(), self.host.now());
        let lost =
            |(node, since): &(_, _)| format!("node {node}, lost {} s ago", now.since(*since).as_secs());
        let feared: Vec<String> = recovery.feared.iter().map(lost).collect();
        Some(match recovery.looks_at {
            _ if self.is_shared() && self.alive().is_ok() && !self.host.may_act() => {
                "quorum: this node may not act (`cman_tool status`)".into()
            }
            _ if !feared.is_empty() => {
                format!("the fencing of {} (`fence_tool ls`)", feared.join(", and of "))
            }
            Some(jid) => format!("the replay of journal {jid}"),
            None if recovery.bars() => {
                let seconds = now.since(recovery.since).as_secs();
                format!("another node, which looks at journals or adds groups, for {seconds} s")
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
            State::Withdrawn(why) => Some(why.clone()),
            _ => None,
        }
    }

    /// The age of the oldest glock request that an operation waits for. Waiting for a thaw does not count.
    pub fn longest_glock_wait(&self) -> Option<Duration> {
        let glocks = self.glocks.borrow();
        let awaited =
            glocks.all.iter().filter(|(glock, entry)| entry.waiters > 0 && **glock != Glock::Freeze);
        awaited.filter_map(|(_, entry)| entry.asked).map(|(_, since)| self.host.now().since(since)).max()
    }

    /// The mount as it is.
    pub fn status(&self) -> Status {
        let (fs, files) = (self.fs.borrow(), self.files.borrow());
        Status {
            jid: self.recovery.borrow().jid,
            journal: fs.journal_use(),
            withdrawn: self.withdrawn(),
            is_frozen: self.is_frozen.get(),
            waits_for: self.waits_for(),
            quotas: fs.options().quotas,
            glocks: self.glocks.borrow().all.len(),
            cached: fs.cached(),
            files: (files.known.len(), files.known.values().map(|known| u64::from(known.opens)).sum()),
            counts: self.counts.borrow().clone(),
        }
    }

    /// Glocks that `chooses` takes, in their order.
    pub fn glocks(&self, chooses: impl Fn(&GlockView) -> bool) -> Vec<GlockView> {
        let now = self.host.now();
        let view = |(glock, entry): (&Glock, &Entry)| GlockView {
            glock: *glock,
            held: entry.held.map(|mode| (mode, now.since(entry.since))),
            asked: entry.asked.map(|(mode, since)| (mode, now.since(since))),
            wanted: entry.wanted,
            waiters: entry.waiters,
            moves: entry.moves.0,
        };
        let mut all: Vec<GlockView> = self.glocks.borrow().all.iter().map(view).filter(chooses).collect();
        all.sort_by_key(|view| view.glock);
        all
    }
}
