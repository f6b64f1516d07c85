//! The store for connections and templates, indexed by tuple, by reply tuple, by server and by due time.
//!
//! The hash chains and the timer wheel are linked through the entries. Nothing is ever rehashed or moved, so an entry's number
//! can serve as a walk's cursor.

use std::net::{IpAddr, SocketAddr};
use std::ops::{Index, IndexMut};

use slab::Slab;

use crate::model::{FlowState, ForwardMethod, Protocol, Tuple};
use crate::table::siphash::siphash;

const TICK_MS: u64 = 64;
/// The size of the timer wheel. An entry that is due beyond the wheel's range is examined once per revolution.
const WHEEL_TICKS: u64 = 1 << 14;

/// An entry's number plus one, or 0 for no entry. An empty chain head is therefore 0, and a page of heads takes no memory until one of
/// them is used.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct EntryLink(u32);

impl EntryLink {
    fn to(number: usize) -> EntryLink {
        EntryLink(number as u32 + 1)
    }

    fn get(self) -> Option<usize> {
        (self.0 as usize).checked_sub(1)
    }
}

/// A reference to an entry. It never resolves to a later entry that reuses the same number.
#[derive(Clone, Copy)]
pub(crate) struct EntryHandle {
    number: u32,
    serial: u32,
}

pub(crate) struct Entry {
    pub tuple: Tuple,
    /// The address and port that the client's packets are forwarded to.
    pub destination: SocketAddr,
    pub local: Option<SocketAddr>,
    pub forward: ForwardMethod,
    pub real: u32,
    pub state: FlowState,
    pub is_template: bool,
    pub is_adopted: bool,
    /// The entry should be synchronised to other directors.
    pub is_shared: bool,
    /// The entry is in the queue of changes.
    pub is_queued: bool,
    /// For a connection, the template that it references.
    pub template: Option<EntryHandle>,
    /// For a template, the number of connections that reference it.
    pub users: u32,
    pub expires_ms: u64,
    /// When the other directors' copies expire.
    pub peer_copies_expire_ms: u64,
    /// When to announce the entry to the other directors again, if its timeout has been extended by then.
    pub reannounce_at_ms: u64,
}

impl Entry {
    pub fn reply(&self) -> Option<Tuple> {
        let destination = self.local.unwrap_or(self.tuple.source);
        let reply = Tuple { protocol: self.tuple.protocol, source: self.destination, destination };
        (self.forward.translates() && !self.is_template).then_some(reply)
    }

    /// The index of the entry's list in [`EntryStore::by_real`].
    fn list(&self) -> usize {
        list(self.real as usize, self.is_template || self.tuple.protocol == Protocol::Udp)
    }

    pub fn is_expired_and_unused(&self, now_ms: u64) -> bool {
        self.expires_ms <= now_ms && self.users == 0
    }
}

fn list(real: usize, is_unbound: bool) -> usize {
    2 * real + usize::from(is_unbound)
}

struct Slot {
    entry: Entry,
    serial: u32,
    /// The next entries in the hash chains of the tuple and of the reply tuple.
    next: [EntryLink; 2],
    tick: u64,
    earlier: EntryLink,
    later: EntryLink,
    /// The neighbours in the server's list.
    newer: EntryLink,
    older: EntryLink,
}

pub(crate) struct EntryStore {
    slots: Slab<Slot>,
    /// All entry numbers are below this value.
    end: usize,
    serial: u32,
    key: [u64; 2],
    heads: [Vec<u32>; 2],
    wheel: Vec<EntryLink>,
    /// The heads of the per-server lists. Each server has one list for TCP connections, and one for all other entries.
    by_real: Vec<EntryLink>,
    /// The first tick that has not been processed.
    tick: u64,
}

impl Index<usize> for EntryStore {
    type Output = Entry;
    fn index(&self, number: usize) -> &Entry {
        &self.slots[number].entry
    }
}

impl IndexMut<usize> for EntryStore {
    fn index_mut(&mut self, number: usize) -> &mut Entry {
        &mut self.slots[number].entry
    }
}

impl EntryStore {
    pub fn new(capacity: u32, key: [u64; 2]) -> EntryStore {
        let heads = [(); 2].map(|()| vec![0; (capacity as usize).next_power_of_two()]);
        let wheel = vec![EntryLink::default(); WHEEL_TICKS as usize];
        EntryStore { slots: Slab::new(), end: 0, serial: 0, key, heads, wheel, by_real: Vec::new(), tick: 0 }
    }

    pub fn len(&self) -> usize {
        self.slots.len()
    }

    pub fn end(&self) -> usize {
        self.end
    }

    pub fn bytes(&self) -> usize {
        self.end * size_of::<Slot>() + (2 * self.heads[0].len() + self.wheel.len()) * size_of::<EntryLink>()
    }

    pub fn get(&self, number: usize) -> Option<&Entry> {
        self.slots.get(number).map(|slot| &slot.entry)
    }

    pub fn handle(&self, number: usize) -> EntryHandle {
        EntryHandle { number: number as u32, serial: self.slots[number].serial }
    }

    pub fn resolve(&self, handle: EntryHandle) -> Option<usize> {
        let number = handle.number as usize;
        self.slots.get(number).is_some_and(|slot| slot.serial == handle.serial).then_some(number)
    }

    /// Hashes a tuple with a secret key, so that a remote attacker cannot fill a single chain.
    pub fn hash(&self, tuple: &Tuple) -> u64 {
        let from = tuple.source;
        let to = tuple.destination;
        let last =
            u64::from(tuple.protocol.number()) << 32 | u64::from(from.port()) << 16 | u64::from(to.port());

        let wide = |ip: IpAddr| match ip {
            IpAddr::V4(ip) => u128::from(ip.to_bits()),
            IpAddr::V6(ip) => ip.to_bits(),
        };

        let a = wide(from.ip());
        let b = wide(to.ip());

        if from.is_ipv4() && to.is_ipv4() {
            siphash(self.key, &[(a << 32 | b) as u64, 13 << 56 | last])
        } else {
            siphash(self.key, &[(a >> 64) as u64, a as u64, (b >> 64) as u64, b as u64, 37 << 56 | last])
        }
    }

    fn bucket(&self, tuple: &Tuple) -> usize {
        self.hash(tuple) as usize & (self.heads[0].len() - 1)
    }

    fn chain(&self, side: usize, tuple: &Tuple) -> impl Iterator<Item = usize> {
        let head = EntryLink(self.heads[side][self.bucket(tuple)]);
        std::iter::successors(head.get(), move |number| self.slots[*number].next[side].get())
    }

    pub fn find(&self, tuple: &Tuple, is_template: bool) -> Option<usize> {
        self.chain(0, tuple).find(|n| self[*n].tuple == *tuple && self[*n].is_template == is_template)
    }

    /// Finds a connection by its reply tuple. Two connections share a reply tuple if a client reaches the same server from the same
    /// port through two services. The newer connection is then returned.
    pub fn find_reply(&self, tuple: &Tuple) -> Option<usize> {
        self.chain(1, tuple).find(|n| self[*n].reply() == Some(*tuple))
    }

    /// Returns any entry of a server: a UDP connection or a template if `is_unbound`, otherwise a TCP connection.
    pub fn any_of(&self, real: usize, is_unbound: bool) -> Option<usize> {
        self.by_real.get(list(real, is_unbound))?.get()
    }

    pub fn insert(&mut self, entry: Entry) -> usize {
        let tuples = [Some(entry.tuple), entry.reply()];
        let tick = self.tick_of(entry.expires_ms);
        let none = EntryLink::default();
        self.serial = self.serial.wrapping_add(1);

        let slot = Slot {
            entry,
            serial: self.serial,
            next: [none; 2],
            tick,
            earlier: none,
            later: none,
            newer: none,
            older: none,
        };

        let number = self.slots.insert(slot);
        self.end = self.end.max(number + 1);

        for (side, tuple) in tuples.iter().enumerate() {
            let Some(bucket) = tuple.map(|tuple| self.bucket(&tuple)) else { continue };
            self.slots[number].next[side] = EntryLink(self.heads[side][bucket]);
            self.heads[side][bucket] = EntryLink::to(number).0;
        }

        self.link_to_wheel(number, tick);
        self.link_to_server_list(number);
        number
    }

    pub fn remove(&mut self, number: usize) -> Entry {
        for (side, tuple) in [Some(self[number].tuple), self[number].reply()].iter().enumerate() {
            let Some(tuple) = tuple else { continue };
            let next = self.slots[number].next[side];

            match self.chain(side, tuple).take_while(|n| *n != number).last() {
                Some(before) => self.slots[before].next[side] = next,
                None => {
                    let bucket = self.bucket(tuple);
                    self.heads[side][bucket] = next.0;
                }
            }
        }

        self.unlink_from_wheel(number);
        self.unlink_from_server_list(number);
        self.slots.remove(number).entry
    }

    fn link_to_server_list(&mut self, number: usize) {
        let list = self[number].list();
        self.by_real.resize(self.by_real.len().max(list + 1), EntryLink::default());

        let older = std::mem::replace(&mut self.by_real[list], EntryLink::to(number));
        if let Some(older) = older.get() {
            self.slots[older].newer = EntryLink::to(number);
        }

        self.slots[number].older = older;
    }

    fn unlink_from_server_list(&mut self, number: usize) {
        let Slot { newer, older, .. } = &self.slots[number];
        let list = self[number].list();
        let newer = *newer;
        let older = *older;

        match newer.get() {
            Some(newer) => self.slots[newer].older = older,
            None => self.by_real[list] = older,
        }

        if let Some(older) = older.get() {
            self.slots[older].newer = newer;
        }
    }

    /// Reschedules the entry's timer for `at_ms`, unless the timer is already due earlier. A packet that only extends its connection's
    /// timeout therefore does not touch the wheel.
    pub fn expedite(&mut self, number: usize, at_ms: u64) {
        if self.tick_of(at_ms) < self.slots[number].tick {
            self.postpone(number, at_ms);
        }
    }

    pub fn postpone(&mut self, number: usize, at_ms: u64) {
        self.unlink_from_wheel(number);
        self.link_to_wheel(number, self.tick_of(at_ms));
    }

    /// Returns an entry that may be due. The same entry is returned until it is removed or postponed beyond `now_ms`.
    pub fn next_due(&mut self, now_ms: u64) -> Option<usize> {
        let now = now_ms / TICK_MS;
        self.tick = self.tick.max(now.saturating_sub(WHEEL_TICKS - 1));

        while self.tick <= now {
            if let Some(number) = self.wheel[(self.tick % WHEEL_TICKS) as usize].get() {
                return Some(number);
            }
            self.tick += 1;
        }
        None
    }

    fn tick_of(&self, at_ms: u64) -> u64 {
        at_ms.div_ceil(TICK_MS).clamp(self.tick, self.tick + WHEEL_TICKS - 1)
    }

    fn link_to_wheel(&mut self, number: usize, tick: u64) {
        let later = std::mem::replace(&mut self.wheel[(tick % WHEEL_TICKS) as usize], EntryLink::to(number));
        if let Some(later) = later.get() {
            self.slots[later].earlier = EntryLink::to(number);
        }

        let slot = &mut self.slots[number];
        slot.tick = tick;
        slot.earlier = EntryLink::default();
        slot.later = later;
    }

    fn unlink_from_wheel(&mut self, number: usize) {
        let Slot { tick, earlier, later, .. } = self.slots[number];
        match earlier.get() {
            Some(earlier) => self.slots[earlier].later = later,
            None => self.wheel[(tick % WHEEL_TICKS) as usize] = later,
        }

        if let Some(later) = later.get() {
            self.slots[later].earlier = earlier;
        }
    }
}
