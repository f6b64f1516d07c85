//! Task management functions (RFC 7143 4.2.3, 11.5), and the other requests that abort tasks.
//!
//! A task that its own initiator aborts gets no response. A task that another initiator aborts ends with TASK ABORTED. Without that
//! status, every reset of a shared LUN would stall all other initiators until their commands time out.
//!
//! Data-Out for an aborted task is dropped on arrival. The response does not wait for that data, because common initiators stop
//! sending it once they have requested the abort.

use base::limits::IMMEDIATE_COMMANDS_PER_SESSION_MAX;
use iscsi::lun;
use iscsi::params::TaskReporting;
use iscsi::pdu::{self, RejectReason, TmfRequest};

use super::SessionMachine;
use crate::session::api::*;
use crate::session::session_state::{OutOfOrderItem, Session, TargetSessionState};
use crate::session::task::TaskState;
use crate::session::task_order::reports_aborted_task_set;
use crate::session::tmf::TmfKind;

impl SessionMachine {
    /// Handles a Task Management Function Request whose CmdSN is due.
    pub(super) fn task_management(&mut self, cx: &mut MachineContext<'_>, id: ConnId, pdu: TmfRequest) {
        use pdu::TmfFunction as F;

        let Some(conn) = self.conns.get_mut(id) else { return };
        let Some(session) = conn.session else { return };
        let Some(s) = self.sessions.get_mut(session) else { return };
        if s.jobs.len() + s.barriers.len() >= IMMEDIATE_COMMANDS_PER_SESSION_MAX as usize {
            conn.reject(RejectReason::ImmediateCommandReject, &mut self.actions);
            return;
        }

        match pdu.function {
            F::AbortTask => self.handle_abort_task(cx, id, session, &pdu),
            F::AbortTaskSet
            | F::ClearTaskSet
            | F::LogicalUnitReset
            | F::TargetWarmReset
            | F::TargetColdReset => {
                // Earlier commands that are still in transit on other connections must be aborted too, so the function waits for
                // its position in CmdSN order (RFC 7143 4.2.3.3).
                if pdu.immediate && s.exp_cmd_sn.precedes(pdu.cmd_sn) && s.conns.len() > 1 {
                    s.barriers.push((id, pdu));
                } else {
                    self.abort_set(cx, id, session, &pdu);
                }
            }
            F::TaskReassign => self.reassign(cx, id, session, &pdu),
            F::ClearAca
            | F::QueryTask
            | F::QueryTaskSet
            | F::ItNexusReset
            | F::QueryAsyncEvent
            | F::Other(_) => {
                conn.send_tmf_response(pdu.itt, pdu::TmfResponse::NotSupported, &mut self.actions);
            }
        }
    }

    /// ABORT TASK (RFC 7143 11.5.1).
    fn handle_abort_task(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        session: SessionId,
        pdu: &TmfRequest,
    ) {
        let Some(s) = self.sessions.get(session) else { return };
        let kind = TmfKind::Function { conn: id, itt: pdu.itt, cold: false };
        let found = s.tasks.get(&pdu.ref_itt.0).copied();
        if let Some(task) = found.filter(|t| self.tasks.get(*t).is_some_and(|t| lun::same(t.lun, pdu.lun))) {
            self.start_job(cx, session, kind, vec![task], false);
            return;
        }

        let sn = pdu.ref_cmd_sn;
        let is_expected = sn.within(s.exp_cmd_sn, s.max_cmd_sn()) && sn.precedes(pdu.cmd_sn);
        let response = if found.is_none() && is_expected {
            // The command is lost or late. Count its number as received, so that it is ignored as a duplicate if it arrives.
            self.consume_cmd_sn(cx, session, sn, false, OutOfOrderItem::Aborted);
            pdu::TmfResponse::Complete
        } else {
            pdu::TmfResponse::NoTask
        };

        if let Some(conn) = self.conns.get_mut(id) {
            conn.send_tmf_response(pdu.itt, response, &mut self.actions);
        }
    }

    pub(super) fn abort_set(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        session: SessionId,
        pdu: &TmfRequest,
    ) {
        use pdu::TmfFunction as F;

        let (function, all_luns) = match pdu.function {
            F::AbortTaskSet => (TmfFunction::AbortTaskSet, false),
            F::ClearTaskSet => (TmfFunction::ClearTaskSet, false),
            F::LogicalUnitReset => (TmfFunction::LogicalUnitReset, false),
            F::TargetWarmReset => (TmfFunction::TargetWarmReset, true),
            _ => (TmfFunction::TargetColdReset, true),
        };

        let victims = self.sessions.tasks_of(session, &self.tasks, |t| {
            (all_luns || lun::same(t.lun, pdu.lun)) && (t.immediate || t.cmd_sn.precedes(pdu.cmd_sn))
        });
        let cold = function == TmfFunction::TargetColdReset;
        let kind = TmfKind::Function { conn: id, itt: pdu.itt, cold };
        let tmf = self.start_job(cx, session, kind, victims, true);

        let lun = if all_luns { 0 } else { pdu.lun };
        self.actions.push_back(TargetAction::Manage { tmf, session, lun, function });
    }

    /// TASK REASSIGN (RFC 7143 7.2.2, 11.5.1): continues a lost connection's task on this connection.
    fn reassign(&mut self, cx: &mut MachineContext<'_>, id: ConnId, session: SessionId, pdu: &TmfRequest) {
        let Some(s) = self.sessions.get_mut(session) else { return };
        let task = s.tasks.get(&pdu.ref_itt.0).and_then(|task| self.tasks.get_mut(*task));
        let is_allegiant = task.as_ref().is_some_and(|task| self.conns.live(task.conn).is_some());
        let Some(conn) = self.conns.get_mut(id) else { return };

        if s.recovery_level() < 2 {
            conn.send_tmf_response(pdu.itt, pdu::TmfResponse::ReassignNotSupported, &mut self.actions);
            return;
        }

        let Some(task) = task else {
            let orphans = s.orphans.take(pdu.ref_itt);

            let found =
                if orphans.is_empty() { pdu::TmfResponse::NoTask } else { pdu::TmfResponse::Complete };
            conn.send_tmf_response(pdu.itt, found, &mut self.actions);
            conn.resend_orphans(orphans, pdu.exp_data_sn, &mut self.actions);
            return;
        };

        if is_allegiant {
            conn.send_tmf_response(pdu.itt, pdu::TmfResponse::StillAllegiant, &mut self.actions);
            return;
        }

        task.conn = id;
        let task_id = task.id;
        conn.send_tmf_response(pdu.itt, pdu::TmfResponse::Complete, &mut self.actions);

        match (task.state, task.reply.take()) {
            (TaskState::Replied, Some(reply)) => {
                task.state = TaskState::Executing;

                self.task_done(cx, task_id, *reply);
            }
            (TaskState::Dormant | TaskState::ReceivingData, _) => {
                task.write.stop_waiting();
                task.last_data = cx.now;

                self.advance_task(cx, task_id);
            }
            _ => {}
        }
    }

    /// Aborts `victims`. The job completes when they have ended and, if `awaits_engine` is set, the engine has replied.
    pub(super) fn start_job(
        &mut self,
        cx: &mut MachineContext<'_>,
        session: SessionId,
        kind: TmfKind,
        victims: Vec<TaskId>,
        awaits_engine: bool,
    ) -> TmfId {
        let job = self.jobs.create(session, kind, awaits_engine);
        let mut waiting = victims;

        // The job is not in the session's list yet, so it cannot complete before it is fully set up.
        waiting.retain(|task| !self.abort_task(cx, *task));
        if let Some(s) = self.sessions.get_mut(session) {
            s.jobs.push(job);
        }

        self.jobs.wait_for(job, waiting);

        self.check_job(cx, job);
        job
    }

    /// Updates the session's jobs after a task has ended.
    pub(super) fn on_task_ended(&mut self, cx: &mut MachineContext<'_>, session: SessionId, task: TaskId) {
        let jobs = self.sessions.get(session).map(|s| s.jobs.clone()).unwrap_or_default();
        for job in jobs {
            self.jobs.on_task_ended(job, task);
            self.check_job(cx, job);
        }

        if self.sessions.get(session).is_some_and(|s| s.state == TargetSessionState::Ending) {
            self.free_session_if_drained(cx, session);
        }
    }

    fn check_job(&mut self, cx: &mut MachineContext<'_>, id: TmfId) {
        let Some(job) = self.jobs.take_finished(id) else { return };
        if let Some(s) = self.sessions.get_mut(job.session) {
            s.jobs.retain(|j| *j != id);
        }

        match job.kind {
            TmfKind::Function { conn, itt, cold } => {
                if let Some(conn) = self.conns.get_mut(conn) {
                    conn.send_tmf_response(itt, job.response, &mut self.actions);
                }
                if cold && job.response == pdu::TmfResponse::Complete {
                    self.session_down(cx, job.session);
                }
            }
            TmfKind::EngineAbort { token } => self.actions.push_back(TargetAction::TasksAborted { token }),
            TmfKind::Logout { conn, itt, closes } => self.logout_done(cx, job.session, conn, itt, closes),
            TmfKind::Login { conn, session } => {
                if let Some(s) = self.sessions.get_mut(session) {
                    s.pending_connection_logins -= 1;
                }

                self.try_complete_login(cx, conn);

                // The login was to replace the session's last connection, and may have failed.
                let is_abandoned = |s: &Session| {
                    s.state == TargetSessionState::LoggedIn
                        && s.pending_connection_logins == 0
                        && self.conns.live_of(s).next().is_none()
                };
                if self.sessions.get(session).is_some_and(is_abandoned) {
                    self.session_down(cx, session);
                }
            }
        }
    }

    /// Reports that the engine has finished a task management function.
    pub fn tmf_done(&mut self, cx: &mut MachineContext<'_>, id: TmfId, response: TmfResponse) {
        if self.jobs.on_engine_reply(id, response) {
            self.check_job(cx, id);
        }
    }

    /// Aborts a session's tasks on behalf of another nexus's task management function or reservation command. This affects all tasks
    /// on `lun` (or on all LUNs if `None`) other than `except`. Returns the number of affected tasks. [`TargetAction::TasksAborted`]
    /// follows when they have ended, even if there were none.
    pub fn abort_tasks(
        &mut self,
        cx: &mut MachineContext<'_>,
        session: SessionId,
        lun: Option<u64>,
        except: Option<TaskId>,
        token: u64,
    ) -> usize {
        let Some(reporting) = self.sessions.get(session).map(|s| s.info.params.task_reporting) else {
            self.actions.push_back(TargetAction::TasksAborted { token });
            return 0;
        };

        let victims = self.sessions.tasks_of(session, &self.tasks, |t| {
            lun.is_none_or(|l| lun::same(l, t.lun)) && Some(t.id) != except
        });
        let n = victims.len();

        // With FastAbort, one asynchronous event replaces the responses of the aborted tasks.
        let is_notified = reporting == TaskReporting::FastAbort && lun.is_some();
        for &victim in victims.iter().filter(|_| !is_notified) {
            if let Some(task) = self.tasks.get_mut(victim).filter(|t| t.state != TaskState::Aborting) {
                task.owes_status = true;
            }
        }

        if let Some(lun) = lun.filter(|_| n > 0) {
            self.send_async(cx, session, AsyncEvent::TasksTerminated { lun });
        }

        self.start_job(cx, session, TmfKind::EngineAbort { token }, victims, false);
        n
    }

    /// Aborts the commands that are dormant behind `id`, if its reply reports a reset or a cleared task set.
    ///
    /// The unit attention can be reported before the abort request reaches this thread. The dormant commands were also in the aborted
    /// task set. Without this step they would run, although the command before them has failed.
    pub(super) fn abort_dormant_after_reset(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: TaskId,
        sense: &[u8],
    ) {
        let Some(task) = self.tasks.get(id).filter(|_| reports_aborted_task_set(sense)) else { return };
        let session = task.session;
        let lun = task.lun;
        let victims = self.sessions.tasks_of(session, &self.tasks, |t| {
            t.state == TaskState::Dormant && iscsi::lun::same(t.lun, lun)
        });

        for victim in victims {
            if let Some(task) = self.tasks.get_mut(victim) {
                task.owes_status = true;
            }
            self.abort_task(cx, victim);
        }
    }
}
