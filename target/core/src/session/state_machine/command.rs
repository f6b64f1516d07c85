//! SCSI commands: receives their PDUs and data, passes them to the engine, and sends their replies (RFC 7143 4.2.2, 11.3, 11.4,
//! 11.7, 11.8).

use base::limits::{IMMEDIATE_COMMANDS_PER_SESSION_MAX, TRANSFER_BYTES_MAX};
use iscsi::pdu::{Ahs, DataOut, RejectReason, ScsiCommand, TaskAttribute};
use iscsi::serial::Serial;

use crate::scsi::{self, Attribute, DataIn, ScsiReply, Status};
use crate::session::api::*;
use crate::session::conn::CloseReason;
use crate::session::rx::SegmentSink;
use crate::session::session_state::{CmdSnVerdict, OutOfOrderItem, Session, SessionKind, TargetSessionState};
use crate::session::state_machine::SessionMachine;
use crate::session::task::{Task, TaskState};
use crate::session::write_data::{DataOutError, DataOutHandling, WriteData};

impl SessionMachine {
    /// Handles the header of a SCSI Command, and decides where its immediate data goes.
    pub(super) fn command_header(&mut self, cx: &mut MachineContext<'_>, id: ConnId, pdu: &ScsiCommand) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let Some(s) = conn.session.and_then(|s| self.sessions.get(s)) else { return };
        if s.kind == SessionKind::Discovery {
            self.protocol_error(cx, id, RejectReason::ProtocolError, "SCSI command in a discovery session");
            return;
        }

        if s.admit(pdu.cmd_sn, pdu.immediate) == CmdSnVerdict::Ignore {
            conn.rx.request = None;
            return;
        }

        if pdu.immediate && s.immediate >= IMMEDIATE_COMMANDS_PER_SESSION_MAX {
            conn.rx.request = None;
            conn.reject(RejectReason::ImmediateCommandReject, &mut self.actions);
            return;
        }

        let Ok(ahs) = Ahs::parse(conn.rx.ahs()) else {
            conn.count_format_error(&mut self.sessions);
            self.protocol_error(cx, id, RejectReason::InvalidPduField, "invalid additional header segment");
            return;
        };

        let mut task = new_task(s, id, pdu, &ahs);
        let stores_data = accepts_immediate(s, pdu, &mut task.write);
        let task = self.tasks.insert_with(|id| Task { id, ..task });

        conn.rx.arriving = Some(task);
        conn.rx.sink = if stores_data { SegmentSink::Task { task, at: 0 } } else { SegmentSink::Discard };
    }

    /// Handles a complete SCSI Command.
    pub(super) fn command_pdu(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        pdu: &ScsiCommand,
        sink: SegmentSink,
        intact: bool,
    ) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let Some(task_id) = conn.rx.arriving.take() else { return };
        let Some(session) = conn.session else { return };
        let Some(s) = self.sessions.get_mut(session) else { return };

        if !intact {
            self.tasks.remove(task_id);
            if s.recovery_level() == 0 {
                self.protocol_error(cx, id, RejectReason::DataDigestError, "data digest error");
            } else {
                // The command counts as not received, and the initiator sends it again (RFC 7143 7.8).
                conn.reject(RejectReason::DataDigestError, &mut self.actions);
            }
            return;
        }

        let verdict = s.admit(pdu.cmd_sn, pdu.immediate);
        if verdict == CmdSnVerdict::Ignore {
            self.tasks.remove(task_id);
            return;
        }

        let is_tag_in_use = s.tasks.contains_key(&pdu.itt.0);
        if is_tag_in_use {
            self.tasks.remove(task_id);
            conn.reject(RejectReason::TaskInProgress, &mut self.actions);
            self.consume_cmd_sn(cx, session, pdu.cmd_sn, pdu.immediate, OutOfOrderItem::Aborted);
            return;
        }

        let Some(task) = self.tasks.get_mut(task_id) else { return };
        task.state = TaskState::Held;
        task.last_data = cx.now;
        if matches!(sink, SegmentSink::Task { .. }) {
            task.write.immediate(pdu.data_len);
        }

        s.tasks.insert(pdu.itt.0, task_id);
        s.info.stats.commands += 1;
        s.info.stats.bytes_in += u64::from(pdu.data_len);
        s.info.tasks += 1;

        if pdu.immediate {
            s.immediate += 1;
            self.start_task(cx, task_id);
        } else if verdict == CmdSnVerdict::InOrder {
            s.exp_cmd_sn = s.exp_cmd_sn.next();
            self.start_task(cx, task_id);
            self.deliver_held(cx, session);
        } else {
            s.held.push((pdu.cmd_sn, OutOfOrderItem::Task(task_id)));
        }
    }

    /// Consumes the CmdSN of a PDU that is not a command. If the number is not due yet, `held` is queued until it is.
    pub(super) fn consume_cmd_sn(
        &mut self,
        cx: &mut MachineContext<'_>,
        session: SessionId,
        sn: Serial,
        immediate: bool,
        held: OutOfOrderItem,
    ) {
        let Some(s) = self.sessions.get_mut(session) else { return };
        match s.admit(sn, immediate) {
            CmdSnVerdict::InOrder if !immediate => {
                s.exp_cmd_sn = s.exp_cmd_sn.next();
                self.deliver_held(cx, session);
            }
            CmdSnVerdict::OutOfOrder => {
                if let OutOfOrderItem::Pdu(_, _, data) = &held {
                    s.held_bytes += data.len();
                }
                s.held.push((sn, held));
            }
            _ => {}
        }
    }

    /// Delivers all held PDUs whose CmdSN is now due.
    pub(super) fn deliver_held(&mut self, cx: &mut MachineContext<'_>, session: SessionId) {
        loop {
            let Some(s) = self.sessions.get_mut(session) else { return };
            if s.held.is_empty() && s.barriers.is_empty() {
                return;
            }

            match s.next_held() {
                Some(OutOfOrderItem::Task(task)) => self.start_task(cx, task),
                Some(OutOfOrderItem::Pdu(conn, request, data)) => self.deliver(cx, conn, request, data),
                Some(OutOfOrderItem::Aborted) => {}
                None => break,
            }
        }

        // Task management functions wait for the commands before them, so they run last.
        loop {
            let Some(s) = self.sessions.get_mut(session) else { return };
            let exp = s.exp_cmd_sn;
            let Some(at) = s.barriers.iter().position(|(_, p)| p.cmd_sn.precedes_or_equals(exp)) else {
                return;
            };

            let (conn, pdu) = s.barriers.remove(at);
            self.abort_set(cx, conn, session, &pdu);
        }
    }

    /// Starts a command whose CmdSN is due.
    fn start_task(&mut self, cx: &mut MachineContext<'_>, id: TaskId) {
        let Some(task) = self.tasks.get_mut(id) else { return };
        let Some(s) = self.sessions.get_mut(task.session) else { return };

        if !task.immediate {
            s.active += 1;
        }

        if s.order.admit(task) {
            self.enable_task(cx, id);
        } else {
            s.order.arm(cx.now, s.id, &mut self.timers);
        }
    }

    /// Enables a command that no longer waits for another one.
    pub(super) fn enable_task(&mut self, cx: &mut MachineContext<'_>, id: TaskId) {
        let Some(task) = self.tasks.get_mut(id) else { return };
        let Some(s) = self.sessions.get_mut(task.session) else { return };
        task.state = TaskState::ReceivingData;

        if task.write.len() > 0 && !self.write_budget.admit(&mut s.buffers, task, cx.now) {
            self.write_budget.add_waiter(task.session);
            self.grant_buffer_credit(cx);
        }

        self.advance_task(cx, id);
    }

    /// Runs a command, fails it, or requests more data, depending on the state of its data.
    pub(super) fn advance_task(&mut self, cx: &mut MachineContext<'_>, id: TaskId) {
        let Some(task) = self.tasks.get_mut(id).filter(|t| t.state == TaskState::ReceivingData) else {
            return;
        };

        if let Some(fault) = task.write.failed() {
            let reply = fault_reply(fault);
            task.state = TaskState::Executing;
            self.task_done(cx, id, reply);
            return;
        }

        if task.write.complete() {
            task.state = TaskState::Executing;
            let mut command = std::mem::take(&mut task.command);
            command.data_out = task.write.take();
            self.actions.push_back(TargetAction::Execute {
                task: id,
                session: task.session,
                lun: task.lun,
                command,
            });
            return;
        }

        let Some(s) = self.sessions.get_mut(task.session) else { return };
        let Some(conn) = self.conns.live_mut(task.conn) else { return };
        if conn.send_r2ts(task, &s.info.params, &mut self.actions) {
            s.arm_data_retry(cx.now, &self.tasks, &mut self.timers);
        }
    }

    /// Handles the header of a Data-Out, and decides where its data goes.
    pub(super) fn data_out_header(&mut self, id: ConnId, pdu: &DataOut) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let Some(s) = conn.session.and_then(|s| self.sessions.get_mut(s)) else { return };
        let recovers = s.recovery_level() > 0;

        // Data for a finished or aborted command may still arrive. Discard it silently.
        let Some(&task_id) = s.tasks.get(&pdu.itt.0) else { return };
        let Some(task) = self.tasks.get_mut(task_id) else { return };
        let accepts_data = task.conn == id
            && matches!(task.state, TaskState::Held | TaskState::Dormant | TaskState::ReceivingData);
        if !accepts_data {
            return;
        }

        let is_solicited = !pdu.ttt.is_reserved();
        if is_solicited && pdu.lun != task.lun {
            task.write.fail(DataOutError::LengthMismatch);
        }

        if let DataOutHandling::Store(at) = task.write.begin_data_out(pdu, recovers) {
            conn.rx.sink = SegmentSink::Task { task: task_id, at };
        }
    }

    /// Handles a complete Data-Out.
    pub(super) fn data_out_pdu(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        pdu: &DataOut,
        sink: SegmentSink,
        intact: bool,
    ) {
        let Some(conn) = self.conns.get_mut(id) else { return };

        if !intact {
            conn.reject(RejectReason::DataDigestError, &mut self.actions);
        }

        let Some(s) = conn.session.and_then(|s| self.sessions.get_mut(s)) else {
            return;
        };
        let recovers = s.recovery_level() > 0;
        let Some(&task_id) = s.tasks.get(&pdu.itt.0) else { return };
        let Some(task) = self.tasks.get_mut(task_id).filter(|t| t.conn == id) else { return };

        let stored = intact && matches!(sink, SegmentSink::Task { task, .. } if task == task_id);
        if stored {
            s.info.stats.bytes_in += u64::from(pdu.data_len);
        } else if !intact {
            task.write.record_loss(recovers);
        }

        task.last_data = cx.now;
        s.data_at = cx.now;

        task.write.end_data_out(pdu, stored);
        self.advance_task(cx, task_id);
    }

    /// Reports that a command has ended with `reply`.
    pub fn task_done(&mut self, cx: &mut MachineContext<'_>, id: TaskId, reply: ScsiReply) {
        if let Some(sense) = &reply.sense {
            self.abort_dormant_after_reset(cx, id, sense);
        }

        let Some(task) = self.tasks.get_mut(id) else { return };
        match task.state {
            TaskState::Executing => {}
            TaskState::Aborting => {
                self.release_aborted(cx, id);
                return;
            }
            _ => return,
        }

        if let Some(conn) = self.conns.live_mut(task.conn)
            && let Some(s) = self.sessions.get_mut(task.session)
        {
            conn.send_reply(task, reply, &mut s.info.stats, &mut self.actions);
            self.release_task(cx, id);
            return;
        }

        // The connection is gone. At recovery level 2, the initiator can still ask for the reply on another connection.
        let retains_reply = self
            .sessions
            .get(task.session)
            .is_some_and(|s| s.recovery_level() >= 2 && s.state != TargetSessionState::Ending);
        if retains_reply {
            task.reply = Some(Box::new(reply));
            task.state = TaskState::Replied;
        } else {
            self.release_task(cx, id);
        }
    }

    /// Aborts a task. Returns true if the task has ended by the time this returns. Otherwise it ends when the engine reports that it
    /// has stopped.
    pub(super) fn abort_task(&mut self, cx: &mut MachineContext<'_>, id: TaskId) -> bool {
        let Some(task) = self.tasks.get_mut(id) else { return true };
        match task.state {
            TaskState::Executing => {
                task.state = TaskState::Aborting;
                self.actions.push_back(TargetAction::AbortTask { task: id });
                false
            }
            TaskState::Aborting => false,
            TaskState::Arriving
            | TaskState::Held
            | TaskState::Dormant
            | TaskState::ReceivingData
            | TaskState::Replied => {
                self.release_aborted(cx, id);
                true
            }
        }
    }

    /// Reports that an aborted command has stopped running.
    pub fn task_aborted(&mut self, cx: &mut MachineContext<'_>, id: TaskId) {
        if self.tasks.get(id).is_some_and(|t| t.state == TaskState::Aborting) {
            self.release_aborted(cx, id);
        }
    }

    /// Frees an aborted task. If another nexus aborted it, sends TASK ABORTED first (SAM-5 5.6 with TAS=1).
    fn release_aborted(&mut self, cx: &mut MachineContext<'_>, id: TaskId) {
        if let Some(task) = self.tasks.get(id).filter(|t| t.owes_status)
            && let Some(conn) = self.conns.live_mut(task.conn)
            && let Some(s) = self.sessions.get_mut(task.session)
        {
            let reply = ScsiReply {
                status: Status::TaskAborted,
                sense: None,
                data_in: DataIn::None,
                transfer_len: 0,
            };
            conn.send_reply(task, reply, &mut s.info.stats, &mut self.actions);
        }

        self.release_task(cx, id);
    }

    /// Frees a task, and resumes everything that was waiting for it.
    fn release_task(&mut self, cx: &mut MachineContext<'_>, id: TaskId) {
        let Some(task) = self.tasks.remove(id) else { return };
        let Some(s) = self.sessions.get_mut(task.session) else { return };

        if s.tasks.get(&task.itt.0) == Some(&id) {
            s.tasks.remove(&task.itt.0);
            s.info.tasks -= 1;
        }

        if task.immediate {
            s.immediate -= 1;
        } else if task.state == TaskState::Held {
            for (_, held) in &mut s.held {
                if matches!(held, OutOfOrderItem::Task(t) if *t == id) {
                    *held = OutOfOrderItem::Aborted;
                }
            }
        } else {
            s.active -= 1;
        }

        self.write_budget.release(&mut s.buffers, &task);
        let session_awaits_credit = s.buffers.has_waiters() && s.state == TargetSessionState::LoggedIn;

        let has_dormant_tasks = s.order.remove(&task);
        if has_dormant_tasks {
            s.order.arm(cx.now, s.id, &mut self.timers);
        }

        if session_awaits_credit || (task.reserved_bytes > 0 && self.write_budget.has_waiters()) {
            self.write_budget.add_waiter(task.session);
            self.grant_buffer_credit(cx);
        }

        self.on_task_ended(cx, task.session, id);
    }

    /// Rejects the current PDU and ends the connection.
    pub(super) fn protocol_error(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        reason: RejectReason,
        detail: &'static str,
    ) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        conn.reject(reason, &mut self.actions);
        self.end_conn(cx, id, CloseReason::Protocol(detail));
    }
}

/// The CDB's length according to its operation code (SPC-4 4.2.5.1), capped at the bytes received.
fn cdb_len(cdb: &[u8; 16], rest: usize) -> usize {
    match cdb[0] {
        0x00..=0x1f => 6,
        0x20..=0x5f => 10,
        0x7e => (usize::from(u16::from_be_bytes([cdb[2], cdb[3]])) + 4).clamp(16, 16 + rest),
        0x7f => (usize::from(cdb[7]) + 8).clamp(10, 16 + rest),
        0xa0..=0xbf => 12,
        _ => 16,
    }
}

fn new_task(s: &Session, conn: ConnId, pdu: &ScsiCommand, ahs: &Ahs<'_>) -> Task {
    let expected_out = if pdu.write { pdu.expected_len } else { 0 };
    let expected_in = match (pdu.read, pdu.write) {
        (true, false) => pdu.expected_len,
        (true, true) => ahs.bidi_read_len.unwrap_or(0),
        _ => 0,
    };

    let params = &s.info.params;
    let announces_unsolicited = !pdu.final_;
    let mut write = WriteData::new(expected_out, params.first_burst_len, announces_unsolicited);
    if expected_out > TRANSFER_BYTES_MAX {
        write.fail(DataOutError::TooLong);
    } else if pdu.read && pdu.write {
        write.fail(DataOutError::Bidirectional);
    } else if announces_unsolicited && params.initial_r2t {
        write.fail(DataOutError::UnexpectedUnsolicited);
    }

    let len = cdb_len(&pdu.cdb, ahs.cdb_rest.len());
    let mut cdb: smallvec::SmallVec<[u8; 16]> = smallvec::SmallVec::from_slice(&pdu.cdb[..len.min(16)]);
    cdb.extend_from_slice(&ahs.cdb_rest[..len.saturating_sub(16)]);

    Task {
        id: TaskId(0),
        session: s.id,
        conn,
        itt: pdu.itt,
        lun: pdu.lun,
        cmd_sn: pdu.cmd_sn,
        immediate: pdu.immediate,
        state: TaskState::Arriving,
        command: scsi::Command {
            cdb,
            attribute: match pdu.attribute {
                TaskAttribute::Untagged => Attribute::Untagged,
                TaskAttribute::Simple => Attribute::Simple,
                TaskAttribute::Ordered => Attribute::Ordered,
                TaskAttribute::HeadOfQueue => Attribute::HeadOfQueue,
                TaskAttribute::Aca => Attribute::Aca,
            },
            expected_in,
            expected_out,
            data_out: block::Bufs::new(),
        },
        write,
        owes_status: false,
        blocks_later_tasks: false,
        waits_for_buffer: false,
        budget: 0,
        reserved_bytes: 0,
        since: base::Mono::ZERO,
        expected_in,
        expected_out,
        reply: None,
        last_data: base::Mono::ZERO,
    }
}

/// Whether a command's immediate data obeys the negotiated rules (RFC 7143 13.11, 13.14). If not, the command is failed.
fn accepts_immediate(s: &Session, pdu: &ScsiCommand, write: &mut WriteData) -> bool {
    if pdu.data_len == 0 {
        return write.is_healthy();
    }

    if !s.info.params.immediate_data {
        write.fail(DataOutError::UnexpectedUnsolicited);
    } else if pdu.data_len > s.info.params.first_burst_len.min(pdu.expected_len) {
        write.fail(DataOutError::LengthMismatch);
    }

    write.is_healthy()
}

/// The CHECK CONDITION for a failed data transfer (RFC 7143 11.4.7.2).
fn fault_reply(fault: DataOutError) -> ScsiReply {
    const ABORTED_COMMAND: u8 = 0x0b;
    const ILLEGAL_REQUEST: u8 = 0x05;

    let (key, asc, ascq) = match fault {
        DataOutError::UnexpectedUnsolicited => (ABORTED_COMMAND, 0x0c, 0x0c),
        DataOutError::LengthMismatch => (ABORTED_COMMAND, 0x0c, 0x0d),
        DataOutError::Lost => (ABORTED_COMMAND, 0x47, 0x05),
        // INVALID FIELD IN CDB; INVALID FIELD IN COMMAND INFORMATION UNIT.
        DataOutError::TooLong => (ILLEGAL_REQUEST, 0x24, 0x00),
        DataOutError::Bidirectional => (ILLEGAL_REQUEST, 0x0e, 0x03),
    };

    let sense = vec![0x70, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, asc, ascq, 0, 0, 0, 0];
    ScsiReply { status: Status::CheckCondition, sense: Some(sense), data_in: DataIn::None, transfer_len: 0 }
}
