//! The master of each shard, and the rebuilds that must finish before this node grants locks in a shard that it masters.

use std::time::Duration;

use base::{Mono, NodeId};

use crate::core::GrantGate;
use crate::members::MemberTable;
use crate::name::{ResourceName, SHARDS, hash, shard_of};

/// How long a resource without locks is retained, with its value block.
pub(super) const IDLE_RESOURCE_TTL: Duration = Duration::from_secs(10);

/// The sender of a message: its holder number, its node ID and its epoch.
pub(super) type MessageOrigin = (u8, NodeId, u64);

/// A shard: a set of resources that have the same master.
#[derive(Clone, Copy, Debug)]
struct Shard {
    master: NodeId,
    /// The epoch in which `master` took over the shard. Earlier messages were meant for another master, and have no effect.
    since: u64,
    /// The number of rebuilds that include this shard. Nothing is granted until all have finished.
    rebuilds: u16,
    /// The shard has moved here from another master, and its rebuild has not finished.
    is_migrating_in: bool,
    /// A holder was fenced before it reported its locks, so this master does not know which values the holder had write access to.
    is_missing_report: bool,
    /// The previous master has failed, and the values of its idle resources are lost. A resource that looks new may therefore be an
    /// old one. This lasts as long as the previous master would have retained its idle resources.
    may_have_lost_values: bool,
}

impl Shard {
    fn new(master: NodeId, since: u64) -> Shard {
        Shard {
            master,
            since,
            rebuilds: 0,
            is_migrating_in: false,
            is_missing_report: false,
            may_have_lost_values: false,
        }
    }
}

/// One rebuild as its master sees it.
#[derive(Debug)]
struct ShardRebuild {
    /// The epoch in which the rebuild began.
    epoch: u64,
    /// The shards, sorted.
    shards: Vec<u16>,
    /// A bitmask of the incarnations whose locks this node does not know yet.
    awaits: u64,
    /// `awaits` includes at least one current member.
    awaits_live_members: bool,
    /// The resources whose value blocks the awaited holders had write access to. If a holder fails before it has reported, it may have
    /// had updates for those value blocks.
    writers: Vec<(u8, ResourceName)>,
}

/// What this node knew about a shard that it has stopped mastering.
pub(super) struct ReleasedShard {
    /// This node knew all of the shard's value blocks.
    pub was_complete: bool,
    pub may_have_lost_values: bool,
}

/// A shard whose last rebuild has finished.
pub(super) struct RebuiltShard {
    pub shard: u16,
    /// The shard has come from another master.
    pub has_moved: bool,
    /// A holder was fenced before it reported its locks.
    pub is_missing_report: bool,
}

/// The default master of a shard, by rendezvous hashing. All members get the same result, and shards are spread evenly.
pub(super) fn default_master(shard: u16, nodes: &[NodeId]) -> Option<NodeId> {
    let weight = |node: &&NodeId| hash(&(u64::from(node.0) << 16 | u64::from(shard)).to_le_bytes()[..6]);
    nodes.iter().max_by_key(weight).copied()
}

#[derive(Debug)]
pub(super) struct ShardMap {
    me: NodeId,
    /// See [`crate::LockspaceConfig::tail`].
    tail: u8,
    shards: Vec<Shard>,
    rebuilds: Vec<ShardRebuild>,
    /// When `may_have_lost_values` is cleared in all shards.
    in_doubt_until: Mono,
}

impl ShardMap {
    pub fn new(me: NodeId, tail: u8) -> ShardMap {
        let shards = vec![Shard::new(me, 0); SHARDS];
        ShardMap { me, tail, shards, rebuilds: Vec::new(), in_doubt_until: Mono::NEVER }
    }

    pub fn tail(&self) -> u8 {
        self.tail
    }

    pub fn shard_of(&self, name: &[u8]) -> u16 {
        shard_of(name, self.tail)
    }

    pub fn master(&self, shard: u16) -> NodeId {
        self.shards[usize::from(shard)].master
    }

    /// The shards that `node` masters, sorted.
    pub fn mastered_by(&self, node: NodeId) -> impl Iterator<Item = u16> {
        (0..SHARDS as u16).filter(move |shard| self.master(*shard) == node)
    }

    /// The masters of all shards, as runs of shards with the same master.
    pub fn master_runs(&self) -> Vec<(NodeId, u16)> {
        let runs = self.shards.chunk_by(|a, b| a.master == b.master);
        runs.map(|run| (run[0].master, run.len() as u16)).collect()
    }

    /// Adopts another member's [`ShardMap::master_runs`] as of `epoch`.
    pub fn adopt(&mut self, epoch: u64, tail: u8, runs: &[(NodeId, u16)]) {
        self.tail = tail;

        let masters = runs.iter().flat_map(|(node, count)| std::iter::repeat_n(*node, usize::from(*count)));
        for (entry, master) in self.shards.iter_mut().zip(masters) {
            *entry = Shard::new(master, epoch);
        }
    }

    /// Makes `to` the master of a shard from `epoch` on. Returns what this node knew, if that takes the shard away from it.
    pub fn transfer(
        &mut self,
        shard: u16,
        to: NodeId,
        epoch: u64,
        has_master_failed: bool,
    ) -> Option<ReleasedShard> {
        let is_migrating_in = to == self.me;
        let may_have_lost_values = has_master_failed && is_migrating_in;
        let new = Shard { is_migrating_in, may_have_lost_values, ..Shard::new(to, epoch) };

        let old = std::mem::replace(&mut self.shards[usize::from(shard)], new);
        if old.master != self.me || is_migrating_in {
            return None;
        }

        for rebuild in self.rebuilds.iter_mut() {
            rebuild.shards.retain(|other| *other != shard);
        }

        Some(ReleasedShard {
            was_complete: !old.is_migrating_in,
            may_have_lost_values: old.may_have_lost_values,
        })
    }

    /// The grant state of a shard that this node masters.
    pub fn gate(&self, members: &MemberTable, has_lease: bool, shard: u16) -> GrantGate {
        if !self.is_rebuilding(shard) {
            return if has_lease { GrantGate::Open } else { GrantGate::NoLease };
        }

        let present = members.holder_mask(|m| !m.has_failed);
        match self.awaited_holders(Some(shard)) {
            // If no member is awaited, the rebuild ends as soon as this node has a valid lease.
            awaits if awaits == 0 || awaits & present != 0 => GrantGate::Rebuilding,
            _ => GrantGate::AwaitingFence,
        }
    }

    pub fn may_have_lost_values(&self, shard: u16) -> bool {
        self.shards[usize::from(shard)].may_have_lost_values
    }

    /// Stops doubting values once a failed master would have dropped its idle resources anyway.
    pub fn expire_lost_values(&mut self, now: Mono) {
        if now >= self.in_doubt_until {
            self.in_doubt_until = Mono::NEVER;
            for shard in self.shards.iter_mut() {
                shard.may_have_lost_values = false;
            }
        }
    }

    pub fn is_rebuilding(&self, shard: u16) -> bool {
        self.shards[usize::from(shard)].rebuilds > 0
    }

    pub fn has_rebuilds(&self) -> bool {
        !self.rebuilds.is_empty()
    }

    pub fn abandon_rebuilds(&mut self) {
        self.rebuilds.clear();
    }

    /// A bitmask of the holders whose reports are awaited, for one shard or for any.
    pub fn awaited_holders(&self, shard: Option<u16>) -> u64 {
        let includes_shard =
            |rebuild: &&ShardRebuild| shard.is_none_or(|id| rebuild.shards.binary_search(&id).is_ok());
        self.rebuilds.iter().filter(includes_shard).fold(0, |bits, rebuild| bits | rebuild.awaits)
    }

    /// Starts a rebuild that waits for the incarnations in `awaits` to report their locks. `shards` must be sorted.
    pub fn start_rebuild(
        &mut self,
        epoch: u64,
        shards: Vec<u16>,
        awaits: u64,
        writers: Vec<(u8, ResourceName)>,
    ) {
        for shard in shards.iter() {
            self.shards[usize::from(*shard)].rebuilds += 1;
        }

        self.rebuilds.push(ShardRebuild { epoch, shards, awaits, awaits_live_members: true, writers });
    }

    /// Records that `holder` has reported all locks for the rebuilds that began in `epoch`.
    pub fn record_report(&mut self, holder: u8, epoch: u64) {
        for rebuild in self.rebuilds.iter_mut().filter(|rebuild| rebuild.epoch == epoch) {
            rebuild.awaits &= !(1 << holder);
        }
    }

    /// Records that `holder` has ended, so that any report that it still owes is missing for good.
    pub fn record_missing_report(&mut self, holder: u8) {
        for rebuild in self.rebuilds.iter().filter(|rebuild| rebuild.awaits & 1 << holder != 0) {
            for shard in &rebuild.shards {
                self.shards[usize::from(*shard)].is_missing_report = true;
            }
        }
    }

    /// Returns the shards of the rebuilds that have just stopped waiting for current members.
    pub fn take_reported_by_live_members(&mut self, members: &MemberTable) -> Vec<u16> {
        let present = members.holder_mask(|m| !m.has_failed);
        let mut shards = Vec::new();

        for rebuild in self
            .rebuilds
            .iter_mut()
            .filter(|rebuild| rebuild.awaits_live_members && rebuild.awaits & present == 0)
        {
            rebuild.awaits_live_members = false;
            shards.extend(&rebuild.shards);
        }

        shards
    }

    /// Ends the rebuilds that have all reports, and returns the shards that are in no other rebuild.
    pub fn finish_ready_rebuilds(&mut self, now: Mono) -> Vec<RebuiltShard> {
        let mut rebuilt = Vec::new();
        for shard in
            self.rebuilds.extract_if(.., |rebuild| rebuild.awaits == 0).flat_map(|rebuild| rebuild.shards)
        {
            let entry = &mut self.shards[usize::from(shard)];
            entry.rebuilds -= 1;
            if entry.rebuilds > 0 {
                continue;
            }

            if entry.may_have_lost_values {
                self.in_doubt_until = now + IDLE_RESOURCE_TTL;
            }

            let has_moved = std::mem::take(&mut entry.is_migrating_in);
            let is_missing_report = std::mem::take(&mut entry.is_missing_report);
            rebuilt.push(RebuiltShard { shard, has_moved, is_missing_report });
        }

        rebuilt
    }

    pub fn is_master(&self, shard: u16) -> bool {
        self.shards[usize::from(shard)].master == self.me
    }

    /// Whether this node is the master that the sender addressed.
    pub fn is_addressed_master(&self, (_, _, epoch): MessageOrigin, shard: u16) -> bool {
        let entry = self.shards.get(usize::from(shard));
        entry.is_some_and(|entry| entry.master == self.me && entry.since <= epoch)
    }

    /// Whether the sender is the shard's master, and was already its master when it sent the message.
    pub fn is_from_current_master(&self, (_, node, epoch): MessageOrigin, shard: u16) -> bool {
        let entry = self.shards.get(usize::from(shard));
        entry.is_some_and(|entry| entry.master == node && entry.since <= epoch)
    }

    /// Whether a shard is being rebuilt and is waiting for the report of `holder`.
    pub fn is_awaiting_report(&self, shard: u16, holder: u8) -> bool {
        self.rebuilds
            .iter()
            .any(|rebuild| rebuild.awaits & 1 << holder != 0 && rebuild.shards.binary_search(&shard).is_ok())
    }

    /// Stops waiting for an incarnation that will not report, or that will report again from the start. Sets `may_have_lost_values` in
    /// the affected shards, because the incarnation may have been the previous master, which knew the values of idle resources.
    /// Returns the resources on which the incarnation is known to have had write access to the value block.
    pub fn stop_awaiting_report(&mut self, holder: u8) -> Vec<(u8, ResourceName)> {
        let mut writers = Vec::new();
        for rebuild in self.rebuilds.iter_mut().filter(|rebuild| rebuild.awaits & 1 << holder != 0) {
            rebuild.awaits &= !(1 << holder);
            writers.extend(rebuild.writers.extract_if(.., |writer| writer.0 == holder));

            for shard in &rebuild.shards {
                self.shards[usize::from(*shard)].may_have_lost_values = true;
            }
        }

        writers
    }

    pub fn handle_values_lost(&mut self, now: Mono, from: MessageOrigin, shard: u16) {
        if self.is_addressed_master(from, shard) && self.is_awaiting_report(shard, from.0) {
            self.shards[usize::from(shard)].may_have_lost_values = true;
            self.in_doubt_until = now + IDLE_RESOURCE_TTL;
        }
    }
}
