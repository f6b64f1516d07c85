//! The ledger: the LUN state that all ledger holders agree on. Only the group's ordered events change it.

use std::collections::{BTreeMap, BTreeSet};

use base::{NODES_MAX, NodeId};
use ha_cluster::node::group::GroupMembers;
use serde::{Deserialize, Serialize};
use target_core::scsi;
use target_core::scsi::cluster::NodePath;

use crate::cluster::wire::{
    JoiningMembers, LedgerVersion, PersistedLedger, PersistedUnit, UNITS_MAX, UnitOperation, is_name,
};

/// Maximum number of registrations across all LUNs.
const REGISTRATIONS_MAX: usize = 32 * 1024;
/// Maximum number of unfinished rounds per LUN, and also of range locks per LUN.
const ROUNDS_MAX: usize = 4096;

/// Why an operation on a LUN was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LedgerError {
    /// The LUN already has a server, and either that server or the new one is exclusive.
    #[error(
        "node {0} already serves this LUN; two nodes can serve it concurrently only if both use shared=NAME"
    )]
    AlreadyServed(NodeId),
    /// A LUN cannot be forgotten while it has a server.
    #[error("node {0} is serving this LUN")]
    InUse(NodeId),
    /// The limit on LUNs, registrations or nodes per LUN is reached.
    #[error(
        "limit reached: the cluster stores at most {UNITS_MAX} LUNs, {REGISTRATIONS_MAX} registrations and {NODES_MAX} nodes per LUN; \
         free space with `plinth unit forget`"
    )]
    Full,
    /// The table of fences is full.
    #[error("the cluster's table of fenced nodes or initiators is full")]
    FenceTableFull,
    /// The ledger has no LUN of that name.
    #[error("the cluster has no LUN with that name")]
    Unknown,
    /// A concurrent change came first. The operation can be retried.
    #[error("the cluster state is changing; try again")]
    Retry,
}

/// A node that exports a LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServingNode {
    pub is_shared: bool,
    pub is_usable: bool,
    /// The node is no longer a member, but is not fenced yet and may still write.
    pub awaits_fence: bool,
}

/// A lock on a byte range, for an atomic write or as a barrier. See [`target_core::scsi::shared_writes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerLock {
    pub by: NodeId,
    /// The ID that the owning node gave the lock.
    pub number: u64,
    pub round: u64,
    pub start: u64,
    pub end: u64,
}

impl LedgerLock {
    /// Whether this entry only asks the other servers to set barriers for their stalled writes. Such a poll locks nothing.
    pub fn is_poll(&self) -> bool {
        (self.start..self.end) == scsi::shared_writes::POLL_RANGE
    }
}

/// A change that is not yet known to be in effect on all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRound {
    /// The servers that have not acknowledged the round.
    pub awaiting_ack: BTreeSet<NodeId>,
    /// The ledger version that all holders must persist. `None` for a lock, which does not affect the LUN's persisted state.
    pub stamp: Option<LedgerVersion>,
}

/// The cluster-wide state of one LUN.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerUnit {
    pub record: PersistedUnit,
    /// The ledger version at which `record` last changed.
    changed: LedgerVersion,
    /// The round that last changed the reservations.
    pub number: u64,
    /// The node and nexus that hold a RESERVE(6) or RESERVE(10) reservation.
    pub reserver: Option<(NodeId, u64)>,
    pub servers: BTreeMap<NodeId, ServingNode>,
    /// The range locks, in request order.
    pub locks: Vec<LedgerLock>,
    pub rounds: BTreeMap<u64, ChangeRound>,
}

impl LedgerUnit {
    /// Checks whether `node` may become a server. Failed servers do not prevent this: `node` is admitted, and then waits until they
    /// are fenced.
    pub fn admits(&self, node: NodeId, is_shared: bool) -> Result<(), LedgerError> {
        let excludes =
            |id: NodeId, s: &ServingNode| id == node || !(s.awaits_fence || s.is_shared && is_shared);
        if let Some((&id, _)) = self.servers.iter().find(|(id, server)| excludes(**id, server)) {
            return Err(LedgerError::AlreadyServed(id));
        }
        if is_shared && self.node_index(node).is_none() && self.record.node_portal_groups.len() >= NODES_MAX {
            return Err(LedgerError::Full);
        }

        self.check_capacity()
    }

    fn check_capacity(&self) -> Result<(), LedgerError> {
        if self.rounds.len().max(self.locks.len()) < ROUNDS_MAX { Ok(()) } else { Err(LedgerError::Retry) }
    }

    pub fn node_index(&self, node: NodeId) -> Option<usize> {
        self.record.node_portal_groups.iter().position(|(id, _)| *id == node)
    }

    /// Each node's path to the LUN, in the order of [`PersistedUnit::node_portal_groups`].
    pub fn paths(&self) -> Vec<NodePath> {
        let path = |(node, groups): &(NodeId, Vec<u16>)| NodePath {
            groups: groups.clone(),
            is_usable: self.servers.get(node).is_some_and(|server| server.is_usable && !server.awaits_fence),
        };
        self.record.node_portal_groups.iter().map(path).collect()
    }

    /// Whether the state that the servers have installed may still be rolled back, or may not have reached all of them.
    pub fn is_unsettled(&self) -> bool {
        self.rounds.values().any(|round| round.stamp.is_some())
    }

    fn set_path(&mut self, node: NodeId, path: &NodePath) {
        let Some(server) = self.servers.get_mut(&node).filter(|server| server.is_shared) else { return };
        server.is_usable = path.is_usable;

        match self.record.node_portal_groups.iter_mut().find(|(id, _)| *id == node) {
            Some((_, groups)) => groups.clone_from(&path.groups),
            None => self.record.node_portal_groups.push((node, path.groups.clone())),
        }
    }

    /// Removes a server that can no longer do I/O. Returns whether that released a reservation.
    fn remove_server(&mut self, node: NodeId) -> bool {
        self.servers.remove(&node);
        self.unlock(|lock| lock.by == node);

        for round in self.rounds.values_mut() {
            round.awaiting_ack.retain(|&id| id != node);
        }

        self.reserver.take_if(|(id, _)| *id == node).is_some()
    }

    fn unlock(&mut self, should_unlock: impl Fn(&LedgerLock) -> bool) {
        for lock in self.locks.extract_if(.., |lock| should_unlock(lock)) {
            if let Some(round) = self.rounds.get_mut(&lock.round) {
                round.awaiting_ack.clear();
            }
        }
    }

    /// Applies an operation from a server, or from a node that asks to become one. Returns whether the operation starts a round, which
    /// then has the number `round`.
    fn change(&mut self, from: NodeId, op: &UnitOperation, round: u64) -> Result<bool, LedgerError> {
        match op {
            UnitOperation::Open { is_shared, path } => {
                self.servers.insert(
                    from,
                    ServingNode { is_shared: *is_shared, is_usable: true, awaits_fence: false },
                );
                self.set_path(from, path);
            }
            UnitOperation::Change { base, .. } if *base != self.number => return Err(LedgerError::Retry),
            UnitOperation::Change { registry, reserver, .. } => {
                self.record.registry = registry.clone();
                self.reserver = reserver.map(|nexus| (from, nexus));
                self.number = round;
            }
            UnitOperation::PersistSettings(settings) => self.record.settings = *settings,
            UnitOperation::Reset(settings) => {
                self.record.settings = *settings;
                self.reserver = None;
                self.number = round;
            }
            UnitOperation::Lock { number, start, end } => {
                self.locks.push(LedgerLock { by: from, number: *number, round, start: *start, end: *end });
            }
            UnitOperation::Clear => {}
            UnitOperation::Close if self.remove_server(from) => self.number = round,
            UnitOperation::Release(nexus) if self.reserver == Some((from, *nexus)) => {
                self.reserver = None;
                self.number = round;
            }
            UnitOperation::Unlock(number) => self.unlock(|lock| (lock.by, lock.number) == (from, *number)),
            UnitOperation::Path(path) => self.set_path(from, path),
            UnitOperation::Done(done) => {
                if let Some(r) = self.rounds.get_mut(done) {
                    r.awaiting_ack.retain(|&id| id != from);
                }
            }
            UnitOperation::Close | UnitOperation::Release(_) | UnitOperation::DeleteState => {}
        }
        Ok(begins_round(op))
    }
}

fn begins_round(op: &UnitOperation) -> bool {
    matches!(
        op,
        UnitOperation::Open { .. }
            | UnitOperation::Change { .. }
            | UnitOperation::PersistSettings(_)
            | UnitOperation::Reset(_)
            | UnitOperation::Clear
            | UnitOperation::Lock { .. }
    )
}

/// The replicated state of all of the cluster's LUNs, and of the nodes that persist it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// The version of the state to persist.
    pub stamp: LedgerVersion,
    /// The version that each ledger holder has persisted.
    pub ledger_holders: BTreeMap<NodeId, LedgerVersion>,
    /// Members that are not ledger holders yet. Each has the sequence number of its join, and the first ledger version that lists the
    /// member.
    joining: BTreeMap<NodeId, (u64, LedgerVersion)>,
    pub units: BTreeMap<String, LedgerUnit>,
    /// The round counter.
    round: u64,
}

impl Ledger {
    /// Builds the ledger from the state file of `me`, for use when no node in `members` has a ledger.
    pub fn resume(persisted: PersistedLedger, era: u64, me: NodeId, members: &GroupMembers) -> Ledger {
        let stamp = LedgerVersion { era: era.max(persisted.stamp.era.saturating_add(1)), count: 0 };
        let unit = |(name, record)| (name, LedgerUnit { record, changed: stamp, ..LedgerUnit::default() });
        let others = members.all.iter().filter(|&&id| id != me);
        Ledger {
            stamp,
            ledger_holders: [(me, LedgerVersion::default())].into(),
            joining: others.map(|&id| (id, (members.position, stamp))).collect(),
            units: persisted.units.into_iter().map(unit).collect(),
            // Round numbers must not collide with those of an earlier ledger.
            round: stamp.era << 32,
        }
    }

    /// Decodes and validates a ledger that another node has sent.
    pub fn decode(bytes: &[u8]) -> Option<Ledger> {
        let ledger: Ledger = postcard::from_bytes(bytes).ok()?;
        let is_self_consistent = |(name, unit): (&String, &LedgerUnit)| {
            is_name(name)
                && unit.record.check().is_ok()
                && unit.locks.iter().all(|lock| lock.start < lock.end)
        };

        (ledger.units.len() <= UNITS_MAX && ledger.units.iter().all(is_self_consistent)).then_some(ledger)
    }

    pub fn to_persisted(&self) -> PersistedLedger {
        let non_empty = self.units.iter().filter(|(_, unit)| unit.record != PersistedUnit::default());
        PersistedLedger {
            stamp: self.stamp,
            ledger_holders: self.ledger_holders.keys().chain(self.joining.keys()).copied().collect(),
            units: non_empty.map(|(name, unit)| (name.clone(), unit.record.clone())).collect(),
        }
    }

    fn bump_version(&mut self) -> LedgerVersion {
        self.stamp.count = self.stamp.count.saturating_add(1);
        self.stamp
    }

    /// The latest version that every ledger holder has persisted.
    fn durable(&self) -> LedgerVersion {
        self.ledger_holders.values().copied().min().unwrap_or_default()
    }

    /// Whether every ledger holder has persisted the current version.
    pub fn is_durable(&self) -> bool {
        self.durable() >= self.stamp
    }

    /// The nodes that left the group while serving a LUN, and are not fenced yet.
    pub fn unfenced_servers(&self) -> BTreeSet<NodeId> {
        let servers = self.units.values().flat_map(|unit| &unit.servers);
        servers.filter(|(_, server)| server.awaits_fence).map(|(&node, _)| node).collect()
    }

    /// The ledger holders that hold up a round of `unit`, because they have not yet persisted the version that the round needs.
    pub fn lagging_holders(&self, unit: &LedgerUnit) -> Vec<NodeId> {
        let needed = unit.rounds.values().filter_map(|round| round.stamp).max().unwrap_or_default();
        self.ledger_holders.iter().filter(|(_, stored)| **stored < needed).map(|(&id, _)| id).collect()
    }

    /// Applies a membership change.
    pub fn apply_membership(&mut self, members: &GroupMembers) {
        let stamp = self.bump_version();
        for node in &members.left {
            self.ledger_holders.remove(node);
            self.joining.remove(node);

            for s in self.units.values_mut().filter_map(|unit| unit.servers.get_mut(node)) {
                s.awaits_fence = true;
            }
        }

        for incarnation in &members.joined {
            // The node's earlier incarnations are fenced, or it would not have been admitted.
            self.ledger_holders.remove(&incarnation.node);
            self.remove_server(incarnation.node, |_| true);
            self.joining.insert(incarnation.node, (members.position, stamp));
        }
    }

    /// Records that a failed node has been fenced.
    pub fn mark_fenced(&mut self, node: NodeId) {
        self.remove_server(node, |server| server.awaits_fence);
    }

    fn remove_server(&mut self, node: NodeId, should_remove: fn(&ServingNode) -> bool) {
        self.round = self.round.wrapping_add(1);
        for unit in self.units.values_mut().filter(|unit| unit.servers.get(&node).is_some_and(should_remove))
        {
            if unit.remove_server(node) {
                unit.number = self.round;
            }
        }
    }

    /// The new members that are listed in the state files of all ledger holders.
    pub fn joining_members(&self) -> JoiningMembers {
        let listed = self.joining.iter().filter(|(_, (_, since))| *since <= self.durable());
        listed.map(|(&id, &(join_sequence, _))| (id, join_sequence)).collect()
    }

    /// Makes `newcomers` ledger holders, now that they have been sent the ledger.
    pub fn promote_to_holders(&mut self, newcomers: &JoiningMembers) {
        for &(id, join_sequence) in newcomers {
            if self.joining.get(&id).is_some_and(|&(joined, _)| joined == join_sequence) {
                self.joining.remove(&id);
                self.ledger_holders.insert(id, LedgerVersion::default());
            }
        }
    }

    /// Records the version that a ledger holder has persisted.
    pub fn stored(&mut self, node: NodeId, stamp: LedgerVersion) {
        if let Some(stored) = self.ledger_holders.get_mut(&node) {
            *stored = stamp.max(*stored);
        }
    }

    /// Checks whether a node may become a server of a LUN.
    pub fn admits(&self, name: &str, node: NodeId, is_shared: bool) -> Result<(), LedgerError> {
        match self.units.get(name) {
            Some(unit) => unit.admits(node, is_shared),
            None if self.units.len() >= UNITS_MAX => Err(LedgerError::Full),
            None => Ok(()),
        }
    }

    fn permits(&self, from: NodeId, name: &str, op: &UnitOperation) -> Result<(), LedgerError> {
        if !self.ledger_holders.contains_key(&from) {
            return Err(LedgerError::Retry);
        }
        if let UnitOperation::Open { is_shared, .. } = op {
            return self.admits(name, from, *is_shared);
        }

        let unit = self.units.get(name).ok_or(LedgerError::Unknown)?;
        let count = |unit: &LedgerUnit| unit.record.registry.keys().len();

        match op {
            UnitOperation::DeleteState => {
                unit.servers.keys().next().map_or(Ok(()), |&id| Err(LedgerError::InUse(id)))
            }
            _ if !unit.servers.contains_key(&from) => Err(LedgerError::Retry),
            UnitOperation::Change { registry, .. }
                if registry.keys().len() > count(unit)
                    && self.units.values().map(count).sum::<usize>() - count(unit)
                        + registry.keys().len()
                        > REGISTRATIONS_MAX =>
            {
                Err(LedgerError::Full)
            }
            _ if begins_round(op) => unit.check_capacity(),
            _ => Ok(()),
        }
    }

    /// Applies an operation to a LUN. Returns the number of the round that it starts, if any.
    pub fn apply(
        &mut self,
        from: NodeId,
        name: &str,
        op: &UnitOperation,
    ) -> Result<Option<u64>, LedgerError> {
        self.permits(from, name, op)?;
        self.round = self.round.wrapping_add(1);

        let next = LedgerVersion { count: self.stamp.count.saturating_add(1), ..self.stamp };
        let unit = self.units.entry(name.to_owned()).or_default();
        let is_lock = matches!(op, UnitOperation::Lock { .. });

        // Do not clone the record for the operations that every atomic write sends, because they never change it.
        let before = (!is_lock && !matches!(op, UnitOperation::Unlock(_) | UnitOperation::Done(_)))
            .then(|| unit.record.clone());
        let has_round = if *op == UnitOperation::DeleteState {
            unit.record = PersistedUnit::default();
            true
        } else {
            unit.change(from, op, self.round)?
        };

        if before.is_some_and(|before| before != unit.record) {
            unit.changed = next;
            self.stamp = next;
        }

        if has_round {
            let awaiting_ack = unit.servers.keys().copied().collect();
            unit.rounds
                .insert(self.round, ChangeRound { awaiting_ack, stamp: (!is_lock).then_some(unit.changed) });
        }

        Ok(has_round.then_some(self.round))
    }

    /// Ends the LUN's rounds that have nothing left to wait for, and returns their numbers.
    pub fn finish_rounds(&mut self, name: &str) -> Vec<u64> {
        let durable = self.durable();
        let Some(unit) = self.units.get_mut(name) else { return Vec::new() };
        let is_finished = |round: &ChangeRound| {
            round.awaiting_ack.is_empty() && round.stamp.is_none_or(|stamp| stamp <= durable)
        };
        let finished: Vec<u64> =
            unit.rounds.iter().filter(|(_, round)| is_finished(round)).map(|(&n, _)| n).collect();

        for number in finished.iter() {
            drop(unit.rounds.remove(number));
        }

        // Do not report a LUN as empty until its empty state is durable.
        let is_idle = unit.servers.is_empty() && unit.rounds.is_empty() && unit.changed <= durable;
        if is_idle && unit.record == PersistedUnit::default() {
            self.units.remove(name);
        }
        finished
    }
}
