//! Operations that involve more than one task: session setup and teardown, task management across workers, closing LUNs, and
//! control plane requests.
//!
//! A task management function, a reset, or a reservation command that aborts tasks is a *job* of the worker that started it. That
//! worker sends an [`AbortRequest`] to every worker. Each one aborts its own matching tasks, and replies when none of them is
//! running. The job ends with the last reply.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use scsi::cluster::{ClusterRequest, ClusterVerdict};
use scsi::{AbortScope, InitiatorPort, Nexus, NexusId, ResetKind, TargetPort};
use target_session::{CloseMode, SessionId, SessionInfo, TmfFunction, TmfId, TmfResponse};
use task::ReplySender;

use super::convert;
use super::late_writes::Liveness;
use super::message::{AbortRequest, WorkerMessage};
use super::shared::BackedUnit;
use super::tasks::{SessionLun, SessionOwner, WorkerSession};
use super::worker::{Worker, with_machine};
use crate::ledger_driver::CompletionGuard;
use target_control::backend::{LunHandle, NexusStats, SessionView, TargetSnapshot, Tid};

/// What happens at the end of a job.
enum JobCompletion {
    /// Reply to a task management function.
    Tmf { tmf: TmfId, response: TmfResponse },
    /// Resume a task of this worker.
    Task { key: usize, serial: u64 },
    /// Notify the cluster by dropping this guard.
    Cluster(Arc<CompletionGuard>),
}

/// A job that this worker started.
struct AbortJob {
    /// The number of outstanding replies, from workers and from clustered LUNs.
    outstanding: usize,
    on_completion: JobCompletion,
}

/// This worker's part of a job.
struct AbortJobPart {
    from: u32,
    job: u64,
    /// The number of sessions whose tasks have not ended yet.
    outstanding: usize,
}

/// Unfinished jobs, parts of jobs, and close operations.
#[derive(Default)]
pub(super) struct PendingJobs {
    last: u64,
    owned_jobs: HashMap<u64, AbortJob>,
    parts: HashMap<u64, AbortJobPart>,
    closing_units: Vec<(LunHandle, ReplySender<()>)>,
    /// LUNs whose sessions were dropped, but whose tasks have not ended yet.
    pub draining_luns: Vec<(LunHandle, Arc<CompletionGuard>)>,
    /// Dropped sessions, by TSIH. Their target may have new sessions by the time that they end.
    closing_targets: Vec<(Tid, Vec<u16>, ReplySender<()>)>,
}

impl PendingJobs {
    /// Whether the LUN is being closed.
    pub fn is_closing(&self, unit: LunHandle) -> bool {
        self.closing_units.iter().any(|(closing, _)| *closing == unit)
    }

    fn next_number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }
}

impl Worker {
    pub fn session_up(&mut self, id: SessionId) {
        let Some(info) = self.machine.session(id) else { return };
        let key = Arc::clone(&info.key);
        let nexus = Nexus {
            id: self.shared.new_nexus(),
            initiator: Arc::new(InitiatorPort { name: key.initiator.to_string(), isid: key.isid }),
            target: Arc::new(TargetPort { name: key.target.clone(), portal_group: key.portal_group }),
        };

        let owner = Rc::new(SessionOwner {
            initiator: Arc::clone(&nexus.initiator),
            incarnation: info.incarnation.clone(),
            liveness: Liveness::default(),
        });

        let snapshot = self.shared.snapshot();
        let services = &self.shared.config.services;
        let is_service = snapshot
            .target_by_name(&key.target)
            .map_or_else(|| services.has(&key.target), |t| t.service.is_some());

        if let Some(first) = info.connections.first().filter(|_| is_service) {
            services.record_session(nexus.id, &key.target, Some((first.peer.local, first.peer.peer)));
        }

        services.device_holders.record_login(
            &key.target,
            &nexus.initiator.name,
            (key.isid, key.portal_group),
        );

        let mut state = WorkerSession {
            tid: info.tid,
            nexus,
            tsih: info.tsih,
            is_service,
            is_replaced: false,
            owner,
            luns: Vec::new(),
            last_work_total: 0,
        };

        let target = state.target(&snapshot).filter(|target| !services.are_logins_held(&target.name));
        self.mark_replaced_sessions(&state.nexus);

        match target {
            Some(target) => _ = self.update_session_luns(&mut state, target),
            // During the login, a hold began, or the target was deleted and another one may now have its ID.
            None => self.end_session(id, is_service, CloseMode::DropNow),
        }

        self.sessions.insert(id, state);
    }

    pub fn session_down(&mut self, id: SessionId, logged_out: bool) {
        let Some(state) = self.sessions.remove(&id) else { return };
        if state.is_service {
            self.shared.config.services.record_session(state.nexus.id, &state.nexus.target.name, None);
        }

        if logged_out {
            let Nexus { initiator, target, .. } = &state.nexus;
            let holders = &self.shared.config.services.device_holders;
            holders.record_logout(&target.name, &initiator.name, (initiator.isid, target.portal_group));
        }

        for session_lun in &state.luns {
            if logged_out {
                session_lun.unit.lu.logged_out(state.nexus.id);
            }
            session_lun.detach(state.nexus.id);
        }

        self.finish_pending_target_closes();
    }

    /// Returns whether the session has gained or lost a LUN.
    pub(super) fn update_session_luns(&mut self, state: &mut WorkerSession, target: &TargetSnapshot) -> bool {
        let units = target.visible_luns(&state.nexus.initiator.name);
        let (retained, removed): (Vec<_>, Vec<_>) = std::mem::take(&mut state.luns)
            .into_iter()
            .partition(|p| units.get(&p.lun).is_some_and(|(handle, _)| *handle == p.unit.handle));
        let retained_count = retained.len();
        let has_lost_luns = !removed.is_empty();

        for session_lun in removed {
            // Outside a pool, deleting the LUN itself aborts its tasks. Otherwise, fail this session's I/O here.
            if target.is_pool() || target.luns.iter().any(|&(_, handle)| handle == session_lun.unit.handle) {
                for (_, t) in self.tasks.iter_mut().filter(|(_, t)| t.is_session_io_on(&session_lun)) {
                    t.mark_medium_gone();
                }
            }
            session_lun.detach(state.nexus.id);
        }

        state.luns = retained;
        for (&lun, &(handle, _)) in units.iter().filter(|_| !state.is_replaced) {
            if state.luns[..retained_count].binary_search_by_key(&lun, |p| p.lun).is_ok() {
                continue;
            }

            let Some(unit) = self.shared.unit(handle) else { continue };
            let itl = RefCell::new(unit.lu.attach(&state.nexus));
            let owner = Rc::clone(&state.owner);
            state.luns.push(Rc::new(SessionLun { lun, unit, owner, itl, counters: RefCell::default() }));
        }

        state.luns.sort_by_key(|p| p.lun);
        for session_lun in &state.luns {
            let read_only = units.get(&session_lun.lun).is_some_and(|(_, access)| access.read_only);
            session_lun.unit.lu.set_nexus_write_protect(state.nexus.id, read_only);
        }

        has_lost_luns || state.luns.len() > retained_count
    }

    /// Carries out a task management function (RFC 7143 11.5.1).
    pub fn run_tmf(&mut self, tmf: TmfId, session: SessionId, lun: u64, function: TmfFunction) {
        let Some(state) = self.sessions.get(&session) else {
            return with_machine!(self, tmf_done, tmf, TmfResponse::Rejected);
        };

        if function == TmfFunction::TargetColdReset
            && state.target(&self.shared.snapshot()).is_some_and(|t| t.is_pool())
        {
            // A cold reset would end the sessions of all hosts.
            return with_machine!(self, tmf_done, tmf, TmfResponse::NotSupported);
        }

        let requester = state.nexus.id;
        let whole_target = matches!(function, TmfFunction::TargetWarmReset | TmfFunction::TargetColdReset);
        let luns: Vec<Rc<SessionLun>> = if whole_target {
            state.luns.clone()
        } else {
            let at = iscsi::lun::decode(lun).ok().and_then(|n| state.lun(u64::from(n)));
            at.into_iter().map(Rc::clone).collect()
        };

        if luns.is_empty() {
            return with_machine!(self, tmf_done, tmf, TmfResponse::LunDoesNotExist);
        }
        if function == TmfFunction::AbortTaskSet {
            return self.finish_abort_task_set(tmf, &luns);
        }

        tracing::info!(
            target = %state.nexus.target.name,
            initiator = %state.nexus.initiator.name,
            ?function,
            "task management request"
        );

        let close = (function == TmfFunction::TargetColdReset).then_some(state.tid);

        // The reset applies to the disk, whichever target its tasks came through.
        let units: Arc<[LunHandle]> =
            luns.iter().flat_map(|p| self.shared.luns_of_same_disk(p.unit.handle).to_vec()).collect();
        for unit in units.iter().filter_map(|&handle| self.shared.unit(handle)) {
            match function {
                TmfFunction::ClearTaskSet => unit.lu.tasks_cleared(requester, &AbortScope::All),
                TmfFunction::LogicalUnitReset => unit.lu.reset(ResetKind::LogicalUnit),
                TmfFunction::TargetColdReset => unit.lu.reset(ResetKind::TargetCold),
                TmfFunction::TargetWarmReset | TmfFunction::AbortTaskSet => {
                    unit.lu.reset(ResetKind::TargetWarm);
                }
            }
        }

        let job = self.jobs.next_number();
        let make_request =
            if function == TmfFunction::ClearTaskSet { ClusterRequest::Clear } else { ClusterRequest::Reset };

        let send_to_cluster = |unit: &Arc<BackedUnit>| {
            let mailbox = self.sender.clone();
            unit.lu.submit_to_cluster(make_request(Box::new(move |verdict| {
                if mailbox
                    .send(WorkerMessage::RemoteDone { job, is_done: verdict == ClusterVerdict::Committed })
                    .is_err()
                {
                    tracing::error!(
                        "cannot deliver the completion of a reset: the reactor's mailbox is full"
                    );
                }
            })))
        };

        let cluster_requests =
            units.iter().filter_map(|&handle| self.shared.unit(handle)).filter(send_to_cluster).count();
        let on_completion = JobCompletion::Tmf { tmf, response: TmfResponse::Complete };
        self.start_job(
            (job, AbortJob { outstanding: cluster_requests, on_completion }),
            units,
            None,
            Some(requester),
            close,
        );
    }

    /// The state machine aborts the session's own tasks. Those of a session that it has replaced belong to the same task set.
    fn finish_abort_task_set(&mut self, tmf: TmfId, luns: &[Rc<SessionLun>]) {
        let replaced = Vec::from_iter(luns.iter().filter_map(|p| p.itl.borrow().pending_predecessor()));
        if replaced.is_empty() {
            return with_machine!(self, tmf_done, tmf, TmfResponse::Complete);
        }

        let on_completion = JobCompletion::Tmf { tmf, response: TmfResponse::Complete };
        let job = (self.jobs.next_number(), AbortJob { outstanding: 0, on_completion });
        self.start_job(job, luns.iter().map(|p| p.unit.handle).collect(), Some(replaced.into()), None, None);
    }

    /// Records whether the other nodes have also reset a LUN.
    pub fn on_remote_reset_done(&mut self, job: u64, is_done: bool) {
        if let Some(AbortJob { on_completion: JobCompletion::Tmf { response, .. }, .. }) =
            self.jobs.owned_jobs.get_mut(&job)
            && !is_done
        {
            *response = TmfResponse::Rejected;
        }
        self.job_part_done(job);
    }

    /// Aborts tasks on behalf of a command or a reset on any cluster node.
    pub fn abort_for_cluster(
        &mut self,
        unit: LunHandle,
        victims: AbortScope,
        completion: Arc<CompletionGuard>,
    ) {
        let nexuses = if let AbortScope::Nexuses(list) = victims { Some(list.into()) } else { None };
        let job = (
            self.jobs.next_number(),
            AbortJob { outstanding: 0, on_completion: JobCompletion::Cluster(completion) },
        );

        self.start_job(job, [unit].into(), nexuses, None, None);
    }

    /// Aborts tasks on behalf of a reservation command, except those of the command's own nexus.
    pub fn abort_on_all_workers(
        &mut self,
        key: usize,
        serial: u64,
        session: SessionId,
        unit: LunHandle,
        nexuses: Option<Arc<[NexusId]>>,
    ) {
        let exempt_nexus = self.sessions.get(&session).map(|s| s.nexus.id);

        // The tasks to abort may have come through another target.
        let units = self.shared.luns_of_same_disk(unit);
        let job = (
            self.jobs.next_number(),
            AbortJob { outstanding: 0, on_completion: JobCompletion::Task { key, serial } },
        );

        self.start_job(job, units, nexuses, exempt_nexus, None);
    }

    fn start_job(
        &mut self,
        (job, mut abort_job): (u64, AbortJob),
        units: Arc<[LunHandle]>,
        nexuses: Option<Arc<[NexusId]>>,
        exempt_nexus: Option<NexusId>,
        close: Option<Tid>,
    ) {
        let workers = self.shared.mailboxes().len();
        abort_job.outstanding += workers;
        self.jobs.owned_jobs.insert(job, abort_job);

        let request = AbortRequest { from: self.index, job, units, nexuses, exempt_nexus, close };

        // A session that is migrating to this worker has no tasks, but may have to be closed. So if sessions are to be closed, this
        // worker also sends the request to itself, where it arrives after the migrating session.
        let needs_message = |to: &u32| *to != self.index || close.is_some();
        let broadcast_guard = self.shared.broadcast_lock();

        for to in (0..workers as u32).filter(needs_message) {
            self.send(to, WorkerMessage::Abort(request.clone()));
        }

        drop(broadcast_guard);
        if close.is_none() {
            self.abort_local_tasks(&request);
        }
    }

    /// Aborts this worker's tasks for a job.
    pub fn abort_local_tasks(&mut self, request: &AbortRequest) {
        let part = self.jobs.next_number();
        let mut aborts: Vec<(SessionId, Option<u64>)> = Vec::new();
        let mut close: Vec<SessionId> = Vec::new();

        for (&id, state) in &self.sessions {
            let nexus = state.nexus.id;
            if request.exempt_nexus == Some(nexus)
                || request.nexuses.as_ref().is_some_and(|n| !n.contains(&nexus))
            {
                continue;
            }

            let affected_luns: Vec<u64> =
                state.luns.iter().filter(|p| request.units.contains(&p.unit.handle)).map(|p| p.lun).collect();
            let fields = affected_luns.iter().filter_map(|&lun| iscsi::lun::encode(u32::try_from(lun).ok()?));
            aborts.extend(fields.map(|field| (id, Some(field))));

            if request.close == Some(state.tid) && !affected_luns.is_empty() {
                close.push(id);
            }
        }

        self.jobs.parts.insert(
            part,
            AbortJobPart { from: request.from, job: request.job, outstanding: aborts.len() + 1 },
        );

        for (id, lun) in aborts {
            with_machine!(self, abort_tasks, id, lun, None, part);
        }

        for id in close {
            with_machine!(self, close_session, id, CloseMode::DropNow);
        }

        self.local_part_done(part);
    }

    /// Records that one session's aborted tasks have ended.
    pub fn local_part_done(&mut self, number: u64) {
        let Some(part) = self.jobs.parts.get_mut(&number) else { return };
        part.outstanding -= 1;

        if part.outstanding > 0 {
            return;
        }

        let from = part.from;
        let job = part.job;
        self.jobs.parts.remove(&number);

        if from == self.index {
            self.job_part_done(job);
        } else {
            self.send(from, WorkerMessage::AbortDone { job });
        }
    }

    /// Records that one part of this worker's job has finished.
    pub fn job_part_done(&mut self, number: u64) {
        let Some(job) = self.jobs.owned_jobs.get_mut(&number) else { return };
        job.outstanding -= 1;

        if job.outstanding > 0 {
            return;
        }

        let Some(job) = self.jobs.owned_jobs.remove(&number) else { return };
        match job.on_completion {
            JobCompletion::Tmf { tmf, response } => with_machine!(self, tmf_done, tmf, response),
            JobCompletion::Cluster(completion) => drop(completion),
            JobCompletion::Task { key, serial } => self.resume_after_abort(key, serial),
        }
    }

    /// Closes a LUN on this worker.
    pub fn close_unit(&mut self, unit: LunHandle, reply: ReplySender<()>) {
        let mut aborts = Vec::new();
        for (&id, state) in &mut self.sessions {
            let Some(at) = state.luns.iter().position(|p| p.unit.handle == unit) else { continue };
            let session_lun = state.luns.remove(at);
            session_lun.detach(state.nexus.id);
            aborts.extend(
                u32::try_from(session_lun.lun).ok().and_then(iscsi::lun::encode).map(|field| (id, field)),
            );
        }

        for (id, field) in aborts {
            // Nothing waits for this job number: the close waits for the tasks themselves to end.
            let number = self.jobs.next_number();
            with_machine!(self, abort_tasks, id, Some(field), None, number);
        }

        self.end_background(unit);
        self.fail_copies_using(unit);
        self.jobs.closing_units.push((unit, reply));
        self.finish_pending_lun_closes();
    }

    /// Completes the close of each LUN that no task on this worker uses any more.
    pub fn finish_pending_lun_closes(&mut self) {
        let tasks = &self.tasks;
        self.jobs.draining_luns.retain(|(unit, _)| tasks.iter().any(|(_, t)| t.is_on(*unit)));

        if self.jobs.closing_units.is_empty() {
            return;
        }

        let mut waiting = std::mem::take(&mut self.jobs.closing_units);
        waiting.retain(|(unit, reply)| {
            if self.tasks.iter().any(|(_, t)| t.is_on(*unit)) {
                return true;
            }

            self.channels.remove(unit);
            self.stalls.fenced.remove(unit);
            reply.send(());
            false
        });

        self.jobs.closing_units.append(&mut waiting);
    }

    /// Handles a change of the LUN's backing store. Existing tasks were meant for the previous one.
    pub fn reopen_unit(&mut self, unit: LunHandle) {
        self.channels.remove(&unit);
        self.stalls.fenced.remove(&unit);

        for (_, t) in self.tasks.iter_mut().filter(|(_, t)| t.is_on(unit)) {
            t.mark_medium_gone();
        }

        self.fail_copies_using(unit);
    }

    /// Fails the remaining I/O of EXTENDED COPY commands that were sent to other LUNs but refer to this one.
    fn fail_copies_using(&mut self, unit: LunHandle) {
        let Some(unit) = self.shared.unit(unit) else { return };
        for (_, t) in self.tasks.iter_mut().filter(|(_, t)| t.names(&unit)) {
            t.mark_medium_gone();
        }
    }

    /// Counts the LUN's own tasks, and the EXTENDED COPY commands that refer to it.
    pub fn count_lun_tasks(&self, unit: LunHandle) -> usize {
        let Some(unit) = self.shared.unit(unit) else { return 0 };
        self.tasks.iter().filter(|(_, t)| t.is_on(unit.handle) || t.names(&unit)).count()
    }

    pub fn unit_stats(&self, unit: LunHandle) -> Vec<NexusStats> {
        let on = |state: &WorkerSession| state.luns.iter().find(|p| p.unit.handle == unit).map(Rc::clone);
        self.sessions.values().filter_map(|state| Some(self.stats_of(state, &*on(state)?))).collect()
    }

    /// The statistics of each session on each LUN that it has used.
    pub fn all_stats(&self) -> Vec<(LunHandle, NexusStats)> {
        let mut all = Vec::new();
        for state in self.sessions.values() {
            let used = state.luns.iter().filter(|p| p.counters.borrow().is_some());
            all.extend(used.map(|p| (p.unit.handle, self.stats_of(state, p))));
        }
        all
    }

    fn stats_of(&self, state: &WorkerSession, session_lun: &SessionLun) -> NexusStats {
        let mut counters = session_lun.counters.borrow_mut();
        let errors = counters.as_ref().map_or(0, |c| c.errors);
        let (read, write) = counters.as_mut().map(|c| c.view(self.now)).unwrap_or_default();
        let initiator = state.nexus.initiator.name.clone();

        NexusStats { sid: u64::from(state.tsih), initiator, read, write, errors }
    }

    pub fn session_views(&self, tid: Tid) -> Vec<SessionView> {
        self.machine.sessions().filter(|s| s.tid == tid).map(convert::session_view).collect()
    }

    /// Drops a connection. Returns whether this worker had the session, and whether it had the connection.
    pub fn drop_connection(&mut self, tid: Tid, sid: u64, cid: u32) -> (bool, bool) {
        let found = self.machine.sessions().find(|s| s.tid == tid && u64::from(s.tsih) == sid);
        let Some(session) = found else { return (false, false) };
        let conn = session.connections.iter().find(|c| u32::from(c.cid) == cid).map(|c| c.id);
        let Some(conn) = conn else { return (true, false) };

        with_machine!(self, drop_connection, conn);
        (true, true)
    }

    pub fn drop_sessions(&mut self, tid: Tid, sid: Option<u64>, reply: ReplySender<()>) {
        let is_selected = |s: &&SessionInfo| s.tid == tid && sid.is_none_or(|sid| sid == u64::from(s.tsih));
        let ids: Vec<SessionId> = self.machine.sessions().filter(is_selected).map(|s| s.id).collect();
        for id in ids {
            // A single session is dropped only when its host has lost access. End it even if the host has stopped reading.
            let mode = if sid.is_some() { CloseMode::Drop } else { CloseMode::DropNow };
            self.end_session(id, self.sessions.get(&id).is_some_and(|state| state.is_service), mode);
        }

        let in_machine = self.machine.sessions().map(|s| (s.tid, s.tsih));
        let remaining = in_machine
            .chain(self.sessions.values().map(|s| (s.tid, s.tsih)))
            .filter(|&(of, tsih)| of == tid && sid.is_none_or(|sid| sid == u64::from(tsih)));

        self.jobs.closing_targets.push((tid, remaining.map(|(_, tsih)| tsih).collect(), reply));
        self.finish_pending_target_closes();
    }

    fn finish_pending_target_closes(&mut self) {
        let mut waiting = std::mem::take(&mut self.jobs.closing_targets);
        waiting.retain(|(tid, dropped, reply)| {
            let is_selected = |of: Tid, tsih: u16| of == *tid && dropped.contains(&tsih);
            if self.machine.sessions().any(|s| is_selected(s.tid, s.tsih))
                || self.sessions.values().any(|s| is_selected(s.tid, s.tsih))
            {
                return true;
            }

            reply.send(());
            false
        });

        self.jobs.closing_targets = waiting;
    }
}
