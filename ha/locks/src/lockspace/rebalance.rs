//! Distributes shards among masters: first by hash, and then to the nodes that use them.
//!
//! A master hands over a shard with a group message, and keeps serving it until that message is delivered. It does so if another
//! member has used the shard much more often than all others together, or if the shard is empty when a member joins. No shard
//! moves while a node awaits fencing, because only the current master knows what the failed node holds.

use std::collections::BTreeMap;

use base::NodeId;

use super::peers::Peers;
use super::shards::{ShardMap, default_master};
use crate::core::{LOCAL_HOLDER, LockTable};
use crate::members::MemberTable;
use crate::name::SHARDS;
use crate::wire::LockspaceBroadcast;

/// The number of uses after which a master checks who uses a shard.
const REBALANCE_USES: u32 = 128;

/// Who has used a shard since the last check.
#[derive(Clone, Copy, Debug)]
struct ShardUses {
    /// The holder number of the shard's most frequent user.
    favourite: u8,
    /// The favourite's lead over all other users.
    votes: u32,
    /// The total number of uses since the last check.
    uses: u32,
}

const UNUSED: ShardUses = ShardUses { favourite: LOCAL_HOLDER, votes: 0, uses: 0 };

/// Decides which of this node's shards move, including all of them when it retires.
#[derive(Debug)]
pub(super) struct Rebalancer {
    me: NodeId,
    uses: Vec<ShardUses>,
    /// A member has joined, and may be given some of the unused shards.
    needs_rebalance: bool,
    /// A shard has been used often enough to check who its main user is.
    has_votes: bool,
    is_retiring: bool,
    /// `retire` has been called since this node joined. The driver may leave the group at any time, so a new lock would be
    /// unprotected.
    is_departing: bool,
}

impl Rebalancer {
    pub fn new(me: NodeId) -> Rebalancer {
        let uses = vec![UNUSED; SHARDS];
        Rebalancer {
            me,
            uses,
            needs_rebalance: false,
            has_votes: false,
            is_retiring: false,
            is_departing: false,
        }
    }

    /// Counts a use of a shard in a majority vote. If one user has more than half of the uses, it ends up as the favourite.
    pub fn count_use(&mut self, shard: u16, holder: u8) {
        let entry = &mut self.uses[usize::from(shard)];
        entry.uses = entry.uses.saturating_add(1);
        self.has_votes |= entry.uses >= REBALANCE_USES;

        if entry.favourite == holder {
            entry.votes = entry.votes.saturating_add(1);
        } else if entry.votes == 0 {
            entry.favourite = holder;
            entry.votes = 1;
        } else {
            entry.votes -= 1;
        }
    }

    pub fn forget_uses(&mut self, shard: u16) {
        self.uses[usize::from(shard)] = UNUSED;
    }

    pub fn record_new_member(&mut self) {
        self.needs_rebalance = true;
    }

    /// Records that this node is about to leave. Only a member has shards to hand over.
    pub fn depart(&mut self, is_member: bool) {
        self.is_departing = true;
        self.is_retiring |= is_member;
    }

    pub fn is_departing(&self) -> bool {
        self.is_departing
    }

    pub fn is_retiring(&self) -> bool {
        self.is_retiring
    }

    /// Records that this node has left the lockspace.
    pub fn leave(&mut self) {
        self.is_retiring = false;
        self.is_departing = false;
        self.needs_rebalance = false;
    }

    /// Hands shards over to the nodes that should master them. Returns whether this node has just finished retiring.
    pub fn rebalance(&mut self, core: &LockTable, shards: &ShardMap, peers: &mut Peers) -> bool {
        let masters = peers.members().eligible_masters();
        let others: Vec<NodeId> = masters.iter().copied().filter(|id| *id != self.me).collect();
        if others.is_empty() || masters.contains(&self.me) && self.is_retiring {
            // Either all other members are leaving too, or the group has not yet delivered this node's `Leave` broadcast.
            return self.finish_retiring(shards, peers.members());
        }

        let needs_rebalance = std::mem::take(&mut self.needs_rebalance);
        if !std::mem::take(&mut self.has_votes) && !needs_rebalance && !self.is_retiring {
            return false;
        }

        let mut moves: BTreeMap<NodeId, Vec<u16>> = BTreeMap::new();
        for shard in 0..SHARDS as u16 {
            let is_busy = self.uses[usize::from(shard)].uses >= REBALANCE_USES;
            if !shards.is_master(shard) || shards.is_rebuilding(shard) {
                self.has_votes |= is_busy;
                continue;
            }

            let to = if self.is_retiring {
                default_master(shard, &others)
            } else if is_busy {
                self.favourite(peers.members(), shard)
            } else if needs_rebalance && core.is_shard_empty(shard) {
                default_master(shard, &masters)
            } else {
                None
            };

            if let Some(to) = to.filter(|to| *to != self.me) {
                moves.entry(to).or_default().push(shard);
            }
        }

        let has_retired = moves.is_empty() && self.finish_retiring(shards, peers.members());
        for (to, shards) in moves {
            peers.queue_broadcast(&LockspaceBroadcast::Move { to, shards });
        }

        has_retired
    }

    /// The node that had three quarters of the shard's uses since the last check, if any.
    fn favourite(&mut self, members: &MemberTable, shard: u16) -> Option<NodeId> {
        let entry = &mut self.uses[usize::from(shard)];
        let votes = std::mem::take(&mut entry.votes);
        let uses = std::mem::take(&mut entry.uses);
        let member = members.get(entry.favourite).filter(|m| !m.is_leaving && !m.has_failed);

        member.map(|m| m.node).filter(|_| votes >= uses / 2)
    }

    /// Ends the retirement if no shard is left, or no member could take one. Returns whether it did.
    fn finish_retiring(&mut self, shards: &ShardMap, members: &MemberTable) -> bool {
        if !self.is_retiring {
            return false;
        }

        let is_leaving = members.get(LOCAL_HOLDER).is_some_and(|m| m.is_leaving);
        let is_last = members.eligible_masters() == members.synced_members() && is_leaving;
        self.is_retiring = !is_last && shards.mastered_by(self.me).next().is_some();

        !self.is_retiring
    }
}
