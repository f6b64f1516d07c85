//! The tables of resources and locks. A master's decisions are in `grant`.
//!
//! Locks and resources are stored in two vectors and refer to each other by index. Freed slots are reused first, so locking and
//! unlocking allocate nothing once the vectors have grown. `index` finds resources by name. Each shard has its own list of
//! resources, because mastership moves shard by shard. Throughout the crate, `l` is a lock's index and `r` is a resource's index.

mod grant;
mod holders;
mod index;
mod invariants;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use base::Mono;
use index::ResourceIndex;

use crate::mode::{Flags, Mode};
use crate::name::{ResourceName, SHARDS, hash};
use crate::value_block::ValueBlock;

/// The maximum number of resources that are retained without any lock. The oldest are dropped first.
pub const IDLE_RESOURCES_MAX: usize = 1 << 20;
/// The null index for locks and resources.
pub(crate) const NONE: u32 = u32::MAX;
/// The holder number of this node's locks. Other holders are numbered by their incarnation's slot.
pub(crate) const LOCAL_HOLDER: u8 = 0;

/// One queue of a resource's locks, as a linked list.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockList {
    pub head: u32,
    pub tail: u32,
}

const EMPTY: LockList = LockList { head: NONE, tail: NONE };

impl LockList {
    pub fn is_empty(self) -> bool {
        self.head == NONE
    }
}

/// A name's hash for the resource index. It is the upper half of the full hash, because the lower half selects the shard.
fn index_hash(name: &[u8]) -> u32 {
    (hash(name) >> 32) as u32
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum LockQueue {
    Granted,
    Converting,
    Waiting,
    /// The lock is in no queue, because it is new or its slot is free.
    Unqueued,
}

/// The request for which one of this node's locks awaits its master's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum PendingOp {
    Nothing,
    Request,
    Convert,
    /// A down-conversion, which has already taken effect on this node.
    DownConvert,
    Unlock,
}

/// A bit of `Lock::status_flags`: the lock lost its old mode during a conversion.
pub(crate) const DEMOTED: u8 = 1;
/// The lock was granted its alternate mode.
pub(crate) const ALTMODE: u8 = 2;
/// The lock's request is to be cancelled as soon as its granted mode is known.
pub(crate) const CANCELLED: u8 = 4;
/// The lock's pending down-conversion or unlock wrote the value block.
pub(crate) const WROTE_VALUE: u8 = 8;
/// The lock's process has exited.
pub(crate) const ORPHANED: u8 = 16;

#[derive(Clone, Debug)]
pub(crate) struct Lock {
    pub resource: u32,
    pub next: u32,
    pub previous: u32,
    /// Counts the uses of this slot, to distinguish the lock from earlier locks in the same slot.
    pub generation: u32,
    /// The ID that the holder's node assigned.
    pub id: u64,
    /// The caller's token for the request in flight.
    pub token: u64,
    /// When the lock entered its queue.
    pub since: Mono,
    /// The sequence number of the last request on the lock.
    pub op: u32,
    pub pid: u32,
    pub flags: Flags,
    pub holder: u8,
    pub queue: LockQueue,
    pub mode: Option<Mode>,
    pub requested: Mode,
    /// The strongest mode for which the holder has received a blocking notification.
    pub notified_mode: Option<Mode>,
    pub status_flags: u8,
    pub pending: PendingOp,
}

#[derive(Clone, Debug)]
pub(crate) struct Resource {
    pub name: ResourceName,
    pub shard: u16,
    hash: u32,
    pub lists: [LockList; 3],
    /// The number of locks that hold each mode.
    pub granted_counts: [u32; 6],
    pub value: ValueBlock,
    /// During a rebuild: the previous master has reported the value.
    pub is_value_reported: bool,
    /// The resource must be reexamined once grants are allowed again.
    pub stalled: bool,
    next: u32,
    previous: u32,
    /// When the resource's last lock was removed, or `NEVER` if it is not in the idle list.
    idle_since: Mono,
    idle_next: u32,
    idle_previous: u32,
}

/// Whether a master may currently grant locks in a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GrantGate {
    /// Grants are allowed.
    Open,
    /// No grants, because this node has no valid lease.
    NoLease,
    /// No grants, because not all holders have reported their locks.
    Rebuilding,
    /// No grants, because failed holders have not reported their locks. The rebuild lasts until they are fenced.
    AwaitingFence,
}

#[derive(Clone, Debug)]
pub(crate) enum HolderNotification {
    Done(RequestDone),
    Blocks {
        holder: u8,
        id: u64,
        token: u64,
        shard: u16,
        mode: Mode,
    },
    /// A conversion has lost its old mode, and is still waiting.
    Demoted {
        holder: u8,
        id: u64,
        shard: u16,
    },
}

/// The completion of a request.
#[derive(Clone, Debug)]
pub(crate) struct RequestDone {
    pub holder: u8,
    pub id: u64,
    pub token: u64,
    pub shard: u16,
    pub op: u32,
    pub status: crate::LockStatus,
    /// The mode that the lock now holds.
    pub mode: Option<Mode>,
    pub status_flags: u8,
    /// The caller wants to read the value block.
    pub reads: bool,
    pub value: ValueBlock,
}

#[derive(Debug)]
pub(crate) struct LockTable {
    pub locks: Vec<Lock>,
    free_lock_head: u32,
    pub first_generation: u32,
    pub lock_count: usize,
    /// How many of the locks belong to this node.
    pub local_lock_count: usize,
    /// How many of the locks are waiting or converting.
    pub waiting_count: usize,
    pub resources: Vec<Resource>,
    free_resource_head: u32,
    pub resource_count: usize,
    index: ResourceIndex,
    /// The first resource of each shard.
    shard_heads: Vec<u32>,
    /// Resources without locks, longest idle first.
    idle_list: LockList,
    idle_count: usize,
    /// The greatest sequence number of any dropped value. A recreated resource starts from it, because a holder may still report
    /// a value that it wrote before the resource was dropped.
    pub max_dropped_sequence: u64,
    /// The locks of other nodes, by holder number and lock ID.
    pub copies: HashMap<(u8, u64), u32>,
    pub effects: Vec<HolderNotification>,
    /// The grant state of the shard that is being processed.
    pub gate: GrantGate,
    /// Whether the shard that is being processed may have lost value blocks. If so, a resource that looks new may have existed before.
    pub may_have_lost_values: bool,
    /// Resources to reexamine once grants are allowed.
    pub stalled: Vec<u32>,
}

impl LockTable {
    pub fn new() -> LockTable {
        LockTable {
            locks: Vec::new(),
            free_lock_head: NONE,
            first_generation: 0,
            lock_count: 0,
            local_lock_count: 0,
            waiting_count: 0,
            resources: Vec::new(),
            free_resource_head: NONE,
            resource_count: 0,
            index: ResourceIndex::default(),
            shard_heads: vec![NONE; SHARDS],
            idle_list: EMPTY,
            idle_count: 0,
            max_dropped_sequence: 0,
            copies: HashMap::new(),
            effects: Vec::new(),
            gate: GrantGate::Open,
            may_have_lost_values: false,
            stalled: Vec::new(),
        }
    }

    pub fn lock(&self, l: u32) -> &Lock {
        &self.locks[l as usize]
    }

    pub fn lock_mut(&mut self, l: u32) -> &mut Lock {
        &mut self.locks[l as usize]
    }

    pub fn resource(&self, r: u32) -> &Resource {
        &self.resources[r as usize]
    }

    pub fn resource_mut(&mut self, r: u32) -> &mut Resource {
        &mut self.resources[r as usize]
    }

    pub fn find(&self, name: &[u8]) -> Option<u32> {
        let hash = index_hash(name);
        let is_match = |r: u32| self.resource(r).hash == hash && self.resource(r).name.as_bytes() == name;
        self.index.find(hash, is_match)
    }

    pub fn find_or_create_resource(&mut self, name: &ResourceName, shard: u16) -> u32 {
        let hash = index_hash(name.as_bytes());
        let is_match = |r: u32| self.resource(r).hash == hash && self.resource(r).name == *name;
        if let Some(r) = self.index.find(hash, is_match) {
            return r;
        }

        let next = self.shard_heads[usize::from(shard)];
        let resource = Resource {
            name: *name,
            shard,
            hash,
            lists: [EMPTY; 3],
            granted_counts: [0; 6],
            value: ValueBlock { valid: true, ..ValueBlock::default() },
            is_value_reported: false,
            stalled: false,
            next,
            previous: NONE,
            idle_since: Mono::NEVER,
            idle_next: NONE,
            idle_previous: NONE,
        };

        let r = if self.free_resource_head == NONE {
            self.resources.push(resource);
            self.resources.len() as u32 - 1
        } else {
            let r = self.free_resource_head;
            self.free_resource_head = self.resource(r).next;
            *self.resource_mut(r) = resource;
            r
        };

        if next != NONE {
            self.resource_mut(next).previous = r;
        }

        self.shard_heads[usize::from(shard)] = r;
        self.resource_count += 1;
        self.index.insert(hash, r, &self.resources);
        r
    }

    pub fn shard_resources(&self, shard: u16) -> Vec<u32> {
        let first = self.shard_heads[usize::from(shard)];
        let next = |r: &u32| Some(self.resource(*r).next).filter(|r| *r != NONE);
        std::iter::successors(Some(first).filter(|r| *r != NONE), next).collect()
    }

    /// Whether a shard has no resources.
    pub fn is_shard_empty(&self, shard: u16) -> bool {
        self.shard_heads[usize::from(shard)] == NONE
    }

    /// Whether a resource has no locks.
    pub fn is_idle(&self, r: u32) -> bool {
        self.resource(r).lists.iter().all(|list| list.is_empty())
    }

    /// Moves a resource without locks to the idle list, where it is retained for a while.
    pub fn mark_idle(&mut self, now: Mono, r: u32) {
        if !self.is_idle(r) || self.resource(r).idle_since != Mono::NEVER {
            return;
        }

        let tail = self.idle_list.tail;
        let resource = self.resource_mut(r);
        resource.idle_since = now;
        resource.idle_previous = tail;
        resource.idle_next = NONE;

        match tail {
            NONE => self.idle_list.head = r,
            _ => self.resource_mut(tail).idle_next = r,
        }

        self.idle_list.tail = r;
        self.idle_count += 1;

        if self.idle_count > IDLE_RESOURCES_MAX {
            self.drop_resource(self.idle_list.head);
        }
    }

    fn unmark_idle(&mut self, r: u32) {
        let resource = self.resource_mut(r);
        if resource.idle_since == Mono::NEVER {
            return;
        }

        resource.idle_since = Mono::NEVER;
        self.idle_count -= 1;

        let resource = self.resource(r);
        let previous = resource.idle_previous;
        let next = resource.idle_next;

        match previous {
            NONE => self.idle_list.head = next,
            _ => self.resource_mut(previous).idle_next = next,
        }

        match next {
            NONE => self.idle_list.tail = previous,
            _ => self.resource_mut(next).idle_previous = previous,
        }
    }

    /// The resource that has been idle longest, and since when.
    pub fn longest_idle(&self) -> Option<(u32, Mono)> {
        Some(self.idle_list.head).filter(|r| *r != NONE).map(|r| (r, self.resource(r).idle_since))
    }

    /// Drops a resource that has no locks.
    pub fn drop_resource(&mut self, r: u32) {
        debug_assert!(self.is_idle(r), "cannot drop a resource that has locks");
        self.unmark_idle(r);
        self.max_dropped_sequence = self.max_dropped_sequence.max(self.resource(r).value.number);

        let hash = self.resource(r).hash;
        let shard = self.resource(r).shard;
        self.index.remove(hash, r, &self.resources);

        let previous = self.resource(r).previous;
        let next = self.resource(r).next;

        match previous {
            NONE => self.shard_heads[usize::from(shard)] = next,
            _ => self.resource_mut(previous).next = next,
        }

        if next != NONE {
            self.resource_mut(next).previous = previous;
        }

        let free = self.free_resource_head;
        let resource = self.resource_mut(r);
        resource.next = free;
        resource.stalled = false;
        self.free_resource_head = r;
        self.resource_count -= 1;
    }

    /// Creates a lock that is in no queue yet. This node's locks get their ID here, and other nodes' locks keep `id`.
    pub fn create_lock(&mut self, r: u32, holder: u8, id: u64) -> u32 {
        self.unmark_idle(r);
        let mut lock = Lock {
            resource: r,
            next: NONE,
            previous: NONE,
            generation: self.first_generation,
            id,
            token: 0,
            since: Mono::ZERO,
            op: 0,
            pid: 0,
            flags: Flags::NONE,
            holder,
            queue: LockQueue::Unqueued,
            mode: None,
            requested: Mode::Nl,
            notified_mode: None,
            status_flags: 0,
            pending: PendingOp::Nothing,
        };

        let l = if self.free_lock_head == NONE {
            self.locks.push(lock);
            self.locks.len() as u32 - 1
        } else {
            let l = self.free_lock_head;
            let slot = self.lock_mut(l);
            let next = slot.next;
            lock.generation = slot.generation;
            *slot = lock;
            self.free_lock_head = next;
            l
        };

        self.lock_count += 1;
        if holder == LOCAL_HOLDER {
            self.local_lock_count += 1;
            let lock = self.lock_mut(l);
            lock.id = u64::from(lock.generation) << 32 | u64::from(l);
        } else {
            self.copies.insert((holder, id), l);
        }

        l
    }

    /// This node's lock with this ID.
    pub fn local_lock(&self, id: u64) -> Option<u32> {
        let l = id as u32;
        let lock = self.locks.get(l as usize)?;
        let is_live = lock.holder == LOCAL_HOLDER && lock.id == id && lock.resource != NONE;
        is_live.then_some(l)
    }

    /// A generation that none of this table's lock IDs uses.
    pub fn unused_generation(&self) -> u32 {
        let first = self.first_generation;
        let used = self.locks.iter().map(|lock| lock.generation.wrapping_sub(first).wrapping_add(1));
        first.wrapping_add(used.max().unwrap_or(0))
    }

    /// Frees the slot of a lock, which must be in no queue.
    pub fn free(&mut self, l: u32) {
        debug_assert_eq!(self.lock(l).queue, LockQueue::Unqueued);
        let next = self.free_lock_head;
        let lock = self.lock_mut(l);
        let key = (lock.holder, lock.id);

        lock.resource = NONE;
        lock.next = next;
        lock.generation = lock.generation.wrapping_add(1);
        self.free_lock_head = l;
        self.lock_count -= 1;

        if key.0 == LOCAL_HOLDER {
            self.local_lock_count -= 1;
        } else {
            self.copies.remove(&key);
        }
    }

    /// All locks of all holders.
    pub fn all(&self) -> impl Iterator<Item = u32> + '_ {
        (0..self.locks.len() as u32).filter(|l| self.lock(*l).resource != NONE)
    }

    /// Locks in a queue, in order.
    pub fn queued(&self, r: u32, queue: LockQueue) -> impl Iterator<Item = u32> + '_ {
        let first = self.resource(r).lists[queue as usize].head;
        let next = |l: &u32| Some(self.lock(*l).next).filter(|l| *l != NONE);
        std::iter::successors(Some(first).filter(|l| *l != NONE), next)
    }

    /// All locks of a resource.
    pub fn locks_of(&self, r: u32) -> Vec<u32> {
        let queues = [LockQueue::Granted, LockQueue::Converting, LockQueue::Waiting];
        queues.into_iter().flat_map(|queue| self.queued(r, queue)).collect()
    }

    /// Appends a lock to a queue, or prepends it if `at_head` is set.
    pub fn enqueue(&mut self, l: u32, queue: LockQueue, at_head: bool) {
        let r = self.lock(l).resource;
        if let Some(mode) = self.lock(l).mode {
            self.resource_mut(r).granted_counts[mode as usize] += 1;
        }

        self.waiting_count += usize::from(queue != LockQueue::Granted);
        let list = &mut self.resources[r as usize].lists[queue as usize];
        let lock = &mut self.locks[l as usize];
        lock.queue = queue;

        let neighbour = if at_head { list.head } else { list.tail };
        (lock.previous, lock.next) = if at_head { (NONE, neighbour) } else { (neighbour, NONE) };
        *(if at_head { &mut list.head } else { &mut list.tail }) = l;

        if neighbour == NONE {
            list.head = l;
            list.tail = l;
        } else if at_head {
            self.lock_mut(neighbour).previous = l;
        } else {
            self.lock_mut(neighbour).next = l;
        }
    }

    /// Removes a lock from its queue.
    pub fn dequeue(&mut self, l: u32) {
        let lock = self.lock_mut(l);
        let r = lock.resource;
        let queue = lock.queue;
        let mode = lock.mode;
        let previous = lock.previous;
        let next = lock.next;

        if queue == LockQueue::Unqueued {
            return;
        }

        lock.queue = LockQueue::Unqueued;
        if let Some(mode) = mode {
            self.resource_mut(r).granted_counts[mode as usize] -= 1;
        }

        self.waiting_count -= usize::from(queue != LockQueue::Granted);
        let list = &mut self.resources[r as usize].lists[queue as usize];

        match previous {
            NONE => list.head = next,
            _ => self.locks[previous as usize].next = next,
        }

        match next {
            NONE => list.tail = previous,
            _ => self.locks[next as usize].previous = previous,
        }
    }
}
