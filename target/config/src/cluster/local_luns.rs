//! The LUNs that this node serves. Turns their requests into group messages, and applies the ledger to them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::NodeId;
use target_core::scsi::cluster::{
    ChangeCause, ClusterRequest, ClusterVerdict, LegacyHolder, NodePath, RangeGuard, ReservationProposal,
    VerdictCallback,
};
use target_core::scsi::shared_writes::POLL_RANGE;
use target_core::scsi::{AbortScope, LogicalUnit, NexusId, ResetKind, Waker};

use crate::cluster::events::{
    EventSender, LedgerAction, LedgerEvent, LocalLunId, OpenLunRequest, ResultCallback,
};
use crate::cluster::ledger::{Ledger, LedgerError, LedgerLock, LedgerUnit};
use crate::cluster::wire::{GROUPS_MAX, LedgerMessage, UnitOperation};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LocalLunState {
    Requested,
    /// The open request was sent in the message with this ID.
    OpenRequested(u64),
    /// The node is a server of the LUN, and waits for this round to finish.
    Opening(u64),
    Served,
}

pub(crate) struct LocalLun {
    pub name: String,
    pub is_shared: bool,
    pub unit: Arc<LogicalUnit>,
    is_served: Arc<AtomicBool>,
    on_result: Option<ResultCallback>,
    pub stage: LocalLunState,
    /// The round number of the installed reservations.
    number: u64,
    /// The number of this LUN's reservation proposals that have not been delivered yet.
    proposals: usize,
    /// The range locks, by round.
    range_guards: BTreeMap<u64, RangeGuard>,
    /// The path that was last reported to the other nodes.
    reported_path: Option<NodePath>,
    /// The paths of all nodes, as last set in the logical unit.
    paths: Vec<NodePath>,
    /// Set once this node has asked to release a RESERVE reservation whose nexus was lost. The value is that reservation's round
    /// number.
    released: Option<u64>,
}

impl LocalLun {
    fn is_server(&self) -> bool {
        matches!(self.stage, LocalLunState::Opening(_) | LocalLunState::Served)
    }

    fn notify_result(&mut self, result: Result<(), LedgerError>) {
        if let Some(on_result) = self.on_result.take() {
            on_result(result);
        }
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
            if node == me { LegacyHolder::Local(NexusId(nexus)) } else { LegacyHolder::Remote }
        };
        self.number = unit.number;

        self.unit.install(unit.number, (&unit.record.registry, unit.reserver.map(reserver)), change)
    }

    /// Requests a lock's byte range. Returns true if it is granted immediately; otherwise [`LedgerEvent::Done`] reports the
    /// grant.
    fn lock_range(&mut self, lun_id: LocalLunId, lock: &LedgerLock, event_sender: &EventSender) -> bool {
        let waker = || -> Waker {
            let event_sender = Arc::clone(event_sender);
            let round = lock.round;
            Box::new(move || event_sender(LedgerEvent::Done(lun_id, round)))
        };

        let (guard, is_held) = self.unit.lock_range(lock.start..lock.end, &waker);
        self.range_guards.insert(lock.round, guard);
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
    fn notify_result(self, result: Result<(), LedgerError>) {
        match self {
            Requester::Administrator(on_result) => on_result(result),
            Requester::Task(on_verdict) | Requester::Proposer(_, _, on_verdict) => on_verdict(match result {
                Ok(()) => ClusterVerdict::Committed,
                Err(LedgerError::Full) => ClusterVerdict::Full,
                Err(_) => ClusterVerdict::Retry,
            }),
        }
    }
}

/// The state of all LUNs that this node serves or is waiting to serve.
pub(crate) struct LocalLuns {
    pub me: NodeId,
    event_sender: EventSender,
    pub outputs: VecDeque<LedgerAction>,
    pub locals: BTreeMap<LocalLunId, LocalLun>,
    ids_by_name: BTreeMap<String, LocalLunId>,
    last_id: u64,
    /// Requesters whose message has not been delivered yet, by message ID.
    sent: BTreeMap<u64, Requester>,
    /// Requesters whose message has started a round, by round number.
    waiting: BTreeMap<u64, Requester>,
    /// The number of unfinished [`LedgerAction::DropSessions`] actions.
    pub pending_session_drops: usize,
    /// Set while the events received during a transfer are replayed. The ledger is not current during that time.
    pub is_catching_up: bool,
    /// Prevents LUNs from being opened until the target refuses all fenced nodes.
    pub awaits_fences: bool,
}

impl LocalLuns {
    pub fn new(event_sender: EventSender) -> LocalLuns {
        let (outputs, locals, ids_by_name, sent, waiting) = Default::default();
        let me = NodeId(0);
        LocalLuns {
            me,
            event_sender,
            outputs,
            locals,
            ids_by_name,
            last_id: 0,
            sent,
            waiting,
            pending_session_drops: 0,
            is_catching_up: false,
            awaits_fences: false,
        }
    }

    fn send(&mut self, name: &str, op: UnitOperation, requester: Option<Requester>) -> u64 {
        self.last_id += 1;
        self.sent.extend(requester.map(|requester| (self.last_id, requester)));
        self.outputs.push_back(LedgerAction::Send(
            LedgerMessage::Unit { name: name.to_owned(), id: self.last_id, op }.encode(),
        ));
        self.last_id
    }

    pub fn open(&mut self, request: OpenLunRequest, ledger: Option<&Ledger>) {
        let OpenLunRequest { lun_id, name, is_shared, unit, is_served, on_result } = request;
        self.ids_by_name.insert(name.clone(), lun_id);

        let mut local = LocalLun {
            name,
            is_shared,
            unit,
            is_served,
            on_result: Some(on_result),
            stage: LocalLunState::Requested,
            number: 0,
            proposals: 0,
            range_guards: BTreeMap::new(),
            reported_path: None,
            paths: Vec::new(),
            released: None,
        };

        if ledger.is_none() {
            local.notify_result(Ok(()));
        }

        self.locals.insert(lun_id, local);

        // Send the request regardless of the ledger's current state: another node's Close may be ordered before it.
        if ledger.is_some() {
            self.request_open(lun_id);
        }
    }

    fn request_open(&mut self, lun_id: LocalLunId) {
        let Some(local) = self.locals.get_mut(&lun_id).filter(|_| !self.awaits_fences) else { return };
        let name = local.name.clone();
        let path = local.path();
        local.stage = LocalLunState::OpenRequested(self.last_id + 1);
        local.reported_path = Some(path.clone());

        let op = UnitOperation::Open { is_shared: local.is_shared, path };
        self.send(&name, op, None);
    }

    pub fn close(&mut self, lun_id: LocalLunId, on_result: ResultCallback) {
        let Some(local) = self.locals.remove(&lun_id) else { return on_result(Ok(())) };
        local.is_served.store(false, Ordering::Release);
        self.ids_by_name.remove(&local.name);

        if local.stage == LocalLunState::Requested {
            return on_result(Ok(()));
        }

        self.send(&local.name, UnitOperation::Close, Some(Requester::Administrator(on_result)));
    }

    pub fn delete_state(&mut self, name: &str, on_result: ResultCallback) {
        if !crate::cluster::is_name(name) {
            return on_result(Err(LedgerError::Unknown));
        }
        self.send(name, UnitOperation::DeleteState, Some(Requester::Administrator(on_result)));
    }

    pub fn handle_request(&mut self, lun_id: LocalLunId, request: ClusterRequest, ledger: Option<&Ledger>) {
        let Some(local) = self.locals.get_mut(&lun_id).filter(|local| local.is_server()) else {
            if let ClusterRequest::Reserve(_, on_verdict)
            | ClusterRequest::PersistSettings(on_verdict)
            | ClusterRequest::Reset(on_verdict)
            | ClusterRequest::Clear(on_verdict)
            | ClusterRequest::Lock(_, _, on_verdict) = request
            {
                on_verdict(ClusterVerdict::Retry);
            }
            return;
        };

        let name = local.name.clone();
        let (op, requester) = match request {
            ClusterRequest::Reserve(
                ReservationProposal { base, by, cause, registry, reserves },
                on_verdict,
            ) => {
                local.proposals += 1;
                let op = UnitOperation::Change { base, cause, registry, reserver: reserves.then_some(by.0) };
                (op, Some(Requester::Proposer(lun_id, by, on_verdict)))
            }
            // Send the current settings, so that the last message carries the latest state.
            ClusterRequest::PersistSettings(on_verdict) => {
                (UnitOperation::PersistSettings(local.unit.settings()), Some(Requester::Task(on_verdict)))
            }
            ClusterRequest::Reset(on_verdict) => {
                (UnitOperation::Reset(local.unit.settings()), Some(Requester::Task(on_verdict)))
            }
            ClusterRequest::Clear(on_verdict) => (UnitOperation::Clear, Some(Requester::Task(on_verdict))),
            ClusterRequest::Lock(number, bytes, on_verdict) => (
                UnitOperation::Lock { number, start: bytes.start, end: bytes.end },
                Some(Requester::Task(on_verdict)),
            ),
            ClusterRequest::Unlock(number) => (UnitOperation::Unlock(number), None),
            ClusterRequest::Refresh => {
                return ledger
                    .and_then(|ledger| ledger.units.get(&name))
                    .into_iter()
                    .for_each(|u| self.report_local_changes(lun_id, u));
            }
            ClusterRequest::DropSessions => {
                self.pending_session_drops += 1;
                return self.outputs.push_back(LedgerAction::DropSessions(lun_id));
            }
        };

        self.send(&name, op, requester);
    }

    pub fn acknowledge_round(&mut self, lun_id: LocalLunId, round: u64) {
        if let Some(local) = self.locals.get(&lun_id).filter(|local| local.is_server()) {
            self.send(&local.name.clone(), UnitOperation::Done(round), None);
        }
    }

    /// Notifies the other nodes if this node's path has changed, or if the nexus that holds a RESERVE reservation is lost.
    fn report_local_changes(&mut self, lun_id: LocalLunId, unit: &LedgerUnit) {
        let Some(local) = self.locals.get_mut(&lun_id) else { return };
        let lost_reserver =
            unit.reserver.filter(|&(node, nexus)| node == self.me && !local.unit.has_nexus(NexusId(nexus)));
        let release = lost_reserver.filter(|_| local.released.replace(unit.number) != Some(unit.number));
        let path = local.is_shared.then(|| local.path());
        let path = path.filter(|path| local.reported_path.replace(path.clone()).as_ref() != Some(path));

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
    pub fn handle_applied(
        &mut self,
        ledger: &Ledger,
        (from, id): (NodeId, u64),
        (name, op): (&str, &UnitOperation),
        applied: Result<Option<u64>, LedgerError>,
    ) {
        if self.is_catching_up {
            return;
        }

        let is_own = from == self.me;
        let mut by = None;

        if let Some(requester) = is_own.then(|| self.sent.remove(&id)).flatten() {
            if let Requester::Proposer(lun_id, nexus, _) = &requester {
                if let Some(l) = self.locals.get_mut(lun_id) {
                    l.proposals = l.proposals.saturating_sub(1);
                }
                by = Some(*nexus);
            }
            match applied {
                Ok(Some(round)) => drop(self.waiting.insert(round, requester)),
                _ => requester.notify_result(applied.map(drop)),
            }
        }

        let Some(&lun_id) = self.ids_by_name.get(name) else { return };
        let Some(local) = self.locals.get_mut(&lun_id) else { return };
        let is_open_reply = is_own && local.stage == LocalLunState::OpenRequested(id);

        let (Ok(Some(round)), Some(unit)) = (applied, ledger.units.get(name)) else {
            if is_open_reply {
                local.stage = LocalLunState::Requested;
                local.notify_result(applied.map(drop));
            }

            if !is_own && matches!(op, UnitOperation::Lock { .. }) {
                local.unit.record_lock_refused();
            }

            return;
        };

        if is_open_reply {
            local.stage = LocalLunState::Opening(round);
            local.released = None;

            let slot = unit.node_index(self.me).filter(|_| local.is_shared).unwrap_or(0);
            local.unit.adopt(unit.record.settings, slot as u16);
            local.install(self.me, unit, None);

            for lock in unit.locks.iter().filter(|lock| !lock.is_poll()) {
                local.lock_range(lun_id, lock, &self.event_sender);
            }

            if unit.servers.values().any(|server| server.awaits_fence) {
                local.notify_result(Ok(()));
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
                // Reply through the event queue, so that the reply is sent after the barrier requests.
                return (self.event_sender)(LedgerEvent::Done(lun_id, round));
            }
            UnitOperation::Lock { .. }
                if !unit
                    .locks
                    .last()
                    .is_some_and(|lock| local.lock_range(lun_id, lock, &self.event_sender)) =>
            {
                return;
            }
            _ => None,
        };

        match victims {
            Some(victims) => self.outputs.push_back(LedgerAction::Abort(lun_id, victims, round)),
            None => self.acknowledge_round(lun_id, round),
        }
    }

    /// Calls [`LocalLuns::sync_with_ledger`] for all LUNs.
    pub fn reconcile_all_luns(&mut self, ledger: &mut Ledger) {
        let new = self.ids_by_name.keys().filter(|name| !ledger.units.contains_key(*name));
        let names: Vec<String> = ledger.units.keys().chain(new).cloned().collect();
        for name in names.iter() {
            self.sync_with_ledger(ledger, name);
        }
    }

    /// Ends a LUN's finished rounds, and updates the local logical unit to match the ledger.
    pub fn sync_with_ledger(&mut self, ledger: &mut Ledger, name: &str) {
        let finished_rounds = ledger.finish_rounds(name);
        if self.is_catching_up {
            return;
        }

        if let Some(&lun_id) = self.ids_by_name.get(name) {
            self.reconcile_local_lun(lun_id, ledger, &finished_rounds);
        }

        for requester in finished_rounds.iter().filter_map(|round| self.waiting.remove(round)) {
            requester.notify_result(Ok(()));
        }
    }

    fn reconcile_local_lun(&mut self, lun_id: LocalLunId, ledger: &Ledger, finished_rounds: &[u64]) {
        let Some(local) = self.locals.get_mut(&lun_id) else { return };

        // If the caller of `open` is still waiting for a result, send the request even if it will be refused, so that the caller gets
        // the refusal.
        if local.stage == LocalLunState::Requested
            && (local.on_result.is_some() || ledger.admits(&local.name, self.me, local.is_shared).is_ok())
        {
            return self.request_open(lun_id);
        }

        let Some(unit) = ledger.units.get(&local.name).filter(|_| local.is_server()) else { return };
        if local.number != unit.number {
            local.install(self.me, unit, None);
        }

        local
            .range_guards
            .retain(|round, _| unit.locks.binary_search_by_key(round, |lock| lock.round).is_ok());

        let paths = unit.paths();
        if local.is_shared && paths != local.paths {
            local.unit.set_paths(&paths);
            local.paths = paths;
        }

        if local.proposals == 0 && !unit.is_unsettled() {
            local.unit.mark_committed();
        }

        if matches!(local.stage, LocalLunState::Opening(round) if finished_rounds.contains(&round)) {
            local.stage = LocalLunState::Served;
            local.is_served.store(true, Ordering::Release);
            local.notify_result(Ok(()));
        }

        self.report_local_changes(lun_id, unit);
    }

    /// Stops all LUNs from responding, because other nodes may take them over.
    pub fn stop_serving_all(&mut self) {
        for (&lun_id, local) in &mut self.locals {
            local.is_served.store(false, Ordering::Release);
            local.notify_result(Ok(()));

            if std::mem::replace(&mut local.stage, LocalLunState::Requested) == LocalLunState::Served {
                self.pending_session_drops += 1;
                self.outputs.push_back(LedgerAction::DropSessions(lun_id));
            }
        }
    }

    /// Releases all locks and fails all pending requests, once the LUNs' tasks have ended.
    pub fn release_all(&mut self) {
        for local in self.locals.values_mut() {
            (local.range_guards, local.proposals) = Default::default();
        }

        let requesters = std::mem::take(&mut self.sent)
            .into_values()
            .chain(std::mem::take(&mut self.waiting).into_values());
        for requester in requesters {
            requester.notify_result(Err(LedgerError::Retry));
        }
    }
}
