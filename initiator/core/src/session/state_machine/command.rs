//! SCSI commands: queueing for the target's command window, data transfer and completion (RFC 7143 4.2.2, 11.3, 11.4, 11.7,
//! 11.8).
//!
//! Invariants:
//! * A command completes exactly once, and only after all of its buffers have been returned.
//! * `received` counts the bytes that actually arrived, contiguous from the start. It never relies on a residual count.

use iscsi::pdu::{DataIn, R2t, ScsiResponse, ScsiResponseCode, Tag};
use smallvec::SmallVec;

use crate::scsi::{Command, CommandOutcome, CompletedCommand, Status};
use crate::session::conn::ConnectionPhase;
use crate::session::rx::{DropReason, SegmentSink};
use crate::session::state_machine::{QueuedCommand, SessionPhase};
use crate::session::tasks::{Direction, Task};
use crate::session::tx::{Burst, TxItem};
use crate::session::{ConnId, Session, SessionAction, SessionContext};

/// The maximum length of sense data (SPC-4 4.5). Anything beyond it is dropped.
const SENSE_BYTES_MAX: usize = 252;

impl Session {
    /// Submits a command with less than 4 GiB of data. It is queued until the target's window and `commands_max` allow it. If the
    /// session is not up, the command completes as `ConnectionLost`, with `sent` false.
    pub fn submit(&mut self, cx: &mut SessionContext<'_>, token: u64, command: Command) {
        // During a logout that the target requested, queue the command. The engine treats the session as up until it receives
        // `SessionAction::Down`.
        let up = self.phase == SessionPhase::Up
            || (self.phase == SessionPhase::LoggingOut && !self.is_local_logout);
        if !up {
            self.complete(token, CommandOutcome::ConnectionLost { sent: false }, command.data.into_bufs());
            return;
        }

        let deadline = cx.now + command.timeout;
        self.next_timeout_check = self.next_timeout_check.min(deadline);

        if self.queued_commands.is_empty() && self.can_send_command() {
            self.start(token, command, deadline);
        } else {
            self.queued_commands.push_back(QueuedCommand { token, command, deadline });
        }
    }

    /// Whether the target's window is open, and fewer than `commands_max` commands are in flight.
    #[inline]
    fn can_send_command(&self) -> bool {
        self.phase == SessionPhase::Up
            && self.requested_logout_deadline.is_none()
            && self.cmd_sn.precedes_or_equals(self.max_cmd_sn)
            && self.tasks.len() < self.commands_max
    }

    /// Sends queued commands while the window allows it.
    #[inline]
    pub(super) fn fill_window(&mut self) {
        while !self.queued_commands.is_empty() && self.can_send_command() {
            let Some(QueuedCommand { token, command, deadline }) = self.queued_commands.pop_front() else {
                return;
            };
            self.start(token, command, deadline);
        }
    }

    fn start(&mut self, token: u64, command: Command, deadline: base::Mono) {
        let full = self.conns.iter_mut().filter(|c| c.phase == ConnectionPhase::Full);
        let Some(conn) = full.min_by_key(|c| c.tasks) else {
            self.complete(token, CommandOutcome::ConnectionLost { sent: false }, command.data.into_bufs());
            return;
        };

        match Task::new(token, command, conn.id, self.cmd_sn, deadline) {
            Ok(task) => {
                let itt = self.tasks.insert(task);
                self.cmd_sn = self.cmd_sn.next();
                conn.tasks += 1;
                conn.tx.push(TxItem::Command(itt));

                if !conn.is_transmit_pending && conn.tx.ready() {
                    conn.is_transmit_pending = true;
                    self.actions.push_back(SessionAction::Transmit(conn.id));
                }
            }
            // The data is too large for the 32-bit ExpectedDataTransferLength. No caller requests that much.
            Err(command) => {
                self.complete(
                    token,
                    CommandOutcome::ConnectionLost { sent: false },
                    command.data.into_bufs(),
                );
            }
        }
    }

    #[inline]
    fn complete(&mut self, token: u64, outcome: CommandOutcome, bufs: block::Bufs) {
        self.actions
            .push_back(SessionAction::Completed { token, completed: CompletedCommand { outcome, bufs } });
    }

    /// Records a command's outcome. It completes now, or when its last buffer is returned.
    #[inline]
    pub(super) fn record_outcome(&mut self, itt: Tag, outcome: CommandOutcome) {
        let Some(task) = self.tasks.live(itt) else { return };
        let conn = task.conn;
        let has_all_buffers = task.lent == 0;
        task.outcome = Some(outcome);

        if let Some(c) = self.conns.iter_mut().find(|c| c.id == conn) {
            c.tasks = c.tasks.saturating_sub(1);
        }

        if has_all_buffers {
            self.finish(itt);
        }
    }

    /// Completes a command that has its outcome and all of its buffers.
    #[inline]
    pub(super) fn finish(&mut self, itt: Tag) {
        let Some(mut task) = self.tasks.remove(itt) else { return };
        let outcome = task.outcome.take().unwrap_or(CommandOutcome::ConnectionLost { sent: true });
        self.complete(task.token, outcome, task.into_bufs());

        if self.tasks.is_empty() {
            self.run_idle_steps();
        }
    }

    /// Returns the command that a target's PDU refers to. It must have been sent on this connection.
    #[inline]
    fn task_of(&mut self, conn: ConnId, itt: Tag, pdu_name: &str) -> Result<&mut Task, DropReason> {
        match self.tasks.live(itt) {
            Some(task) if task.conn == conn && task.sent => Ok(task),
            _ => {
                Err(format!("{pdu_name} for task {:#010x}, which is not in flight on this connection", itt.0)
                    .into())
            }
        }
    }

    /// Validates a Data-In header, and returns the destination for its data.
    #[inline]
    pub(super) fn data_in_header(&mut self, index: usize, p: &DataIn) -> Result<SegmentSink, DropReason> {
        let is_in_order = self.params.data_pdu_in_order && self.params.data_sequence_in_order;
        let conn = self.conns[index].id;
        let task = self.task_of(conn, p.itt, "Data-In")?;
        if task.direction != Direction::In {
            return Err("Data-In for a command that reads no data".into());
        }
        if p.data_sn != task.data_sn {
            return Err(format!("Data-In with DataSN {}, expected {}", p.data_sn.0, task.data_sn.0).into());
        }

        if p.offset.checked_add(p.data_len).is_none_or(|end| end > task.total) {
            return Err(format!(
                "Data-In of {} bytes at offset {} exceeds the transfer length of {}",
                p.data_len, p.offset, task.total
            )
            .into());
        }

        if is_in_order && p.offset != task.contiguous_end && p.data_len > 0 {
            return Err(format!("Data-In at offset {}, expected {}", p.offset, task.contiguous_end).into());
        }

        task.data_sn = task.data_sn.next();
        Ok(SegmentSink::Task { itt: p.itt, at: p.offset })
    }

    /// Handles a Data-In PDU whose data has been received.
    #[inline]
    pub(super) fn data_in(&mut self, index: usize, p: &DataIn) -> Result<(), DropReason> {
        self.stats.datain_pdus += 1;
        let Some(task) = self.tasks.live(p.itt) else { return Ok(()) };
        if p.data_len > 0 && !task.record_data_in_range(p.offset, p.offset + p.data_len) {
            return Err("Data-In overlaps earlier data, or has too many out-of-order pieces".into());
        }

        let received = task.contiguous_end;
        if let Some(status) = p.status {
            self.advance_stat_sn(index, p.sn.stat_sn)?;
            let status = Status::from_code(status);
            self.record_outcome(
                p.itt,
                CommandOutcome::Completed { status, sense: SmallVec::new(), received },
            );
        }

        self.update_cmd_window(p.sn)
    }

    pub(super) fn scsi_response(
        &mut self,
        index: usize,
        p: &ScsiResponse,
        data: &[u8],
    ) -> Result<(), DropReason> {
        self.stats.scsi_rsp_pdus += 1;
        let conn = self.conns[index].id;
        let task = self.task_of(conn, p.itt, "a SCSI Response")?;

        if p.response != ScsiResponseCode::Completed {
            self.record_outcome(p.itt, CommandOutcome::ConnectionLost { sent: true });
            return Ok(());
        }

        let received = if task.direction == Direction::In { task.contiguous_end } else { 0 };
        let status = Status::from_code(p.status);
        let sense = SmallVec::from_slice(sense_of(data)?);
        self.record_outcome(p.itt, CommandOutcome::Completed { status, sense, received });
        Ok(())
    }

    /// Handles a Ready To Transfer (R2T).
    pub(super) fn r2t(&mut self, index: usize, p: &R2t) -> Result<(), DropReason> {
        self.stats.r2t_pdus += 1;
        let max_burst = self.params.max_burst_len;
        let max_r2ts = self.params.max_outstanding_r2t;
        let is_in_order = self.params.data_sequence_in_order;
        let conn = self.conns[index].id;
        let task = self.task_of(conn, p.itt, "an R2T")?;
        if task.direction != Direction::Out {
            return Err("an R2T for a command that writes no data".into());
        }
        if p.r2t_sn != task.data_sn {
            return Err(format!("an R2T with R2TSN {}, expected {}", p.r2t_sn.0, task.data_sn.0).into());
        }

        let end = p.offset.checked_add(p.desired_len).filter(|&end| end <= task.total);
        let Some(end) = end.filter(|_| p.desired_len <= max_burst) else {
            return Err(format!(
                "an R2T for {} bytes at offset {} exceeds the transfer length of {} or the MaxBurstLength of {max_burst}",
                p.desired_len, p.offset, task.total
            )
            .into());
        };

        if is_in_order && p.offset < task.contiguous_end {
            return Err(format!(
                "an R2T for offset {}, but data up to offset {} was already requested or sent",
                p.offset, task.contiguous_end
            )
            .into());
        }

        if task.r2ts >= max_r2ts {
            return Err(format!("more outstanding R2Ts than the negotiated limit of {max_r2ts}").into());
        }

        task.r2ts += 1;
        task.data_sn = task.data_sn.next();
        task.contiguous_end = if is_in_order { end } else { task.contiguous_end };

        let burst = Burst { itt: p.itt, ttt: p.ttt, lun: p.lun, at: p.offset, end, data_sn: 0 };
        self.conns[index].tx.push_burst(burst);
        self.request_transmit(conn);
        Ok(())
    }
}

/// The sense data in a SCSI Response's data segment (RFC 7143 11.4.7.2).
fn sense_of(data: &[u8]) -> Result<&[u8], DropReason> {
    let Some((len, rest)) = data.split_first_chunk::<2>() else {
        return if data.is_empty() {
            Ok(data)
        } else {
            Err("a SCSI Response with a one-byte data segment".into())
        };
    };

    let len = usize::from(u16::from_be_bytes(*len));
    match rest.get(..len) {
        Some(sense) => Ok(&sense[..len.min(SENSE_BYTES_MAX)]),
        None => Err(format!("{len} bytes of sense data in a data segment of {} bytes", data.len()).into()),
    }
}
