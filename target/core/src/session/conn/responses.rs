//! Builds the PDUs that a connection sends. ExpCmdSN and MaxCmdSN are filled in later, when a PDU is serialized.

use iscsi::params::SessionParams;
use iscsi::pdu::{
    AsyncEvent as AsyncCode, AsyncMessage, BHS_LEN, Bhs, LogoutResponse, LogoutResponsePdu, NopIn, NopOut,
    R2t, Reject, RejectReason, Residual, ResponsePdu, ScsiResponse, ScsiResponseCode, Snack, SnackType, Tag,
    TargetSequenceNumbers, TmfResponse, TmfResponsePdu,
};
use iscsi::serial::Serial;

use super::{Actions, Conn, ConnectionPhase};
use crate::scsi::{DataIn, ScsiReply, Status};
use crate::session::api::{SessionStats, TaskId};
use crate::session::login::LoginReply;
use crate::session::retention::set_resend_range;
use crate::session::task::{Task, TaskState};
use crate::session::tx::{DataInPlan, Payload, TxItem, TxItemKind, segments_of};
use crate::session::write_data::R2tRange;

/// Maximum outstanding R2Ts per command, regardless of the negotiated value. The target transfer tag has only 6 bits for the R2T
/// number, and these bits must differ among the outstanding R2Ts.
const OUTSTANDING_R2T_MAX: u32 = 32;

impl Conn {
    /// Queues a PDU that consumes a StatSN.
    pub fn reply(&mut self, pdu: &ResponsePdu, payload: Payload, actions: &mut Actions) {
        let mut item = TxItem::single(encode(pdu), payload, self.next_stat_sn());
        item.retain = self.retains_responses;
        self.tx.push(item);
        self.request_transmit(actions);
    }

    /// Queues a PDU that carries the next StatSN without consuming it.
    fn send_unnumbered(&mut self, pdu: &ResponsePdu, actions: &mut Actions) {
        self.tx.push(TxItem::single(encode(pdu), Payload::None, self.stat_sn));
        self.request_transmit(actions);
    }

    /// Queues a Reject of the PDU that was received last (RFC 7143 11.17).
    pub fn reject(&mut self, reason: RejectReason, actions: &mut Actions) {
        let bhs = self.rx.bhs().to_vec();
        let pdu = Reject {
            reason,
            sn: TargetSequenceNumbers::default(),
            data_sn: Serial(0),
            data_len: bhs.len() as u32,
        };
        self.reply(&ResponsePdu::Reject(pdu), Payload::Bytes(bhs), actions);
    }

    /// Queues a Login Response to the last request.
    pub fn send_login_response(&mut self, reply: LoginReply, actions: &mut Actions) {
        let bhs = *self.rx.bhs();
        let stat_sn = self.next_stat_sn();
        let Some(pdu) = self.login_mut().next_response(&bhs, &reply) else { return };

        let mut item = TxItem::single(encode(&ResponsePdu::Login(pdu)), Payload::from(reply.data), stat_sn);
        item.skip_digests = true;
        self.tx.push(item);
        self.request_transmit(actions);
    }

    pub fn send_tmf_response(&mut self, itt: Tag, response: TmfResponse, actions: &mut Actions) {
        if self.phase == ConnectionPhase::Full {
            let pdu = TmfResponsePdu { response, itt, sn: TargetSequenceNumbers::default() };
            self.reply(&ResponsePdu::Tmf(pdu), Payload::None, actions);
        }
    }

    /// Sends a NOP-In ping (RFC 7143 11.19).
    pub fn send_ping(&mut self, actions: &mut Actions) {
        let ttt = self.next_ping_tag();
        let pdu =
            NopIn { lun: 0, itt: Tag::RESERVED, ttt, sn: TargetSequenceNumbers::default(), data_len: 0 };
        self.send_unnumbered(&ResponsePdu::NopIn(pdu), actions);
    }

    /// Handles a NOP-Out (RFC 7143 11.18). A ping is echoed. A reply to the target's NOP-In needs no handling, because its arrival has
    /// already reset the ping timer.
    pub fn answer_nop_out(&mut self, pdu: &NopOut, mut data: Vec<u8>, actions: &mut Actions) {
        if pdu.itt.is_reserved() {
            return;
        }

        data.truncate(self.format.max_segment as usize);

        let data = Payload::from(data);
        let response = NopIn {
            lun: 0,
            itt: pdu.itt,
            ttt: Tag::RESERVED,
            sn: TargetSequenceNumbers::default(),
            data_len: data.len() as u32,
        };

        self.reply(&ResponsePdu::NopIn(response), data, actions);
    }

    pub fn send_logout_response(
        &mut self,
        itt: Tag,
        response: LogoutResponse,
        params: &SessionParams,
        actions: &mut Actions,
    ) {
        let pdu = LogoutResponsePdu {
            response,
            itt,
            sn: TargetSequenceNumbers::default(),
            time2wait: params.time2wait,
            time2retain: params.time2retain,
        };

        self.reply(&ResponsePdu::Logout(pdu), Payload::None, actions);
    }

    pub fn send_event(
        &mut self,
        event: AsyncCode,
        lun: u64,
        p: (u16, u16, u16),
        data: Payload,
        actions: &mut Actions,
    ) {
        let message = AsyncMessage {
            event,
            vendor_code: 0,
            lun,
            sn: TargetSequenceNumbers::default(),
            parameter1: p.0,
            parameter2: p.1,
            parameter3: p.2,
            data_len: data.len() as u32,
        };
        self.reply(&ResponsePdu::Async(message), data, actions);
    }

    /// Queues the PDUs of a reply.
    pub fn send_reply(
        &mut self,
        task: &Task,
        reply: ScsiReply,
        stats: &mut SessionStats,
        actions: &mut Actions,
    ) {
        stats.responses += 1;

        let expected = task.expected_in.max(task.expected_out);
        let residual = Residual::of(expected, reply.transfer_len);
        let payload = match reply.data_in {
            DataIn::None => Payload::None,
            DataIn::Bytes(b) => Payload::Bytes(b),
            DataIn::Bufs(b) => Payload::Bufs(b),
        };
        let total = u32::try_from(payload.len()).unwrap_or(u32::MAX).min(task.expected_in);

        // RFC 7143 11.7.3: Data-In carries the status only if it is GOOD or CONDITION MET, without sense data.
        let status_in_data =
            total > 0 && reply.sense.is_none() && matches!(reply.status, Status::Good | Status::ConditionMet);

        if total > 0 {
            let status = status_in_data.then_some((reply.status as u8, residual));
            let max_burst = self.format.max_burst;
            let plan = DataInPlan { itt: task.itt, total, max_burst, at: 0, end: total, data_sn: 0, status };
            let stat_sn = if status_in_data { self.next_stat_sn() } else { self.stat_sn };

            self.tx.push(TxItem {
                kind: TxItemKind::Data(plan),
                payload,
                stat_sn,
                retain: self.retains_responses,
                skip_digests: false,
            });
        }

        if status_in_data {
            self.request_transmit(actions);
        } else {
            let sense = reply.sense.filter(|_| reply.status == Status::CheckCondition);
            let data = sense.map_or(Payload::None, |sense| {
                let mut data = (sense.len() as u16).to_be_bytes().to_vec();
                data.extend_from_slice(&sense);
                data.truncate(self.format.max_segment as usize);
                Payload::Bytes(data)
            });

            let sent = if total > 0 { segments_of(total, self.format) } else { 0 };
            let pdu = ScsiResponse {
                response: ScsiResponseCode::Completed,
                status: reply.status as u8,
                itt: task.itt,
                snack_tag: 0,
                sn: TargetSequenceNumbers::default(),
                exp_data_sn: Serial(sent.wrapping_add(task.write.r2ts())),
                bidi_residual: Residual::None,
                residual,
                data_len: data.len() as u32,
            };

            self.reply(&ResponsePdu::Scsi(pdu), data, actions);
        }
    }

    /// Sends the R2Ts that are currently allowed. Returns whether there were any.
    pub fn send_r2ts(&mut self, task: &mut Task, params: &SessionParams, actions: &mut Actions) -> bool {
        let id = task.id;

        let outstanding_max = u32::from(params.max_outstanding_r2t).min(OUTSTANDING_R2T_MAX);
        let mut sent = false;
        while let Some((ttt, range)) =
            task.write.next_r2t(params.max_burst_len, outstanding_max, |n| transfer_tag(id, n))
        {
            let bhs = encode(&r2t(task.lun, task.itt, ttt, range));
            self.tx.push(TxItem::single(bhs, Payload::None, self.stat_sn));
            sent = true;
        }

        if sent {
            self.request_transmit(actions);
        }
        sent
    }

    /// Answers a SNACK (RFC 7143 11.16). `task` is the command that it names, if that is still in flight.
    pub fn answer_snack(&mut self, pdu: &Snack, task: Option<&Task>, actions: &mut Actions) {
        let is_resent = match pdu.kind {
            SnackType::Status => self.retained.resend_status(pdu, self.stat_sn, &mut self.tx, self.format),
            SnackType::DataOrR2t => {
                self.retained.resend_data_in(pdu, &mut self.tx, self.format)
                    || task.is_some_and(|task| self.resend_r2ts(task, pdu, actions))
            }
            // No Data-In of this target asks for a DataACK.
            SnackType::DataAck => return self.reject(RejectReason::InvalidDataAck, actions),
            SnackType::RData | SnackType::Other(_) => false,
        };

        if is_resent {
            self.request_transmit(actions);
        } else {
            self.reject(RejectReason::SnackReject, actions);
        }
    }

    fn resend_r2ts(&mut self, task: &Task, pdu: &Snack, actions: &mut Actions) -> bool {
        if task.conn != self.id || task.state != TaskState::ReceivingData {
            return false;
        }

        let wanted = |sn: u32| {
            sn.wrapping_sub(pdu.beg_run.0) < if pdu.run_len == 0 { u32::MAX / 2 } else { pdu.run_len }
        };
        let resend: Vec<ResponsePdu> = task
            .write
            .outstanding()
            .filter(|(_, range)| wanted(range.r2t_sn))
            .map(|(ttt, range)| r2t(task.lun, task.itt, ttt, range))
            .collect();

        for r2t in &resend {
            self.send_unnumbered(r2t, actions);
        }

        !resend.is_empty()
    }

    /// Resends the PDUs that a lost connection had sent or queued for a command, using this connection's sequence numbers. Data-In
    /// PDUs before `exp_data_sn` are skipped, because the initiator already has them. This assumes that both connections segment the
    /// data in the same way.
    pub fn resend_orphans(&mut self, orphans: Vec<TxItem>, exp_data_sn: Serial, actions: &mut Actions) {
        let format = self.format;

        for mut item in orphans {
            let carries_status = match &mut item.kind {
                TxItemKind::Single(_) => true,
                TxItemKind::Data(plan) => {
                    let count = segments_of(plan.total, format);

                    // Always send the last PDU, because it carries the status.
                    let from = exp_data_sn.0.min(count - 1);
                    set_resend_range(plan, from, count - from, format);
                    plan.status.is_some()
                }
            };

            item.stat_sn = if carries_status { self.next_stat_sn() } else { self.stat_sn };
            self.tx.push(item);
        }

        self.request_transmit(actions);
    }
}

#[inline]
fn encode(pdu: &ResponsePdu) -> Bhs {
    let mut bhs = [0; BHS_LEN];
    pdu.encode(&mut bhs);
    bhs
}

/// An R2T of a command.
fn r2t(lun: u64, itt: Tag, ttt: Tag, range: R2tRange) -> ResponsePdu {
    ResponsePdu::R2t(R2t {
        lun,
        itt,
        ttt,
        sn: TargetSequenceNumbers::default(),
        r2t_sn: Serial(range.r2t_sn),
        offset: range.offset,
        desired_len: range.len,
    })
}

/// The target transfer tag of an R2T. A command is looked up by its initiator task tag. The transfer tag only has to distinguish the
/// command's R2Ts from each other, and from the R2Ts of earlier commands with the same task tag. It consists of the slot (20 bits),
/// the generation (6 bits) and the R2T number (6 bits). It is never 0xffffffff, because there are far fewer than 2^20 slots.
fn transfer_tag(id: TaskId, r2t_sn: u32) -> Tag {
    let (index, generation) = crate::session::slots::SlotId::parts(id);
    Tag((index as u32 & 0xf_ffff) | ((generation & 0x3f) << 20) | (r2t_sn << 26))
}
