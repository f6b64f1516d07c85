//! What all keepers agree on. It changes by the group's news alone.

use std::collections::{BTreeMap, BTreeSet};

use base::{NODES_MAX, NodeId};
use ha_node::group::Members;
use scsi::cluster::Path;
use serde::{Deserialize, Serialize};

use crate::wire::{Kept, Newcomers, Op, Record, Stamp, is_name};

/// Units that a cluster remembers.
pub const UNITS_MAX: usize = 1024;
/// Registrations of all of them.
const REGISTRATIONS_MAX: usize = 32 * 1024;
/// Rounds of one unit that are not over, and its locks.
const ROUNDS_MAX: usize = 4096;

/// Why something is not done with a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It has a server that is alone, or the one that comes wants to be.
    #[error("node {0} serves it; two nodes do so at once only where both say shared=NAME")]
    Taken(NodeId),
    /// It is not forgotten while it has a server.
    #[error("node {0} serves it")]
    InUse(NodeId),
    /// A limit.
    #[error(
        "the cluster remembers {UNITS_MAX} units, {REGISTRATIONS_MAX} registrations and {NODES_MAX} nodes of a unit at most; \
         `plinth unit forget` makes room"
    )]
    Full,
    /// The table of fences is full.
    #[error("the cluster's table of fenced nodes or initiators is full")]
    Fences,
    /// Nothing is remembered by that name.
    #[error("the cluster has no unit of that name")]
    Unknown,
    /// Something else came first.
    #[error("the cluster is changing; try again")]
    Again,
}

/// A node that exports a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    pub is_shared: bool,
    pub is_usable: bool,
    /// It is no member any more, and may still write.
    pub is_lost: bool,
}

/// Bytes of an atomic write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    pub by: NodeId,
    /// As that node calls it.
    pub number: u64,
    pub round: u64,
    pub start: u64,
    pub end: u64,
}

/// Something that is not known to be true everywhere yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// Servers that have not done their part.
    pub waits: BTreeSet<NodeId>,
    /// What all keepers have to store; none for a lock, which tells nothing of the unit's memory.
    pub stamp: Option<Stamp>,
}

/// One unit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unit {
    pub record: Record,
    /// When the record became what it is.
    changed: Stamp,
    /// The round that made its reservations what they are.
    pub number: u64,
    /// The node and the nexus that have it by RESERVE(6) or RESERVE(10).
    pub reserver: Option<(NodeId, u64)>,
    pub servers: BTreeMap<NodeId, Server>,
    /// In the order in which they were asked for.
    pub locks: Vec<Lock>,
    pub rounds: BTreeMap<u64, Round>,
}

impl Unit {
    /// Whether a node may become a server. Those that are lost are waited for afterwards.
    pub fn admits(&self, node: NodeId, is_shared: bool) -> Result<(), Refusal> {
        let excludes = |id: NodeId, s: &Server| id == node || !(s.is_lost || s.is_shared && is_shared);
        if let Some((&id, _)) = self.servers.iter().find(|(id, server)| excludes(**id, server)) {
            return Err(Refusal::Taken(id));
        }
        if is_shared && self.place(node).is_none() && self.record.places.len() >= NODES_MAX {
            return Err(Refusal::Full);
        }
        self.has_room()
    }

    fn has_room(&self) -> Result<(), Refusal> {
        if self.rounds.len().max(self.locks.len()) < ROUNDS_MAX { Ok(()) } else { Err(Refusal::Again) }
    }

    pub fn place(&self, node: NodeId) -> Option<usize> {
        self.record.places.iter().position(|(id, _)| *id == node)
    }

    /// How each node reaches it, by their places.
    pub fn paths(&self) -> Vec<Path> {
        let path = |(node, groups): &(NodeId, Vec<u16>)| Path {
            groups: groups.clone(),
            is_usable: self.servers.get(node).is_some_and(|server| server.is_usable && !server.is_lost),
        };
        self.record.places.iter().map(path).collect()
    }

    /// Whether what its servers have installed may still be taken back, or be unknown to one of them.
    pub fn is_unsettled(&self) -> bool {
        self.rounds.values().any(|round| round.stamp.is_some())
    }

    fn set_path(&mut self, node: NodeId, path: &Path) {
        let Some(server) = self.servers.get_mut(&node).filter(|server| server.is_shared) else { return };
        server.is_usable = path.is_usable;
        match self.record.places.iter_mut().find(|(id, _)| *id == node) {
            Some((_, groups)) => groups.clone_from(&path.groups),
            None => self.record.places.push((node, path.groups.clone())),
        }
    }

    /// A server does nothing any more. Says whether that ends a reservation.
    fn dismiss(&mut self, node: NodeId) -> bool {
        self.servers.remove(&node);
        self.unlock(|lock| lock.by == node);
        self.rounds.values_mut().for_each(|round| round.waits.retain(|&id| id != node));
        self.reserver.take_if(|(id, _)| *id == node).is_some()
    }

    fn unlock(&mut self, ends: impl Fn(&Lock) -> bool) {
        for lock in self.locks.extract_if(.., |lock| ends(lock)) {
            self.rounds.get_mut(&lock.round).into_iter().for_each(|round| round.waits.clear());
        }
    }

    /// What a server, or who is to be one, does in round `round`. Says whether the round takes place.
    fn change(&mut self, from: NodeId, op: &Op, round: u64) -> Result<bool, Refusal> {
        match op {
            Op::Open { is_shared, path } => {
                self.servers.insert(from, Server { is_shared: *is_shared, is_usable: true, is_lost: false });
                self.set_path(from, path);
            }
            Op::Change { base, .. } if *base != self.number => return Err(Refusal::Again),
            Op::Change { registry, reserver, .. } => {
                self.record.registry = registry.clone();
                (self.reserver, self.number) = (reserver.map(|nexus| (from, nexus)), round);
            }
            Op::Keep(settings) => self.record.settings = *settings,
            Op::Reset(settings) => {
                (self.record.settings, self.reserver, self.number) = (*settings, None, round);
            }
            Op::Lock { number, start, end } => {
                self.locks.push(Lock { by: from, number: *number, round, start: *start, end: *end });
            }
            Op::Clear => {}
            Op::Close if self.dismiss(from) => self.number = round,
            Op::Release(nexus) if self.reserver == Some((from, *nexus)) => {
                (self.reserver, self.number) = (None, round);
            }
            Op::Unlock(number) => self.unlock(|lock| (lock.by, lock.number) == (from, *number)),
            Op::Path(path) => self.set_path(from, path),
            Op::Done(done) => {
                self.rounds.get_mut(done).into_iter().for_each(|r| r.waits.retain(|&id| id != from));
            }
            Op::Close | Op::Release(_) | Op::Forget => {}
        }
        Ok(begins_round(op))
    }
}

fn begins_round(op: &Op) -> bool {
    matches!(
        op,
        Op::Open { .. } | Op::Change { .. } | Op::Keep(_) | Op::Reset(_) | Op::Clear | Op::Lock { .. }
    )
}

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// Of what is to be stored.
    pub stamp: Stamp,
    /// How far each one's file is.
    pub keepers: BTreeMap<NodeId, Stamp>,
    /// Members that are none yet: where they joined, and from when on files name them.
    coming: BTreeMap<NodeId, (u64, Stamp)>,
    pub units: BTreeMap<String, Unit>,
    /// Counts rounds.
    round: u64,
}

impl Ledger {
    /// What `me` makes of its file among `members`, where nobody has a ledger.
    pub fn resume(kept: Kept, era: u64, me: NodeId, members: &Members) -> Ledger {
        let stamp = Stamp { era: era.max(kept.stamp.era.saturating_add(1)), count: 0 };
        let unit = |(name, record)| (name, Unit { record, changed: stamp, ..Unit::default() });
        let others = members.all.iter().filter(|&&id| id != me);
        Ledger {
            stamp,
            keepers: [(me, Stamp::default())].into(),
            coming: others.map(|&id| (id, (members.place, stamp))).collect(),
            units: kept.units.into_iter().map(unit).collect(),
            // No round of an earlier ledger is taken for one of this.
            round: stamp.era << 32,
        }
    }

    /// One that another node has sent.
    pub fn decode(bytes: &[u8]) -> Option<Ledger> {
        let ledger: Ledger = postcard::from_bytes(bytes).ok()?;
        let is_sound = |(name, unit): (&String, &Unit)| {
            is_name(name)
                && unit.record.check().is_ok()
                && unit.locks.iter().all(|lock| lock.start < lock.end)
        };
        (ledger.units.len() <= UNITS_MAX && ledger.units.iter().all(is_sound)).then_some(ledger)
    }

    /// What is to be stored.
    pub fn kept(&self) -> Kept {
        let remembered = self.units.iter().filter(|(_, unit)| unit.record != Record::default());
        Kept {
            stamp: self.stamp,
            keepers: self.keepers.keys().chain(self.coming.keys()).copied().collect(),
            units: remembered.map(|(name, unit)| (name.clone(), unit.record.clone())).collect(),
        }
    }

    fn touch(&mut self) -> Stamp {
        self.stamp.count = self.stamp.count.saturating_add(1);
        self.stamp
    }

    /// What every keeper has stored.
    fn durable(&self) -> Stamp {
        self.keepers.values().copied().min().unwrap_or_default()
    }

    /// Whether every keeper has stored it as it is now.
    pub fn is_durable(&self) -> bool {
        self.durable() >= self.stamp
    }

    /// The nodes that have left the group while they served a unit, and are not fenced yet.
    pub fn lost_servers(&self) -> BTreeSet<NodeId> {
        let servers = self.units.values().flat_map(|unit| &unit.servers);
        servers.filter(|(_, server)| server.is_lost).map(|(&node, _)| node).collect()
    }

    /// Keepers whose files a round of a unit waits for.
    pub fn behind(&self, unit: &Unit) -> Vec<NodeId> {
        let needed = unit.rounds.values().filter_map(|round| round.stamp).max().unwrap_or_default();
        self.keepers.iter().filter(|(_, stored)| **stored < needed).map(|(&id, _)| id).collect()
    }

    /// The group has other members.
    pub fn regroup(&mut self, members: &Members) {
        let stamp = self.touch();
        for node in &members.left {
            self.keepers.remove(node);
            self.coming.remove(node);
            self.units
                .values_mut()
                .filter_map(|unit| unit.servers.get_mut(node))
                .for_each(|s| s.is_lost = true);
        }
        for life in &members.joined {
            // Its lives before are harmless, or it would not be let in.
            self.keepers.remove(&life.node);
            self.dismiss(life.node, |_| true);
            self.coming.insert(life.node, (members.place, stamp));
        }
    }

    /// A node that was lost does nothing any more.
    pub fn harmless(&mut self, node: NodeId) {
        self.dismiss(node, |server| server.is_lost);
    }

    fn dismiss(&mut self, node: NodeId, is_meant: fn(&Server) -> bool) {
        self.round = self.round.wrapping_add(1);
        for unit in self.units.values_mut().filter(|unit| unit.servers.get(&node).is_some_and(is_meant)) {
            if unit.dismiss(node) {
                unit.number = self.round;
            }
        }
    }

    /// Members whose names all keepers have stored.
    pub fn newcomers(&self) -> Newcomers {
        let named = self.coming.iter().filter(|(_, (_, since))| *since <= self.durable());
        named.map(|(&id, &(place, _))| (id, place)).collect()
    }

    /// These have been sent the ledger.
    pub fn informed(&mut self, newcomers: &Newcomers) {
        for &(id, place) in newcomers {
            if self.coming.get(&id).is_some_and(|&(joined, _)| joined == place) {
                self.coming.remove(&id);
                self.keepers.insert(id, Stamp::default());
            }
        }
    }

    /// A keeper's file is so far.
    pub fn stored(&mut self, node: NodeId, stamp: Stamp) {
        self.keepers.get_mut(&node).into_iter().for_each(|stored| *stored = stamp.max(*stored));
    }

    /// Whether a node may become a server of a unit.
    pub fn admits(&self, name: &str, node: NodeId, is_shared: bool) -> Result<(), Refusal> {
        match self.units.get(name) {
            Some(unit) => unit.admits(node, is_shared),
            None if self.units.len() >= UNITS_MAX => Err(Refusal::Full),
            None => Ok(()),
        }
    }

    fn permits(&self, from: NodeId, name: &str, op: &Op) -> Result<(), Refusal> {
        if !self.keepers.contains_key(&from) {
            return Err(Refusal::Again);
        }
        if let Op::Open { is_shared, .. } = op {
            return self.admits(name, from, *is_shared);
        }
        let unit = self.units.get(name).ok_or(Refusal::Unknown)?;
        let count = |unit: &Unit| unit.record.registry.keys().len();
        match op {
            Op::Forget => unit.servers.keys().next().map_or(Ok(()), |&id| Err(Refusal::InUse(id))),
            _ if !unit.servers.contains_key(&from) => Err(Refusal::Again),
            Op::Change { registry, .. }
                if registry.keys().len() > count(unit)
                    && self.units.values().map(count).sum::<usize>() - count(unit)
                        + registry.keys().len()
                        > REGISTRATIONS_MAX =>
            {
                Err(Refusal::Full)
            }
            _ if begins_round(op) => unit.has_room(),
            _ => Ok(()),
        }
    }

    /// Does something with a unit. Gives the round that it begins.
    pub fn apply(&mut self, from: NodeId, name: &str, op: &Op) -> Result<Option<u64>, Refusal> {
        self.permits(from, name, op)?;
        self.round = self.round.wrapping_add(1);
        let next = Stamp { count: self.stamp.count.saturating_add(1), ..self.stamp };
        let unit = self.units.entry(name.to_owned()).or_default();
        let is_lock = matches!(op, Op::Lock { .. });
        // Those of each atomic write leave it as it is.
        let before = (!is_lock && !matches!(op, Op::Unlock(_) | Op::Done(_))).then(|| unit.record.clone());
        let has_round = if *op == Op::Forget {
            unit.record = Record::default();
            true
        } else {
            unit.change(from, op, self.round)?
        };
        if before.is_some_and(|before| before != unit.record) {
            (unit.changed, self.stamp) = (next, next);
        }
        if has_round {
            let waits = unit.servers.keys().copied().collect();
            unit.rounds.insert(self.round, Round { waits, stamp: (!is_lock).then_some(unit.changed) });
        }
        Ok(has_round.then_some(self.round))
    }

    /// Ends the rounds of a unit that wait for nothing any more, and gives their numbers.
    pub fn settle(&mut self, name: &str) -> Vec<u64> {
        let durable = self.durable();
        let Some(unit) = self.units.get_mut(name) else { return Vec::new() };
        let is_over =
            |round: &Round| round.waits.is_empty() && round.stamp.is_none_or(|stamp| stamp <= durable);
        let over: Vec<u64> =
            unit.rounds.iter().filter(|(_, round)| is_over(round)).map(|(&n, _)| n).collect();
        over.iter().for_each(|number| drop(unit.rounds.remove(number)));
        // One whose emptiness is not durable yet is not told of as empty.
        let is_idle = unit.servers.is_empty() && unit.rounds.is_empty() && unit.changed <= durable;
        if is_idle && unit.record == Record::default() {
            self.units.remove(name);
        }
        over
    }
}
