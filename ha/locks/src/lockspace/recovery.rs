//! Rebuilds shards on a new master, or on the same master after messages were lost.
//!
//! ```text
//!   event: master failed │ shards moved │ messages lost
//!            ▼
//!   each member: Lock, Lock, ... LocksReported ─▶ new master: restores the queues ─▶ resolves conflicts, grants
//!                                                       │ waits until each member has reported or has been fenced
//! ```
//!
//! A shard's master is agreed state. It changes only through group events, at the same position in the group's order on all
//! members. From then on, each holder reports its granted and waiting locks to the new master. Late messages from the previous
//! master have no effect, because they carry an earlier epoch.
//!
//! There is therefore one master at a time, and a rebuild needs no coordinator. If another event interrupts a rebuild, only the shards
//! that the event affects start over. If a shard's master does not change, the master keeps the reports that it has received.
//!
//! For each rebuild, the master records the shards, and the incarnations whose locks are not known yet. The
//! master stops waiting for a member when its `LocksReported` message arrives, and for a failed node when it is fenced. Nothing
//! else ends a rebuild, so nothing is granted that another node may still hold. Shards whose master is alive are not rebuilt.
//! They keep granting, and a failed node's locks in them remain until it is fenced.

use base::{Mono, NodeId};

use super::Lockspace;
use super::shards::{RebuiltShard, ReleasedShard};
use crate::LockStatus;
use crate::core::{GrantGate, LOCAL_HOLDER, LockQueue, PendingOp};
use crate::name::ResourceName;
use crate::wire::Message;

impl Lockspace {
    /// Moves shards to new masters in the current epoch. `has_master_failed` means that the previous master will send nothing more.
    pub(super) fn transfer_shards(&mut self, now: Mono, moves: &[(u16, NodeId)], has_master_failed: bool) {
        let mut gained = Vec::new();
        let mut masters = Vec::new();

        for &(shard, to) in moves {
            let released = self.shards.transfer(shard, to, self.peers.epoch(), has_master_failed);
            self.rebalancer.forget_uses(shard);

            if to != self.me && !masters.contains(&to) {
                masters.push(to);
            }

            if let Some(ReleasedShard { was_complete, may_have_lost_values }) = released {
                self.stop_mastering(shard, to, was_complete);
                if may_have_lost_values {
                    self.peers.send_message(to, &Message::ValuesLost { shard });
                }
            }

            if to == self.me {
                gained.push(shard);
            } else {
                self.report_shard_locks(now, shard);
            }
        }

        masters.sort_unstable();
        for to in masters {
            self.peers.send_message(to, &Message::LocksReported { epoch: self.peers.epoch() });
        }

        if gained.is_empty() {
            return;
        }

        gained.sort_unstable();
        for shard in gained.iter() {
            self.start_mastering(now, *shard);
        }

        let awaits = self.peers.members().holder_mask(|m| m.has_failed || m.is_synced) & !(1 << LOCAL_HOLDER);
        self.shards.start_rebuild(self.peers.epoch(), gained, awaits, Vec::new());
        self.advance_rebuilds(now);
    }

    /// Stops mastering a shard. Keeps only this node's own locks, in the form in which a holder stores locks that another node
    /// masters. `is_complete` means that this node knew all of the shard's value blocks.
    fn stop_mastering(&mut self, shard: u16, to: NodeId, is_complete: bool) {
        for r in self.core.shard_resources(shard) {
            let resource = self.core.resource(r);
            let name = resource.name;
            let value = resource.value;

            if is_complete || resource.is_value_reported {
                self.peers.send_message(to, &Message::Value { name: name.as_bytes(), value });
            }

            for l in self.core.locks_of(r) {
                if self.core.lock(l).holder != LOCAL_HOLDER {
                    self.core.dequeue(l);
                    self.core.free(l);
                } else if self.core.lock(l).queue == LockQueue::Converting {
                    self.core.dequeue(l);
                    self.core.enqueue(l, LockQueue::Granted, false);
                }
            }

            self.core.trim_remote_resource(r);
        }
    }

    /// Starts mastering a shard, beginning with this node's own locks.
    fn start_mastering(&mut self, now: Mono, shard: u16) {
        for r in self.core.shard_resources(shard) {
            self.core.resource_mut(r).is_value_reported = false;
            for l in self.core.locks_of(r) {
                self.core.lock_mut(l).notified_mode = None;
                match self.core.lock(l).pending {
                    PendingOp::Nothing | PendingOp::Request => {}
                    PendingOp::Convert => {
                        self.core.dequeue(l);
                        self.core.enqueue(l, LockQueue::Converting, false);
                    }
                    // The down-conversion took effect when it was requested.
                    PendingOp::DownConvert => self.core.complete(l, LockStatus::Granted, false),
                    PendingOp::Unlock => {
                        self.core.dequeue(l);
                        self.core.lock_mut(l).mode = None;
                        self.core.complete(l, LockStatus::Unlocked, false);
                        self.core.free(l);
                    }
                }
            }

            self.core.mark_idle(now, r);
        }
        self.deliver_effects(None);
    }

    /// Reports all of this node's locks in a shard to its master.
    pub(super) fn report_shard_locks(&mut self, now: Mono, shard: u16) {
        if self.core.is_shard_empty(shard) {
            return;
        }
        for r in self.core.shard_resources(shard) {
            for l in self.core.locks_of(r) {
                self.report_lock_to_master(now, l);
            }
        }
    }

    /// Invalidates the values that an ended incarnation had write access to. The incarnation may have ended before it reported its
    /// locks after a broken connection or a change of master. The values of those unreported locks are invalidated too.
    pub(super) fn invalidate_writer_values(&mut self, holder: u8, mut writers: Vec<(u8, ResourceName)>) {
        self.shards.record_missing_report(holder);
        writers.extend(self.shards.stop_awaiting_report(holder));
        for (_, name) in writers {
            if let Some(r) = self.core.find(name.as_bytes()) {
                self.core.invalidate(r);
            }
        }
    }

    /// Checks whether a rebuild has finished, or is now waiting only for fencing.
    pub(super) fn advance_rebuilds(&mut self, now: Mono) {
        let mut shards = self.shards.take_reported_by_live_members(self.peers.members());
        shards.retain(|shard| !self.core.is_shard_empty(*shard));
        for shard in shards {
            self.prepare_core_for_shard(now, shard);
            if self.core.gate == GrantGate::AwaitingFence {
                self.core.reject_noqueue_requests(now, shard);
            }
        }

        self.deliver_effects(None);
        self.finish_ready_rebuilds(now);
    }

    /// Finishes the rebuilds that have all reports, and resumes granting in their shards.
    pub(super) fn finish_ready_rebuilds(&mut self, now: Mono) {
        if !self.has_lease(now) {
            return;
        }

        for RebuiltShard { shard, has_moved, is_missing_report } in self.shards.finish_ready_rebuilds(now) {
            self.core.gate = GrantGate::Open;
            for r in self.core.shard_resources(shard) {
                self.core.resource_mut(r).is_value_reported &= !(has_moved && is_missing_report);
                self.core.finish_rebuild(now, r, has_moved);
            }
        }

        self.deliver_effects(None);
    }
}
