//! Rebuilds shards on a new master, or on the same master after messages were lost.
//!
//! ```text
//!   event: master failed │ shards moved │ messages lost
//!            ▼
//!   each member: Lock, Lock, ... Told ─▶ new master: restores the queues ─▶ settle, grant
//!                                              │ waits for each member's Told, and until nodes that cannot send it are fenced
//! ```
//!
//! A shard's master is agreed state. It changes only through group events, at the same position in the group's order on all
//! members. From then on, each holder reports its granted and waiting locks to the new master. Late messages from the previous
//! master have no effect, because they carry an earlier epoch.
//!
//! There is therefore one master at a time, and a rebuild needs no coordinator. If another event interrupts a rebuild, only the
//! shards that it affects start over. A shard whose master stays keeps the reports that it has received.
//!
//! A [`ShardRebuild`] is one rebuild as its master sees it: the shards, and the incarnations whose locks are not known yet. A member is
//! removed from it by its `Told` message, and a failed node by its fencing. Nothing else ends a rebuild, so nothing is granted
//! that another node may still hold. Shards whose master is alive are not rebuilt. They keep granting, and a failed node's locks
//! in them remain until it is fenced.

use base::{Mono, NodeId};

use super::{IDLE_RESOURCE_TTL, Lockspace};
use crate::LockStatus;
use crate::core::{GrantGate, LOCAL_HOLDER, LockQueue, NONE, PendingOp};
use crate::name::{ResourceName, hash};
use crate::wire::Message;

#[derive(Debug)]
pub(super) struct ShardRebuild {
    /// The epoch in which the rebuild began.
    pub epoch: u64,
    /// The shards, sorted.
    pub shards: Vec<u16>,
    /// A bitmask of the incarnations whose locks this node does not know yet.
    pub awaits: u64,
    /// Some of those incarnations are current members.
    awaits_live_members: bool,
    /// The resources whose value blocks the awaited holders could write. A holder that fails before it has reported may have
    /// meant to write them.
    writers: Vec<(u8, ResourceName)>,
}

/// The default master of a shard, by rendezvous hashing. All members get the same result, and shards are spread evenly.
pub(super) fn choose(family: u16, of: &[NodeId]) -> Option<NodeId> {
    let weight = |node: &&NodeId| hash(&(u64::from(node.0) << 16 | u64::from(family)).to_le_bytes()[..6]);
    of.iter().max_by_key(weight).copied()
}

impl Lockspace {
    /// Moves shards to new masters in the current epoch. `is_lost` means that the previous master will send nothing more.
    pub(super) fn transfer(&mut self, now: Mono, moves: &[(u16, NodeId)], is_lost: bool) {
        let mut gained = Vec::new();
        let mut masters = Vec::new();
        for &(family, to) in moves {
            let entry = &mut self.shards[usize::from(family)];
            let from = std::mem::replace(&mut entry.master, to);
            let was_complete = !entry.is_migrating_in;
            (entry.since, entry.rebuilds) = (self.epoch, 0);
            (entry.is_migrating_in, entry.is_missing_report) = (to == self.me, false);
            let was_doubtful = std::mem::replace(&mut entry.may_have_lost_values, is_lost && to == self.me);
            (entry.favourite, entry.votes, entry.uses) = (LOCAL_HOLDER, 0, 0);
            if to != self.me && !masters.contains(&to) {
                masters.push(to);
            }
            if from == self.me && from != to {
                self.shard_rebuilds.iter_mut().for_each(|g| g.shards.retain(|f| *f != family));
                self.stop_mastering(family, to, was_complete);
                if was_doubtful {
                    self.send_message(to, &Message::ValuesLost { shard: family });
                }
            }
            if to == self.me {
                gained.push(family);
            } else {
                self.report_shard_locks(now, family);
            }
        }
        masters.sort_unstable();
        for to in masters {
            self.send_message(to, &Message::LocksReported { epoch: self.epoch });
        }
        if gained.is_empty() {
            return;
        }
        gained.sort_unstable();
        gained.iter().for_each(|family| self.adopt(now, *family));
        let awaits = self.members.bits(|m| m.has_failed || m.is_synced) & !(1 << LOCAL_HOLDER);
        self.start_rebuild(now, gained, awaits, Vec::new());
    }

    /// Starts a rebuild that waits for the incarnations in `awaits` to report their locks.
    pub(super) fn start_rebuild(
        &mut self,
        now: Mono,
        families: Vec<u16>,
        awaits: u64,
        writers: Vec<(u8, ResourceName)>,
    ) {
        families.iter().for_each(|family| self.shards[usize::from(*family)].rebuilds += 1);
        self.shard_rebuilds.push(ShardRebuild {
            epoch: self.epoch,
            shards: families,
            awaits,
            awaits_live_members: true,
            writers,
        });
        self.progress(now);
    }

    /// Stops mastering a shard. Only this node's own locks remain, as any holder would store them. `is_complete` means that this
    /// node knew all values.
    fn stop_mastering(&mut self, family: u16, to: NodeId, is_complete: bool) {
        for r in self.core.shard_resources(family) {
            let resource = self.core.resource(r);
            let (name, value) = (resource.name, resource.value);
            if is_complete || resource.is_value_reported {
                self.send_message(to, &Message::Value { name: name.as_bytes(), value });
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
    fn adopt(&mut self, now: Mono, family: u16) {
        for r in self.core.shard_resources(family) {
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
                    PendingOp::Release => self.core.done(l, LockStatus::Granted, false),
                    PendingOp::Unlock => {
                        self.core.dequeue(l);
                        self.core.lock_mut(l).mode = None;
                        self.core.done(l, LockStatus::Unlocked, false);
                        self.core.free(l);
                    }
                }
            }
            self.core.mark_idle(now, r);
        }
        self.deliver_effects(None);
    }

    /// Reports all of this node's locks in a shard to its master.
    pub(super) fn report_shard_locks(&mut self, now: Mono, family: u16) {
        if self.core.is_unused(family) {
            return;
        }
        for r in self.core.shard_resources(family) {
            self.core.locks_of(r).into_iter().for_each(|l| self.report_lock_to_master(now, l));
        }
    }

    /// Whether a shard is being rebuilt and is waiting for the report of holder `who`.
    pub(super) fn is_awaiting_report(&self, family: u16, who: u8) -> bool {
        self.shard_rebuilds
            .iter()
            .any(|g| g.awaits & 1 << who != 0 && g.shards.binary_search(&family).is_ok())
    }

    pub(super) fn handle_locks_reported(&mut self, now: Mono, who: u8, epoch: u64) {
        for rebuild in self.shard_rebuilds.iter_mut().filter(|g| g.epoch == epoch) {
            rebuild.awaits &= !(1 << who);
        }
        self.progress(now);
    }

    /// Stops waiting for an incarnation that will not report, or that will report again from the start. It may have been the
    /// previous master and known the values of idle resources. Returns the resources whose values it could write, as far as they
    /// are known.
    pub(super) fn stop_awaiting_report(&mut self, who: u8) -> Vec<(u8, ResourceName)> {
        let mut writers = Vec::new();
        for rebuild in self.shard_rebuilds.iter_mut().filter(|g| g.awaits & 1 << who != 0) {
            rebuild.awaits &= !(1 << who);
            writers.extend(rebuild.writers.extract_if(.., |writer| writer.0 == who));
            for family in &rebuild.shards {
                self.shards[usize::from(*family)].may_have_lost_values = true;
            }
        }
        writers
    }

    /// Invalidates the values that an ended incarnation could write. This includes those that it had yet to report, either again
    /// to this node or to a new master that knows none of its locks.
    pub(super) fn invalidate_writer_values(&mut self, who: u8, mut writers: Vec<(u8, ResourceName)>) {
        for rebuild in self.shard_rebuilds.iter().filter(|g| g.awaits & 1 << who != 0) {
            for family in &rebuild.shards {
                self.shards[usize::from(*family)].is_missing_report = true;
            }
        }
        writers.extend(self.stop_awaiting_report(who));
        for (_, name) in writers {
            if let Some(r) = self.core.find(name.as_bytes()) {
                self.core.invalidate(r);
            }
        }
    }

    /// Checks whether a rebuild has finished, or is now waiting only for fencing.
    pub(super) fn progress(&mut self, now: Mono) {
        let present = self.members.bits(|m| !m.has_failed);
        let mut families: Vec<u16> = Vec::new();
        for rebuild in
            self.shard_rebuilds.iter_mut().filter(|g| g.awaits_live_members && g.awaits & present == 0)
        {
            rebuild.awaits_live_members = false;
            families.extend(&rebuild.shards);
        }
        families.retain(|family| !self.core.is_unused(*family));
        for family in families {
            self.prepare_core_for_shard(now, family);
            if self.core.gate == GrantGate::Fenced {
                self.reject_noqueue_requests(now, family);
            }
        }
        self.deliver_effects(None);
        self.finish(now);
    }

    /// Refuses NOQUEUE requests, which must not wait for fencing.
    fn reject_noqueue_requests(&mut self, now: Mono, family: u16) {
        for r in self.core.shard_resources(family) {
            let queues = [LockQueue::Converting, LockQueue::Waiting];
            let all = queues.into_iter().flat_map(|queue| self.core.queued(r, queue));
            for l in all.filter(|l| self.core.is_refused(*l)).collect::<Vec<_>>() {
                self.core.refuse(now, l, LockStatus::WouldBlock);
            }
            self.core.mark_idle(now, r);
        }
    }

    /// Finishes the rebuilds that have all reports, and resumes granting in their shards.
    pub(super) fn finish(&mut self, now: Mono) {
        if !self.has_lease(now) {
            return;
        }
        let is_finished = |g: &mut ShardRebuild| g.awaits == 0;
        for rebuild in self.shard_rebuilds.extract_if(.., is_finished).collect::<Vec<_>>() {
            for family in rebuild.shards {
                let entry = &mut self.shards[usize::from(family)];
                entry.rebuilds -= 1;
                if entry.rebuilds > 0 {
                    continue;
                }
                let (moved, is_missing_report) = (
                    std::mem::take(&mut entry.is_migrating_in),
                    std::mem::take(&mut entry.is_missing_report),
                );
                if entry.may_have_lost_values {
                    self.in_doubt_until = now + IDLE_RESOURCE_TTL;
                }
                self.core.gate = GrantGate::Open;
                for r in self.core.shard_resources(family) {
                    self.core.resource_mut(r).is_value_reported &= !(moved && is_missing_report);
                    self.core.finish_rebuild(now, r, moved);
                }
            }
        }
        self.deliver_effects(None);
    }

    /// Removes all locks of a member that will report them again or has been fenced. Returns the resources on which it had locks,
    /// and those whose value blocks it could write.
    pub(super) fn remove_holder_locks(&mut self, who: u8) -> (Vec<u32>, Vec<(u8, ResourceName)>) {
        let (mut touched, mut writers) = (Vec::new(), Vec::new());
        for l in 0..self.core.locks.len() as u32 {
            let lock = self.core.lock(l);
            if lock.holder != who || lock.resource == NONE {
                continue;
            }
            let r = lock.resource;
            let wrote = lock.flags.has(crate::Flags::VALBLK) && lock.mode.is_some_and(crate::Mode::writes);
            if wrote {
                writers.push((who, self.core.resource(r).name));
            }
            self.core.dequeue(l);
            self.core.free(l);
            touched.push(r);
        }
        (touched, writers)
    }
}
