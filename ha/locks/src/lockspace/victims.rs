//! Starts deadlock searches ([`super::deadlock`]), and cancels the victims.

use base::Mono;

use super::Lockspace;
use super::deadlock::LocalWaits;
use crate::core::LOCAL_HOLDER;
use crate::types::{LockEvent, LockStatus};
use crate::wire::{LockVersion, Message, WaitEdge};

impl Lockspace {
    pub(super) fn check_long_waits(&mut self, now: Mono) {
        if LocalWaits::new(now, self.me, &self.core, &self.shards).has_long_wait() {
            match self.peers.members().first_member() {
                Some(first) if first == self.me => self.start_deadlock_search(now),
                Some(first) => self.peers.send_message(first, &Message::Suspect),
                None => {}
            }
        }
    }

    /// Starts a search, unless one is running.
    pub(super) fn start_deadlock_search(&mut self, now: Mono) {
        while self.peers.members().first_member() == Some(self.me) && !self.search.is_busy() {
            let waits = LocalWaits::new(now, self.me, &self.core, &self.shards);
            let cycle = self.search.start(&waits, &mut self.peers);

            if !cycle.is_some_and(|cycle| self.break_deadlock(now, cycle)) {
                return;
            }
        }
    }

    /// Cancels the request in a cycle that has waited for the shortest time. Returns whether this node must search again now.
    pub(super) fn break_deadlock(&mut self, now: Mono, mut cycle: Vec<WaitEdge>) -> bool {
        let youngest = (0..cycle.len()).min_by_key(|n| (cycle[*n].age_ms, cycle[*n].waiter));
        cycle.rotate_left(youngest.unwrap_or_default());

        let WaitEdge { name, waiter, .. } = cycle[0].clone();
        self.events.push_back(LockEvent::Deadlock(cycle));

        let master = self.master(&name);
        if master != self.me {
            self.search.await_cancellation(master);
            self.peers.send_message(master, &Message::Victim { name: &name, waiter });
            return false;
        }

        let waiting = self.core.waiting_count;
        self.cancel_victim(now, &name, waiter);

        // The cancellation may be deferred until the victim's shard is rebuilt. If this node is the only member, it would then find
        // the same deadlock again immediately, in an endless loop.
        self.core.waiting_count < waiting || self.peers.members().synced_members().len() > 1
    }

    pub(super) fn cancel_victim(&mut self, now: Mono, name: &[u8], victim: LockVersion) {
        let Some(holder) = self.peers.members().find(victim.process.node) else { return };
        let l = if holder == LOCAL_HOLDER {
            self.core.local_lock(victim.id)
        } else {
            self.core.copies.get(&(holder, victim.id)).copied()
        };

        let Some(l) = l else { return };
        let lock = self.core.lock(l);
        let resource = self.core.resource(lock.resource);
        let shard = resource.shard;
        if lock.op == victim.op && resource.name.as_bytes() == name && self.shards.is_master(shard) {
            self.prepare_core_for_shard(now, shard);
            self.core.cancel(now, l, LockStatus::Deadlock);
            self.deliver_effects(None);
        }
    }
}
