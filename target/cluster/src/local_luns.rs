//! The LUNs that this node serves. Turns their requests into group messages, and applies the ledger to them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::NodeId;
use scsi::cluster::{
    ChangeCause, ClusterRequest, ClusterVerdict, LegacyHolder, NodePath, RangeGuard, ReservationProposal,
    VerdictCallback,
};
use scsi::shared_writes::POLL_RANGE;
use scsi::{AbortScope, LogicalUnit, NexusId, ResetKind, Waker};

use crate::ledger::{Ledger, LedgerError, LedgerLock, LedgerUnit};
use crate::state_machine::{EventSender, LedgerAction, LedgerEvent, ResultCallback};
use crate::wire::{GROUPS_MAX, LedgerMessage, UnitOperation};

/// Identifies a local LUN from opening to closing. The driver chooses the number, and never reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LocalLunId(pub u64);

/// A request for this node to serve a LUN.
pub struct OpenLunRequest {
    /// The LUN's ID in events and outputs.
    pub seat: LocalLunId,
    /// The LUN's name in the cluster. It is unique among this node's LUNs.
    pub name: String,
    /// Whether other nodes may serve the LUN at the same time.
    pub is_shared: bool,
    /// The logical unit, already connected to the cluster by [`LogicalUnit::tie`].
    pub unit: Arc<LogicalUnit>,
    /// Set while the LUN has its cluster state and may respond to commands.
    pub is_served: Arc<AtomicBool>,
    /// Called once, when the LUN is served, has to wait, or is refused. A refused LUN also keeps waiting until it is closed.
    pub told: ResultCallback,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LocalLunState {
    Wanted,
    /// The open request was sent in the message with this ID.
    Asked(u64),
    /// The node is a server of the LUN, and waits for this round to finish.
    Opening(u64),
    Served,
}

pub(crate) struct LocalLun {
    pub name: String,
    pub is_shared: bool,
    pub unit: Arc<LogicalUnit>,
    is_served: Arc<AtomicBool>,
    told: Option<ResultCallback>,
    pub stage: LocalLunState,
    /// The round number of the installed reservations.
    number: u64,
    /// The number of this LUN's reservation proposals that have not been delivered yet.
    proposals: usize,
    /// The range locks, by round.
    holds: BTreeMap<u64, RangeGuard>,
    /// The path that was last reported to the other nodes. The next field has the paths last set in the logical unit.
    said: Option<NodePath>,
    paths: Vec<NodePath>,
    /// The round number of the reservation whose holder's nexus was reported as lost.
    released: Option<u64>,
}

impl LocalLun {
    fn is_server(&self) -> bool {
        matches!(self.stage, LocalLunState::Opening(_) | LocalLunState::Served)
    }

    fn tell(&mut self, result: Result<(), LedgerError>) {
        self.told.take().into_iter().for_each(|told| told(result));
    }

    fn path(&self) -> NodePath {
        let mut path = self.unit.path();
        path.groups.truncate(GROUPS_MAX);
        path
    }

    fn install(
        &mut self,
        me: NodeId,
        unit: &LedgerUnit,
        change: Option<(ChangeCause, Option<NexusId>)>,
    ) -> Vec<NexusId> {
        let reserver = |(node, nexus)| {
            if node == me { LegacyHolder::Here(NexusId(nexus)) } else { LegacyHolder::Elsewhere }
        };
        self.number = unit.number;
        self.unit.install(unit.number, (&unit.record.registry, unit.reserver.map(reserver)), change)
    }

    /// Queues for a lock's byte range. Returns true if the range is held now; otherwise [`LedgerEvent::Done`] follows.
    fn hold(&mut self, seat: LocalLunId, lock: &LedgerLock, post: &EventSender) -> bool {
        let waker = || -> Waker {
            let (post, round) = (Arc::clone(post), lock.round);
            Box::new(move || post(LedgerEvent::Done(seat, round)))
        };
        let (hold, is_held) = self.unit.hold(lock.start..lock.end, &waker);
        self.holds.insert(lock.round, hold);
        is_held
    }
}

/// The requester that waits for the result of a message from this node.
enum Requester {
    Task(VerdictCallback),
    /// A reservation change made by this nexus.
    Proposer(LocalLunId, NexusId, VerdictCallback),
    Administrator(ResultCallback),
}

impl Requester {
    fn tell(self, result: Result<(), LedgerError>) {
        match self {
            Requester::Administrator(told) => told(result),
            Requester::Task(answer) | Requester::Proposer(_, _, answer) => answer(match result {
                Ok(()) => ClusterVerdict::Agreed,
                Err(LedgerError::Full) => ClusterVerdict::Full,
                Err(_) => ClusterVerdict::Again,
            }),
        }
    }
}

/// The state of all LUNs that this node serves or is waiting to serve.
pub(crate) struct LocalLuns {
    pub me: NodeId,
    post: EventSender,
    pub outputs: VecDeque<LedgerAction>,
    pub locals: BTreeMap<LocalLunId, LocalLun>,
    seats: BTreeMap<String, LocalLunId>,
    last_id: u64,
    /// Requesters whose message has not been delivered yet, by message ID.
    sent: BTreeMap<u64, Requester>,
    /// Requesters whose message has started a round, by round number.
    waiting: BTreeMap<u64, Requester>,
    /// The number of unfinished [`LedgerAction::Cut`] actions.
    pub cuts: usize,
    /// Set while the events received during a transfer are replayed, so the ledger is not current yet.
    pub is_catching_up: bool,
    /// Prevents LUNs from being opened until the target refuses all fenced nodes.
    pub awaits_fences: bool,
}

impl LocalLuns {
    pub fn new(post: EventSender) -> LocalLuns {
        let (outputs, locals, seats, sent, waiting) = Default::default();
        let me = NodeId(0);
        LocalLuns {
            me,
            post,
            outputs,
            locals,
            seats,
            last_id: 0,
            sent,
            waiting,
            cuts: 0,
            is_catching_up: false,
            awaits_fences: false,
        }
    }

    fn send(&mut self, name: &str, op: UnitOperation, asker: Option<Requester>) -> u64 {
        self.last_id += 1;
        self.sent.extend(asker.map(|asker| (self.last_id, asker)));
        self.outputs.push_back(LedgerAction::Send(
            LedgerMessage::Unit { name: name.to_owned(), id: self.last_id, op }.encode(),
        ));
        self.last_id
    }

    pub fn open(&mut self, opening: OpenLunRequest, ledger: Option<&Ledger>) {
        let OpenLunRequest { seat, name, is_shared, unit, is_served, told } = opening;
        self.seats.insert(name.clone(), seat);
        let mut local = LocalLun {
            name,
            is_shared,
            unit,
            is_served,
            told: Some(told),
            stage: LocalLunState::Wanted,
            number: 0,
            proposals: 0,
            holds: BTreeMap::new(),
            said: None,
            paths: Vec::new(),
            released: None,
        };
        if ledger.is_none() {
            local.tell(Ok(()));
        }
        self.locals.insert(seat, local);
        // Send the request regardless of the ledger's current state: another node's Close may be ordered before it.
        ledger.into_iter().for_each(|_| self.request_open(seat));
    }

    fn request_open(&mut self, seat: LocalLunId) {
        let Some(local) = self.locals.get_mut(&seat).filter(|_| !self.awaits_fences) else { return };
        let (name, path) = (local.name.clone(), local.path());
        (local.stage, local.said) = (LocalLunState::Asked(self.last_id + 1), Some(path.clone()));
        let op = UnitOperation::Open { is_shared: local.is_shared, path };
        self.send(&name, op, None);
    }

    pub fn close(&mut self, seat: LocalLunId, told: ResultCallback) {
        let Some(local) = self.locals.remove(&seat) else { return told(Ok(())) };
        local.is_served.store(false, Ordering::Release);
        self.seats.remove(&local.name);
        if local.stage == LocalLunState::Wanted {
            return told(Ok(()));
        }
        self.send(&local.name, UnitOperation::Close, Some(Requester::Administrator(told)));
    }

    pub fn forget(&mut self, name: &str, told: ResultCallback) {
        if !crate::is_name(name) {
            return told(Err(LedgerError::Unknown));
        }
        self.send(name, UnitOperation::Forget, Some(Requester::Administrator(told)));
    }

    pub fn wish(&mut self, seat: LocalLunId, wish: ClusterRequest, ledger: Option<&Ledger>) {
        let Some(local) = self.locals.get_mut(&seat).filter(|local| local.is_server()) else {
            if let ClusterRequest::Reserve(_, a)
            | ClusterRequest::Keep(a)
            | ClusterRequest::Reset(a)
            | ClusterRequest::Clear(a)
            | ClusterRequest::Lock(_, _, a) = wish
            {
                a(ClusterVerdict::Again);
            }
            return;
        };
        let name = local.name.clone();
        let (op, asker) = match wish {
            ClusterRequest::Reserve(ReservationProposal { base, by, cause, registry, reserves }, answer) => {
                local.proposals += 1;
                let op = UnitOperation::Change { base, cause, registry, reserver: reserves.then_some(by.0) };
                (op, Some(Requester::Proposer(seat, by, answer)))
            }
            // Send the current settings, so that the last message carries the latest state.
            ClusterRequest::Keep(answer) => {
                (UnitOperation::Keep(local.unit.settings()), Some(Requester::Task(answer)))
            }
            ClusterRequest::Reset(answer) => {
                (UnitOperation::Reset(local.unit.settings()), Some(Requester::Task(answer)))
            }
            ClusterRequest::Clear(answer) => (UnitOperation::Clear, Some(Requester::Task(answer))),
            ClusterRequest::Lock(number, bytes, answer) => (
                UnitOperation::Lock { number, start: bytes.start, end: bytes.end },
                Some(Requester::Task(answer)),
            ),
            ClusterRequest::Unlock(number) => (UnitOperation::Unlock(number), None),
            ClusterRequest::Look => {
                return ledger
                    .and_then(|ledger| ledger.units.get(&name))
                    .into_iter()
                    .for_each(|u| self.look(seat, u));
            }
            ClusterRequest::Cut => {
                self.cuts += 1;
                return self.outputs.push_back(LedgerAction::Cut(seat));
            }
        };
        self.send(&name, op, asker);
    }

    pub fn done(&mut self, seat: LocalLunId, round: u64) {
        if let Some(local) = self.locals.get(&seat).filter(|local| local.is_server()) {
            self.send(&local.name.clone(), UnitOperation::Done(round), None);
        }
    }

    /// Notifies the other nodes if this node's path has changed, or if the nexus that holds a RESERVE reservation is lost.
    fn look(&mut self, seat: LocalLunId, unit: &LedgerUnit) {
        let Some(local) = self.locals.get_mut(&seat) else { return };
        let lost =
            unit.reserver.filter(|&(node, nexus)| node == self.me && !local.unit.knows(NexusId(nexus)));
        let release = lost.filter(|_| local.released.replace(unit.number) != Some(unit.number));
        let path = local.is_shared.then(|| local.path());
        let path = path.filter(|path| local.said.replace(path.clone()).as_ref() != Some(path));
        let name = local.name.clone();
        for op in release
            .map(|(_, nexus)| UnitOperation::Release(nexus))
            .into_iter()
            .chain(path.map(UnitOperation::Path))
        {
            self.send(&name, op, None);
        }
    }

    /// Handles an operation that the ledger has applied or refused.
    pub fn applied(
        &mut self,
        ledger: &Ledger,
        (from, id): (NodeId, u64),
        (name, op): (&str, &UnitOperation),
        applied: Result<Option<u64>, LedgerError>,
    ) {
        if self.is_catching_up {
            return;
        }
        let (is_own, mut by) = (from == self.me, None);
        if let Some(asker) = is_own.then(|| self.sent.remove(&id)).flatten() {
            if let Requester::Proposer(seat, nexus, _) = &asker {
                self.locals
                    .get_mut(seat)
                    .into_iter()
                    .for_each(|l| l.proposals = l.proposals.saturating_sub(1));
                by = Some(*nexus);
            }
            match applied {
                Ok(Some(round)) => drop(self.waiting.insert(round, asker)),
                _ => asker.tell(applied.map(drop)),
            }
        }
        let Some(&seat) = self.seats.get(name) else { return };
        let Some(local) = self.locals.get_mut(&seat) else { return };
        let opens = is_own && local.stage == LocalLunState::Asked(id);
        let (Ok(Some(round)), Some(unit)) = (applied, ledger.units.get(name)) else {
            if opens {
                local.stage = LocalLunState::Wanted;
                local.tell(applied.map(drop));
            }
            if !is_own && matches!(op, UnitOperation::Lock { .. }) {
                local.unit.lock_was_refused();
            }
            return;
        };
        if opens {
            (local.stage, local.released) = (LocalLunState::Opening(round), None);
            let place = unit.place(self.me).filter(|_| local.is_shared).unwrap_or(0);
            local.unit.adopt(unit.record.settings, place as u16);
            local.install(self.me, unit, None);
            for lock in unit.locks.iter().filter(|lock| !lock.is_poll()) {
                local.hold(seat, lock, &self.post);
            }
            if unit.servers.values().any(|server| server.is_lost) {
                local.tell(Ok(()));
            }
        }
        if !local.is_server() {
            return;
        }
        let victims = match op {
            UnitOperation::Change { cause, .. } => {
                let victims = local.install(self.me, unit, Some((*cause, by)));
                (!victims.is_empty()).then_some(AbortScope::Nexuses(victims))
            }
            UnitOperation::Reset(_) if !is_own => {
                local.unit.reset(ResetKind::LogicalUnit);
                Some(AbortScope::All)
            }
            UnitOperation::Clear if !is_own => {
                local.unit.tasks_cleared_remotely();
                Some(AbortScope::All)
            }
            UnitOperation::Lock { start, end, .. } if (*start..*end) == POLL_RANGE => {
                if !is_own {
                    local.unit.set_barriers();
                }
                // The answer goes through the event queue, so that it follows the requests for barriers.
                return (self.post)(LedgerEvent::Done(seat, round));
            }
            UnitOperation::Lock { .. }
                if !unit.locks.last().is_some_and(|lock| local.hold(seat, lock, &self.post)) =>
            {
                return;
            }
            _ => None,
        };
        match victims {
            Some(victims) => self.outputs.push_back(LedgerAction::Abort(seat, victims, round)),
            None => self.done(seat, round),
        }
    }

    /// Calls [`LocalLuns::follow`] for all LUNs.
    pub fn reconcile_all_luns(&mut self, ledger: &mut Ledger) {
        let new = self.seats.keys().filter(|name| !ledger.units.contains_key(*name));
        let names: Vec<String> = ledger.units.keys().chain(new).cloned().collect();
        names.iter().for_each(|name| self.follow(ledger, name));
    }

    /// Ends a LUN's finished rounds, and updates the local logical unit to match the ledger.
    pub fn follow(&mut self, ledger: &mut Ledger, name: &str) {
        let over = ledger.settle(name);
        if self.is_catching_up {
            return;
        }
        if let Some(&seat) = self.seats.get(name) {
            self.reconcile_local_lun(seat, ledger, &over);
        }
        over.iter().filter_map(|round| self.waiting.remove(round)).for_each(|asker| asker.tell(Ok(())));
    }

    fn reconcile_local_lun(&mut self, seat: LocalLunId, ledger: &Ledger, over: &[u64]) {
        let Some(local) = self.locals.get_mut(&seat) else { return };
        // If the opener still waits for a reply, send the request in any case, so that it gets the refusal.
        if local.stage == LocalLunState::Wanted
            && (local.told.is_some() || ledger.admits(&local.name, self.me, local.is_shared).is_ok())
        {
            return self.request_open(seat);
        }
        let Some(unit) = ledger.units.get(&local.name).filter(|_| local.is_server()) else { return };
        if local.number != unit.number {
            local.install(self.me, unit, None);
        }
        local.holds.retain(|round, _| unit.locks.binary_search_by_key(round, |lock| lock.round).is_ok());
        let paths = unit.paths();
        if local.is_shared && paths != local.paths {
            local.unit.set_paths(&paths);
            local.paths = paths;
        }
        if local.proposals == 0 && !unit.is_unsettled() {
            local.unit.settled();
        }
        if matches!(local.stage, LocalLunState::Opening(round) if over.contains(&round)) {
            local.stage = LocalLunState::Served;
            local.is_served.store(true, Ordering::Release);
            local.tell(Ok(()));
        }
        self.look(seat, unit);
    }

    /// Stops all LUNs from responding, because other nodes may take them over.
    pub fn cut_off_all(&mut self) {
        for (&seat, local) in &mut self.locals {
            local.is_served.store(false, Ordering::Release);
            local.tell(Ok(()));
            if std::mem::replace(&mut local.stage, LocalLunState::Wanted) == LocalLunState::Served {
                self.cuts += 1;
                self.outputs.push_back(LedgerAction::Cut(seat));
            }
        }
    }

    /// Releases all locks and fails all pending requests, once the LUNs' tasks have ended.
    pub fn give_up(&mut self) {
        self.locals.values_mut().for_each(|local| (local.holds, local.proposals) = Default::default());
        let askers = std::mem::take(&mut self.sent)
            .into_values()
            .chain(std::mem::take(&mut self.waiting).into_values());
        askers.for_each(|asker| asker.tell(Err(LedgerError::Again)));
    }
}
