//! Aborts that involve the tasks of other sessions, and therefore all workers.
//!
//! A task management function, a reset, or a reservation command that aborts tasks is a *job* of the worker that started it. That
//! worker sends an [`AbortRequest`] to every worker. Each one aborts its own matching tasks, and replies when none of them is
//! running. The job ends with the last reply.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use target_config::backend::{LunHandle, Tid};
use target_core::scsi::cluster::{ClusterRequest, ClusterVerdict};
use target_core::scsi::{AbortScope, NexusId, ResetKind, TaskInput};

use super::message::{AbortRequest, ExecutorMessage};
use super::session::SessionLun;
use super::violations::{TASK_EXISTS, required};
use super::{Executor, Transport};
use crate::engine::units::BackedUnit;
use crate::ledger_driver::CompletionGuard;

/// What happens at the end of a job.
enum JobCompletion<T: Transport> {
    /// Reply to a task management function.
    Tmf { tmf: T::TmfId, is_complete: bool },
    /// Resume a task of this worker.
    Task { key: usize, serial: u64 },
    /// Notify the cluster by dropping this guard.
    Cluster(Arc<CompletionGuard>),
}

/// A job that this worker started.
struct AbortJob<T: Transport> {
    /// The number of outstanding replies, from workers and from clustered LUNs.
    outstanding: usize,
    on_completion: JobCompletion<T>,
}

/// This worker's part of a job.
struct AbortJobPart {
    from: u32,
    job: u64,
    /// The number of sessions whose tasks have not ended yet.
    outstanding: usize,
}

/// Unfinished jobs and parts of jobs.
pub(super) struct PendingJobs<T: Transport> {
    last: u64,
    owned_jobs: HashMap<u64, AbortJob<T>>,
    parts: HashMap<u64, AbortJobPart>,
}

impl<T: Transport> PendingJobs<T> {
    pub(super) fn new() -> Self {
        PendingJobs { last: 0, owned_jobs: HashMap::new(), parts: HashMap::new() }
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }
}

impl<T: Transport> Executor<T> {
    /// Clears the task sets of `luns` for all nexuses, on all workers and nodes. With `reset`, also resets the LUNs. A cold reset then
    /// closes the target's other sessions.
    pub fn clear_task_sets(
        &mut self,
        transport: &mut T,
        tmf: T::TmfId,
        (tid, requester): (Tid, NexusId),
        luns: &[Rc<SessionLun>],
        reset: Option<ResetKind>,
    ) {
        let close = matches!(reset, Some(ResetKind::TargetCold)).then_some(tid);

        // The reset applies to the disk, whichever target its tasks came through.
        let units: Arc<[LunHandle]> =
            luns.iter().flat_map(|p| self.units.luns_of_same_disk(p.unit.handle).to_vec()).collect();
        for unit in units.iter().filter_map(|&handle| self.units.get(handle)) {
            match reset {
                Some(kind) => unit.lu.reset(kind),
                None => unit.lu.tasks_cleared(requester, &AbortScope::All),
            }
        }

        let job = self.jobs.next_number();
        let make_request = if reset.is_none() { ClusterRequest::Clear } else { ClusterRequest::Reset };

        let send_to_cluster = |unit: &Arc<BackedUnit>| {
            let mailbox = self.sender.clone();
            unit.lu.submit_to_cluster(make_request(Box::new(move |verdict| {
                if mailbox
                    .send(
                        ExecutorMessage::RemoteDone { job, is_done: verdict == ClusterVerdict::Committed }
                            .into(),
                    )
                    .is_err()
                {
                    tracing::error!(
                        "cannot deliver the completion of a reset: the reactor's mailbox is full"
                    );
                }
            })))
        };

        let cluster_requests =
            units.iter().filter_map(|&handle| self.units.get(handle)).filter(send_to_cluster).count();
        let on_completion = JobCompletion::Tmf { tmf, is_complete: true };
        self.start_job(
            transport,
            (job, AbortJob { outstanding: cluster_requests, on_completion }),
            units,
            None,
            Some(requester),
            close,
        );
    }

    /// The transport aborts the session's own tasks. Those of a session that it has replaced belong to the same task set.
    pub fn abort_task_set(&mut self, transport: &mut T, tmf: T::TmfId, luns: &[Rc<SessionLun>]) {
        let replaced = Vec::from_iter(luns.iter().filter_map(|p| p.itl.borrow().pending_predecessor()));
        if replaced.is_empty() {
            return transport.tmf_done(tmf, true);
        }

        let on_completion = JobCompletion::Tmf { tmf, is_complete: true };
        let job = (self.jobs.next_number(), AbortJob { outstanding: 0, on_completion });
        self.start_job(
            transport,
            job,
            luns.iter().map(|p| p.unit.handle).collect(),
            Some(replaced.into()),
            None,
            None,
        );
    }

    /// Aborts tasks on behalf of a reservation command, except those of the command's own nexus.
    pub(super) fn abort_on_behalf_of(&mut self, transport: &mut T, key: usize, victims: &AbortScope) {
        let Some(running) = required(self.tasks.get_mut(key), TASK_EXISTS) else { return };
        running.busy = true;

        let unit = running.session_lun.unit.handle;
        let serial = running.serial;
        let session = running.session;

        let nexuses = match victims {
            AbortScope::All => None,
            AbortScope::Nexuses(list) => Some(list.as_slice().into()),
        };

        let exempt_nexus = self.sessions.get(&session).map(|s| s.nexus.id);

        // The tasks to abort may have come through another target.
        let units = self.units.luns_of_same_disk(unit);
        let job = (
            self.jobs.next_number(),
            AbortJob { outstanding: 0, on_completion: JobCompletion::Task { key, serial } },
        );

        self.start_job(transport, job, units, nexuses, exempt_nexus, None);
    }

    /// Records whether the other nodes have also reset a LUN.
    pub(super) fn on_remote_reset_done(&mut self, transport: &mut T, job: u64, is_done: bool) {
        if let Some(AbortJob { on_completion: JobCompletion::Tmf { is_complete, .. }, .. }) =
            self.jobs.owned_jobs.get_mut(&job)
            && !is_done
        {
            *is_complete = false;
        }
        self.job_part_done(transport, job);
    }

    /// Aborts tasks on behalf of a command or a reset on any cluster node.
    pub(super) fn abort_for_cluster(
        &mut self,
        transport: &mut T,
        unit: LunHandle,
        victims: AbortScope,
        completion: Arc<CompletionGuard>,
    ) {
        let nexuses = if let AbortScope::Nexuses(list) = victims { Some(list.into()) } else { None };
        let job = (
            self.jobs.next_number(),
            AbortJob { outstanding: 0, on_completion: JobCompletion::Cluster(completion) },
        );

        self.start_job(transport, job, [unit].into(), nexuses, None, None);
    }

    fn start_job(
        &mut self,
        transport: &mut T,
        (job, mut abort_job): (u64, AbortJob<T>),
        units: Arc<[LunHandle]>,
        nexuses: Option<Arc<[NexusId]>>,
        exempt_nexus: Option<NexusId>,
        close: Option<Tid>,
    ) {
        let workers = self.mailboxes.all().len();
        abort_job.outstanding += workers;
        self.jobs.owned_jobs.insert(job, abort_job);

        let request = AbortRequest { from: self.index, job, units, nexuses, exempt_nexus, close };

        // A session that is migrating to this worker has no tasks, but may have to be closed. So if sessions are to be closed, this
        // worker also sends the request to itself, where it arrives after the migrating session.
        let needs_message = |to: &u32| *to != self.index || close.is_some();
        let broadcast_guard = self.mailboxes.broadcast_lock();

        for to in (0..workers as u32).filter(needs_message) {
            self.mailboxes.send(to, ExecutorMessage::Abort(request.clone()).into());
        }

        drop(broadcast_guard);
        if close.is_none() {
            self.abort_local_tasks(transport, &request);
        }
    }

    /// Aborts this worker's tasks for a job.
    pub(super) fn abort_local_tasks(&mut self, transport: &mut T, request: &AbortRequest) {
        let part = self.jobs.next_number();
        let mut aborts: Vec<(T::SessionId, u64)> = Vec::new();
        let mut close: Vec<T::SessionId> = Vec::new();

        for (&id, state) in &self.sessions {
            let nexus = state.nexus.id;
            if request.exempt_nexus == Some(nexus)
                || request.nexuses.as_ref().is_some_and(|n| !n.contains(&nexus))
            {
                continue;
            }

            let affected_luns: Vec<u64> =
                state.luns.iter().filter(|p| request.units.contains(&p.unit.handle)).map(|p| p.lun).collect();
            let fields = affected_luns.iter().filter_map(|&lun| T::lun_field(lun));
            aborts.extend(fields.map(|field| (id, field)));

            if request.close == Some(state.tid) && !affected_luns.is_empty() {
                close.push(id);
            }
        }

        self.jobs.parts.insert(
            part,
            AbortJobPart { from: request.from, job: request.job, outstanding: aborts.len() + 1 },
        );

        for (id, lun) in aborts {
            transport.abort_commands(id, lun, part);
        }

        for id in close {
            transport.close_session(id);
        }

        self.local_part_done(transport, part);
    }

    /// Records that one session's aborted tasks have ended.
    pub fn local_part_done(&mut self, transport: &mut T, number: u64) {
        // The close of a LUN takes a number without a part.
        let Some(part) = self.jobs.parts.get_mut(&number) else { return };
        part.outstanding -= 1;

        if part.outstanding > 0 {
            return;
        }

        let from = part.from;
        let job = part.job;
        self.jobs.parts.remove(&number);

        if from == self.index {
            self.job_part_done(transport, job);
        } else {
            self.mailboxes.send(from, ExecutorMessage::AbortDone { job }.into());
        }
    }

    /// Records that one part of this worker's job has finished.
    pub(super) fn job_part_done(&mut self, transport: &mut T, number: u64) {
        let job = self.jobs.owned_jobs.remove(&number);
        let Some(mut job) = required(job, "a job lasts until all of its parts have finished") else { return };
        job.outstanding -= 1;

        if job.outstanding > 0 {
            self.jobs.owned_jobs.insert(number, job);
            return;
        }

        match job.on_completion {
            JobCompletion::Tmf { tmf, is_complete } => transport.tmf_done(tmf, is_complete),
            JobCompletion::Cluster(completion) => drop(completion),
            JobCompletion::Task { key, serial } => self.wake(transport, key, serial, TaskInput::Aborted),
        }
    }
}
