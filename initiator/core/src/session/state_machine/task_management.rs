//! Task management (RFC 7143 11.5, 11.6), one function at a time: the functions that the caller requests, and the escalation that
//! terminates a timed-out command.
//!
//! ```text
//!   command timeout ─▶ ABORT TASK ──no response, rejected──▶ LOGICAL UNIT RESET ──▶ TARGET WARM RESET ──▶ the session is lost
//!                           │                                    │                      │
//!                           └─ done: ends this command           └─ the LUN's commands  └─ all commands
//! ```
//!
//! A function affects only the commands whose CmdSN precedes its own. Later commands continue.

use base::Mono;
use iscsi::pdu::{RequestPdu, Tag, TmfFunction, TmfRequest, TmfResponse};
use iscsi::serial::Serial;

use super::{Session, SessionPhase};
use crate::scsi::CommandOutcome;
use crate::session::api::{SessionAction, SessionContext};
use crate::session::conn::ConnectionPhase;
use crate::session::rx::DropReason;
use crate::session::tasks::TagUse;
use crate::session::tmf::{QueuedTmf, SentTmf, TmfOrigin};

impl Session {
    /// Runs a task management function on a LUN or on the target. Functions that refer to a single task are not available to the
    /// caller, and complete as not supported.
    pub fn manage(&mut self, cx: &mut SessionContext<'_>, token: u64, function: TmfFunction, lun: u64) {
        let completion = |response| SessionAction::Managed { token, response };
        if self.phase != SessionPhase::Up {
            self.actions.push_back(completion(None));
            return;
        }

        if matches!(function, TmfFunction::AbortTask | TmfFunction::TaskReassign | TmfFunction::QueryTask) {
            self.actions.push_back(completion(Some(TmfResponse::NotSupported)));
            return;
        }

        self.tmfs.push(QueuedTmf { function, lun, origin: TmfOrigin::Caller(token) });
        self.next_tmf(cx);
    }

    fn next_tmf(&mut self, cx: &mut SessionContext<'_>) {
        if self.tmfs.is_busy() || self.phase != SessionPhase::Up {
            return;
        }
        match self.tmfs.pop() {
            Some(next) => self.send_tmf(cx, next),
            // Timeouts were not checked while a function was in flight.
            None => self.check_command_timeouts(cx),
        }
    }

    fn send_tmf(&mut self, cx: &mut SessionContext<'_>, request: QueuedTmf) {
        let timeouts = &self.config.timeouts;
        let timeout = match request.function {
            TmfFunction::LogicalUnitReset => timeouts.lun_reset,
            TmfFunction::TargetWarmReset | TmfFunction::TargetColdReset => timeouts.target_reset,
            _ => timeouts.abort,
        };

        // ABORT TASK must use the task's connection (RFC 7143 11.5.1).
        let task_to_abort = match request.origin {
            TmfOrigin::CommandTimeout(itt) if request.function == TmfFunction::AbortTask => {
                self.tasks.live(itt).map(|t| (itt, t.conn, t.cmd_sn))
            }
            _ => None,
        };
        let Some(conn) = task_to_abort.map(|(_, conn, _)| conn).or_else(|| self.first_logged_in_conn())
        else {
            return;
        };

        let itt = TagUse::Tmf.tag(self.next_tag_number());
        let (ref_itt, ref_cmd_sn) =
            task_to_abort.map_or((Tag::RESERVED, Serial(0)), |(itt, _, cmd_sn)| (itt, cmd_sn));
        let whole_target =
            matches!(request.function, TmfFunction::TargetWarmReset | TmfFunction::TargetColdReset);

        let pdu = TmfRequest {
            immediate: true,
            function: request.function,
            lun: if whole_target { 0 } else { request.lun },
            itt,
            ref_itt,
            cmd_sn: self.cmd_sn,
            exp_stat_sn: Serial(0),
            ref_cmd_sn,
            exp_data_sn: Serial(0),
        };

        self.stats.tmf_cmd_pdus += 1;
        self.tmfs.on_sent(SentTmf {
            request,
            itt,
            cmd_sn: self.cmd_sn,
            sent_at: cx.now,
            deadline: cx.now + timeout,
        });
        self.send(conn, &RequestPdu::Tmf(pdu), Vec::new());
    }

    /// Checks for timed-out commands, and aborts the earliest one.
    pub(super) fn check_command_timeouts(&mut self, cx: &mut SessionContext<'_>) {
        // If a function is in flight, `next_tmf` checks again when it has finished. If the session is not up, its commands complete
        // when it ends.
        if self.tmfs.is_busy() || self.phase != SessionPhase::Up {
            self.next_timeout_check = Mono::NEVER;
            return;
        }

        // A command that was never sent needs no abort.
        while let Some(at) = self.queued_commands.iter().position(|queued| queued.deadline <= cx.now) {
            let Some(queued) = self.queued_commands.remove(at) else { break };
            let bufs = queued.command.data.into_bufs();
            let completed = crate::scsi::CompletedCommand { outcome: CommandOutcome::TimedOut, bufs };
            self.actions.push_back(SessionAction::Completed { token: queued.token, completed });
        }

        let live = self.tasks.iter().filter(|(_, t)| t.outcome.is_none());
        let first = live.min_by_key(|(_, t)| t.deadline).map(|(itt, t)| (itt, t.lun, t.deadline));
        let waiting = self.queued_commands.iter().map(|queued| queued.deadline).min().unwrap_or(Mono::NEVER);
        self.next_timeout_check = first.map_or(Mono::NEVER, |(_, _, deadline)| deadline).min(waiting);

        if let Some((itt, lun, _)) = first.filter(|(_, _, deadline)| *deadline <= cx.now) {
            self.next_timeout_check = Mono::NEVER;
            self.send_tmf(
                cx,
                QueuedTmf { function: TmfFunction::AbortTask, lun, origin: TmfOrigin::CommandTimeout(itt) },
            );
        }
    }

    /// Handles a Task Management Function Response.
    pub(super) fn on_tmf_response(
        &mut self,
        cx: &mut SessionContext<'_>,
        itt: Tag,
        response: TmfResponse,
    ) -> Result<(), DropReason> {
        if TagUse::of(itt) != Some(TagUse::Tmf) {
            return Err("a Task Management Response that matches no request".into());
        }

        // Ignore a late response to a function that has timed out.
        let Some(tmf) = self.tmfs.take_answered(itt) else { return Ok(()) };
        match tmf.request.origin {
            TmfOrigin::Caller(token) => {
                if response == TmfResponse::Complete {
                    self.complete_tasks_terminated_by(cx, &tmf);
                }
                self.actions.push_back(SessionAction::Managed { token, response: Some(response) });
            }
            TmfOrigin::CommandTimeout(timed_out) => {
                let is_terminated = match tmf.request.function {
                    TmfFunction::AbortTask => {
                        matches!(response, TmfResponse::Complete | TmfResponse::NoTask)
                    }
                    TmfFunction::LogicalUnitReset => {
                        matches!(response, TmfResponse::Complete | TmfResponse::NoLun)
                    }
                    _ => response == TmfResponse::Complete,
                };
                if is_terminated && tmf.request.function == TmfFunction::AbortTask {
                    self.record_outcome(timed_out, CommandOutcome::TimedOut);
                } else if is_terminated {
                    self.complete_tasks_terminated_by(cx, &tmf);
                } else {
                    return self.escalate(cx, tmf.request);
                }
            }
        }

        self.next_tmf(cx);
        Ok(())
    }

    /// Handles the function in flight, if it has timed out.
    pub(super) fn check_tmf_timeout(&mut self, cx: &mut SessionContext<'_>) -> Result<(), DropReason> {
        let Some(tmf) = self.tmfs.take_expired(cx.now) else { return Ok(()) };
        match tmf.request.origin {
            TmfOrigin::Caller(token) => {
                self.actions.push_back(SessionAction::Managed { token, response: None });

                // Keep the session if other PDUs have arrived, because the target may only be waiting for its own disk.
                if self.conns.iter().any(|c| c.phase == ConnectionPhase::Full && c.last_rx > tmf.sent_at) {
                    self.next_tmf(cx);
                    return Ok(());
                }

                Err(format!("task management function {:?} timed out", tmf.request.function).into())
            }
            TmfOrigin::CommandTimeout(_) => self.escalate(cx, tmf.request),
        }
    }

    /// Escalates to the next stronger function for a timed-out command.
    fn escalate(&mut self, cx: &mut SessionContext<'_>, request: QueuedTmf) -> Result<(), DropReason> {
        if let TmfOrigin::CommandTimeout(itt) = request.origin
            && self.tasks.live(itt).is_none()
        {
            // The command has completed in the meantime.
            self.next_tmf(cx);
            return Ok(());
        }

        let function = match request.function {
            TmfFunction::AbortTask => TmfFunction::LogicalUnitReset,
            TmfFunction::LogicalUnitReset => TmfFunction::TargetWarmReset,
            _ => return Err("a command timed out, and neither an abort nor a reset terminated it".into()),
        };

        self.send_tmf(cx, QueuedTmf { function, ..request });
        Ok(())
    }

    /// Completes the commands that a function terminated.
    fn complete_tasks_terminated_by(&mut self, cx: &SessionContext<'_>, tmf: &SentTmf) {
        let lun = match tmf.request.function {
            TmfFunction::AbortTaskSet | TmfFunction::ClearTaskSet | TmfFunction::LogicalUnitReset => {
                Some(tmf.request.lun)
            }
            TmfFunction::TargetWarmReset | TmfFunction::TargetColdReset | TmfFunction::ItNexusReset => None,
            _ => return,
        };
        self.complete_terminated_tasks(cx, lun, tmf.cmd_sn);
    }

    /// Completes the commands that the target terminated without a response. These are the commands whose CmdSN precedes `cmd_sn`, on
    /// `lun` or, if it is `None`, on all LUNs.
    pub(super) fn complete_terminated_tasks(
        &mut self,
        cx: &SessionContext<'_>,
        lun: Option<u64>,
        cmd_sn: Serial,
    ) {
        let affected = self.tasks.iter().filter(|(_, t)| {
            t.outcome.is_none() && lun.is_none_or(|lun| lun == t.lun) && t.cmd_sn.precedes(cmd_sn)
        });
        let terminated: Vec<_> = affected.map(|(itt, t)| (itt, t.deadline <= cx.now)).collect();
        for (itt, is_overdue) in terminated {
            self.record_outcome(
                itt,
                if is_overdue { CommandOutcome::TimedOut } else { CommandOutcome::Aborted },
            );
        }
    }
}
